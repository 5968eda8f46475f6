"""Shut the cluster down without a leader: while etcd has no quorum, none of several coordinators can be elected.

On the request of root on its host, a replica serves from a scratch copy of its state. It authorizes callers as usual,
but accepts only `kfctl shutdown`, sends no spec, and discards whatever it writes. No other replica campaigns meanwhile.
"""

import asyncio
import contextlib
import tempfile
from collections.abc import Callable
from pathlib import Path

from kubefort.system import files, log, paths

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.daemon.server import Server
from kubefort_coordinator.core.state import audit
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings
from kubefort_coordinator.core.state.store import Store
from kubefort_coordinator.core.state.store.sqlite import SqliteStore, copy_database
from kubefort_coordinator.lifecycle.replication.replica import Replica

LOG = log.get("shutdown")
REQUEST_S = 30.0
"""Seconds for which the replica waits for the request, before it looks for a leader again."""


async def serve_if_requested(
    replica: Replica,
    directory: Path,
    run_directory: Path,
    make_coordinator: Callable[[Store], Coordinator],
    listen: str,
) -> None:
    """Serve until a shutdown is over, if kfctl has left its request in `run_directory`. Raises KubefortError."""
    if not files.remove(run_directory / paths.SHUTDOWN_REQUEST.name):
        return
    await replica.in_thread(lambda: replica.require_no_competing_leader(1.0))
    LOG.warning("no coordinator is the leader; serving only to shut the cluster down")
    with tempfile.TemporaryDirectory(dir=run_directory) as scratch:
        copy = Path(scratch) / paths.REPLICA.name
        files.write(copy, await asyncio.to_thread(copy_database, directory / paths.REPLICA.name), 0o600)
        with contextlib.closing(make_coordinator(SqliteStore(copy))) as coordinator:
            coordinator.shutdown.serve_without_leader()
            coordinator.records.put_settings(CoordinatorSettings(replica.config.address))
            server = Server(coordinator)
            try:
                await server.start(listen)
                await _wait_for_shutdown(coordinator, directory)
            finally:
                await server.stop()


async def _wait_for_shutdown(coordinator: Coordinator, directory: Path) -> None:
    """Wait up to REQUEST_S for a shutdown to begin, and then for as long as it lasts."""
    shutdown = coordinator.shutdown
    changed = coordinator.changed
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(REQUEST_S):
            while shutdown.countdown is None:
                await changed.wait(changed.count)
    if shutdown.countdown is None:
        return
    # The audit entry of the call itself is discarded with the scratch copy, so write one that lasts.
    with contextlib.suppress(OSError), audit.local_command(directory, "ShutDownCluster", by=shutdown.requested_by):
        pass
    while shutdown.countdown is not None:
        await changed.wait(changed.count)
