"""Let a test's coordinator be that of a later version of Kubefort, with one more format."""

import contextlib
from collections.abc import Callable, Iterator
from types import SimpleNamespace

import pytest
from kubefort.migrations import chain
from kubefort.migrations.documents import Documents
from kubefort_coordinator.core.state.records import opening
from kubefort_coordinator.core.state.store import migrations

VERSION = "9.0.0"
MARK = b"the new format"


def _write_mark(store: Documents) -> None:
    store.put("of-a-newer-build", "mark", MARK)


@contextlib.contextmanager
def running(migrate_store: Callable[[Documents], object] = _write_mark) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(chain, "MIGRATIONS", (*chain.MIGRATIONS, SimpleNamespace(migrate_store=migrate_store)))
        patch.setattr(chain, "FORMAT", chain.FORMAT + 1)
        for module in (migrations, opening):
            patch.setattr(module, "__version__", VERSION)
        yield
