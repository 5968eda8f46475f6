"""The convert operation: change the run mode of components on a running cluster."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import ClassVar

import msgspec
from kubefort.config.validation import validate
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.names import OWN_PROXY, PROXY, components_of
from kubefort.kubeadm.proxy import proxy_mode
from kubefort.kubeadm.run_modes import control_plane_of
from kubefort.model.document import Object
from kubefort.model.operations.operation import ConvertArguments, NodeChange
from kubefort.model.settings.cluster import CONTROL_PLANE, RunMode
from kubefort.model.settings.removed_flags import in_version
from kubefort.model.text import format_names

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import run_modes, with_run_modes
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import Admission, Lifecycle, OperationType, Preview, Replanning
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase
from kubefort_coordinator.core.state.records.changes import HostChanges
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle import rollout
from kubefort_coordinator.lifecycle.hosts import host_health, runtimes
from kubefort_coordinator.lifecycle.nodes import labels
from kubefort_coordinator.lifecycle.objects import kube_proxy, writes
from kubefort_coordinator.lifecycle.objects import phases as objects
from kubefort_coordinator.lifecycle.objects.phases import ApplyCoreComponents
from kubefort_coordinator.lifecycle.rollout.change import ChangeHosts
from kubefort_coordinator.lifecycle.workloads import scheduling
from kubefort_coordinator.lifecycle.workloads.controllers import pod_ready

GROUPS = (("kube-apiserver", "etcd"), ("kube-controller-manager", "kube-scheduler"), (PROXY,))
"""The components that are converted together. The API server goes first: this gracefully closes connections that
outlived the move of the virtual IP, so that no request reaches an API server whose etcd member is down."""
ORDER = tuple(name for name in chain.from_iterable(GROUPS) if name != PROXY)
"""The order of the control-plane components on one host."""


def resolve(arguments: ConvertArguments, coordinator: Coordinator) -> ConvertArguments:
    """Expand the component "all", and choose the hosts and their order."""
    cluster = coordinator.records.require_bootstrapped_cluster().cluster
    names = [name for name in arguments.components if name != "all"]
    if "all" in arguments.components:
        names = [*control_plane_of(cluster), *names]
    components = tuple(dict.fromkeys(names))

    cluster_wide = arguments.cluster_wide or not arguments.hosts
    hosts = _hosts_running(components, coordinator) if cluster_wide else arguments.hosts
    expanded = msgspec.structs.replace(arguments, components=components, cluster_wide=cluster_wide)
    return rollout.resolve(expanded, coordinator, hosts)


def _hosts_running(components: tuple[str, ...], coordinator: Coordinator) -> list[str]:
    """Return the hosts whose role includes any of the components."""
    return [host.name for host in coordinator.hosts.members() if set(components) & set(components_of(host.role))]


def satisfied(arguments: ConvertArguments, coordinator: Coordinator) -> bool:
    """Return whether the components already have the run mode and, if `cluster_wide`, new hosts would get it."""
    cluster = coordinator.records.require_cluster().cluster
    if arguments.cluster_wide:
        for component in arguments.components:
            if cluster.component(component).run_mode != arguments.to:
                return False
    return all(_has_mode(arguments, coordinator, name) for name in arguments.hosts)


def _has_mode(arguments: ConvertArguments, coordinator: Coordinator, host: str) -> bool:
    """Return whether all requested components that the host runs have the requested run mode."""
    modes = run_modes(coordinator.records.require_cluster().cluster, coordinator.records.require_host(host))
    return all(modes[name] == arguments.to for name in arguments.components if name in modes)


def phases(arguments: ConvertArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """Return a rollout that converts one group of components at a time on each batch of hosts."""

    def step(batch: rollout.Batch) -> Iterator[Phase]:
        # All hosts of a batch have the same role.
        components_of_role = components_of(coordinator.records.require_host(batch[0]).role)
        for group in GROUPS:
            components = tuple(name for name in group if name in arguments.components and name in components_of_role)
            if PROXY in components:
                yield ConvertProxy(hosts=batch, components=components, to=arguments.to)
            elif components:
                yield Convert(hosts=batch, components=components, to=arguments.to)

    def is_converted(name: str) -> bool:
        """Return whether the host has the new run mode, and no unfinished attempt to change it."""
        return _has_mode(arguments, coordinator, name) and coordinator.records.require_host(name).attempt is None

    before: list[Phase] = []
    if PROXY in arguments.components:
        before.append(writes.TryWrites(writes=partial(_api_writes, arguments, coordinator)))
        # An adopted DaemonSet lacks the affinity that keeps it off the nodes that run their own kube-proxy.
        before.append(ApplyCoreComponents())
        before += kube_proxy.speed_up(coordinator, arguments.max_unavailable)

    after: list[Phase] = []
    if arguments.cluster_wide:
        in_order = tuple(name for name in chain.from_iterable(GROUPS) if name in arguments.components)
        after.append(RecordRunModes(components=in_order, to=arguments.to))
    return rollout.phases(
        arguments, coordinator, step, restarts=arguments.components, done=is_converted, before=before, after=after
    )


def _api_writes(arguments: ConvertArguments, coordinator: Coordinator) -> list[writes.Write]:
    """Return what the conversion writes to the API."""
    if PROXY not in arguments.components:
        return []
    planned = writes.of_objects(objects.core_components(coordinator))
    for name in arguments.hosts:
        if name not in arguments.skipped:
            planned.append(_proxy_label_write(name, has_pod=arguments.to == "static-pod"))
    return planned


def _proxy_label_write(name: str, *, has_pod: bool) -> writes.Write:
    """Return the write that lets the kube-proxy DaemonSet run a pod on a node, or keeps it off the node."""
    # None removes the label. Its presence, with an empty value, keeps the DaemonSet away.
    value = None if has_pod else ""
    return labels.node_write(name, NodeChange(labels={OWN_PROXY: value}))


async def live_warnings(arguments: ConvertArguments, coordinator: Coordinator) -> list[str]:
    return await writes.plan_warnings(coordinator, _api_writes(resolve(arguments, coordinator), coordinator))


def check(arguments: ConvertArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput or Refused if there is nothing to convert or the bundle lacks what the run mode needs."""
    convertible = components_of(CONTROL_PLANE)
    unknown = [name for name in arguments.components if name not in convertible]
    if unknown:
        raise InvalidInput(
            f"cannot convert {', '.join(unknown)}: the kubelet is always a systemd service and CoreDNS a Deployment",
            f"choose from {', '.join(convertible)}",
        )
    if not arguments.components or not arguments.hosts:
        raise InvalidInput("nothing to convert", "specify a component and a host")
    record = coordinator.records.require_bootstrapped_cluster()
    if "etcd" in arguments.components:
        coordinator.records.require_stacked_etcd()
    eligible_hosts = _hosts_running(arguments.components, coordinator)
    invalid_hosts = [name for name in arguments.hosts if name not in eligible_hosts]
    if invalid_hosts:
        raise Refused(
            f"{', '.join(invalid_hosts)}: not a host of this cluster that runs {', '.join(arguments.components)}",
            f"choose from {', '.join(eligible_hosts)}",
        )
    wanted = with_run_modes(record.cluster, dict.fromkeys(arguments.components, arguments.to))
    errors = [str(problem) for problem in validate(in_version(wanted)) if problem.severity == "error"]
    if errors:
        raise InvalidInput("; ".join(errors), "fix these settings first, or choose another run mode")
    rollout.check(arguments, coordinator)
    if arguments.to == "docker":
        runtimes.require_docker(coordinator, [name for name in arguments.hosts if name not in arguments.skipped])
    if arguments.to == "systemd":
        coordinator.bundles.require_binaries(record.cluster.kubernetes_version, arguments.components)


def title(arguments: ConvertArguments) -> str:
    where = "" if arguments.cluster_wide else f" on {format_names(arguments.hosts)}"
    return f"Convert {', '.join(arguments.components)} to {arguments.to}{where}"


@dataclass(frozen=True)
class Convert(ChangeHosts):
    """Change the run mode of a host's components and wait until they are healthy. etcd keeps its data and member ID."""

    components: tuple[str, ...] = ()
    to: RunMode = "static-pod"
    name: ClassVar[str] = "convert"
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Convert {' and '.join(self.components)} on {format_names(self.hosts)} to {self.to}"

    @property
    def change_id(self) -> str:
        return f"convert {' '.join(self.components)} to {self.to}"

    @property
    def stops_etcd(self) -> bool:
        return "etcd" in self.components

    def _new_run_modes(self, coordinator: Coordinator, host: HostRecord) -> dict[str, RunMode]:
        """Return the new run mode of each component that does not have it yet on the host."""
        current = run_modes(coordinator.records.require_cluster().cluster, host)
        return {name: self.to for name in self.components if current[name] != self.to}

    def changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        changing = self._new_run_modes(coordinator, host)
        return {"run_modes": {**host.run_modes, **changing}} if changing else {}

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str | None:
        for component in self._new_run_modes(coordinator, host):
            if blocker := await host_health.stop_blocker(coordinator, host.name, component):
                return blocker
        return None

    async def health_blocker(self, coordinator: Coordinator, name: str) -> str | None:
        blockers = [await host_health.started_blocker(coordinator, name, component) for component in self.components]
        for blocker in blockers:
            if blocker:
                return blocker
        return None

    def hint(self, coordinator: Coordinator) -> str:
        return "to undo the conversion on the other hosts, apply the previous run mode with `kfctl apply`"


@dataclass(frozen=True)
class RecordRunModes(Phase):
    """Store the run mode as the cluster's default for new hosts.

    A host that joined during the conversion keeps its run modes, because all its components would stop at once.
    """

    components: tuple[str, ...] = ()
    to: RunMode = "static-pod"
    name: ClassVar[str] = "record-run-modes"

    @property
    def title(self) -> str:
        return f"Record {self.to} as the run mode of {', '.join(self.components)}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record_run_modes(coordinator, dict.fromkeys(self.components, self.to))
        return DONE


def record_run_modes(coordinator: Coordinator, modes: Mapping[str, RunMode]) -> None:
    """Store run modes in the cluster settings without changing how any existing host runs its components."""
    record = coordinator.records.require_cluster()
    with coordinator.publisher.transaction():
        for host in coordinator.records.hosts():
            current = run_modes(record.cluster, host)
            overrides = {name: mode for name, mode in host.run_modes.items() if name not in modes}
            # A host needs an override only where its run mode differs from the cluster's new one.
            for name, new_mode in modes.items():
                if name in current and current[name] != new_mode:
                    overrides[name] = current[name]
            coordinator.records.put_host(msgspec.structs.replace(host, run_modes=overrides))
        coordinator.publisher.update_cluster(cluster=with_run_modes(record.cluster, modes))


@dataclass(frozen=True)
class ConvertProxy(Convert):
    """Start the new kube-proxy before stopping the old one. Both run briefly and write the same rules."""

    name: ClassVar[str] = "convert-proxy"
    exclusive: ClassVar[bool] = False

    @property
    def title(self) -> str:
        run_mode = "a DaemonSet pod" if self.to == "static-pod" else self.to
        return f"Convert {PROXY} on {format_names(self.hosts)} to {run_mode}"

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str | None:
        coordinator.hosts.require_unpaused(host.name)
        if self.to == "static-pod":
            return await self._start_or_stop_pod(coordinator, host.name, wanted=True)
        return None

    async def health_blocker(self, coordinator: Coordinator, name: str) -> str | None:
        return host_health.settled_blocker(coordinator, name)

    async def finish(self, coordinator: Coordinator, name: str) -> str | None:
        return await self._start_or_stop_pod(coordinator, name, wanted=self.to == "static-pod")

    async def _start_or_stop_pod(self, coordinator: Coordinator, name: str, *, wanted: bool) -> str | None:
        """Label the node so that the DaemonSet does or does not run a pod on it. Return what to wait for, or None.

        For kube-proxy, the run mode "static-pod" means a pod of that DaemonSet.
        """
        kubernetes = coordinator.kubernetes()
        node = await kubernetes.get("Node", name)
        if node is None:
            return f"node {name} to register"
        await _proxy_label_write(name, has_pod=wanted).send(kubernetes)
        if proxy_mode(coordinator.records.require_cluster().cluster) == "none":
            return None

        pods = await kubernetes.list("Pod", "kube-system", labels=f"k8s-app={PROXY}", fields=f"spec.nodeName={name}")
        if not wanted:
            return f"the {PROXY} pod on {name} to terminate" if pods else None
        if not pods and await _daemon_set_excludes(coordinator, node):
            raise Refused(
                f"cannot convert {PROXY} on {name}: the placement of the DaemonSet {PROXY} excludes the node",
                f"run `kubectl -n kube-system edit daemonset {PROXY}` to include it, then `kfctl operation resume`",
            )
        if any(pod_ready(pod) for pod in pods):
            return None
        return f"the {PROXY} pod on {name} to be ready"


async def _daemon_set_excludes(coordinator: Coordinator, node: Object) -> bool:
    """Return whether a selector or affinity that the operator has set keeps the kube-proxy DaemonSet off a node."""
    daemon_set = await coordinator.kubernetes().get("DaemonSet", PROXY, "kube-system", "apps/v1") or {}
    pod_spec = daemon_set.get("spec", {}).get("template", {}).get("spec", {})
    node_labels = dict(node["metadata"].get("labels") or {})
    # The node may have been read before this label was removed.
    node_labels.pop(OWN_PROXY, None)
    return not scheduling.admits(pod_spec, node_labels, (), node["metadata"]["name"])


OPERATION_TYPE: OperationType[ConvertArguments] = rollout.operation_type(
    OperationType(
        name="convert",
        arguments=ConvertArguments,
        title=title,
        phases=phases,
        hosts=lambda arguments: arguments.hosts,
        needs=concurrency.ROLLING,
        admission=Admission(resolve=resolve, check=check, is_satisfied=satisfied),
        preview=Preview(warnings=rollout.warnings, live_warnings=live_warnings),
        lifecycle=Lifecycle(on_end=rollout.ended),
        replanning=Replanning(replan=rollout.without_removed),
    )
)
