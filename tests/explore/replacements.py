"""What the simulator puts in place of the clock, threads, subprocesses and the log, by dotted name."""

import contextlib
import logging
import sys
import threading
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import structlog
from kubefort.config import flag_probe
from kubefort.errors import Unavailable
from kubefort.system import paths
from kubefort.system.etcdutl import DatabaseSummary

from tests.explore import subprocesses
from tests.explore.loop import Loop
from tests.explore.process import (
    HERE,
    Inline,
    LeaseEvent,
    LeaseThread,
    run_coroutine_inline,
)

REPLICATION = "kubefort_coordinator.lifecycle.replication"


async def _verified(*_: object) -> DatabaseSummary:
    return DatabaseSummary(1, 1)


def _read(path: str) -> bytes:
    return b"" if path.startswith(f"{paths.PKI}/") else HERE.get().path(path).read_bytes()


async def _no_internet(*_: object, **__: object) -> None:
    raise Unavailable("a simulated cluster has no internet access without `connect_outside`")


OUTSIDE: dict[str, Any] = {
    "kubefort_coordinator.lifecycle.hosts.outside.get": _no_internet,
    "kubefort_coordinator.features.patches.download.create": _no_internet,
    "kubefort_coordinator.features.notifications.sender.delivery_blocker": _no_internet,
    "kubefort.system.log.verbatim": len,
    "asyncio.run_coroutine_threadsafe": run_coroutine_inline,
    "asyncio.create_subprocess_exec": subprocesses.start,
    "grpc.ssl_channel_credentials": lambda ca, key=b"", certificate=b"": certificate,
    f"{REPLICATION}.election.threading": SimpleNamespace(Event=LeaseEvent, Thread=LeaseThread),
    f"{REPLICATION}.keyspace.ThreadPoolExecutor": Inline,
    f"{REPLICATION}.replica.ThreadPoolExecutor": Inline,
    f"{REPLICATION}.replica._read": _read,
    "kubefort.config.flag_probe.judge": lambda *_: flag_probe.FlagProbeResult(),
    "kubefort_coordinator.lifecycle.backups.snapshots.check": _verified,
    "kubefort_coordinator.core.state.audit._to_journal": bool,  # this machine's log gets no entries
    "kubefort_coordinator.core.daemon.server.ServerCertificate.credentials": lambda *_, **__: None,
}


def clocks(loop: Loop) -> dict[str, Any]:
    """Return what makes the loop's clock the only one."""
    real_sleep, own_thread = time.sleep, threading.get_ident()

    def sleep(seconds: float) -> None:
        """A thread that an earlier test has left behind must not move the clock."""
        (loop.block if threading.get_ident() == own_thread else real_sleep)(seconds)

    return {
        "time.time": loop.time,
        "time.monotonic": loop.time,
        "time.thread_time": float,
        "time.sleep": sleep,
        "asyncio.run": loop.run,
        "asyncio.get_running_loop": lambda: loop,  # a test changes records between two runs of the loop
    }


@contextlib.contextmanager
def errors_into(errors: list[dict[str, Any]]) -> Iterator[None]:
    """Keep what is logged as an error, and drop the rest of the log."""

    def keep(_: object, level: str, event: Any) -> Any:
        # A leader that has lost its lease cannot store its last events and audit entries, and says so.
        is_expected = isinstance(sys.exception(), Unavailable) and "exception" not in event
        if not is_expected and not ((here := HERE.get(None)) and here.is_killed):
            errors.append(event)
        raise structlog.DropEvent

    before = structlog.get_config()
    structlog.configure(
        processors=[structlog.processors.format_exc_info, keep],
        wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR),
        cache_logger_on_first_use=False,
    )
    try:
        yield
    finally:
        structlog.configure(**before)
