"""A test that hangs ends, whatever it hangs in, and says where.

pytest-timeout fails a test from within Python, and the others go on. Where Python itself is stuck (a library that never
returns), a thread that needs no Python writes down all stacks a minute later and ends the process.
"""

from __future__ import annotations

import faulthandler
import os
import sys
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

pytest.register_assert_rewrite("tests.support")

GRACE_S = 60.0
EXIT_S = 120.0

_stderr = pytest.StashKey[int]()

# How long an example takes says how busy the machine is.
settings.register_profile("busy", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("busy")


def pytest_configure(config: pytest.Config) -> None:
    # What a test writes is captured; this one is not.
    config.stash[_stderr] = os.dup(sys.__stderr__.fileno() if sys.__stderr__ else 2)


def pytest_timeout_set_timer(item: pytest.Item, settings: Any) -> None:
    faulthandler.dump_traceback_later(settings.timeout + GRACE_S, exit=True, file=item.config.stash[_stderr])


def pytest_timeout_cancel_timer() -> None:
    faulthandler.cancel_dump_traceback_later()


def pytest_enter_pdb() -> None:
    faulthandler.cancel_dump_traceback_later()


def pytest_unconfigure(config: pytest.Config) -> None:
    """Threads and children that were left behind must not keep the process either."""
    faulthandler.dump_traceback_later(EXIT_S, exit=True, file=config.stash[_stderr])
