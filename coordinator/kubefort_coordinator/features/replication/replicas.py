"""Switch from one coordinator to one on every control-plane host, as soon as the cluster allows it.

This is no operation, so it holds up and refuses none. It takes no step while one runs, except for a worker's join.
"""

from __future__ import annotations

from kubefort.errors import KubefortError
from kubefort.model.hosts.coordinators import MIN_CONTROL_PLANES, notice

from kubefort_coordinator.core.checks import health_gates, host_health, replication
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.phase import Wait
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import HealthBaseline
from kubefort_coordinator.features.health import hosts
from kubefort_coordinator.features.replication.memory import Switch
from kubefort_coordinator.features.replication.store_phases import StartCoordinators, begin_epoch, delete_old_state

POLL_S = 0.25
RETRY_S = 5.0
DISK_RETRY_S = 60.0
QUIET_S = 1.0
MAX_DELAY_S = 30.0
"""The coordinator restarts when it has had no request for QUIET_S. Clients can postpone that for MAX_DELAY_S."""
_LEAVE_ETCD = ("store", "self-upgrade", "etcd-restore")


class Replicas(Controller):
    name = "replicas"
    interval_s = RETRY_S

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        super().__init__(coordinator, runner)
        self._seen = -1
        self._epoch = 0  # any other may already have a log in etcd, from before a restore

    async def check(self) -> None:
        coordinator = self._coordinator
        self._seen = self._coordinator.changed.count
        if coordinator.store_kind != "sqlite" or coordinator.memory(Switch).moves.is_set():
            return
        try:
            wait = await self.step()
        except KubefortError as error:
            wait = Wait(f"a problem to be fixed: {error.message}", RETRY_S)
        coordinator.memory(Switch).wait = wait.what if wait else ""
        self.interval_s = max(POLL_S, wait.retry_after if wait else RETRY_S)

    async def idle(self) -> None:
        if not self._coordinator.memory(Switch).wait:
            await self._coordinator.changed.wait(self._seen)

    async def step(self) -> Wait | None:
        """Take the next step, and return what to wait for. Return None if one coordinator is right."""
        coordinator = self._coordinator
        record = self._coordinator.records.cluster()
        if record is None or not replication.wanted(coordinator):
            return None
        if why := self._operation_blocker():
            return Wait(why, 1.0)
        planes = [plane.name for plane in coordinator.hosts.control_planes("node")]
        if len(planes) < MIN_CONTROL_PLANES and record.store_epoch:
            coordinator.publisher.update_cluster(store_epoch=0)  # the other hosts delete their copies
        if why := replication.blocker(coordinator):
            return Wait(why, 1.0)
        if not self._epoch or record.store_epoch != self._epoch:
            return await self._begin(planes)
        if isinstance(outcome := await StartCoordinators().run(coordinator), Wait):
            return Wait(outcome.what, 0.5)
        is_in_use = any(operation.state.status == "running" for operation in coordinator.records.operations())
        is_in_use = is_in_use or coordinator.requests.idle_s < QUIET_S
        if is_in_use and coordinator.timers.elapsed("ready-to-move", str(self._epoch)) < MAX_DELAY_S:
            return Wait("a pause between requests", POLL_S)
        await delete_old_state(coordinator)
        if self._may_continue() and coordinator.records.require_cluster().store_epoch == self._epoch:
            coordinator.memory(Switch).moves.set()
        return Wait("the coordinator to restart", POLL_S)

    async def _begin(self, planes: list[str]) -> Wait:
        """Have the hosts copy the bundles and start their coordinators, if they and etcd are healthy and have space."""
        coordinator = self._coordinator
        why = next(filter(None, (host_health.health_blocker(coordinator, name) for name in planes)), "")
        if why := why or await health_gates.etcd_blocker(coordinator, HealthBaseline()):
            return Wait(why, 2.0)
        if not coordinator.records.require_cluster().store_epoch:
            own = coordinator.records.settings().address
            others = [name for name in planes if coordinator.records.require_host(name).address != own]
            answers = (await hosts.ask_and_wait(coordinator, others)).answered
            size = sum(each.size for each in coordinator.bundles.all())
            for name in others:
                if name not in answers:
                    return Wait(f"the agent on {name} to report its free disk space", RETRY_S)
                if (spare := answers[name].spare_bytes) is not None and spare < size:
                    return Wait(
                        f"{(size - spare) >> 20} MiB more free disk space on {name} for the bundles", DISK_RETRY_S
                    )
        if self._may_continue():
            self._epoch = begin_epoch(coordinator)
            coordinator.events.record("", "CoordinatorsStarting", notice(planes))
        return Wait("the control-plane hosts to copy the bundles", POLL_S)

    def _may_continue(self) -> bool:
        """Check again after a request to etcd or the hosts, during which an operator may have decided otherwise."""
        coordinator = self._coordinator
        return (
            replication.wanted(coordinator) and not self._operation_blocker() and not replication.blocker(coordinator)
        )

    def _operation_blocker(self) -> str:
        coordinator = self._coordinator
        record = self._coordinator.records.require_cluster()
        if record.unconfirmed or record.data_problem:
            return (
                "an operator to confirm the restored state" if record.unconfirmed else "the data in etcd to be accepted"
            )
        if coordinator.hosts.are_changing():
            return "the running operation to finish"
        states = (operation.state for operation in reversed(coordinator.records.operations()))
        last = next((state for state in states if state.kind in _LEAVE_ETCD), None)
        return f"the paused operation {last.id} to finish" if last is not None and last.status == "paused" else ""
