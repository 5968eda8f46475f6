"""NodeSpec: the desired state of one host, as the coordinator sends it and the agent keeps it."""

from __future__ import annotations

from typing import Literal

import msgspec

from kubefort.model.cluster import CONTROL_PLANE, Cluster, Role, Taint
from kubefort.model.document import Document
from kubefort.model.keys import Key
from kubefort.model.removed_flags import in_version

Stage = Literal["absent", "enrolled", "prepared", "etcd", "control-plane", "node"]
"""How far a host shall be. Each includes the ones before it:

absent         nothing of ours: reset
enrolled       preflight checks are run and reported, nothing is changed
prepared       swap, modules, sysctls, runtime, artifacts
etcd           (control plane) certificates and kubelet; the etcd member once the spec has its membership
control-plane  (control plane) API server, controller manager, scheduler
node           (control plane) kubelet talks to its own API server; (worker) kubelet; routes; virtual IP
"""

VipAuthMode = Literal["receive-only", "permissive", "enforce"]
BalancerKind = Literal["haproxy", "nginx"]

UpgradeStep = Literal["artifacts", "node"]
"""How much of another version shall be on a host:

artifacts    binaries and images lie ready, nothing is started from them
node         everything runs from them; those of the former version still lie ready
"""

STAGES: tuple[Stage, ...] = ("absent", "enrolled", "prepared", "etcd", "control-plane", "node")


class Artifact(Document, frozen=True):
    """A file of a bundle, a copy of etcd's data, or a package. `ref`: an image's full reference; `size` in bytes."""

    kind: Literal["binary", "image", "snapshot", "package", "file"]
    name: str
    sha256: str
    size: int
    ref: str = ""


class Node(Document, frozen=True):
    """One host as a Kubernetes node; pod_cidrs are empty where something else than us gives pods addresses.

    second_address   of the other IP family, where pods have addresses of both
    """

    name: str
    address: str
    role: Role
    pod_cidrs: tuple[str, ...] = ()
    labels: dict[str, str] = {}
    taints: tuple[Taint, ...] = ()
    second_address: str = ""

    def address_towards(self, network: str) -> str:
        """The address by which others reach a network of this node's pods: of the same family, "" where it has none."""
        own = (self.address, self.second_address)
        return next((each for each in own if each and (":" in each) == (":" in network)), "")


class EtcdRestore(Document, frozen=True):
    """What a restored cluster's first member is made from: a snapshot, or (None) the data that this host has."""

    snapshot: Artifact | None = None


class EtcdMembership(Document, frozen=True):
    """What etcd's first start needs: names and peer URLs, those of the cluster's first host first, and whether that
    cluster is new.

    token     tells the data of this membership from those of another one that the host had; "": there was none
    restore   what the data are made from, until the member has them
    """

    initial_cluster: tuple[tuple[str, str], ...]
    initial_cluster_state: Literal["new", "existing"]
    token: str = ""
    restore: EtcdRestore | None = None


class VipKey(Document, frozen=True):
    """A key for the authentication of adverts: its id, and the name of the secret that holds it."""

    id: int
    secret: str


class Balancer(Document, frozen=True):
    """A load balancer that a host runs: new connections go to the API servers at the addresses `servers`.

    address   what it listens on beside `port`; "": every address of the host
    """

    kind: BalancerKind
    port: int
    servers: tuple[str, ...]
    address: str = ""


def minor_of(version: str) -> str:
    """v1.36 of v1.36.2."""
    return ".".join(version.split(".")[:2])


class Upgrade(Document, frozen=True):
    """Another version on its way onto a host, and how far it shall be there by now."""

    version: str
    artifacts: tuple[Artifact, ...]
    step: UpgradeStep


class SelfUpgradeSpec(Document, frozen=True):
    """Another version of Kubefort itself, on trial: the host installs `packages`, and `former` again unless this has
    left its spec within `patience_s` seconds. For that both the new agent and the coordinator must work.

    id   tells it from an earlier trial
    """

    id: int
    version: str
    packages: tuple[Artifact, ...]
    rollback_packages: tuple[Artifact, ...]
    rollback_timeout_s: int


class NodeSpec(Document, frozen=True):
    """Desired state of the host `node`. Generations only grow.

    peers         the other control planes, and the workers where there are routes to their pods
    vip_keys      every key that adverts may carry; `vip_send_key` the id of the one that ours do (0: the last)
    vip_auth      as in kubefort.model.vip.VipAuth; off where there are no keys
    vip_holder    the host that shall take the virtual IP now; "": whoever has it keeps it
    upgrade       the version that shall follow the cluster's and `artifacts`; None: none
    balancer      the load balancer that runs here; None: none
    paused_until  the agent looks and reports, and changes nothing, until then; seconds since 1970
    restarts      component → when its restart was asked for (RFC 3339), by an operator, or because of other keys or
                  restored data: one that was started for another time, or for none, is started anew
    secrets       name → SHA-256 of the secrets that were replaced since the cluster was made
    two_keys      the keys of which two versions count at the moment, as in kubefort.model.keys
    renew_before  certificates that were made before are renewed; seconds since 1970
    snapshots     encrypted copies of etcd's data that this host keeps for the coordinator
    etcd          None on a control plane that is further than "etcd": it stands still, for its member begins anew
    containerd    the version of its package that is to be installed now; "": whichever the host has
    adopted       kubeadm made this host a node: what it left there is ours, and in nobody's way
    store_epoch   not 0: every control plane runs a coordinator (kubefort.model.coordinators), and keeps its `bundles`
    term          of the coordinator: one that is restored from a backup has a later one than the one before
    """

    generation: int
    cluster: Cluster
    node: Node
    stage: Stage
    peers: tuple[Node, ...] = ()
    etcd: EtcdMembership | None = None
    artifacts: tuple[Artifact, ...] = ()
    ignored_checks: tuple[str, ...] = ()
    vip_keys: tuple[VipKey, ...] = ()
    vip_send_key: int = 0
    vip_auth: VipAuthMode = "enforce"
    vip_holder: str = ""
    paused_until: float = 0.0
    upgrade: Upgrade | None = None
    balancer: Balancer | None = None
    restarts: dict[str, str] = {}
    secrets: dict[str, str] = {}
    rotating_keys: tuple[Key, ...] = ()
    renew_before: float = 0.0
    snapshots: tuple[Artifact, ...] = ()
    term: int = 0
    self_upgrade: SelfUpgradeSpec | None = None
    containerd: str = ""
    adopted: bool = False
    store_epoch: int = 0
    bundles: dict[str, tuple[Artifact, ...]] = {}

    def reaches(self, stage: Stage) -> bool:
        """Whether the host shall be at least at `stage`."""
        return STAGES.index(self.stage) >= STAGES.index(stage)

    @property
    def running(self) -> NodeSpec:
        """The spec with the version and artifacts that shall run now."""
        return self.upgraded if self.upgrade is not None and self.upgrade.step == "node" else self

    @property
    def upgraded(self) -> NodeSpec:
        """The spec with the version and artifacts that are to come; the same, where none are."""
        if self.upgrade is None:
            return self
        cluster = in_version(self.cluster, self.upgrade.version)
        return msgspec.structs.replace(self, cluster=cluster, artifacts=self.upgrade.artifacts)

    @property
    def is_control_plane(self) -> bool:
        return self.node.role == CONTROL_PLANE

    @property
    def serves_api(self) -> bool:
        """Whether API server, controller manager and scheduler shall run: not without an etcd."""
        stored = self.etcd is not None or bool(self.cluster.external_etcd)
        return self.is_control_plane and self.reaches("control-plane") and stored

    @property
    def is_first(self) -> bool:
        """Whether the cluster began on this host."""
        return self.etcd is not None and self.etcd.initial_cluster[0][0] == self.node.name

    def control_planes(self) -> tuple[Node, ...]:
        """All control-plane nodes, this one among them, by name."""
        return tuple(sorted((n for n in (self.node, *self.peers) if n.role == CONTROL_PLANE), key=lambda n: n.name))
