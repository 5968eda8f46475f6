"""Dates that follow a simulated clock. `datetime.now` reads the kernel's clock, and not `time.time`."""

import contextlib
import datetime
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

_MODULES_THAT_READ_THE_DATE = (
    "kfctl.local.expired_certificates",
    "kubefort.model.releases.outdated",
    "kubefort.pki.ca",
    "kubefort.pki.identity",
)


class _Datetime(datetime.datetime):
    @classmethod
    def now(cls, tz: datetime.tzinfo | None = None) -> Any:
        return datetime.datetime.fromtimestamp(time.time(), tz)


@contextlib.contextmanager
def dates_follow_time() -> Iterator[None]:
    """Have the product issue and judge certificates, and judge the age of releases, by `time.time`."""
    module = SimpleNamespace(**{**vars(datetime), "datetime": _Datetime})
    with contextlib.ExitStack() as cleanup:
        for name in _MODULES_THAT_READ_THE_DATE:
            cleanup.enter_context(patch(f"{name}.datetime", module))
        yield
