"""The moments at which the core calls its features. core.feature has the methods that receive them."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Literal, NamedTuple, Protocol

from kubefort.model.document import Object
from kubefort.model.hosts import connectivity
from kubefort.model.hosts.coordinators import Coordinators
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import NodeStatus
from kubefort.model.operations.operation import (
    BootstrapArguments,
    DrainSettings,
    GateSettings,
    ResetArguments,
    RolloutOptions,
    UpgradeArguments,
)
from kubefort.model.settings.cluster import Cluster

from kubefort_coordinator.core.state.store.sqlite import SqliteStore

# Feature.check


class LostEtcd(NamedTuple):
    """The host of the only etcd member enrols again, without its data."""

    host: str


Request = BootstrapArguments | ResetArguments | UpgradeArguments | LostEtcd
"""An adoption is checked as a bootstrap. A forced reset and a rollback are not checked."""

# Feature.phases


class Install(NamedTuple):
    """A bootstrap has registered the nodes."""

    cluster: Cluster


class Verify(NamedTuple):
    """A bootstrap or a join has set up `hosts`. `cluster` is None if there is no record of it yet."""

    cluster: Cluster | None
    hosts: tuple[str, ...]
    joining: bool = False


class AfterBootstrap(NamedTuple):
    """A bootstrap has run all its own phases."""

    cluster: Cluster


class BeforeJoin(NamedTuple):
    """A join has not changed the host yet."""

    host: str


class BeforeRemoval(NamedTuple):
    """A reset has drained the host, which still runs all its components."""

    host: str


class BeforeUpgrade(NamedTuple):
    """An upgrade has passed its checks, and has not changed a host yet."""


class BeforeBatch(NamedTuple):
    """A rollout is about to change what the pods of `hosts` depend on. `done` says which have the change already."""

    hosts: tuple[str, ...]
    done: Callable[[str], bool]


class AfterBatch(NamedTuple):
    """A rollout has changed what the pods of `hosts` depend on."""

    hosts: tuple[str, ...]
    gate: GateSettings


class AfterRelocation(NamedTuple):
    """The hosts and the virtual IP have their addresses in a new network."""

    cluster: Cluster


class AfterSettings(NamedTuple):
    """A change of settings has run all its own phases. `fields` are the names of the fields of Cluster that it sets."""

    fields: tuple[str, ...]


class RotateKeys(NamedTuple):
    """The keys that authenticate advertisements are rotated."""

    cluster: Cluster


Point = (
    Install
    | Verify
    | AfterBootstrap
    | BeforeJoin
    | BeforeRemoval
    | BeforeUpgrade
    | BeforeBatch
    | AfterBatch
    | AfterRelocation
    | AfterSettings
    | RotateKeys
)

# Feature.prepare


class PlannedDrain(NamedTuple):
    """An operation drains these hosts. Feature.blockers gets all of them for a plan.

    Attributes:
        maintenance: The hosts return to service and need their DaemonSet pods, and the only node is not drained.
        ends_pods: A reboot or a removal follows.
        kind, options: For the plan of a rollout, the kind of its operation and its options.
        is_rollback: For the plan of a rollout, whether it undoes an upgrade.
    """

    hosts: tuple[str, ...]
    settings: DrainSettings
    maintenance: bool = False
    ends_pods: bool = False
    kind: str | None = None
    options: RolloutOptions = RolloutOptions()
    is_rollback: bool = False


class Evict(NamedTuple):
    """A drain evicts the pods of a cordoned node."""

    host: str


class ReturnToService(NamedTuple):
    """A rollout has changed a host, and leaves it to the feature that checks its batch to uncordon it."""

    host: str


class CheckPods(NamedTuple):
    """A phase has changed hosts, and asks for one check of their pods. `required` has the steps that must work."""

    required: Mapping[str, tuple[connectivity.Step, ...]]


class Wipe(NamedTuple):
    """A reset removes Kubefort's files from a host that is reachable."""

    host: str


class StartScheduled(NamedTuple):
    """The scheduler starts the operations that are due."""


class StopLeader(NamedTuple):
    """The process of the leader at this address stops. It does not wait for anything."""

    address: str


Step = PlannedDrain | Evict | ReturnToService | CheckPods | Wipe | StartScheduled | StopLeader

# Feature.notice


class ServerStarts(NamedTuple):
    """No operation runs yet, and no call is served."""


class HostConnected(NamedTuple):
    """An agent has connected. `held` is the spec that it says it has, if it has sent one."""

    host: str
    held: NodeSpec | None = None


class HostReported(NamedTuple):
    """An agent has sent its status. `first` says whether that is the first one on this connection."""

    host: str
    status: NodeStatus
    first: bool


class HostStops(NamedTuple):
    """A host has announced its own shutdown or reboot."""

    host: str
    kind: Literal["shutdown", "reboot"]


class HostRevoked(NamedTuple):
    """A host is no longer trusted, and may still have the secrets that it was given."""

    host: str


class HostRemoved(NamedTuple):
    """A host is no longer in the coordinator state."""

    host: str


class ObjectsInstalled(NamedTuple):
    """The core has applied these objects to Kubernetes."""

    objects: Sequence[Object]


class ObjectRestored(NamedTuple):
    """The coordinator has put back a deleted object. `namespace` is "" for a cluster-scoped one."""

    api_version: str
    kind: str
    name: str
    namespace: str


class RestoreConfirmed(NamedTuple):
    """An operator has confirmed the state from a backup. A host that was revoked since may know its secrets."""


Event = (
    ServerStarts
    | HostConnected
    | HostReported
    | HostStops
    | HostRevoked
    | HostRemoved
    | ObjectsInstalled
    | ObjectRestored
    | RestoreConfirmed
)

# Feature.absence


class Absence(NamedTuple):
    """What the optional features are doing to a host, as far as others must respect it.

    Attributes:
        is_powered_off: Kubefort has asked for the host to be off, and has not seen it on since.
        is_fenced: Its node has, or is about to get, Kubefort's out-of-service taint.
        powered_on_at: When Kubefort last powered it on, in seconds since 1970, or 0.
        reboot_step: How far a reboot of the host has got, or None if none is under way.
    """

    is_powered_off: bool = False
    is_fenced: bool = False
    powered_on_at: float = 0.0
    reboot_step: Literal["updating", "updated", "rebooting", "rebooted"] | None = None


# Feature.outage_tasks


class ReplicaAccess(Protocol):
    """A coordinator's own copy of the state, while it cannot take part in an election."""

    @property
    def store(self) -> SqliteStore: ...
    @property
    def config(self) -> Coordinators: ...
    @property
    def in_thread(self) -> Callable[[Callable[[], None]], Awaitable[None]]: ...
    def require_no_competing_leader(self, timeout: float) -> None: ...
    def catch_up_without_quorum(self) -> None: ...


class OutageTask(Protocol):
    """Work that cannot wait for a leader, while etcd has no quorum."""

    def reset(self) -> None:
        """Note that etcd works."""

    async def run_if_due(self, replica: ReplicaAccess) -> None:
        """Act if that is due. It is called after each failed attempt to take part in an election."""
