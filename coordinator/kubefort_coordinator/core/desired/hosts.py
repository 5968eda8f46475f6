"""Select hosts by their stored state."""

from collections.abc import Callable
from datetime import UTC, datetime

from kubefort.errors import Refused
from kubefort.model.hosts.spec import Stage
from kubefort.model.operations.phases import only_waits
from kubefort.model.settings.cluster import CONTROL_PLANE

from kubefort_coordinator.core.desired.render import reaches, running_version
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import HostRecord, OperationRecord


class HostQueries:
    """Read-only queries over the host records. Lists are in enrolment order."""

    def __init__(self, records: Records, clock: Callable[[], float]) -> None:
        self._records = records
        self._clock = clock

    def members(self) -> list[HostRecord]:
        """Return the hosts that have joined the cluster as nodes."""
        return [host for host in self._records.hosts() if host.joined]

    def control_planes(self, stage: Stage = "control-plane") -> list[HostRecord]:
        """Return the control-plane hosts at `stage` or later. For "etcd", return only the etcd members."""
        hosts = [host for host in self._records.control_plane_hosts() if reaches(host, stage)]
        return [host for host in hosts if host.etcd is not None] if stage == "etcd" else hosts

    def is_worker_join(self, operation: OperationRecord) -> bool:
        """Return whether an operation is the join of a worker."""
        if operation.state.kind != "join" or not operation.hosts:
            return False
        host = self._records.host(operation.hosts[0])
        return host is not None and host.role != CONTROL_PLANE

    def are_changing(self) -> bool:
        """Return whether an operation is running, other than the join of a worker."""
        return not all(map(self.is_worker_join, self._records.running()))

    def are_busy(self) -> bool:
        """Return whether automatic repairs must wait. Unlike `are_changing`, ignore drains and rollouts that wait."""
        return any(self._delays_repairs(operation) for operation in self._records.running())

    def _delays_repairs(self, operation: OperationRecord) -> bool:
        if operation.deferred or operation.overtaken:  # it has not started yet, or has let a repair go first
            return False
        if self.is_worker_join(operation) or operation.state.kind == "drain":
            return False
        return not only_waits(operation.state, self._clock())

    def has_version(self, name: str, version: str) -> bool:
        """Return whether a host runs this Kubernetes version. A host keeps its old version until its upgrade ends."""
        return running_version(self._records.require_cluster(), self._records.require_host(name)) == version

    def is_paused(self, name: str) -> bool:
        """Return whether an operator has paused the host's agent. An unknown host is not paused."""
        host = self._records.host(name)
        return host is not None and host.paused_until > self._clock()

    def require_unpaused(self, *names: str) -> None:
        """Raise Refused if any of these hosts is paused, because its agent would not apply a change."""
        paused = [name for name in names if self.is_paused(name)]
        if paused:
            until = max(self._records.require_host(name).paused_until for name in paused)
            raise Refused(
                f"cannot change {', '.join(paused)}: "
                f"paused until {datetime.fromtimestamp(until, UTC):%Y-%m-%d %H:%M} UTC",
                f"check with the operator who paused it, run `kfctl node unpause {paused[0]}`, then try again",
            )
