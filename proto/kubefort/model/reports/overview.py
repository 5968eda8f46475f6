"""The coordinator's view of the cluster, as returned to `kfctl status`."""

from typing import Literal

from kubefort.model.document import Document
from kubefort.model.hosts.spec import Stage
from kubefort.model.hosts.status import CertificateState, NodeStatus
from kubefort.model.operations.operation import OperationState
from kubefort.model.operations.power_record import PowerRecord
from kubefort.model.reports.health import MAX_CLOCK_SKEW_S, ClusterHealth, Finding
from kubefort.model.reports.power_refusal import PowerRefusal
from kubefort.model.settings.cluster import CONTROL_PLANE, CAName, Cluster, RunMode, StoreKind, Taint
from kubefort.model.settings.power import PowerReading

IdentityState = Literal["valid", "expired", "revoked"]
Absence = Literal["HeldOff", "Fenced", "Off", "Rebooting"]
"""The state of a disconnected host, instead of "Unreachable", if the cause is known."""
HostState = Literal["NotReady", "Unreachable", Absence, "Unknown", "Converging", "NotJoined", "Paused", "Ready"]


class SigningRequest(Document, frozen=True):
    """A CSR that is waiting for an external CA. `name` looks like cp1.apiserver, and `csr` is PEM."""

    name: str
    ca: CAName
    csr: str


class HostPower(Document, frozen=True):
    """What is known about the power of a host.

    Attributes:
        reading: What the BMC has reported recently, and since the agent disconnected. Its time is 0 if there is none.
        refusal: Why the host is not fenced or powered on, although `fencing.enabled` is set.
    """

    absence: Absence | None = None
    has_bmc: bool = False
    reading: PowerReading = PowerReading()
    record: PowerRecord = PowerRecord()
    refusal: PowerRefusal | None = None


class HostOverview(Document, frozen=True):
    """The coordinator's view of a host.

    Attributes:
        last_seen: The Unix time of the last message from the agent.
        run_modes: The run modes of the host's components, by name.
        kubernetes_version: The current version. During an upgrade, the version being replaced.
        upgrading_to: The target version during an upgrade, otherwise "".
        identity: The state of the agent's client certificate. If expired or revoked, the host needs a token to rejoin.
        paused_until: The agent makes no changes until this Unix time.
        labels: The labels set by an operator, on the host or on its pool. `taints` works the same way.
        pending_settings: Components whose settings differ from the cluster's because a rollout did not finish.
        refusal: Why an agent with this host's certificate is being rejected. `refused_hint` says how to fix it.
        contested: The evidence that two machines use this host's certificate. The host then has no status.
        diverged: Spec fields that changed after the restored backup was made. The host keeps its values.
        unreachable: The agent is disconnected and its address does not respond at all, not even with a TCP reset.
            Only control-plane hosts and the first few others are probed. A host that has stopped acknowledging TCP
            keepalives counts as disconnected and unreachable too.
        reboot_unresolved: The host requires a reboot for the same reason as right after its last one.
        published: The Unix time at which this coordinator published `generation`, or 0 if an earlier one did.
        state: The STATUS column. After a health check, it also reflects the errors that the check found.
        power: Set if the host is fenced, or has a BMC and is disconnected.
        left_out: A restore went on without the host, which could form a second cluster if it starts.
        pool: The name of the host's node pool, or "".
        etcd_version: The version of etcd that the host is told to run; "" if it has no member, or if that is unknown.
    """

    name: str
    role: str
    address: str
    stage: Stage
    generation: int
    connected: bool
    last_seen: float = 0.0
    status: NodeStatus | None = None
    run_modes: dict[str, RunMode] = {}
    kubernetes_version: str = ""
    upgrading_to: str = ""
    identity: IdentityState = "valid"
    paused_until: float = 0.0
    labels: dict[str, str] = {}
    taints: tuple[Taint, ...] = ()
    pending_settings: tuple[str, ...] = ()
    refusal: str = ""
    refused_hint: str = ""
    contested: str = ""
    diverged: tuple[str, ...] = ()
    unreachable: bool = False
    reboot_unresolved: bool = False
    published: float = 0.0
    state: HostState = "Unknown"
    power: HostPower | None = None
    left_out: bool = False
    pool: str = ""
    etcd_version: str = ""

    @property
    def clock_ahead_s(self) -> float:
        """The host's clock minus the coordinator's, or 0 if that is unknown."""
        if self.status is None or not self.status.facts.time:
            return 0.0
        return self.status.facts.time - self.last_seen


class CertificateExpiry(Document, frozen=True):
    """The certificate `name` on `host` expires at the Unix time `not_after`."""

    host: str
    name: str
    not_after: float


class FleetSummary(Document, frozen=True):
    """Numbers of hosts. All but `matched` count the whole fleet, whatever the query selects.

    Attributes:
        matched: The hosts that match the query, before its offset and limit.
        not_found: The names in the query that no host has.
        agent_versions: Hosts that have not reported are counted under "".
        containerd_versions: The containerd that Kubernetes uses. Hosts that have not reported are left out.
        runc_versions: The same for runc. An agent of Kubefort 0.1.0 reports none.
        run_modes: Component → run mode → hosts.
        earliest_expiry: The first to expire of all certificates that hosts have reported.
    """

    hosts: int = 0
    matched: int = 0
    states: dict[HostState, int] = {}
    roles: dict[str, int] = {}
    kubernetes_versions: dict[str, int] = {}
    agent_versions: dict[str, int] = {}
    run_modes: dict[str, dict[RunMode, int]] = {}
    earliest_expiry: CertificateExpiry | None = None
    not_found: tuple[str, ...] = ()
    containerd_versions: dict[str, int] = {}
    runc_versions: dict[str, int] = {}


class SnapshotOverview(Document, frozen=True):
    """An etcd snapshot.

    Attributes:
        created: A Unix time.
        verified: The Unix time of the last successful test restore, or 0 if the snapshot is not verified.
        size: The size in bytes, compressed and encrypted.
        revision: The etcd revision.
        keys: The number of etcd keys.
        uploaded: The snapshot was uploaded to S3.
        backup: The file also has the coordinator's state and keys, so that `kfctl restore` accepts it.
    """

    name: str
    created: float
    verified: float
    size: int
    revision: int
    keys: int
    kubernetes_version: str
    uploaded: bool = False
    backup: bool = False


class BackupOverview(Document, frozen=True):
    """The last backup. `created` is a Unix time.

    missing_keys   files in the coordinator's directory that a restore needs and that the backup lacks
    changed        parts of the coordinator's state that changed after the backup, such as "hosts"
    """

    created: float
    missing_keys: tuple[str, ...] = ()
    changed: tuple[str, ...] = ()


class ServiceAddressOverview(Document, frozen=True):
    """An address of a Service (namespace/name). Hosts are listed by name.

    Attributes:
        holders: The connected hosts that report holding it. There should be exactly one, or with `bgp` at least one.
        candidates: The hosts that may hold it, the preferred one first.
        draining: Former holders that still serve open connections.
        local: Whether externalTrafficPolicy is Local.
        pool: The name of its pool.
        bgp: Whether it is announced over BGP, by all candidates that can forward its traffic.
    """

    address: str
    service: str
    holders: tuple[str, ...] = ()
    candidates: tuple[str, ...] = ()
    draining: tuple[str, ...] = ()
    local: bool = False
    pool: str = ""
    bgp: bool = False


class AddonOverview(Document, frozen=True):
    """An add-on. `source` says what it is made of, and `pending` what `kfctl apply` would do, or is ""."""

    name: str
    source: str = ""
    pending: str = ""


class Overview(Document, frozen=True):
    """The coordinator's view of the cluster.

    Attributes:
        time: The Unix time on the coordinator's clock.
        hosts: The hosts that the query selects; see kubefort.model.reports.fleet.HostQuery.
        findings: What is wrong in the whole cluster, causes first. None from Kubefort 0.1.0, which sends none.
        advice: The lasting risks of a cluster that works. `kfctl status` leaves them out.
        groups: An index of the findings about hosts, with only their reason, subject, severity and hosts.
        other_hosts: The control-plane hosts that are not in `hosts`.
        previous_version: The version that `kfctl upgrade rollback` would restore.
        etcd_version: The version of etcd that the cluster's bundles provide; "" for an external etcd, or if unknown.
        upgrading_to: The target of an upgrade that has started and not finished, otherwise "".
        rolling_back: That upgrade is being rolled back.
        store: The store that currently holds the coordinator state, which can differ from the cluster settings.
        store_wait: What the switch to the etcd store is waiting for, or "".
        address: The address of the coordinator that responded.
        fleet_cas: The fleet CA, followed by its successor during a rotation.
        health: The result of a health check, if the caller requested one.
        redacted: The caller is not an admin, so `cluster` lacks the settings that can hold a secret.
        unconfirmed: The state is from a backup, and waits for an operator to confirm it with `kfctl restore`.
        operators_unconfirmed: The operators are from a backup, and only read until root runs `kfctl restore`.
        data_problem: How the data in etcd differs from what the coordinator last saw there, or "".
        removed_endpoint: The address of the last host that was removed while it was the API endpoint, or "".
        newer_snapshot: A snapshot of later data than etcd has, in S3 or on a control-plane host, or "".
        moved: The coordinator's host had another address before, which some agents may still use.
    """

    version: str
    time: float
    cluster: Cluster | None = None
    hosts: tuple[HostOverview, ...] = ()
    operations: tuple[OperationState, ...] = ()
    previous_version: str = ""
    snapshots: tuple[SnapshotOverview, ...] = ()
    csrs: tuple[SigningRequest, ...] = ()
    store: StoreKind = "sqlite"
    address: str = ""
    backup: BackupOverview | None = None
    health: ClusterHealth | None = None
    redacted: bool = False
    addons: tuple[AddonOverview, ...] = ()
    fleet_cas: tuple[CertificateState, ...] = ()
    service_addresses: tuple[ServiceAddressOverview, ...] = ()
    service_problems: tuple[Finding, ...] = ()
    summary: FleetSummary = FleetSummary()
    groups: tuple[Finding, ...] = ()
    other_hosts: tuple[HostOverview, ...] = ()
    unconfirmed: bool = False
    upgrading_to: str = ""
    moved: bool = False
    data_problem: str = ""
    store_wait: str = ""
    rolling_back: bool = False
    removed_endpoint: str = ""
    operators_unconfirmed: bool = False
    newer_snapshot: str = ""
    etcd_version: str = ""
    findings: tuple[Finding, ...] | None = None
    advice: tuple[Finding, ...] = ()

    @property
    def known_hosts(self) -> tuple[HostOverview, ...]:
        """Every host that the overview describes, once."""
        selected_names = {host.name for host in self.hosts}
        others = tuple(host for host in self.other_hosts if host.name not in selected_names)
        return self.hosts + others

    @property
    def control_planes(self) -> tuple[HostOverview, ...]:
        """The control-plane hosts that have joined."""
        return tuple(host for host in self.known_hosts if host.role == CONTROL_PLANE and host.stage == "node")

    @property
    def newest_snapshot(self) -> SnapshotOverview | None:
        """The verified etcd snapshot with the newest data, or None."""
        verified = [snapshot for snapshot in self.snapshots if snapshot.verified]
        # A snapshot from the future was saved with a wrong clock, so it counts only if there is no other.
        not_from_future = [snapshot for snapshot in verified if snapshot.created <= self.time + MAX_CLOCK_SKEW_S]
        candidates = not_from_future or verified
        # If etcd has gone back to older data, `newer_snapshot` has the newest, even if others were saved later.
        for snapshot in candidates:
            if snapshot.name == self.newer_snapshot:
                return snapshot
        return max(candidates, key=lambda snapshot: snapshot.created, default=None)

    @property
    def running(self) -> list[OperationState]:
        """The running operations, oldest first."""
        running = [operation for operation in self.operations if operation.status == "running"]
        return sorted(running, key=lambda operation: operation.created)

    @property
    def failed(self) -> list[OperationState]:
        """The operations that failed, and were not resumed, aborted or replaced."""
        return [
            operation for operation in self.operations if operation.status == "failed" and not operation.superseded_by
        ]
