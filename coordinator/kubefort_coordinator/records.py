"""What the coordinator knows, as documents: the cluster, hosts, tokens, operators, operations; typed access to them."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Literal, TypeVar

from kubefort.document import Document, decode, encode
from kubefort.errors import KubefortError, Refused
from kubefort.kubeadm.keys import Key, KeyStep
from kubefort.model.cluster import Cluster, ComponentSettings, HostEntry, Role, RunMode, Taint
from kubefort.model.operation import IdentityState, OperationState, SnapshotOverview
from kubefort.model.spec import Artifact, EtcdMembership, NodeSpec, Stage, Trial, UpgradeStep, VipAuthMode, VipKey
from kubefort.model.status import Event, Facts

from kubefort_coordinator.store import Store

D = TypeVar("D", bound=Document)

SNAPSHOT_SUFFIX = ".db.gz.age"


class Settings(Document, frozen=True):
    """Where agents find the coordinator; made by `setup`."""

    address: str


class Before(Document, frozen=True):
    """What was wrong with the cluster before an upgrade.

    short     workload → how many of its pods were ready, of those that had too few
    failing   part of the API's requests that ended with a server error
    """

    short: dict[str, int] = {}
    failing: float = 0.0


class UpgradeRecord(Document, frozen=True):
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
    before: Before | None = None
    skipped: tuple[str, ...] = ()
    adopted: bool = False
    back: bool = False


class Moving(Document, frozen=True, forbid_unknown_fields=False):
    """A host on its way to another version.

    done         all of it is there; the old version's artifacts stay until every host is so far, for pods move around
    containers   component → id of its container before the step
    """

    version: str
    step: UpgradeStep = "artifacts"
    done: bool = False
    containers: dict[str, str] = {}


class Cordon(Document, frozen=True, forbid_unknown_fields=False):
    """A node that we keep pods from. `before`: it was cordoned already; `keep`: it shall stay so."""

    before: bool = False
    keep: bool = False


class Marks(Document, frozen=True):
    """What an operator puts on a node."""

    labels: dict[str, str] = {}
    taints: tuple[Taint, ...] = ()


class Rotation(Document, frozen=True):
    """Keys on their way to their next version.

    hosts     the control planes, in the order of their turn
    begun     the step after which the operation began that runs now, or ran last
    done      the last step that every host has taken
    done_at   when, seconds since 1970
    """

    keys: tuple[Key, ...]
    hosts: tuple[str, ...]
    begun: KeyStep = ""
    done: KeyStep = ""
    done_at: float = 0.0


class ClusterRecord(Document, frozen=True):
    """The cluster and how far it is. `expected`: the hosts that its bootstrap waits for, `first` among them.

    etcd_token    names the last restore of etcd, "": there was none; `restored` is the same once it serves those data
    term          see NodeSpec
    drained       the host whose API server load balancers leave alone, because it is to stop; "": none
    restarts      component → when its restart was last asked for (RFC 3339)
    key_versions  key → the version that counts, 1 where none is named; `rotation`: those that get the next one
    renew_before  certificates that are older are renewed when their host has its turn, seconds since 1970
    marks         name → what the node of a host shall have that left, or takes the place of one, when it joins
    vip_rotated   when the virtual IP's key was last changed, seconds since 1970; the other vip_* as in NodeSpec
    revision      etcd's at the time `noted`: it only grows, unless older data are put back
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
    drained: str = ""
    etcd_token: str = ""
    restored: str = ""
    term: int = 0
    upgrade: UpgradeRecord | None = None
    restarts: dict[str, str] = {}
    marks: dict[str, Marks] = {}
    key_versions: dict[Key, int] = {}
    rotation: Rotation | None = None
    renew_before: float = 0.0
    revision: int = 0
    noted: float = 0.0

    def marks_of(self, name: str) -> Marks:
        """What the node of a host gets when it joins."""
        entry = self.entry(name)
        return self.marks.get(name) or (Marks(entry.labels, entry.taints) if entry else Marks())

    def entry(self, name: str) -> HostEntry | None:
        """What the operator said of a host."""
        return next((entry for entry in self.expected if entry.name == name), None)


class HostRecord(Document, frozen=True):
    """A host. `identities`: pins of the public keys it may show; `pod_index` chooses its part of the pod subnets.

    run_modes   component's name → run mode on this host, where it is another than the cluster's
    settings    component's name → its settings on this host, while the cluster's change
    balancer    load balancer on this host while the cluster's kind changes; "": what follows from that
    version   of Kubernetes, "" for the cluster's
    restarts, paused_until, renew_before    as in NodeSpec
    key_step    how far it is with the keys of the cluster's rotation
    identity_ends   of its newest certificate, seconds since 1970; 0: not known
    reached     the newest generation of its spec that it said it has, on its disk then
    snapshots   copies of etcd's data that it keeps
    trial       of another version of Kubefort, while it lasts; `trial_failed`: why the last one did
    """

    name: str
    role: Role
    address: str
    facts: Facts
    pod_index: int
    stage: Stage = "enrolled"
    identities: tuple[str, ...] = ()
    labels: dict[str, str] = {}
    taints: tuple[Taint, ...] = ()
    etcd: EtcdMembership | None = None
    ignored_checks: tuple[str, ...] = ()
    enrolled: float = 0.0
    joined: bool = False
    run_modes: dict[str, RunMode] = {}
    settings: dict[str, ComponentSettings] = {}
    balancer: Literal["", "none", "haproxy", "nginx"] = ""
    version: str = ""
    moving: Moving | None = None
    cordon: Cordon | None = None
    identity_ends: float = 0.0
    restarts: dict[str, str] = {}
    paused_until: float = 0.0
    key_step: KeyStep = ""
    renew_before: float = 0.0
    reached: int = 0
    snapshots: tuple[Artifact, ...] = ()
    trial: Trial | None = None
    trial_failed: str = ""

    def identity(self, now: float) -> IdentityState:
        """Whether the host may still show the identity that it was given."""
        if not self.identities:
            return "revoked"
        return "ended" if 0 < self.identity_ends <= now else "good"


class OperatorRecord(Document, frozen=True):
    """An operator and the pins of the public keys he may show."""

    name: str
    identities: tuple[str, ...]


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


class OperationRecord(Document, frozen=True):
    """An operation as it is journalled. `hosts`: the names of those it changes; `pausing`: it stops after its phase."""

    state: OperationState
    arguments: dict[str, object]
    hosts: tuple[str, ...] = ()
    pausing: bool = False


class Records:
    """Typed access to the store. Calls `on_change` with kind and name after every write that changes something; others
    are left out, for a phase that waits is run again at every change."""

    def __init__(self, store: Store, on_change: Callable[[str, str], None] = lambda kind, name: None) -> None:
        self.store = store
        self.on_change = on_change
        self._hosts: dict[str, tuple[bytes, HostRecord]] = {}

    def transaction(self) -> AbstractContextManager[None]:
        return self.store.transaction()

    def _get(self, kind: str, name: str, type_: type[D]) -> D | None:
        body = self.store.get(kind, name)
        return None if body is None else decode(body, type_, f"record {kind}/{name}")

    def _put(self, kind: str, name: str, document: Document) -> None:
        body = encode(document)
        if self.store.get(kind, name) != body:
            self.store.put(kind, name, body)
            self.on_change(kind, name)

    def _all(self, kind: str, type_: type[D]) -> list[D]:
        return [decode(body, type_, f"record {kind}/{name}") for name, body in self.store.items(kind)]

    def _delete(self, kind: str, name: str) -> bool:
        found = self.store.delete(kind, name)
        self.on_change(kind, name)
        return found

    def settings(self) -> Settings:
        """Raises KubefortError before `setup`."""
        settings = self._get("settings", "settings", Settings)
        if settings is None:
            raise KubefortError("the coordinator is not set up", "run `kfctl init` on this host")
        return settings

    def put_settings(self, settings: Settings) -> None:
        self._put("settings", "settings", settings)

    def cluster(self) -> ClusterRecord | None:
        return self._get("cluster", "cluster", ClusterRecord)

    def need_cluster(self) -> ClusterRecord:
        """Raises Refused before `kfctl init`."""
        record = self.cluster()
        if record is None:
            raise Refused("there is no cluster yet", "run `kfctl init` on the coordinator's host")
        return record

    def need_whole_cluster(self) -> ClusterRecord:
        """Raises Refused before the cluster's bootstrap has ended well."""
        record = self.need_cluster()
        if not record.bootstrapped:
            raise Refused(
                "the cluster's bootstrap has not ended well",
                "see `kfctl operation list`, and run `kfctl init` again on the first host",
            )
        return record

    def put_cluster(self, record: ClusterRecord) -> None:
        self._put("cluster", "cluster", record)

    def delete_cluster(self) -> None:
        """With the copies of its data: no other cluster can be made of these."""
        with self.transaction():
            for snapshot in self.snapshots():
                self.delete_snapshot(snapshot.name)
            self._delete("cluster", "cluster")

    def hosts(self) -> list[HostRecord]:
        """All hosts, in the order of their enrolment."""
        return [self._host(name, body) for name, body in self.store.items("host")]

    def host(self, name: str) -> HostRecord | None:
        body = self.store.get("host", name)
        return None if body is None else self._host(name, body)

    def _host(self, name: str, body: bytes) -> HostRecord:
        """Hosts are many and asked for all the time: each is decoded once."""
        kept = self._hosts.get(name)
        if kept is None or kept[0] != body:
            kept = self._hosts[name] = body, decode(body, HostRecord, f"record host/{name}")
        return kept[1]

    def need_host(self, name: str) -> HostRecord:
        """Raises Refused where there is no such host."""
        record = self.host(name)
        if record is None:
            raise Refused(f"there is no host {name}", "see `kfctl nodes`")
        return record

    def put_host(self, record: HostRecord) -> None:
        self._put("host", record.name, record)

    def delete_host(self, name: str) -> None:
        with self.transaction():
            self._delete("host", name)
            self._delete("spec", name)
            self._hosts.pop(name, None)

    def spec(self, host: str) -> NodeSpec | None:
        """The spec that was last published for a host."""
        return self._get("spec", host, NodeSpec)

    def put_spec(self, spec: NodeSpec) -> None:
        self._put("spec", spec.node.name, spec)

    def operator(self, name: str) -> OperatorRecord | None:
        return self._get("operator", name, OperatorRecord)

    def operators(self) -> list[OperatorRecord]:
        return self._all("operator", OperatorRecord)

    def delete_operator(self, name: str) -> bool:
        return self._delete("operator", name)

    def put_operator(self, record: OperatorRecord) -> None:
        self._put("operator", record.name, record)

    def tokens(self) -> list[TokenRecord]:
        return self._all("token", TokenRecord)

    def token(self, id: str) -> TokenRecord | None:
        return self._get("token", id, TokenRecord)

    def put_token(self, record: TokenRecord) -> None:
        self._put("token", record.id, record)

    def delete_token(self, id: str) -> bool:
        return self._delete("token", id)

    def operations(self) -> list[OperationRecord]:
        """All operations, in the order in which they were begun or last resumed."""
        return self._all("operation", OperationRecord)

    def operation(self, id: str) -> OperationRecord | None:
        return self._get("operation", id, OperationRecord)

    def need_operation(self, id: str) -> OperationRecord:
        """Raises Refused where there is no such operation."""
        record = self.operation(id)
        if record is None:
            raise Refused(f"there is no operation {id}", "see `kfctl operation list`")
        return record

    def put_operation(self, record: OperationRecord) -> None:
        self._put("operation", record.state.id, record)

    def delete_operation(self, id: str) -> bool:
        return self._delete("operation", id)

    def snapshots(self) -> list[SnapshotRecord]:
        """All copies of etcd's data, the oldest first."""
        return sorted(self._all("snapshot", SnapshotRecord), key=lambda record: record.taken)

    def need_snapshot(self, name: str) -> SnapshotRecord:
        """Raises Refused where there is none of that name."""
        record = self._get("snapshot", name, SnapshotRecord)
        if record is None:
            raise Refused(f"there is no snapshot {name}", "see `kfctl etcd snapshot list`")
        return record

    def put_snapshot(self, record: SnapshotRecord) -> None:
        self._put("snapshot", record.name, record)

    def delete_snapshot(self, name: str) -> bool:
        return self._delete("snapshot", name)

    def operation_of(self, host: str) -> OperationRecord | None:
        """The newest operation that changes a host."""
        return next((record for record in reversed(self.operations()) if host in record.hosts), None)

    def add_event(self, event: Event) -> None:
        self.store.add_event(encode(event))
        self.on_change("event", "")

    def events(self, after: int = 0) -> list[tuple[int, Event]]:
        """Events behind the one with number `after`, with their numbers."""
        return [(number, decode(body, Event, f"event {number}")) for number, body in self.store.events(after)]
