"""The stored record types: cluster, hosts, tokens, operators, CSRs and operations."""

from typing import Literal

from kubefort.kubeadm import node_pools
from kubefort.model.access import OperatorRole
from kubefort.model.document import Document
from kubefort.model.hosts.spec import (
    Artifact,
    EtcdMembership,
    HandBackSpec,
    RebootSpec,
    RestoreCheck,
    SelfUpgradeSpec,
    SmokeTestSpec,
    Stage,
    UpgradeStep,
    VipAuthMode,
    VipKeyReference,
)
from kubefort.model.hosts.status import Facts
from kubefort.model.network.service_addresses import ServiceAddress
from kubefort.model.network.tunnel import TunnelUse
from kubefort.model.operations.operation import OperationState
from kubefort.model.reports.overview import IdentityState, SigningRequest
from kubefort.model.settings import defaults
from kubefort.model.settings.cluster import (
    Cluster,
    ComponentSettings,
    HostEntry,
    HostKubelet,
    NodePool,
    Role,
    RunMode,
    Taint,
    VirtualIP,
)
from kubefort.model.settings.keys import Key, KeyStep
from kubefort.model.settings.power import Bmc
from kubefort.model.settings.removed_flags import in_version


class CoordinatorSettings(Document, frozen=True):
    """The address at which agents reach the coordinator. Written by `setup`.

    `moved` is set if the coordinator's host had another address before, which some agents may still use.
    """

    address: str
    moved: bool = False


class RoutesRecord(Document, frozen=True):
    """The version of the route table, and its version when the coordinator was last restored from a backup."""

    version: int = 0
    restored_version: int = 0


class FleetCARecord(Document, frozen=True):
    """The version of the fleet CA that signs the server certificate, and the progress of a rotation.

    Attributes:
        step: "use" while the next version signs client certificates; "drop" while hosts still trust the previous one.
        old_keys: During "use", the hashes of the keys that hosts and operators had when the rotation began.
        confirmed: During "use", the operators who have called with a new key.
    """

    version: int = 1
    step: Literal["", "use", "drop"] = ""
    old_keys: frozenset[str] = frozenset()
    confirmed: tuple[str, ...] = ()


class HealthBaseline(Document, frozen=True):
    """The problems that the cluster already had before a rollout.

    Attributes:
        error_ratio: The fraction of API requests that failed with a server error.
        nodes, api_servers, etcd_members: The names of those that were unhealthy.
        unmeasured: The checks that could not be made, so that there is nothing to compare with.
    """

    error_ratio: float = 0.0
    nodes: tuple[str, ...] = ()
    api_servers: tuple[str, ...] = ()
    etcd_members: tuple[str, ...] = ()
    unmeasured: tuple[str, ...] = ()


class UpgradeRecord(Document, frozen=True):
    """An upgrade that has started and has not yet completed.

    Attributes:
        control_planes, workers: The control-plane hosts in rollout order, and the workers in batches.
        skipped, unchecked: The hosts that are left out of the rollout, and the workers that missed its first checks.
        snapshot: The name of the etcd snapshot that was saved before the upgrade.
        adopted: Whether the cluster's own Kubernetes objects have been updated to the new version.
        rollback: Whether hosts are rolling back. The rollout then covers only those that had left the old version.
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
    unchecked: tuple[str, ...] = ()


class NodeUpgradeState(Document, frozen=True):
    """The progress of one host's upgrade to `version`.

    Attributes:
        done: Whether the host is fully upgraded. It keeps the old artifacts until all hosts are, because pods move.
    """

    version: str
    step: UpgradeStep = "artifacts"
    done: bool = False


class Attempt(Document, frozen=True):
    """A change to a host that has yet to prove healthy; see kubefort_coordinator.lifecycle.rollout.change.

    Attributes:
        previous: The changed fields of the host's record, with their earlier values. Empty if those did not work.
        failure: Why the change was reverted, or "" if it was not.
    """

    change: str
    previous: dict[str, object] = {}
    failure: str = ""


class LabelsAndTaints(Document, frozen=True):
    """The labels and taints that an operator sets on a node.

    `removed` is when the host that had them was removed, in seconds since 1970, or 0 if that is unknown.
    `pool` is the node pool for which the host's name is reserved, or "". It puts no host into that pool.
    """

    labels: dict[str, str] = {}
    taints: tuple[Taint, ...] = ()
    untainted: bool = False
    removed: float = 0.0
    pool: str = ""


class PoolLeftovers(Document, frozen=True):
    """What a Node may still have from its host's earlier pools: the keys of labels, and taints as KEY:EFFECT."""

    labels: tuple[str, ...] = ()
    taints: tuple[str, ...] = ()


class Rotation(Document, frozen=True):
    """A key rotation in progress.

    Attributes:
        begun: The step after which the current or latest operation started.
        done: The last step that every host has completed.
        done_at: When that step was completed, in seconds since 1970.
        finished: The last step for which pods and Secrets have also been updated.
    """

    keys: tuple[Key, ...]
    begun: KeyStep = ""
    done: KeyStep = ""
    done_at: float = 0.0
    finished: KeyStep = ""


class ServiceKeys(Document, frozen=True):
    """The versions of the key that authenticates the advertisements of Service addresses.

    Attributes:
        other: The version that is also accepted during a rotation, or 0.
        rotated: When the last rotation ended or the pool was added, in seconds since 1970.
        exposed: Whether a host that is no longer trusted may know the key.
    """

    signing: int = 1
    other: int = 0
    rotated: float = 0.0
    exposed: bool = False


class ServicesRecord(Document, frozen=True):
    """The addresses of Services and their nodes. `term` is the coordinator's term when they were last decided."""

    addresses: tuple[ServiceAddress, ...] = ()
    term: int = 0


class ClusterRecord(Document, frozen=True):
    """The cluster's configuration and progress.

    Attributes:
        expected: The hosts that the bootstrap waits for, including `first`.
        vip_rotated: When the VRRP key was last rotated, in seconds since 1970. See NodeSpec for the other vip_* fields.
        drained_api_server: The host that load balancers skip because its API server is about to stop, or "".
        etcd_token: Identifies the latest etcd restore; "" if there was none.
        restored: Equals `etcd_token` once etcd serves the restored data.
        term, store_epoch, other_vips, tunnel: See NodeSpec.
        restarts: Component → when a restart was last requested (RFC 3339).
        node_metadata: Host name → the labels and taints to apply when a removed host, or its replacement, joins.
        key_versions: Key → its current version (default 1). `rotation` lists the keys that are getting the next one.
        renew_before: The rollout renews certificates issued before this time, in seconds since 1970.
        revision: The etcd revision at which the marker `data_id` was last written, or etcd was last restored.
        revision_time: When the marker was last written, in seconds since 1970; 0 if any data is accepted.
        data_problem: How etcd's data differs from that, or "". See kubefort_coordinator.lifecycle.backups.etcd_data.
        newer_snapshot: The name of a snapshot that this cluster saved from later data than it has now, or "".
        data_accepted: An operator has chosen etcd's data, and the snapshots in S3 were not compared with it since.
        health_baseline: What the gates of planned maintenance compare with; see lifecycle.rollout.gate.
        overrides: The version overrides for joining hosts; see kubefort_coordinator.core.desired.version_overrides.
        unconfirmed: The state is from a backup, and no operator has confirmed it yet. Nothing runs unattended.
        operators_unconfirmed: Until root confirms who has access, operators only read, and hosts get no secrets.
        endpoint_sans: The `cert_sans` that have been an endpoint or a virtual IP. No omission removes them.
        reverted_term: The term in which `kfctl restore` returned the whole cluster to a backup, or 0.
        core_objects: The objects that the cluster is known to have had; see lifecycle.addons.own_objects.
        removed_endpoint: The address of the last host that was removed while it was the API endpoint, or "".
        removed_gates: The feature gates that hosts omit; see kubefort.model.settings.removed_flags.Gates.
        refused_writes: The objects that a repair could not update; see lifecycle.objects.writes.
        defaults_version: That of the cluster's creation; see kubefort.model.settings.defaults.
        id: Tells this cluster's backups from those of an earlier one of the same coordinator; "" if 0.1.0 created it.
    """

    cluster: Cluster
    first: str
    expected: tuple[HostEntry, ...] = ()
    ignored_checks: tuple[str, ...] = ()
    bootstrapped: bool = False
    vip_keys: tuple[VipKeyReference, ...] = ()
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
    data_id: str = ""
    data_problem: str = ""
    store_epoch: int = 0
    health_baseline: HealthBaseline | None = None
    overrides: dict[str, str] = {}
    service_keys: ServiceKeys = ServiceKeys()
    unconfirmed: bool = False
    reverted_term: int = 0
    other_vips: tuple[VirtualIP, ...] = ()
    tunnel: TunnelUse = ""
    core_objects: tuple[str, ...] = ()
    removed_gates: dict[str, int] = {}
    operators_unconfirmed: bool = False
    endpoint_sans: tuple[str, ...] = ()
    removed_endpoint: str = ""
    newer_snapshot: str = ""
    data_accepted: bool = False
    refused_writes: tuple[str, ...] = ()
    defaults_version: int = defaults.FIRST
    id: str = ""

    @property
    def in_effect(self) -> Cluster:
        """Return the settings without what the cluster's version has removed."""
        return in_version(self.cluster, gates=self.removed_gates)

    @property
    def vips(self) -> tuple[VirtualIP, ...]:
        """Return the virtual IPs that the control-plane hosts serve."""
        if self.cluster.vip is None:
            return self.other_vips
        return (self.cluster.vip, *self.other_vips)

    @property
    def announces_vip(self) -> bool:
        """Return whether the hosts announce the virtual IPs over BGP. They all have the same mode."""
        return any(vip.mode == "bgp" for vip in self.vips)

    @property
    def awaited(self) -> tuple[HostEntry, ...]:
        """Return the entries whose addresses are reserved: the expected hosts, until the bootstrap has ended."""
        return () if self.bootstrapped else self.expected

    def labels_and_taints_of(self, name: str) -> LabelsAndTaints:
        """Return the labels and taints that a host's node gets when it joins, and the pool that reserves its name."""
        if name in self.node_metadata:
            return self.node_metadata[name]
        entry = self.entry(name)
        if entry is None:
            return LabelsAndTaints()
        return LabelsAndTaints(entry.labels, entry.taints, pool=entry.pool)

    def entry(self, name: str) -> HostEntry | None:
        """Return the operator's entry for a host, or None."""
        return next((entry for entry in self.expected if entry.name == name), None)


class HostRecord(Document, frozen=True):
    """An enrolled host.

    Attributes:
        pod_index: Selects the host's CIDR in each pod subnet.
        key_hashes: The hashes of the public keys that the host may authenticate with.
        replaced_keys: The hashes of the keys that renewals have replaced since the host last enrolled.
        contested: The evidence that two machines use the host's identity, or "" (see api/contested.py).
        untainted: Whether an operator removed the control-plane taint with `kfctl node taint`, or from a lost node.
        run_modes: Component → its run mode on this host, if that differs from the cluster's.
        settings: Component → its settings on this host while a configuration change rolls out.
        fields: Cluster field → its value on this host, as JSON data, while a configuration change rolls out.
        kubelet: The host's own kubelet settings.
        balancer: The load balancer on this host while the cluster switches kinds; "" follows the cluster.
        version: The host's Kubernetes version; "" follows the cluster.
        restarts, paused_until, renew_before, containerd, adopted, smoke_test, accepted_data, hand_back: See NodeSpec.
        certificate_not_after: When its newest client certificate expires, in seconds since 1970; 0 if unknown.
        key_step: The host's step in the current key rotation.
        observed_generation: The newest spec generation that the host has reported, and therefore has on disk.
        snapshots: The etcd snapshots that the host keeps.
        restore_check: See NodeSpec.
        self_upgrade: The self-upgrade in progress. `self_upgrade_error` says why the last one failed.
        overrides: See kubefort_coordinator.core.desired.version_overrides.
        restored_generation: The spec generation when the coordinator was restored. A host beyond it may have diverged.
        synced_term: The newest term in which the host has followed this coordinator. It cannot diverge again in it.
        leaving: Whether a forced reset of the host is running. The host then gets no secrets or certificates.
        previous_addresses: See Node, and kubefort_coordinator.lifecycle.address_changes.host_addresses.
        awaits_peer_url: The host has taken the address of another etcd member, and etcd does not list it there yet.
        left_behind: The cluster moved to another network without the host. No route leads to it until it connects.
        pool: The host's node pool, with the settings that this host has received. Nothing else is evidence of its pool.
        pool_leftovers: Set from a change of `pool` until the Node has the new labels and taints.
        labels, taints: The host's own. `node_labels` and `node_taints` include those of its pool.
        defaults_version: Decides the host's flags and files; see kubefort.model.settings.defaults.
        reboot_request: NodeSpec.reboot. It is set only while the operation that wants it runs.
        parts: What the upper tiers keep about the host, as JSON data; see HostPart.
    """

    name: str
    role: Role
    address: str
    facts: Facts
    pod_index: int
    stage: Stage = "enrolled"
    key_hashes: tuple[str, ...] = ()
    labels: dict[str, str] = {}
    taints: tuple[Taint, ...] = ()
    etcd: EtcdMembership | None = None
    ignored_checks: tuple[str, ...] = ()
    enrolled: float = 0.0
    joined: bool = False
    run_modes: dict[str, RunMode] = {}
    settings: dict[str, ComponentSettings] = {}
    fields: dict[str, object] = {}
    kubelet: HostKubelet = HostKubelet()
    balancer: Literal["", "none", "haproxy", "nginx"] = ""
    version: str = ""
    node_upgrade: NodeUpgradeState | None = None
    smoke_test: SmokeTestSpec | None = None
    attempt: Attempt | None = None
    certificate_not_after: float = 0.0
    restarts: dict[str, str] = {}
    paused_until: float = 0.0
    key_step: KeyStep = ""
    renew_before: float = 0.0
    observed_generation: int = 0
    snapshots: tuple[Artifact, ...] = ()
    restore_check: RestoreCheck | None = None
    self_upgrade: SelfUpgradeSpec | None = None
    self_upgrade_error: str = ""
    reboot_request: RebootSpec | None = None
    overrides: dict[str, str] = {}
    containerd: str = ""
    adopted: bool = False
    restored_generation: int = 0
    synced_term: int = 0
    leaving: bool = False
    replaced_keys: tuple[str, ...] = ()
    contested: str = ""
    untainted: bool = False
    accepted_data: tuple[str, ...] = ()
    previous_addresses: tuple[str, ...] = ()
    awaits_peer_url: bool = False
    left_behind: bool = False
    bmc: Bmc | None = None
    pool: NodePool | None = None
    pool_leftovers: PoolLeftovers | None = None
    defaults_version: int = defaults.FIRST
    parts: dict[str, object] = {}
    hand_back: HandBackSpec | None = None

    @property
    def pool_name(self) -> str:
        """Return the name of the host's pool as documents have it: "" if it is in none."""
        return self.pool.name if self.pool else ""

    @property
    def node_labels(self) -> dict[str, str]:
        """Return the labels that Kubefort gives the host's Node: its own, and those that follow from its pool."""
        return node_pools.node_labels(self.pool, self.labels)

    @property
    def node_taints(self) -> tuple[Taint, ...]:
        """Return the taints that Kubefort gives the host's Node: its own, and those of its pool."""
        return node_pools.node_taints(self.pool, self.taints)

    def is_behind_pool(self, cluster: Cluster) -> bool:
        """Return whether the host or its Node lacks the settings that its pool has in `cluster`."""
        return self.pool_leftovers is not None or self.pool != cluster.node_pool(self.pool_name)

    def identity(self, now: float) -> IdentityState:
        """Return whether the host's client certificate is valid, expired or revoked."""
        if not self.key_hashes:
            return "revoked"
        is_expiry_known = self.certificate_not_after > 0
        return "expired" if is_expiry_known and self.certificate_not_after <= now else "valid"


class OperatorRecord(Document, frozen=True):
    """An operator, and the hashes of the public keys that the operator may authenticate with.

    `local_key` is the newest of them that root has issued on the coordinator's host, since the last restore.
    `kubernetes_user` is the user name in the operator's kubeconfigs, or "" before the first. Only an admin's is bound.
    """

    name: str
    key_hashes: tuple[str, ...]
    role: OperatorRole = "viewer"
    created_by: str = ""
    local_key: str = ""
    kubernetes_user: str = ""


class TokenRecord(Document, frozen=True):
    """A join token: its public ID and the hash of its secret. `expires` and `created` are in seconds since 1970.

    `host` is the only name that may enrol with the token, even if that name is in use; "" admits any unused name.
    `pool` is the node pool that new hosts join, or "" for none.
    """

    id: str
    secret_sha256: str
    role: Role
    uses_left: int
    expires: float
    host: str = ""
    created_by: str = ""  # the name of an operator
    labels: dict[str, str] = {}
    taints: tuple[Taint, ...] = ()
    created: float = 0.0
    pool: str = ""


class CSRRecord(Document, frozen=True):
    """A CSR for an external CA, and its certificate (PEM) once imported. `host` is "" for the coordinator."""

    host: str
    request: SigningRequest
    certificate: str = ""


class OperationRecord(Document, frozen=True):
    """A journalled operation.

    Attributes:
        hosts: The hosts that the operation changes.
        pausing: Whether it stops after the current phase.
        deferred: Whether it is queued and not yet started: its arguments are unresolved and it has no hosts or phases.
        withdrawn: Whether it failed before it changed anything, so that resuming starts it from the beginning.
        request: "<planner>:<digest>" of the request that its queue was planned for; "" if it was started on its own.
            Only "<planner>" remains after operations were removed from the queue.
        overtaken: Whether it has let a repair go first, and has yet to check again.
        waiting_since: The Unix time at which a long, unplanned wait of the running phase began, or 0.
        timers: The seconds that the running phase has used of its deadline and of its hosts' bounds, for a new leader.
        host_resumes: How often the joining host itself has resumed it.
    """

    state: OperationState
    arguments: dict[str, object]
    hosts: tuple[str, ...] = ()
    pausing: bool = False
    deferred: bool = False
    withdrawn: bool = False
    request: str = ""
    host_resumes: int = 0
    overtaken: bool = False
    waiting_since: float = 0.0
    timers: dict[str, float] = {}
