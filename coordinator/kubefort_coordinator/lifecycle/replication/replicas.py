"""Switch from one coordinator to one on every control-plane host, as soon as the cluster allows it.

This is no operation, so it holds up and refuses none. It takes no step while one runs, except for a worker's join.
"""

from kubefort.errors import KubefortError
from kubefort.model.hosts.coordinators import MIN_CONTROL_PLANES, notice

from kubefort_coordinator.core import coordinators as replication
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.phase import Wait
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import HealthBaseline
from kubefort_coordinator.lifecycle.health import hosts
from kubefort_coordinator.lifecycle.hosts import host_health
from kubefort_coordinator.lifecycle.replication.memory import ReplicationMemory
from kubefort_coordinator.lifecycle.replication.store_phases import StartCoordinators, begin_epoch, delete_old_state
from kubefort_coordinator.lifecycle.rollout import health_gates

POLL_S = 0.25
RETRY_S = 5.0
DISK_RETRY_S = 60.0
QUIET_S = 1.0
MAX_DELAY_S = 30.0
"""The coordinator restarts when it has had no request for QUIET_S. Clients can postpone that for MAX_DELAY_S."""
_KINDS_THAT_LEAVE_ETCD = ("store", "self-upgrade", "etcd-restore")


class Replicas(Controller):
    name = "replicas"
    interval_s = RETRY_S

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        super().__init__(coordinator, runner)
        self._seen_change_count = -1  # no count equals this, so nothing counts as seen before the first check
        # The store epoch that this controller has begun. Any other may have a log in etcd, from before a restore.
        self._epoch: int | None = None

    async def check(self) -> None:
        coordinator = self._coordinator
        memory = coordinator.memory(ReplicationMemory)
        self._seen_change_count = coordinator.changed.count
        if coordinator.store_kind != "sqlite" or memory.migrate.is_set():
            return
        try:
            wait = await self.step()
        except KubefortError as error:
            wait = Wait(f"a problem to be fixed: {error.message}", RETRY_S)
        memory.waiting_for = wait.what if wait else None
        retry_after = wait.retry_after if wait else RETRY_S
        self.interval_s = max(POLL_S, retry_after)

    async def idle(self) -> None:
        if self._coordinator.memory(ReplicationMemory).waiting_for is None:
            await self._coordinator.changed.wait(self._seen_change_count)

    async def step(self) -> Wait | None:
        """Take the next step of the switch, and return what to wait for. Return None if no switch is wanted.

        A store epoch names one log of the coordinator state in etcd; 0 means that the hosts keep no copies. The
        steps are:

        1. Begin an epoch, which makes the control-plane hosts copy the bundles and start their coordinators.
        2. Wait until those hosts and etcd are healthy, and then for a pause between requests.
        3. Delete the logs of earlier epochs, and set `migrate`, which restarts this coordinator on etcd.
        """
        coordinator = self._coordinator
        record = coordinator.records.cluster()
        if record is None or not replication.wanted(coordinator):
            return None
        if blocker := self._operation_blocker():
            return Wait(blocker, 1.0)
        control_planes = [host.name for host in coordinator.hosts.control_planes("node")]
        if len(control_planes) < MIN_CONTROL_PLANES and record.store_epoch:
            coordinator.publisher.update_cluster(store_epoch=0)  # the other hosts delete their copies
        if blocker := replication.blocker(coordinator):
            return Wait(blocker, 1.0)

        has_begun_current_epoch = self._epoch is not None and record.store_epoch == self._epoch
        if not has_begun_current_epoch:
            return await self._begin_epoch_if_ready(control_planes)
        outcome = await StartCoordinators().run(coordinator)
        if isinstance(outcome, Wait):
            return Wait(outcome.what, 0.5)
        if self._is_in_use() and coordinator.timers.elapsed("ready-to-move", str(self._epoch)) < MAX_DELAY_S:
            return Wait("a pause between requests", POLL_S)

        await delete_old_state(coordinator)
        # An operation may have started, or the epoch may have changed, during the requests above.
        if self._may_continue() and coordinator.records.require_cluster().store_epoch == self._epoch:
            coordinator.memory(ReplicationMemory).migrate.set()
        return Wait("the coordinator to restart", POLL_S)

    def _is_in_use(self) -> bool:
        coordinator = self._coordinator
        has_operation = any(operation.state.status == "running" for operation in coordinator.records.operations())
        return has_operation or coordinator.requests.idle_s < QUIET_S

    async def _begin_epoch_if_ready(self, control_planes: list[str]) -> Wait:
        """Have the hosts copy the bundles and start their coordinators, if they and etcd are healthy and have space."""
        coordinator = self._coordinator
        for name in control_planes:
            if blocker := host_health.health_blocker(coordinator, name):
                return Wait(blocker, 2.0)
        if blocker := await health_gates.etcd_blocker(coordinator, HealthBaseline()):
            return Wait(blocker, 2.0)
        # Only a first epoch needs space: in an earlier one, the hosts were already told to copy the bundles.
        is_first_epoch = not coordinator.records.require_cluster().store_epoch
        if is_first_epoch:
            if wait := await self._wait_for_disk_space(control_planes):
                return wait
        if self._may_continue():
            self._epoch = begin_epoch(coordinator)
            coordinator.events.record("", "CoordinatorsStarting", notice(control_planes))
        return Wait("the control-plane hosts to copy the bundles", POLL_S)

    async def _wait_for_disk_space(self, control_planes: list[str]) -> Wait | None:
        """Ask the other hosts for their free disk space. Return None if all have enough for the bundles."""
        coordinator = self._coordinator
        this_address = coordinator.records.settings().address
        other_hosts = [
            name for name in control_planes if coordinator.records.require_host(name).address != this_address
        ]
        answers = (await hosts.ask_and_wait(coordinator, other_hosts)).answered
        needed_bytes = sum(bundle.size for bundle in coordinator.bundles.all())
        for name in other_hosts:
            if name not in answers:
                return Wait(f"the agent on {name} to report its free disk space", RETRY_S)
            spare_bytes = answers[name].spare_bytes
            if spare_bytes is not None and spare_bytes < needed_bytes:
                missing_mib = (needed_bytes - spare_bytes) >> 20
                return Wait(f"{missing_mib} MiB more free disk space on {name} for the bundles", DISK_RETRY_S)
        return None

    def _may_continue(self) -> bool:
        """Check again after a request to etcd or the hosts, during which an operator may have decided otherwise."""
        coordinator = self._coordinator
        return (
            replication.wanted(coordinator) and not self._operation_blocker() and not replication.blocker(coordinator)
        )

    def _operation_blocker(self) -> str | None:
        """Return the operation or the operator's decision that the switch must wait for, or None."""
        coordinator = self._coordinator
        record = coordinator.records.require_cluster()
        if record.unconfirmed:
            return "an operator to confirm the restored state"
        if record.data_problem:
            return "the data in etcd to be accepted"
        if coordinator.hosts.are_changing():
            return "the running operation to finish"
        states = [operation.state for operation in coordinator.records.operations()]
        left_etcd = [state for state in states if state.kind in _KINDS_THAT_LEAVE_ETCD]
        if left_etcd and left_etcd[-1].status == "paused":
            return f"the paused operation {left_etcd[-1].id} to finish"
        return None
