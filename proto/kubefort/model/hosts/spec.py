"""NodeSpec: the desired state of one host, sent by the coordinator and stored by the agent."""

from typing import Literal

import msgspec

from kubefort.errors import MALFORMED, InvalidInput, describe_bug
from kubefort.migrations import chain
from kubefort.model.document import Document, Object, decode, encode
from kubefort.model.network.service_addresses import ServiceAddress
from kubefort.model.network.tunnel import TunnelUse
from kubefort.model.settings import defaults
from kubefort.model.settings.cluster import CONTROL_PLANE, Cluster, Role, Taint, VirtualIP
from kubefort.model.settings.keys import Key
from kubefort.model.settings.removed_flags import in_version

Stage = Literal["absent", "enrolled", "prepared", "etcd", "control-plane", "node"]
"""How far a host is to be set up. Each stage includes the previous ones:

absent         the host is reset, and nothing managed by Kubefort remains
enrolled       preflight checks run and are reported; nothing is changed
prepared       swap, kernel modules, sysctls, container runtime and artifacts
etcd           (control plane) certificates and kubelet; the etcd member once the spec has its membership
control-plane  (control plane) API server, controller manager and scheduler
node           (control plane) kubelet uses the local API server; (worker) kubelet; routes and the virtual IP
"""

VipAuthMode = Literal["receive-only", "permissive", "enforce"]
BalancerKind = Literal["haproxy", "nginx"]

UpgradeStep = Literal["artifacts", "node"]
"""How far a host is to be upgraded:

artifacts    the new binaries and images are downloaded but not used
node         all components run the new version; the previous artifacts are kept
"""

STAGES: tuple[Stage, ...] = ("absent", "enrolled", "prepared", "etcd", "control-plane", "node")


class Artifact(Document, frozen=True):
    """A bundle file, etcd snapshot or package. `ref` is the full reference of an image, and `size` is in bytes.

    See kubefort.model.releases.bundle.BundleArtifact for `version`.
    """

    kind: Literal["binary", "image", "runtime", "cni", "snapshot", "package", "file"]
    name: str
    sha256: str
    size: int
    ref: str = ""
    version: str = ""


class Node(Document, frozen=True):
    """A host as a Kubernetes node.

    Attributes:
        pod_cidrs: Empty if a network plugin, not Kubefort, assigns pod addresses.
        second_address: The address of the other IP family in a dual-stack cluster.
        previous_addresses: The host's former addresses, while it still has them or etcd may still know it by them.
        registration_labels: Those of `labels` that the kubelet sets itself, so that a new Node has them at once.
    """

    name: str
    address: str
    role: Role
    pod_cidrs: tuple[str, ...] = ()
    labels: dict[str, str] = {}
    taints: tuple[Taint, ...] = ()
    second_address: str = ""
    previous_addresses: tuple[str, ...] = ()
    registration_labels: dict[str, str] = {}

    def address_towards(self, network: str) -> str:
        """Return the node's address in the same IP family as `network`, or "" if it has none."""
        wants_ipv6 = ":" in network
        for address in (self.address, self.second_address):
            is_ipv6 = ":" in address
            if address and is_ipv6 == wants_ipv6:
                return address
        return ""


class EtcdRestore(Document, frozen=True):
    """The source for the first member of a restored cluster: a snapshot, or the host's own data if None.

    `behind` is the number of revisions by which the cluster is known to have been ahead of the source.
    """

    snapshot: Artifact | None = None
    behind: int = 0


class RestoreCheck(Document, frozen=True):
    """A request to test a restore while the old etcd still runs. The host reports `token` once the test has passed."""

    token: str
    snapshot: Artifact | None = None


class EtcdMembership(Document, frozen=True):
    """The settings for an etcd member's first start.

    Attributes:
        initial_cluster: (name, peer URL) pairs, starting with the cluster's first host.
        initial_cluster_state: "new" lets the agent create the member's first data, once. etcd always gets "existing".
        token: Distinguishes this membership's data from that of an earlier one on the host; "" if there was none.
        restore: The source of the member's data. Set only until the member has been restored.
        first_url: The peer URL from which the member's ID was derived, if its host has another address now.
    """

    initial_cluster: tuple[tuple[str, str], ...]
    initial_cluster_state: Literal["new", "existing"]
    token: str = ""
    restore: EtcdRestore | None = None
    first_url: str = ""


class VipKeyReference(Document, frozen=True):
    """A key that authenticates VRRP advertisements: its ID and the name of the secret that holds it."""

    id: int
    secret: str


class Balancer(Document, frozen=True):
    """A load balancer on a host, which sends new connections to the API servers at the addresses `servers`.

    It listens on `address` and `port`. An empty `address` means all addresses of the host.
    """

    kind: BalancerKind
    port: int
    servers: tuple[str, ...]
    address: str = ""


def minor_of(version: str) -> str:
    """Return the minor version, for example v1.36 for v1.36.2."""
    return ".".join(version.split(".")[:2])


class Upgrade(Document, frozen=True):
    """An upgrade in progress on a host: the target version and the step to reach.

    See kubefort.model.settings.removed_flags.Gates for `removed_gates`.
    """

    version: str
    artifacts: tuple[Artifact, ...]
    step: UpgradeStep
    removed_gates: dict[str, int] = {}


class SmokeTestSpec(Document, frozen=True):
    """New artifacts that the host executes once for each `id`. Each must report its `version`, if it has one."""

    id: str
    artifacts: tuple[Artifact, ...]


class SelfUpgradeSpec(Document, frozen=True):
    """A self-upgrade with automatic rollback.

    The host installs `packages`. If the spec still has this self-upgrade after `rollback_timeout_s` seconds, the host
    installs `rollback_packages`. Clearing it in time requires both the new agent and the coordinator to work.
    `id` distinguishes this self-upgrade from earlier attempts. If it is `staged`, the host only downloads the packages.
    """

    id: int
    version: str
    packages: tuple[Artifact, ...]
    rollback_packages: tuple[Artifact, ...]
    rollback_timeout_s: int
    staged: bool = False


class RebootSpec(Document, frozen=True):
    """A request to update the distribution's packages once for this `id`, or to reboot if the boot ID is `boot_id`."""

    id: int
    action: Literal["update", "reboot"]
    boot_id: str = ""


class HandBackSpec(Document, frozen=True):
    """How far a host is to be handed back to kubeadm.

    Attributes:
        step: With "keepalived", that serves the virtual IP instead of kubefort-vip. With "released", the agent also
            leaves everything in place and manages nothing any more. This is no stage: an agent that does not know it
            must never take it for a reset.
        kubelet: For "released", the KubeletConfiguration that `kubeadm upgrade` gives every host.
    """

    step: Literal["keepalived", "released"]
    kubelet: dict[str, object] = {}


class NodeSpec(Document, frozen=True):
    """The desired state of the host `node`.

    Attributes:
        generation: Increases with every change.
        peers: The other control-plane hosts. The routes to all hosts are sent separately; see
            kubefort.model.network.routes.
        candidates: At the stage "enrolled", some other hosts that the bootstrap will add, if their subnets matter.
        etcd: None after the "etcd" stage means that the control plane is stopped while its etcd member is rebuilt.
        vip_keys: The keys accepted in VRRP advertisements.
        vip_send_key: The ID of the key that this host signs with, or 0 for the last key.
        vip_auth: See kubefort.model.network.vip.VipAuth. Authentication is off if there are no keys.
        vip_holder: The host that must take the virtual IP now, or "" to leave it with its current holder.
        paused_until: Until this Unix time, the agent reports status but makes no changes.
        upgrade: The version and artifacts that will replace `cluster.kubernetes_version` and `artifacts`, if any.
        balancer: The load balancer that runs on this host, if any.
        restarts: The time (RFC 3339) of the last requested restart, by component. An operator, a key rotation or an
            etcd restore can request one. A component that was not started for this request is restarted.
        secrets: The SHA-256 of each secret that was rotated since the cluster was created, by name.
        rotating_keys: The keys that currently have two trusted versions. See kubefort.model.settings.keys.
        key_versions: The versions of each key that was ever rotated, the active one first. Only a restored coordinator
            reads them, to learn what happened after its backup.
        renew_before: Certificates issued before this Unix time are renewed.
        snapshots: The encrypted etcd snapshots that this host stores for the coordinator.
        restore_check: Set on the host that is about to restore etcd.
        term: The coordinator's term. A coordinator restored from a backup has a higher term than its predecessor.
        containerd: The containerd package version to install now, or "" to keep the installed version.
        adopted: kubeadm set up this host, and Kubefort takes over the existing files.
        store_epoch: If not 0, every control-plane host runs a coordinator (kubefort.model.hosts.coordinators) and
            stores `bundles` for it.
        service_addresses: The Service addresses for which this node is a candidate, or which it hands over.
        service_key: The key that signs Service advertisements, if there are `service_addresses`. It is never one of
            `vip_keys`, so a worker cannot take the virtual IP.
        other_service_keys: Keys that are also accepted, during a rotation.
        other_vips: The virtual IPs that are served besides `cluster.vip` while it changes: first the new one, and then
            the old one. One VRRP group holds all their addresses, and accepts all their VRIDs.
        vip_leaving: With `vip.mode: bgp`, this host must withdraw the virtual IP, because its API server will stop.
        tunnel: How a host that announces its pod range still uses the tunnel, while other hosts may not announce.
        accepted_data: The tokens of the losses in NodeStatus.missing_data that an operator has accepted.
        modules: The kernel modules that the add-ons need.
        defaults_version: See kubefort.model.settings.defaults.
        hand_back: Set once `kfctl hand-back` has reached this host.
    """

    generation: int
    cluster: Cluster
    node: Node
    stage: Stage
    peers: tuple[Node, ...] = ()
    etcd: EtcdMembership | None = None
    artifacts: tuple[Artifact, ...] = ()
    ignored_checks: tuple[str, ...] = ()
    vip_keys: tuple[VipKeyReference, ...] = ()
    vip_send_key: int = 0
    vip_auth: VipAuthMode = "enforce"
    vip_holder: str = ""
    paused_until: float = 0.0
    upgrade: Upgrade | None = None
    smoke_test: SmokeTestSpec | None = None
    balancer: Balancer | None = None
    restarts: dict[str, str] = {}
    secrets: dict[str, str] = {}
    rotating_keys: tuple[Key, ...] = ()
    key_versions: dict[Key, tuple[int, ...]] = {}
    renew_before: float = 0.0
    snapshots: tuple[Artifact, ...] = ()
    restore_check: RestoreCheck | None = None
    term: int = 0
    self_upgrade: SelfUpgradeSpec | None = None
    reboot: RebootSpec | None = None
    containerd: str = ""
    adopted: bool = False
    store_epoch: int = 0
    bundles: dict[str, tuple[Artifact, ...]] = {}
    candidates: tuple[Node, ...] = ()
    service_addresses: tuple[ServiceAddress, ...] = ()
    service_key: VipKeyReference | None = None
    other_service_keys: tuple[VipKeyReference, ...] = ()
    other_vips: tuple[VirtualIP, ...] = ()
    vip_leaving: bool = False
    tunnel: TunnelUse = ""
    accepted_data: tuple[str, ...] = ()
    modules: tuple[str, ...] = ()
    defaults_version: int = defaults.FIRST
    hand_back: HandBackSpec | None = None

    def reaches(self, stage: Stage) -> bool:
        """Return whether the desired stage is `stage` or later."""
        return STAGES.index(self.stage) >= STAGES.index(stage)

    @property
    def running(self) -> NodeSpec:
        """Return the spec with the version and artifacts that must run now."""
        return self.upgraded if self.upgrade is not None and self.upgrade.step == "node" else self

    @property
    def upgraded(self) -> NodeSpec:
        """Return the spec with the upgrade's version and artifacts, or unchanged if there is no upgrade."""
        if self.upgrade is None:
            return self
        cluster = in_version(self.cluster, self.upgrade.version, self.upgrade.removed_gates)
        return msgspec.structs.replace(self, cluster=cluster, artifacts=self.upgrade.artifacts)

    @property
    def is_control_plane(self) -> bool:
        return self.node.role == CONTROL_PLANE

    @property
    def vips(self) -> tuple[VirtualIP, ...]:
        """Return the virtual IPs that this host can hold. The first has the VRRP settings in use."""
        if not self.is_control_plane:
            return ()
        if self.cluster.vip is None:
            return self.other_vips
        return (self.cluster.vip, *self.other_vips)

    @property
    def holds_vips(self) -> bool:
        """Return whether kubefort-vip must serve `vips` on this host now."""
        return bool(self.vips) and self.reaches("node") and self.hand_back is None

    @property
    def is_released(self) -> bool:
        """Return whether the agent must give up this host without undoing anything."""
        return self.hand_back is not None and self.hand_back.step == "released"

    @property
    def runs_vrrp(self) -> bool:
        """Return whether this host takes part in an election for the virtual IP."""
        return any(vip.mode == "layer2" for vip in self.vips)

    @property
    def serves_api(self) -> bool:
        """Return whether the API server, controller manager and scheduler must run. They require etcd."""
        has_etcd = self.etcd is not None or bool(self.cluster.external_etcd)
        return self.is_control_plane and self.reaches("control-plane") and has_etcd

    @property
    def restored_snapshots(self) -> tuple[Artifact, ...]:
        """Return the decrypted snapshots that the host needs for a restore."""
        snapshots = []
        if self.restore_check and self.restore_check.snapshot:
            snapshots.append(self.restore_check.snapshot)
        if self.etcd and self.etcd.restore and self.etcd.restore.snapshot:
            snapshots.append(self.etcd.restore.snapshot)
        return tuple(snapshots)

    @property
    def is_first(self) -> bool:
        """Return whether the cluster was bootstrapped on this host."""
        if self.etcd is None:
            return False
        first_member_name, _ = self.etcd.initial_cluster[0]
        return first_member_name == self.node.name

    def control_planes(self) -> tuple[Node, ...]:
        """Return all control-plane nodes, including this one, sorted by name."""
        nodes = [node for node in (self.node, *self.peers) if node.role == CONTROL_PLANE]
        return tuple(sorted(nodes, key=lambda node: node.name))


def decode_stored(data: bytes, what: str) -> NodeSpec:
    """Decode a spec that this version of Kubefort or an earlier one has stored. Raises InvalidInput."""
    spec = decode(data, Object, what)
    try:
        chain.migrate_spec(spec)
    except MALFORMED as error:
        raise InvalidInput(f"{what}: {describe_bug(error)}") from error
    return decode(encode(spec), NodeSpec, what)
