"""The convert operation: change the run mode of components on a running cluster."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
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

from kubefort_coordinator.core import rollout
from kubefort_coordinator.core.checks import host_health, runtimes
from kubefort_coordinator.core.clients.kubernetes import scheduling
from kubefort_coordinator.core.clients.kubernetes.workloads import pod_ready
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import run_modes, with_run_modes
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import Admission, Lifecycle, OperationType, Preview, Replanning
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase
from kubefort_coordinator.core.phases import kube_proxy, objects, writes
from kubefort_coordinator.core.phases.change import ChangeHosts
from kubefort_coordinator.core.phases.objects import ApplyCoreComponents
from kubefort_coordinator.core.state.records.changes import HostChanges
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.nodes import labels

GROUPS = (("kube-apiserver", "etcd"), ("kube-controller-manager", "kube-scheduler"), (PROXY,))
"""The components that are converted together. The API server goes first: this gracefully closes connections that
outlived the move of the virtual IP, so that no request reaches an API server whose etcd member is down."""
ORDER = tuple(name for group in GROUPS for name in group if name != PROXY)
"""The order of the control-plane components on one host."""


def resolve(arguments: ConvertArguments, coordinator: Coordinator) -> ConvertArguments:
    """Expand the component "all", and choose the hosts and their order."""
    cluster = coordinator.records.require_bootstrapped_cluster().cluster
    named = (*(control_plane_of(cluster) if "all" in arguments.components else ()), *arguments.components)
    components = tuple(dict.fromkeys(name for name in named if name != "all"))
    whole = arguments.cluster_wide or not arguments.hosts
    hosts = _hosts_running(components, coordinator) if whole else arguments.hosts
    expanded = msgspec.structs.replace(arguments, components=components, cluster_wide=whole)
    return rollout.resolve(expanded, coordinator, hosts)


def _hosts_running(components: tuple[str, ...], coordinator: Coordinator) -> list[str]:
    return [host.name for host in coordinator.hosts.members() if set(components) & set(components_of(host.role))]


def satisfied(arguments: ConvertArguments, coordinator: Coordinator) -> bool:
    """Return whether the components already have the run mode and, if `cluster_wide`, new hosts would get it."""
    cluster = coordinator.records.require_cluster().cluster
    defaults = {cluster.component(name).run_mode for name in arguments.components if arguments.cluster_wide}
    return defaults <= {arguments.to} and all(_has_mode(arguments, coordinator, name) for name in arguments.hosts)


def _has_mode(arguments: ConvertArguments, coordinator: Coordinator, host: str) -> bool:
    modes = run_modes(coordinator.records.require_cluster().cluster, coordinator.records.require_host(host))
    return all(modes.get(name, arguments.to) == arguments.to for name in arguments.components)


def phases(arguments: ConvertArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    def step(batch: rollout.Batch) -> Iterator[Phase]:
        available = components_of(coordinator.records.require_host(batch[0]).role)
        for group in GROUPS:
            if together := tuple(name for name in group if name in arguments.components and name in available):
                phase = ConvertProxy if PROXY in together else Convert
                yield phase(hosts=batch, components=together, to=arguments.to)

    def done(name: str) -> bool:
        return _has_mode(arguments, coordinator, name) and coordinator.records.require_host(name).attempt is None

    ordered = tuple(name for group in GROUPS for name in group if name in arguments.components)
    before: list[Phase] = []
    if PROXY in arguments.components:
        before.append(writes.TryWrites(writes=partial(_writes, arguments, coordinator)))
        before.append(ApplyCoreComponents())  # an adopted DaemonSet lacks the affinity that keeps it off such nodes
        before += kube_proxy.speed_up(coordinator, arguments.max_unavailable)
    return rollout.phases(
        arguments,
        coordinator,
        step,
        restarts=arguments.components,
        done=done,
        before=before,
        after=[RecordRunModes(components=ordered, to=arguments.to)] if arguments.cluster_wide else [],
    )


def _writes(arguments: ConvertArguments, coordinator: Coordinator) -> list[writes.Write]:
    """Return what the conversion writes to the API."""
    if PROXY not in arguments.components:
        return []
    planned = writes.of_objects(objects.core_components(coordinator))
    for name in arguments.hosts:
        if name not in arguments.skipped:
            planned.append(_proxy_label(name, has_pod=arguments.to == "static-pod"))
    return planned


def _proxy_label(name: str, *, has_pod: bool) -> writes.Write:
    return labels.node_write(name, NodeChange(labels={OWN_PROXY: None if has_pod else ""}))


async def live_warnings(arguments: ConvertArguments, coordinator: Coordinator) -> list[str]:
    return await writes.plan_warnings(coordinator, _writes(resolve(arguments, coordinator), coordinator))


def check(arguments: ConvertArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput or Refused if there is nothing to convert or the bundle lacks what the run mode needs."""
    known = components_of(CONTROL_PLANE)
    unknown = [name for name in arguments.components if name not in known]
    if unknown:
        raise InvalidInput(
            f"cannot convert {', '.join(unknown)}: the kubelet is always a systemd service and CoreDNS a Deployment",
            f"choose from {', '.join(known)}",
        )
    if not arguments.components or not arguments.hosts:
        raise InvalidInput("nothing to convert", "specify a component and a host")
    record = coordinator.records.require_bootstrapped_cluster()
    if "etcd" in arguments.components:
        coordinator.records.require_stacked_etcd()
    running = _hosts_running(arguments.components, coordinator)
    invalid = [name for name in arguments.hosts if name not in running]
    if invalid:
        raise Refused(
            f"{', '.join(invalid)}: not a host of this cluster that runs {', '.join(arguments.components)}",
            f"choose from {', '.join(running)}",
        )
    wanted = with_run_modes(record.cluster, dict.fromkeys(arguments.components, arguments.to))
    if problems := [str(each) for each in validate(in_version(wanted)) if each.severity == "error"]:
        raise InvalidInput("; ".join(problems), "fix these settings first, or choose another run mode")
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

    def _changing(self, coordinator: Coordinator, host: HostRecord) -> dict[str, RunMode]:
        current = run_modes(coordinator.records.require_cluster().cluster, host)
        return {name: self.to for name in self.components if current[name] != self.to}

    def changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        changing = self._changing(coordinator, host)
        return {"run_modes": {**host.run_modes, **changing}} if changing else {}

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str:
        for name in self._changing(coordinator, host):
            if blocker := await host_health.stop_blocker(coordinator, host.name, name):
                return blocker
        return ""

    async def health_blocker(self, coordinator: Coordinator, name: str) -> str | None:
        return next(
            filter(
                None, [await host_health.started_blocker(coordinator, name, component) for component in self.components]
            ),
            "",
        )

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
            overrides |= {name: current[name] for name, mode in modes.items() if current.get(name, mode) != mode}
            coordinator.records.put_host(msgspec.structs.replace(host, run_modes=overrides))
        coordinator.publisher.update_cluster(cluster=with_run_modes(record.cluster, modes))


@dataclass(frozen=True)
class ConvertProxy(Convert):
    """Start the new kube-proxy before stopping the old one. Both run briefly and write the same rules."""

    name: ClassVar[str] = "convert-proxy"
    exclusive: ClassVar[bool] = False

    @property
    def title(self) -> str:
        how = "a DaemonSet pod" if self.to == "static-pod" else self.to
        return f"Convert {PROXY} on {format_names(self.hosts)} to {how}"

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str:
        coordinator.hosts.require_unpaused(host.name)
        return await self._pod(coordinator, host.name, wanted=True) if self.to == "static-pod" else ""

    async def health_blocker(self, coordinator: Coordinator, name: str) -> str | None:
        return host_health.settled_blocker(coordinator, name)

    async def finish(self, coordinator: Coordinator, name: str) -> str:
        return await self._pod(coordinator, name, wanted=self.to == "static-pod")

    async def _pod(self, coordinator: Coordinator, name: str, *, wanted: bool) -> str:
        """Label the node so that the DaemonSet does or does not run a pod on it. Return what to wait for, or ""."""
        kubernetes = coordinator.kubernetes()
        node = await kubernetes.get("Node", name)
        if node is None:
            return f"node {name} to register"
        await _proxy_label(name, has_pod=wanted).send(kubernetes)
        if proxy_mode(coordinator.records.require_cluster().cluster) == "none":
            return ""
        chosen = {"labels": f"k8s-app={PROXY}", "fields": f"spec.nodeName={name}"}
        pods = await kubernetes.list("Pod", "kube-system", **chosen)
        if not wanted:
            return f"the {PROXY} pod on {name} to terminate" if pods else ""
        if not pods and await _is_parked(coordinator, node):
            raise Refused(
                f"cannot convert {PROXY} on {name}: the placement of the DaemonSet {PROXY} excludes the node",
                f"run `kubectl -n kube-system edit daemonset {PROXY}` to include it, then `kfctl operation resume`",
            )
        return "" if any(map(pod_ready, pods)) else f"the {PROXY} pod on {name} to be ready"


async def _is_parked(coordinator: Coordinator, node: Object) -> bool:
    """Return whether the owner's selector or affinity keeps the DaemonSet off a node, so that no pod will come."""
    daemon_set = await coordinator.kubernetes().get("DaemonSet", PROXY, "kube-system", "apps/v1") or {}
    pod = daemon_set.get("spec", {}).get("template", {}).get("spec", {})
    node_labels = dict(node["metadata"].get("labels") or {})
    node_labels.pop(OWN_PROXY, None)
    return not scheduling.admits(pod, node_labels, (), node["metadata"]["name"])


OPERATION_TYPE: OperationType[ConvertArguments] = OperationType(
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
