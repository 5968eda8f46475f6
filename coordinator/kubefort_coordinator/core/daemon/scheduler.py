"""Start the operations that features have scheduled, such as etcd snapshots and repairs."""

from __future__ import annotations

import asyncio

from kubefort.errors import KubefortError, Unavailable
from kubefort.model.access import AuditEntry
from kubefort.system import log

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.runner import Runner

LOG = log.get("schedule")

POLL_INTERVAL_S = 15.0


async def run(coordinator: Coordinator, runner: Runner, every: float = POLL_INTERVAL_S) -> None:
    """Start the operations that are due, checking at intervals of `every` seconds. Runs until cancelled."""
    while True:
        await asyncio.sleep(every)
        coordinator.audit.flush()  # collects the entries of local commands
        coordinator.uploads.expire()
        if await feature.prepare(coordinator, hooks.StartScheduled()):
            continue
        # With unexpected data, even a rebuild does harm: the member that fails may have the only good data.
        if (record := coordinator.records.cluster()) is not None and (record.unconfirmed or record.data_problem):
            continue
        for kind, due in (job for each in coordinator.features for job in each.schedule.items()):
            try:
                if (arguments := await due(coordinator)) is not None:
                    state = runner.begin(kind, arguments, requested_by="scheduler")
                    details = {"kind": kind, "operation": state.id, "title": state.title}
                    entry = AuditEntry(coordinator.clock(), "scheduler", "StartOperation", "succeeded", "", details)
                    coordinator.audit.record(entry)
                    LOG.info("started scheduled operation", operation=state.id)
            except Unavailable as error:
                LOG.debug("cannot determine whether an operation is due", operation=kind, error=error.message)
            except KubefortError as error:
                LOG.warning("cannot start scheduled operation", operation=kind, error=error.message)
