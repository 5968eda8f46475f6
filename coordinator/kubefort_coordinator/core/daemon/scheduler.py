"""Start the operations that features have scheduled, such as etcd snapshots and repairs."""

from __future__ import annotations

import asyncio
from functools import partial

from kubefort.model.access import AuditEntry
from kubefort.system import log

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.feature import installed_features

LOG = log.get("schedule")

TURN_S = 10.0
"""The jobs are asked in order, but none holds up the next one for longer than this."""


class Scheduler(Controller):
    name = "scheduler"
    delay_s = interval_s = 15.0

    async def check(self) -> None:
        coordinator = self._coordinator
        coordinator.audit.flush()  # collects the entries of local commands
        coordinator.uploads.expire()
        if await feature.prepare(coordinator, hooks.StartScheduled()) or self._is_data_in_doubt():
            return
        for kind, due in (job for feature in installed_features(coordinator) for job in feature.schedule.items()):
            if kind not in self.tasks:
                job = self.start(kind, partial(self._begin_if_due, kind, due))
                await asyncio.wait({job}, timeout=TURN_S * self._supervisor.time_scale)

    def _is_data_in_doubt(self) -> bool:
        """With unexpected data, even a rebuild does harm: the member that fails may have the only good data."""
        record = self._coordinator.records.cluster()
        return record is not None and bool(record.unconfirmed or record.data_problem)

    async def _begin_if_due(self, kind: str, due: feature.Due) -> None:
        coordinator = self._coordinator
        if (arguments := await due(coordinator)) is None or self._is_data_in_doubt():
            return
        state = self._runner.begin(kind, arguments, requested_by="scheduler")
        details = {"kind": kind, "operation": state.id, "title": state.title}
        entry = AuditEntry(coordinator.clock(), "scheduler", "StartOperation", "succeeded", "", details)
        coordinator.audit.record(entry)
        LOG.info("started scheduled operation", operation=state.id)
