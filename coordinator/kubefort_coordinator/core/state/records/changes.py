"""Typed keyword arguments for partial updates of the records. A unit test keeps them equal to the records' fields."""

from typing import Literal, TypedDict

from kubefort.model.hosts.spec import (
    Artifact,
    EtcdMembership,
    HandBackSpec,
    RebootSpec,
    RestoreCheck,
    SelfUpgradeSpec,
    SmokeTestSpec,
    Stage,
    VipAuthMode,
    VipKeyReference,
)
from kubefort.model.hosts.status import Facts
from kubefort.model.network.tunnel import TunnelUse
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

from kubefort_coordinator.core.state.records.documents import (
    Attempt,
    HealthBaseline,
    LabelsAndTaints,
    NodeUpgradeState,
    PoolLeftovers,
    Rotation,
    ServiceKeys,
    UpgradeRecord,
)


class ClusterChanges(TypedDict, total=False):
    """Any subset of the fields of ClusterRecord."""

    cluster: Cluster
    first: str
    expected: tuple[HostEntry, ...]
    ignored_checks: tuple[str, ...]
    bootstrapped: bool
    vip_keys: tuple[VipKeyReference, ...]
    vip_send_key: int
    vip_auth: VipAuthMode
    vip_holder: str
    vip_rotated: float
    other_vips: tuple[VirtualIP, ...]
    drained_api_server: str
    etcd_token: str
    restored: str
    term: int
    upgrade: UpgradeRecord | None
    restarts: dict[str, str]
    node_metadata: dict[str, LabelsAndTaints]
    key_versions: dict[Key, int]
    rotation: Rotation | None
    renew_before: float
    revision: int
    revision_time: float
    data_id: str
    data_problem: str
    newer_snapshot: str
    data_accepted: bool
    refused_writes: tuple[str, ...]
    store_epoch: int
    health_baseline: HealthBaseline | None
    overrides: dict[str, str]
    service_keys: ServiceKeys
    unconfirmed: bool
    operators_unconfirmed: bool
    reverted_term: int
    endpoint_sans: tuple[str, ...]
    removed_endpoint: str
    tunnel: TunnelUse
    core_objects: tuple[str, ...]
    removed_gates: dict[str, int]
    defaults_version: int
    id: str


class HostChanges(TypedDict, total=False):
    """Any subset of the fields of HostRecord, except the name."""

    role: Role
    address: str
    facts: Facts
    pod_index: int
    stage: Stage
    key_hashes: tuple[str, ...]
    replaced_keys: tuple[str, ...]
    contested: str
    labels: dict[str, str]
    taints: tuple[Taint, ...]
    untainted: bool
    accepted_data: tuple[str, ...]
    etcd: EtcdMembership | None
    ignored_checks: tuple[str, ...]
    enrolled: float
    joined: bool
    run_modes: dict[str, RunMode]
    settings: dict[str, ComponentSettings]
    fields: dict[str, object]
    kubelet: HostKubelet
    balancer: Literal["", "none", "haproxy", "nginx"]
    version: str
    node_upgrade: NodeUpgradeState | None
    smoke_test: SmokeTestSpec | None
    attempt: Attempt | None
    certificate_not_after: float
    restarts: dict[str, str]
    paused_until: float
    key_step: KeyStep
    renew_before: float
    observed_generation: int
    snapshots: tuple[Artifact, ...]
    restore_check: RestoreCheck | None
    self_upgrade: SelfUpgradeSpec | None
    self_upgrade_error: str
    reboot_request: RebootSpec | None
    overrides: dict[str, str]
    containerd: str
    adopted: bool
    restored_generation: int
    synced_term: int
    leaving: bool
    previous_addresses: tuple[str, ...]
    awaits_peer_url: bool
    left_behind: bool
    parts: dict[str, object]
    hand_back: HandBackSpec | None
    bmc: Bmc | None
    pool: NodePool | None
    pool_leftovers: PoolLeftovers | None
    defaults_version: int
