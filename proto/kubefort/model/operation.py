"""Operations as kfctl sees them, and what begins them."""

from __future__ import annotations

from typing import Literal

from kubefort.model.cluster import (
    Cluster,
    ComponentSettings,
    EtcdSnapshots,
    HostEntry,
    LoadBalancer,
    RunMode,
    StoreKind,
    Taint,
)
from kubefort.model.document import Document
from kubefort.model.keys import Key, KeyStep

PhaseStatus = Literal["pending", "running", "done", "failed"]
OperationStatus = Literal["queued", "running", "succeeded", "failed", "aborted", "paused"]


class BootstrapArguments(Document, frozen=True):
    """`kfctl init`: `hosts` are all that cluster.yaml names, each is waited for; `first` is the first one's name;
    `manifests` are the contents (YAML) of podNetworkManifests, in order."""

    cluster: Cluster
    first: str
    hosts: tuple[HostEntry, ...] = ()
    ignored_checks: tuple[str, ...] = ()
    manifests: tuple[str, ...] = ()


class AdoptArguments(BootstrapArguments, frozen=True):
    """`kfctl adopt`. `cgroup_driver`: that of its kubelets; without `proceed`, hosts only say what would change."""

    cgroup_driver: str = "systemd"
    proceed: bool = False


class JoinArguments(Document, frozen=True):
    """A host becomes a member; begun by its enrolment."""

    host: str
    ignored_checks: tuple[str, ...] = ()


class ConvertArguments(Document, frozen=True):
    """Change the run mode of components, one host at a time.

    components   "all" stands for the control-plane components
    hosts        empty: every host that runs one of the components, which implies `whole`
    whole        convert every host, and make `to` the run mode of hosts that join later
    """

    components: tuple[str, ...]
    to: RunMode
    hosts: tuple[str, ...] = ()
    cluster_wide: bool = False


class RestartArguments(Document, frozen=True):
    """Restart a component, one host at a time. Empty `hosts` means every host that runs it."""

    component: str
    hosts: tuple[str, ...] = ()


class NodeChange(Document, frozen=True):
    """A node gets labels and taints, and loses others. `labels`: key → value, None for one that goes; `untaint`: as
    kubectl names a taint, "key" or "key:effect"."""

    labels: dict[str, str | None] = {}
    taints: tuple[Taint, ...] = ()
    untaint: tuple[str, ...] = ()


class ConfigureArguments(Document, frozen=True):
    """Settings change on a live cluster.

    components   component's name → its new settings; its run mode is not one of them
    run_modes    component's name → how hosts run it that join later
    cert_sans    further names for the API servers' certificates
    nodes        host's name → what changes about its labels and taints
    snapshots    how copies of etcd's data are made from now on; None: as before
    hosts        set by the coordinator: all hosts, in rollout order
    """

    components: dict[str, ComponentSettings] = {}
    run_modes: dict[str, RunMode] = {}
    cert_sans: tuple[str, ...] = ()
    nodes: dict[str, NodeChange] = {}
    snapshots: EtcdSnapshots | None = None
    hosts: tuple[str, ...] = ()


class ApplyArguments(Document, frozen=True):
    """Make the cluster match a cluster.yaml. `name` is the path that the operator gave, for error messages."""

    name: str
    content: bytes


class RebuildEtcdArguments(Document, frozen=True):
    """The etcd member of a host begins anew, with the data of the others. `force`: also where it is well."""

    host: str
    force: bool = False


class DefragmentEtcdArguments(Document, frozen=True):
    """etcd gives up old revisions and free space, and its alarm NOSPACE is cleared."""


class LoadBalancerArguments(Document, frozen=True):
    """What stands before the API servers becomes `to` where it is `was`; `endpoint`: host:port for clients, "" for the
    one that follows from the cluster's settings; `run_mode`: of the program. The coordinator sets `hosts` to the
    rollout order."""

    to: LoadBalancer
    previous: LoadBalancer
    endpoint: str = ""
    run_mode: RunMode = "static-pod"
    hosts: tuple[str, ...] = ()


class VipMoveArguments(Document, frozen=True):
    """The virtual IP goes to `host`; "": to whichever host is fit and next."""

    host: str = ""


class VipRotateKeyArguments(Document, frozen=True):
    """The virtual IP's adverts get a new key."""


class SnapshotArguments(Document, frozen=True):
    """A copy of etcd's data is made and checked; `name`: "" for one that says when; `file`: a snapshot on the
    coordinator's disk that is taken instead."""

    name: str = ""
    file: str = ""


class VerifySnapshotArguments(Document, frozen=True):
    """A copy of etcd's data is restored in a test once more."""

    name: str


class DeleteSnapshotArguments(Document, frozen=True):
    """Delete the etcd snapshot `name` from the coordinator, the control-plane hosts and the S3 store."""

    name: str


class FetchSnapshotArguments(Document, frozen=True):
    """A copy of etcd's data comes back from the S3 store; `name`: "" for the newest."""

    name: str = ""


class RestoreArguments(Document, frozen=True):
    """etcd gets its data back, first on `host`, from a snapshot ("": from the data that this host has).

    host      empty: the first control-plane host that takes part
    hosts     the hosts that take part, including workers; empty: all hosts that pass the liveness check
    discard   also where etcd works, and loses what was written since
    """

    host: str = ""
    hosts: tuple[str, ...] = ()
    snapshot: str = ""
    discard: bool = False


class StoreArguments(Document, frozen=True):
    """The coordinator's record moves."""

    to: StoreKind


class ForceSyncArguments(Document, frozen=True):
    """A host that has changed since the coordinator's backup was made becomes as the record says."""

    host: str


class DrainSettings(Document, frozen=True):
    """How pods leave a node.

    deadline_s    how long they have; then `late` says what happens: the operation stops, the rest is deleted whatever
                  a PodDisruptionBudget says, or the host's turn comes with them on it
    local_data    pods with an emptyDir volume may go, and their data with them
    unmanaged     pods that nobody will start again may go
    """

    timeout_s: float = 600.0
    on_timeout: Literal["stop", "delete", "ignore"] = "stop"
    delete_emptydir_data: bool = False
    delete_unmanaged_pods: bool = False


GateName = Literal["nodes", "etcd", "pods", "errors"]
"""Nodes and API servers are ready; etcd's members are well; pods are ready as before; the API fails no more often."""


class GateSettings(Document, frozen=True):
    """What the cluster must be like before the next host's turn.

    settle_s    how long it must stay so; soak_s: after the first group of workers
    timeout_s   after so long without that, the operation pauses
    ignored     what does not count
    windows     when turns may begin, like "Sat,Sun 22:00-04:00" by the clock of the coordinator's host; (): always
    command     a program on the coordinator's host, and its arguments, that must end with 0; (): none
    """

    settle_s: float = 2.0
    soak_s: float = 0.0
    timeout_s: float = 600.0
    ignored: tuple[GateName, ...] = ()
    windows: tuple[str, ...] = ()
    command: tuple[str, ...] = ()


class ResetArguments(Document, frozen=True):
    """A host leaves.

    force       also where it does not answer, or where quorum would be lost
    drain       its pods leave before; None: they end with it
    successor   the host that has its labels and taints when it joins; the one that leaves is dead
    """

    host: str
    force: bool = False
    drain: DrainSettings | None = None
    successor: str = ""


class UpgradeArguments(Document, frozen=True):
    """The cluster goes to another version of Kubernetes.

    hosts             all hosts of the cluster; if empty, the coordinator fills them in
    max_unavailable   how many workers at once: "2", "25%"
    groups            names or shell patterns of workers, upgraded group by group; all other workers go last
    skipped           workers that stay as they are
    back              the version is the one that the last upgrade came from
    bandwidth         bytes a second at which each host fetches artifacts; 0: as fast as it can
    ignored_checks    preflight checks whose errors do not stop it, beside those that were ignored when a host joined
    skip_unreachable  also skip workers whose agent is not connected when the upgrade starts
    """

    version: str
    hosts: tuple[str, ...] = ()
    max_unavailable: str = "1"
    drain: DrainSettings = DrainSettings()
    gate: GateSettings = GateSettings()
    groups: tuple[tuple[str, ...], ...] = ()
    skipped: tuple[str, ...] = ()
    rollback: bool = False
    bandwidth: int = 0
    ignored_checks: tuple[str, ...] = ()
    skip_unreachable: bool = False


UpgradableComponent = Literal["etcd", "kubelet", "containerd"]


class ComponentUpgradeArguments(UpgradeArguments, frozen=True, kw_only=True):
    """One component alone. `version`: of the bundle that has it; of containerd, as the package manager names it."""

    component: UpgradableComponent


class SelfUpgradeArguments(Document, frozen=True):
    """Kubefort itself goes to another version on `hosts` (empty: all hosts).

    folders           on the coordinator's host, each with a version's packages and their SHA256SUMS
    patience_s        how long a new agent has to report that its host is well
    max_unavailable   how many workers at once: "2", "25%"
    """

    version: str
    hosts: tuple[str, ...] = ()
    directories: tuple[str, ...] = ()
    rollback_timeout_s: int = 120
    max_unavailable: str = "1"


class NodeArguments(Document, frozen=True):
    """Cordon, uncordon or drain a host's node."""

    host: str
    drain: DrainSettings = DrainSettings()


class LabelArguments(Document, frozen=True):
    """Labels and taints of a host's node change."""

    host: str
    change: NodeChange


class RenewArguments(Document, frozen=True):
    """Renew the certificates of control-plane hosts, one at a time. Empty `hosts` means all of them."""

    hosts: tuple[str, ...] = ()


class RotateArguments(Document, frozen=True):
    """Keys get their next version, up to the step `until`. `pods`: whether workloads replace their pods, which learn
    whom to trust only at their start. `tokens_s`: how long pods have to get tokens of a new key; kubelet renews one
    after 80 % of its 3607 s, and clients read it again each minute."""

    keys: tuple[Key, ...]
    until: KeyStep = "drop"
    pods: Literal["restart", "leave"] = "restart"
    token_refresh_s: float = 3900.0


class ImportArguments(Document, frozen=True):
    """Certificates that an external CA has signed: file's name → PEM."""

    certificates: dict[str, str]


class PhaseState(Document, frozen=True):
    """A phase: times in seconds since 1970 (0: not yet); `waiting_for` one sentence while it waits; `warnings` what the
    operator should read once it is done, in lines."""

    name: str
    title: str
    status: PhaseStatus = "pending"
    started: float = 0.0
    ended: float = 0.0
    waiting_for: str = ""
    host: str = ""
    warnings: str = ""


class OperationState(Document, frozen=True):
    """An operation and its phases in order. `error` and `hint` where it failed; `warnings` before it begins.

    An empty `id` means that there was nothing to change, so no operation was journalled.

    `requested_by` is who started it: "operator/NAME", "host/NAME" (a host that enrolled) or "scheduler". Resuming the
    operation does not change it.

    `after` and `next` are the IDs of the operations before and after this one in its queue, or "". A queued operation
    starts when `after` has succeeded, and has no phases until then.
    """

    id: str
    kind: str
    title: str
    status: OperationStatus
    phases: tuple[PhaseState, ...]
    created: float = 0.0
    ended: float = 0.0
    error: str = ""
    hint: str = ""
    warnings: tuple[str, ...] = ()
    requested_by: str = ""
    after: str = ""
    next: str = ""


class Plan(Document, frozen=True):
    """The operations that a request needs, in order; empty if there is nothing to change.

    `differences` has one line for each setting that changes. `warnings` are about the request, such as a cluster.yaml.
    """

    operations: tuple[OperationState, ...] = ()
    differences: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
