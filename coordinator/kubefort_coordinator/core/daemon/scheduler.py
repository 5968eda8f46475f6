"""Start the operations that features have scheduled, such as etcd snapshots and repairs."""

import asyncio
from functools import partial

from kubefort.model.access import AuditEntry
from kubefort.system import log

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.feature import Due, installed_features
from kubefort_coordinator.core.util import off_loop

LOG = log.get("schedule")

TURN_S = 10.0
"""The jobs are asked in order, but none holds up the next one for longer than this."""


class Scheduler(Controller):
    name = "scheduler"
    delay_s = 15.0
    interval_s = 15.0

    async def check(self) -> None:
        """Do the housekeeping. Then, unless something forbids it, let each scheduled operation begin if it is due."""
        coordinator = self._coordinator
        # This also collects the entries of local commands.
        coordinator.audit.flush()
        coordinator.uploads.expire()
        coordinator.events.expire()
        coordinator.forget_removed_hosts()
        waiting_for = await feature.prepare(coordinator, hooks.StartScheduled())
        if waiting_for or self._is_data_in_doubt():
            return
        for installed in installed_features(coordinator):
            for kind_name, due in installed.schedule.items():
                if kind_name not in self.tasks:
                    job = self.start(kind_name, partial(self._begin_if_due, kind_name, due))
                    await asyncio.wait({job}, timeout=TURN_S * self._supervisor.time_scale)

    def _is_data_in_doubt(self) -> bool:
        """Return whether a restored state is unconfirmed, or etcd has unexpected data.

        Even a rebuild would then do harm: the member that fails may have the only good data.
        """
        record = self._coordinator.records.cluster()
        return record is not None and bool(record.unconfirmed or record.data_problem)

    async def _begin_if_due(self, kind_name: str, due: Due) -> None:
        coordinator = self._coordinator
        arguments = await due(coordinator)
        # The data may have come into doubt while `due` ran.
        if arguments is None or self._is_data_in_doubt():
            return
        state = await off_loop.run(lambda: self._runner.begin(kind_name, arguments, requested_by="scheduler"))
        details = {"kind": kind_name, "operation": state.id, "title": state.title}
        entry = AuditEntry(coordinator.clock(), "scheduler", "StartOperation", "succeeded", "", details)
        coordinator.audit.record(entry)
        LOG.info("started scheduled operation", operation=state.id)
