"""End a hung test and show where it hangs.

pytest-timeout fails a test from within Python, and the run continues. If the interpreter itself is stuck (in a library
call that never returns), faulthandler's watchdog thread dumps all stacks a minute later and ends the process.
"""

import faulthandler
import gc
import os
import sys
from collections.abc import Iterator
from typing import Any

import pytest
import structlog
from hypothesis import HealthCheck, settings

from tests.lab import proxy

pytest.register_assert_rewrite("tests.support", "tests.gate")

GRACE_S = 60.0
EXIT_S = 120.0

_stderr = pytest.StashKey[int]()

# The duration of an example depends on the machine's load, so Hypothesis must not judge it.
settings.register_profile("busy", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("busy")


@pytest.fixture(scope="session", autouse=True)
def every_release_is_supported() -> Iterator[None]:
    """Fix the date of the support warnings, so that results do not change as releases reach their end of life."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("kubefort.model.releases.outdated.today", lambda: "2021-01-01")
        yield


@pytest.fixture(scope="session", autouse=True)
def no_own_clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keep kfctl away from the clusters of the person who runs the tests."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CONFIG_HOME", str(tmp_path_factory.mktemp("config")))
        patch.delenv("KUBEFORT_CONTEXT", raising=False)
        patch.delenv("KUBEFORT_CONFIG", raising=False)
        yield


@pytest.fixture(scope="session", autouse=True)
def loggers_follow_the_configuration() -> Iterator[None]:
    """Keep a test that sets up logging from binding the modules' loggers for good: the simulator reads their errors."""
    configure = structlog.configure
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            structlog, "configure", lambda **options: configure(**options | {"cache_logger_on_first_use": False})
        )
        yield


def pytest_configure(config: pytest.Config) -> None:
    proxy.hide()
    # pytest captures stderr during tests, but not this duplicate.
    config.stash[_stderr] = os.dup(sys.__stderr__.fileno() if sys.__stderr__ else 2)


def pytest_collection() -> None:
    gc.disable()  # Imports create no garbage.


def pytest_collection_finish() -> None:
    # The coordinator and the agent collect garbage after large jobs, and would visit every module and test each time.
    gc.freeze()
    gc.enable()


def pytest_timeout_set_timer(item: pytest.Item, settings: Any) -> None:
    faulthandler.dump_traceback_later(settings.timeout + GRACE_S, exit=True, file=item.config.stash[_stderr])


def pytest_timeout_cancel_timer() -> None:
    faulthandler.cancel_dump_traceback_later()


def pytest_enter_pdb() -> None:
    faulthandler.cancel_dump_traceback_later()


def pytest_unconfigure(config: pytest.Config) -> None:
    """Make sure that leftover threads and child processes cannot keep the process alive."""
    faulthandler.dump_traceback_later(EXIT_S, exit=True, file=config.stash[_stderr])
