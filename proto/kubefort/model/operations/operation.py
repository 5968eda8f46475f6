"""The arguments of each kind of operation, and the operation state that kfctl receives."""

from collections.abc import Iterable, Sequence
from typing import Annotated, Literal

import msgspec

from kubefort.model.document import Document
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.settings import rollout_defaults
from kubefort.model.settings.cluster import (
    DEFAULT_RUN_MODE,
    Cluster,
    ComponentSettings,
    HostEntry,
    HostKubelet,
    LoadBalancer,
    NodePool,
    RunMode,
    StoreSetting,
    Taint,
    VirtualIP,
)
from kubefort.model.settings.keys import Key, KeyStep
from kubefort.model.settings.power import Bmc, Fencing
from kubefort.model.settings.rollout_defaults import GateName

PhaseStatus = Literal["pending", "running", "done", "failed"]
OperationStatus = Literal["queued", "running", "succeeded", "failed", "aborted", "paused"]
Seconds = Annotated[float, msgspec.Meta(ge=0)]


class GateSettings(Document, frozen=True):
    """The health gate that the cluster must pass before a rollout continues.

    Attributes:
        settle_s: How long the cluster must stay healthy.
        soak_s: How long it must stay healthy after the first group of workers.
        timeout_s: The operation pauses if the gate has not passed within this time.
        ignored: The checks to skip.
        ignored_workloads: Shell patterns of the form NAMESPACE or NAMESPACE/NAME. The rollout does not wait until the
            pods of these workloads are ready or can be recreated, and may evict their last ready pod. Their
            PodDisruptionBudgets still apply.
        windows: Maintenance windows in which a batch may start, such as "Sat,Sun 22:00-04:00", in the coordinator
            host's local time. If empty, any time.
        command: An optional command with arguments that must exit with 0 on the leader's host.
        script: The content of the command's first word, if that is a script. Any leader runs this copy instead.
        min_pod_uptime_s: How long the pods that moved to the first changed worker must run before another one changes.
    """

    settle_s: Seconds = rollout_defaults.MIN_HEALTHY_S
    soak_s: Seconds = 0.0
    timeout_s: Seconds = rollout_defaults.GATE_TIMEOUT_S
    ignored: tuple[GateName, ...] = ()
    windows: tuple[str, ...] = ()
    command: tuple[str, ...] = ()
    script: str = ""
    ignored_workloads: tuple[str, ...] = ()
    min_pod_uptime_s: Seconds = rollout_defaults.MIN_POD_UPTIME_S


UNLABELED = ""
"""The key in RolloutOptions.zones of the workers that have no zone."""


class RolloutOptions(Document, frozen=True, kw_only=True):
    """How a change is rolled out. The arguments of every operation that visits hosts in turn derive from this.

    Attributes:
        hosts: The hosts to change. If empty, the coordinator chooses them. It also puts them in rollout order.
        max_unavailable: How many workers to change at once, such as "2" or "25%". If it is "", batches grow from one
            worker to a tenth of them.
        groups: Names, shell patterns or label selectors of workers, changed group by group. All other workers go last.
        skipped: Workers that are not changed, and that the gates ignore.
        skip_unreachable: Also skip workers whose agent is not connected when the operation starts.
        zones: Zone → all its workers, for each zone with one of `hosts`. Those without a zone have the key "". It is
            empty if no worker has a zone. The coordinator fills this in.
        new_defaults: The hosts that also get the flags and files of this Kubefort version. The coordinator fills it in.
    """

    hosts: tuple[str, ...] = ()
    max_unavailable: str = ""
    groups: tuple[tuple[str, ...], ...] = ()
    gate: GateSettings = GateSettings()
    skipped: tuple[str, ...] = ()
    skip_unreachable: bool = False
    zones: dict[str, tuple[str, ...]] = {}
    new_defaults: tuple[str, ...] = ()

    def applied_to[R: RolloutOptions](self, arguments: R) -> R:
        """Return `arguments` with these options. It keeps its own `hosts`."""
        names = (name for name in RolloutOptions.__struct_fields__ if name != "hosts")
        return msgspec.structs.replace(arguments, **{name: getattr(self, name) for name in names})


class BootstrapArguments(Document, frozen=True):
    """Create a cluster (`kfctl init`).

    Attributes:
        first: The name of the first control-plane host.
        hosts: The hosts listed in cluster.yaml. The operation waits for each of them.
    """

    cluster: Cluster
    first: str
    hosts: tuple[HostEntry, ...] = ()
    ignored_checks: tuple[str, ...] = ()


class AdoptArguments(BootstrapArguments, frozen=True):
    """Adopt a kubeadm cluster with the KubeletConfiguration `kubelet`. Without `proceed`, hosts only report a diff.

    `images` holds (component, tag) for the images that the cluster runs, and `addons` the workloads, Service and role
    of kube-proxy and CoreDNS. `mirrored` maps a host and a component to the UID of the static pod that was read.
    """

    kubelet: dict[str, object] = {}
    proceed: bool = False
    images: tuple[tuple[str, str], ...] = ()
    addons: tuple[dict[str, object], ...] = ()
    mirrored: dict[str, dict[str, str]] = {}


class HandBackArguments(Document, frozen=True):
    """Give up the management of the cluster, and leave it running for kubeadm."""


class JoinArguments(Document, frozen=True):
    """Add a host to the cluster. The host's enrolment starts this operation."""

    host: str
    ignored_checks: tuple[str, ...] = ()


class ConvertArguments(RolloutOptions, frozen=True):
    """Change the run mode of components.

    Attributes:
        components: Component names. "all" means the control-plane components.
        hosts: If empty, every host that runs one of the components, which implies `cluster_wide`.
        cluster_wide: Convert every host, and make `to` the run mode of hosts that join later.
    """

    components: tuple[str, ...]
    to: RunMode
    cluster_wide: bool = False


class RestartArguments(RolloutOptions, frozen=True):
    """Restart a component. Empty `hosts` means every host that runs it."""

    component: str


class NodeChange(Document, frozen=True):
    """A change to a node's labels and taints.

    A label value of None removes the label. `untaint` names taints to remove as kubectl does: "key" or "key:effect".
    `restored_labels` and `restored_taints` are those that the host or its pool has already, and that the Node has lost.
    They change only the Node.
    """

    labels: dict[str, str | None] = {}
    taints: tuple[Taint, ...] = ()
    untaint: tuple[str, ...] = ()
    restored_labels: dict[str, str] = {}
    restored_taints: tuple[Taint, ...] = ()


class ConfigureArguments(RolloutOptions, frozen=True):
    """Change the settings of a running cluster.

    Attributes:
        components: New settings by component name. Their run modes are ignored.
        run_modes: The run modes of hosts that join later, by component name.
        cert_sans: Additional SANs for the API server certificates.
        nodes: Label and taint changes by host name.
        fields: New values, as JSON data, of the fields of Cluster that change "at-once" or in a "rollout".
        kubelets: New kubelet settings of single hosts, by host name.
        removed_sans: SANs to take out of the API server certificates.
        node_pools: The pools that replace those of the cluster, or None if they stay.
        host_pools: Host name → the name of its pool, or "" for none, for each host that moves or whose pool changes.
        enrolled: Host name → when it enrolled, for the hosts of `host_pools`. A later host of that name is not meant.
    """

    components: dict[str, ComponentSettings] = {}
    run_modes: dict[str, RunMode] = {}
    cert_sans: tuple[str, ...] = ()
    nodes: dict[str, NodeChange] = {}
    fields: dict[str, object] = {}
    kubelets: dict[str, HostKubelet] = {}
    removed_sans: tuple[str, ...] = ()
    node_pools: tuple[NodePool, ...] | None = None
    host_pools: dict[str, str] = {}
    enrolled: dict[str, float] = {}


class LoadBalancerArguments(RolloutOptions, frozen=True):
    """Change how clients reach the API servers: the load balancer from `previous` to `to`, and the endpoint.

    Attributes:
        endpoint: The host:port for clients, or "" to derive it from the cluster settings.
        run_mode: The run mode of the load balancer.
        vip: The virtual IP that replaces `previous_vip`. If the two are equal, the cluster keeps the one that it has.
    """

    to: LoadBalancer
    previous: LoadBalancer
    endpoint: str = ""
    run_mode: RunMode = DEFAULT_RUN_MODE
    vip: VirtualIP | None = None
    previous_vip: VirtualIP | None = None

    @property
    def changes_vip(self) -> bool:
        return self.vip != self.previous_vip


class VipMoveArguments(Document, frozen=True):
    """Move the virtual IP to `host`, or to the next eligible host if `host` is empty."""

    host: str = ""


class VipRotateKeyArguments(Document, frozen=True):
    """Rotate the key that authenticates VRRP advertisements."""


class ServicePoolArguments(Document, frozen=True):
    """Set the pool of addresses for Services of type LoadBalancer. None turns it off."""

    pool: ServiceLoadBalancer | None = None


class SetAddressArguments(RolloutOptions, frozen=True):
    """Switch hosts to addresses that they already have.

    Attributes:
        addresses: Host name → its new address.
        lost: The hosts that no longer have their old address. The coordinator fills this in.
    """

    addresses: dict[str, str]
    lost: tuple[str, ...] = ()


class RelocateArguments(Document, frozen=True):
    """Switch all hosts that have lost their address to their new one. An empty value keeps the setting.

    Attributes:
        address: The new address of the coordinator's host. If empty, it follows the host's record.
        addresses: Host name → its new address, if that is not the one from which its agent connects.
        skipped: The hosts that are not waited for.
        hosts: All other hosts. The coordinator fills this in.
    """

    address: str = ""
    vip: str = ""
    endpoint: str = ""
    service_addresses: tuple[str, ...] = ()
    addresses: dict[str, str] = {}
    skipped: tuple[str, ...] = ()
    hosts: tuple[str, ...] = ()


class StoreArguments(Document, frozen=True):
    """Change the setting `store`. Unless it is "auto", migrate the coordinator state now."""

    to: StoreSetting


class ConfirmRestoreArguments(Document, frozen=True):
    """Confirm the state of a coordinator that was restored from a backup, so that it may act automatically again."""


class AcceptDataArguments(Document, frozen=True):
    """Let a host go on with the disks that it has now, although data is missing from them.

    The coordinator fills in the `directories` that are missing when the operation starts.
    """

    host: str
    directories: tuple[str, ...] = ()


class ForceSyncArguments(Document, frozen=True):
    """Force a diverged host to match the restored coordinator state, discarding changes made since the backup."""

    host: str


class DrainSettings(Document, frozen=True):
    """The settings for draining a node.

    Attributes:
        timeout_s: How long to wait for pods to be evicted.
        on_timeout: "stop" stops the operation. "delete" deletes the remaining pods regardless of
            PodDisruptionBudgets. "ignore" continues with the pods still on the node.
        delete_emptydir_data: Also evict pods with emptyDir volumes, which deletes that data.
        delete_unmanaged_pods: Also evict pods that no controller will recreate.
        ignore_admission_errors: Also evict pods whose replacements the API server refuses to create.
        scheduled: The settings come from rebootSchedule, so errors name no flags.
        confirmed: The operator has agreed to the losses of the plan (see Loss), and to more of the same kinds: pods
            are replaced and deployed during a rollout.
        downtime: The `workload` of each "downtime" loss that the confirmation covers. Its last ready pod may go.
        answered: The operator typed the confirmation. Otherwise, `downtime` covers a workload only if all its pods are
            ready when the drain of their node begins.
        ignored_workloads: Shell patterns of the form NAMESPACE or NAMESPACE/NAME, for a drain outside a rollout. The
            last ready pod of these workloads may be evicted. A rollout uses GateSettings.ignored_workloads.
    """

    timeout_s: Seconds = rollout_defaults.DRAIN_TIMEOUT_S
    on_timeout: Literal["stop", "delete", "ignore"] = rollout_defaults.ON_DRAIN_TIMEOUT
    delete_emptydir_data: bool = False
    delete_unmanaged_pods: bool = False
    ignore_admission_errors: bool = False
    scheduled: bool = False
    confirmed: bool = False
    downtime: tuple[str, ...] = ()
    answered: bool = False
    ignored_workloads: tuple[str, ...] = ()

    def for_repair(self, *, is_repair: bool = True) -> DrainSettings:
        """Return the settings for a repair, or the same settings unless `is_repair`.

        A repair must not wait until the API server admits pods, because it may be what makes that possible again.
        """
        if not is_repair:
            return self
        return msgspec.structs.replace(self, ignore_admission_errors=True)


def with_confirmation[D: Document](arguments: D, losses: Sequence[Loss], *, answered: bool) -> D:
    """Return a request whose drains may cause the losses that the operator has seen.

    `answered` is true for a typed answer, and false for --yes, which does not cover a degraded workload.
    """
    drain = getattr(arguments, "drain", None)
    if drain is None:
        return arguments
    workloads = {loss.workload for loss in losses if loss.workload}
    if not answered:
        workloads -= degraded_workloads(losses)
    drain = msgspec.structs.replace(drain, confirmed=True, downtime=tuple(sorted(workloads)), answered=answered)
    return msgspec.structs.replace(arguments, drain=drain)


def without_confirmation[D: Document](arguments: D) -> D:
    """Return a request without what `with_confirmation` has added, so that it can be compared with another one."""
    drain = getattr(arguments, "drain", None)
    if drain is None:
        return arguments
    drain = msgspec.structs.replace(drain, confirmed=False, downtime=(), answered=False)
    return msgspec.structs.replace(arguments, drain=drain)


def degraded_workloads(losses: Iterable[Loss]) -> set[str]:
    """Return the workloads of the "downtime" losses that --yes does not cover, as "KIND NAMESPACE/NAME"."""
    return {loss.workload for loss in losses if loss.workload and loss.degraded}


class ResetArguments(Document, frozen=True):
    """Remove a host from the cluster.

    Attributes:
        force: Remove it even if it does not respond or etcd would lose quorum.
        drain: How to drain the node first. If None, its pods are not evicted.
        successor: The replacement for a failed host. It inherits the labels and taints when it joins.
        abandon_volumes: Remove it even if it is the only node of a PersistentVolume that is bound to a claim.
    """

    host: str
    force: bool = False
    drain: DrainSettings | None = None
    successor: str = ""
    abandon_volumes: bool = False


class UpgradeArguments(RolloutOptions, frozen=True):
    """Upgrade all hosts to another Kubernetes version.

    Attributes:
        rollback: `version` is the version from before the last upgrade.
        bandwidth: The artifact download limit of each host in bytes per second, or 0 for no limit.
        ignored_checks: Preflight checks whose errors are ignored, in addition to those ignored when a host joined.
        planned_etcd: The minor version of the bundle's etcd at the time of the request. The coordinator sets it.
    """

    version: str
    drain: DrainSettings = DrainSettings()
    rollback: bool = False
    bandwidth: int = 0
    ignored_checks: tuple[str, ...] = ()
    planned_etcd: str = ""


class UpgradePlanArguments(UpgradeArguments, frozen=True):
    """Plan an upgrade that can take several operations.

    Attributes:
        confirmed: The text of each EtcdStep that the operator has agreed to. Any other that asks is refused.
        yes: Agree to all of them.
        etcd_only: Return only the steps of etcd, even if their bundles are missing, and neither check nor start any.
    """

    confirmed: tuple[str, ...] = ()
    yes: bool = False
    etcd_only: bool = False


class ApplyArguments(RolloutOptions, frozen=True):
    """Make the cluster match a cluster.yaml. `name` is the path that the operator gave, for error messages.

    `stored` maps each file that it names to the file's reference on the coordinator (see
    kubefort.model.settings.host_files).
    `drain`, `bandwidth` and `ignored_checks` apply to an upgrade. `awaited_bundles` are the versions that kfctl has yet
    to add. While one is missing, the plan of an upgrade has only differences. `basic_addons` is the flag of
    `kfctl init`, which applies the file when it resumes.

    The request is refused if its plan has `removals`, `etcd_steps` that ask, or messages of losses other than those in
    `confirmed`, unless `yes` is set. The losses of drains are confirmed by `drain` instead.
    """

    name: str
    content: bytes
    stored: dict[str, str] = {}
    remove_pod_network: bool = False
    skip_delete_hooks: tuple[str, ...] = ()
    drain: DrainSettings = DrainSettings()
    bandwidth: int = 0
    ignored_checks: tuple[str, ...] = ()
    awaited_bundles: tuple[str, ...] = ()
    confirmed: tuple[str, ...] = ()
    yes: bool = False
    basic_addons: bool = False


UpgradableComponent = Literal["etcd", "kubelet", "containerd"]


class ComponentUpgradeArguments(UpgradeArguments, frozen=True, kw_only=True):
    """Upgrade one component. `version` names the bundle that contains it, or a containerd package version."""

    component: UpgradableComponent


class SelfUpgradeArguments(RolloutOptions, frozen=True):
    """Upgrade Kubefort itself on `hosts`, or on all hosts if `hosts` is empty.

    Attributes:
        directories: Directories on the coordinator host, each with one version's packages and their SHA256SUMS.
        rollback_timeout_s: A host rolls back unless its new agent reports it healthy within this time.
    """

    version: str
    directories: tuple[str, ...] = ()
    rollback_timeout_s: int = rollout_defaults.SELF_UPGRADE_ROLLBACK_S


class NodeArguments(Document, frozen=True):
    """Cordon, uncordon or drain a host's node."""

    host: str
    drain: DrainSettings = DrainSettings()


class LabelArguments(Document, frozen=True):
    """Change the labels and taints of a host's node."""

    host: str
    change: NodeChange


class PowerSettingsArguments(Document, frozen=True):
    """Set or remove the BMCs of hosts, by name. A `fencing` of None stays as it is."""

    bmcs: dict[str, Bmc | None] = {}
    fencing: Fencing | None = None


class RenewArguments(RolloutOptions, frozen=True):
    """Renew the certificates of control-plane hosts. Empty `hosts` means all of them."""


class RotateArguments(RolloutOptions, frozen=True):
    """Rotate `keys` on all hosts, stopping after the step `until`.

    Attributes:
        pods: Whether to restart workloads, which load the CA bundle only at startup.
        token_refresh_s: How long to wait for pods to get tokens signed with the new key. kubelet renews a token after
            80% of its 3607 s lifetime, and clients reload it every minute.
    """

    keys: tuple[Key, ...]
    until: KeyStep = "drop"
    pods: Literal["restart", "leave"] = "restart"
    token_refresh_s: float = rollout_defaults.TOKEN_REFRESH_S


class RotateFleetCAArguments(Document, frozen=True):
    """Rotate the fleet CA, stopping after the step `until`."""

    until: Literal["use", "drop"] = "drop"


class RotateSnapshotKeyArguments(Document, frozen=True):
    """Rotate the key that encrypts etcd snapshots."""


class ImportArguments(Document, frozen=True):
    """Import certificates signed by an external CA. `certificates` maps file names to PEM."""

    certificates: dict[str, str]


class PhaseState(Document, frozen=True):
    """The state of one phase.

    Attributes:
        started: A Unix time, or 0 if the phase has not started. `ended` works the same way.
        waiting_for: What the phase is currently waiting for.
        warnings: Lines to show the operator after the phase finishes.
        batch: The hosts that the phase acts on, if it has no `host`. A summary leaves them out.
        queued: Whether a host of the operation takes turns with others to download. No timeout counts that time.
    """

    name: str
    title: str
    status: PhaseStatus = "pending"
    started: float = 0.0
    ended: float = 0.0
    waiting_for: str = ""
    host: str = ""
    warnings: str = ""
    batch: tuple[str, ...] = ()
    queued: bool = False


class Loss(Document, frozen=True):
    """A consequence of an operation that kfctl lists and asks about before the start.

    Attributes:
        kind: "emptydir" is the data in the emptyDir volumes of pods that are evicted. "local-volume" is a
            PersistentVolume that no other node can use. "downtime" is a workload that may have no ready pod for a
            while. "data" is anything else that is deleted, "credentials" a secret value that is replaced, and "service"
            something that its clients can no longer use. "unchecked" means that the list may be incomplete.
        message: What is affected, in one line.
        workload: For "downtime", the workload as "KIND NAMESPACE/NAME". It is "" in a line that only counts others.
        degraded: For "downtime", whether the workload lacks ready pods already. --yes does not cover such a loss.
    """

    kind: Literal["emptydir", "local-volume", "downtime", "data", "credentials", "service", "unchecked"]
    message: str
    workload: str = ""
    degraded: bool = False


class OperationState(Document, frozen=True):
    """An operation and its phases in order. `error` and `hint` are set on failure; `warnings` come from planning.

    Only a dry run has `losses`.

    An empty `id` means that there was nothing to change, so no operation was journalled.

    `requested_by` is who started it: "operator/NAME", "host/NAME" (a host that enrolled) or "scheduler". Resuming the
    operation does not change it.

    `after` and `next` are the IDs of the operations before and after this one in its queue, or "". A queued operation
    starts when `after` has succeeded, and has no phases until then.

    `superseded_by` is the ID of a later operation that made this stopped one history, or "". `resumable` is false if
    this one has stopped and can no longer be resumed, and `destructive` is true if what is left of it discards data,
    removes a host or cuts its power. `waiting_since` is the Unix time since which its phase has waited for something
    that should have happened, or 0. Only the overview sets these four.

    `earlier_phases` and `later_phases` count the phases that a summary leaves out before and after `phases`. The
    earlier ones are done. See kubefort.model.operations.phases.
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
    superseded_by: str = ""
    earlier_phases: int = 0
    later_phases: int = 0
    resumable: bool = True
    destructive: bool = False
    waiting_since: float = 0.0
    losses: tuple[Loss, ...] = ()


class EtcdStep(Document, frozen=True):
    """A change of etcd's version within an upgrade of Kubernetes.

    Attributes:
        bundle: The Kubernetes version of the bundle that provides etcd `new`.
        upgrade: The Kubernetes version that needs the step. Unless that is `bundle`, the step is an operation of its
            own, before that upgrade.
        reversible: Whether etcd `old` can still read the data afterwards.
        never_run: Whether Kubefort's tests have never taken such a step with a real etcd.
        missing: Whether the bundle has yet to be created.
    """

    old: str
    new: str
    bundle: str
    upgrade: str
    reversible: bool
    never_run: bool = False
    missing: bool = False

    @property
    def is_separate(self) -> bool:
        return self.bundle != self.upgrade

    @property
    def asks(self) -> bool:
        """Return whether the operator must confirm the step. A patch that comes with Kubernetes is only shown."""
        return self.is_separate or not self.reversible

    def __str__(self) -> str:
        when = f"from bundle {self.bundle}, before" if self.is_separate else "with"
        undo = "can be undone" if self.reversible else "cannot be undone once all members run it"
        text = (
            f"etcd: {self.old} -> {self.new} {when} the upgrade to {self.upgrade}; a snapshot is saved first; "
            f"this {undo}"
        )
        if self.never_run:
            text += "; this step has never run in Kubefort's tests"
        return text


class Difference(Document, frozen=True):
    """A setting that a plan changes: its path in cluster.yaml, and its values as JSON data, without secrets."""

    path: str
    old: object
    new: object


class Plan(Document, frozen=True):
    """The operations that a request needs, in order; empty if there is nothing to change.

    `differences` has one line for each setting that changes. `warnings` are about the request, such as a cluster.yaml.
    `removals` names what the operator must confirm, and `kept` what stays although the request omits it, and why.
    `etcd_steps` are the changes of etcd's version, which also have a line in `differences`.
    `changes` has the differences between two values as data. `unchecked` names what a viewer's plan has left out, and
    `unknown` the hosts whose agents are not connected.
    """

    operations: tuple[OperationState, ...] = ()
    differences: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    removals: tuple[str, ...] = ()
    kept: tuple[str, ...] = ()
    etcd_steps: tuple[EtcdStep, ...] = ()
    changes: tuple[Difference, ...] = ()
    unchecked: tuple[str, ...] = ()
    unknown: tuple[str, ...] = ()


def etcd_questions(steps: Iterable[EtcdStep]) -> tuple[str, ...]:
    """Return the text of each step that the operator must confirm."""
    return tuple(str(step) for step in steps if step.asks)
