"""What the coordinator knows, as documents: the cluster, hosts, tokens, operators, snapshots, operations."""

from __future__ import annotations

from typing import Annotated, Literal, TypeVar

from kubefort.model.cluster import Cluster, ComponentSettings, HostEntry, Role, RunMode, Taint
from kubefort.model.document import Document
from kubefort.model.keys import Key, KeyStep
from kubefort.model.operation import OperationState
from kubefort.model.overview import IdentityState, SigningRequest, SnapshotOverview
from kubefort.model.spec import Artifact, EtcdMembership, SelfUpgradeSpec, Stage, UpgradeStep, VipAuthMode, VipKey
from kubefort.model.status import Facts

SNAPSHOT_SUFFIX = ".db.gz.age"

T = TypeVar("T")
HOST_LOCAL = "host-local"
HostLocal = Annotated[T, HOST_LOCAL]
"""Marks a HostRecord field that affects no other host's spec. Changing it renders one spec instead of all of them."""


class Settings(Document, frozen=True):
    """Where agents find the coordinator; made by `setup`."""

    address: str


class HealthBaseline(Document, frozen=True):
    """What was wrong with the cluster before an upgrade.

    short     workload → how many of its pods were ready, of those that had too few
    failing   part of the API's requests that ended with a server error
    """

    ready_pods: dict[str, int] = {}
    error_ratio: float = 0.0


class UpgradeRecord(Document, frozen=True, forbid_unknown_fields=False):
    """An upgrade that was begun and has not ended well by now.

    control_planes   in the order of their turn; workers: in batches; skipped: without a turn
    snapshot         name of the copy of etcd's data that was made before
    adopted          the cluster's own objects are of the new version
    back             hosts go back to the old version; the turns are of those that had left it
    """

    old: str
    new: str
    control_planes: tuple[str, ...]
    workers: tuple[tuple[str, ...], ...] = ()
    snapshot: str = ""
    done: bool = False
    skipped: tuple[str, ...] = ()
    adopted: bool = False
    rollback: bool = False


class NodeUpgradeState(Document, frozen=True, forbid_unknown_fields=False):
    """A host on its way to another version.

    done   all of it is there; the old version's artifacts stay until every host is so far, for pods move around
    """

    version: str
    step: UpgradeStep = "artifacts"
    done: bool = False


class Cordon(Document, frozen=True, forbid_unknown_fields=False):
    """A node that we keep pods from. `before`: it was cordoned already; `keep`: it shall stay so."""

    was_cordoned: bool = False
    keep: bool = False


class LabelsAndTaints(Document, frozen=True):
    """What an operator puts on a node."""

    labels: dict[str, str] = {}
    taints: tuple[Taint, ...] = ()


class Rotation(Document, frozen=True):
    """Keys on their way to their next version.

    hosts     the control planes, in the order of their turn
    begun     the step after which the operation began that runs now, or ran last
    done      the last step that every host has taken
    done_at   when, seconds since 1970
    finished  the last step for which pods and Secrets were looked after, too
    """

    keys: tuple[Key, ...]
    hosts: tuple[str, ...]
    begun: KeyStep = ""
    done: KeyStep = ""
    done_at: float = 0.0
    finished: KeyStep = ""


class ClusterRecord(Document, frozen=True):
    """The cluster and how far it is. `expected`: the hosts that its bootstrap waits for, `first` among them.

    etcd_token    names the last restore of etcd, "": there was none; `restored` is the same once it serves those data
    term          see NodeSpec, also for `store_epoch`
    drained       the host whose API server load balancers leave alone, because it is to stop; "": none
    restarts      component → when its restart was last asked for (RFC 3339)
    key_versions  key → the version that counts, 1 where none is named; `rotation`: those that get the next one
    renew_before  certificates that are older are renewed when their host has its turn, seconds since 1970
    marks         name → what the node of a host shall have that left, or takes the place of one, when it joins
    vip_rotated   when the virtual IP's key was last changed, seconds since 1970; the other vip_* as in NodeSpec
    revision      etcd's at the time `noted`: it only grows, unless older data are put back
    borrowed      see kubefort_coordinator.desired.version_overrides; for hosts that join
    """

    cluster: Cluster
    first: str
    expected: tuple[HostEntry, ...] = ()
    ignored_checks: tuple[str, ...] = ()
    bootstrapped: bool = False
    vip_keys: tuple[VipKey, ...] = ()
    vip_send_key: int = 0
    vip_auth: VipAuthMode = "enforce"
    vip_holder: str = ""
    vip_rotated: float = 0.0
    drained_api_server: str = ""
    etcd_token: str = ""
    restored: str = ""
    term: int = 0
    upgrade: UpgradeRecord | None = None
    restarts: dict[str, str] = {}
    node_metadata: dict[str, LabelsAndTaints] = {}
    key_versions: dict[Key, int] = {}
    rotation: Rotation | None = None
    renew_before: float = 0.0
    revision: int = 0
    revision_time: float = 0.0
    store_epoch: int = 0
    health_baseline: HealthBaseline | None = None
    overrides: dict[str, str] = {}

    def labels_and_taints_of(self, name: str) -> LabelsAndTaints:
        """What the node of a host gets when it joins."""
        entry = self.entry(name)
        return self.node_metadata.get(name) or (
            LabelsAndTaints(entry.labels, entry.taints) if entry else LabelsAndTaints()
        )

    def entry(self, name: str) -> HostEntry | None:
        """What the operator said of a host."""
        return next((entry for entry in self.expected if entry.name == name), None)


class HostRecord(Document, frozen=True):
    """A host. `identities`: pins of the public keys it may show; `pod_index` chooses its part of the pod subnets.

    run_modes   component's name → run mode on this host, where it is another than the cluster's
    settings    component's name → its settings on this host, while the cluster's change
    balancer    load balancer on this host while the cluster's kind changes; "": what follows from that
    version   of Kubernetes, "" for the cluster's
    restarts, paused_until, renew_before, containerd, adopted    as in NodeSpec
    borrowed    see kubefort_coordinator.desired.version_overrides
    key_step    how far it is with the keys of the cluster's rotation
    identity_ends   of its newest certificate, seconds since 1970; 0: not known
    reached     the newest generation of its spec that it said it has, on its disk then
    inherited   the generation of its spec when this record was restored: up to that, it knows nothing that we do not
    snapshots   copies of etcd's data that it keeps
    trial       of another version of Kubefort, while it lasts; `trial_failed`: why the last one did
    """

    name: str
    role: Role
    address: str
    facts: Facts
    pod_index: int
    stage: Stage = "enrolled"
    key_hashes: HostLocal[tuple[str, ...]] = ()
    labels: dict[str, str] = {}
    taints: tuple[Taint, ...] = ()
    etcd: EtcdMembership | None = None
    ignored_checks: HostLocal[tuple[str, ...]] = ()
    enrolled: float = 0.0
    joined: bool = False
    run_modes: dict[str, RunMode] = {}
    settings: dict[str, ComponentSettings] = {}
    balancer: Literal["", "none", "haproxy", "nginx"] = ""
    version: HostLocal[str] = ""
    node_upgrade: HostLocal[NodeUpgradeState | None] = None
    cordon: HostLocal[Cordon | None] = None
    certificate_not_after: HostLocal[float] = 0.0
    restarts: HostLocal[dict[str, str]] = {}
    paused_until: float = 0.0
    key_step: HostLocal[KeyStep] = ""
    renew_before: HostLocal[float] = 0.0
    observed_generation: HostLocal[int] = 0
    snapshots: HostLocal[tuple[Artifact, ...]] = ()
    self_upgrade: HostLocal[SelfUpgradeSpec | None] = None
    self_upgrade_error: HostLocal[str] = ""
    overrides: HostLocal[dict[str, str]] = {}
    containerd: HostLocal[str] = ""
    adopted: bool = False
    restored_generation: int = 0

    def identity(self, now: float) -> IdentityState:
        """Whether the host may still show the identity that it was given."""
        if not self.key_hashes:
            return "revoked"
        return "expired" if 0 < self.certificate_not_after <= now else "valid"


class OperatorRecord(Document, frozen=True):
    """An operator and the pins of the public keys he may show."""

    name: str
    key_hashes: tuple[str, ...]


class TokenRecord(Document, frozen=True):
    """A token: the public half, a hash of the secret half. `expires` in seconds since 1970."""

    id: str
    secret_sha256: str
    role: Role
    uses_left: int
    expires: float


class SnapshotRecord(SnapshotOverview, frozen=True, kw_only=True):
    """A copy of etcd's data; `sha256` of its file, which is packed and encrypted; `data_*` of what is in it.

    encryption   the version of the cluster's key that Secrets in it are encrypted with
    """

    sha256: str
    data_size: int
    data_sha256: str
    encryption: int = 1

    @property
    def data(self) -> Artifact:
        """What a host is told that restores it."""
        return Artifact(kind="snapshot", name=self.name, sha256=self.data_sha256, size=self.data_size)

    @property
    def artifact(self) -> Artifact:
        """What hosts are told of it."""
        return Artifact(kind="snapshot", name=f"{self.name}{SNAPSHOT_SUFFIX}", sha256=self.sha256, size=self.size)


class CSRRecord(Document, frozen=True):
    """A request to an external CA, of a host or ("") of the coordinator, and its answer (PEM) once there is one."""

    host: str
    request: SigningRequest
    certificate: str = ""


class OperationRecord(Document, frozen=True):
    """A journalled operation.

    hosts      the hosts that it changes
    pausing    it stops after the current phase
    deferred   it was queued and has not started: its arguments are not resolved, and it has no hosts or phases yet
    request    "<planner>:<digest>" of the request that its queue was planned for; "" if it was started on its own
    """

    state: OperationState
    arguments: dict[str, object]
    hosts: tuple[str, ...] = ()
    pausing: bool = False
    deferred: bool = False
    request: str = ""
