"""Phases that register hosts as nodes and wait for them to become Ready."""

from dataclasses import dataclass, field
from functools import partial
from typing import ClassVar

from kubefort.errors import Unavailable
from kubefort.model.document import Object
from kubefort.model.reports.health import COMPLETE_PHASE
from kubefort.model.settings.cluster import CONTROL_PLANE, Cluster
from kubefort.model.text import first_lines
from msgspec.structs import replace

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient, lacks_plugin
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import labelled_node_of, reaches
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait, wait_for_all
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.hosts.host_health import not_converged
from kubefort_coordinator.lifecycle.hosts.node_labels import node_patch
from kubefort_coordinator.lifecycle.hosts.vip import unannounced
from kubefort_coordinator.lifecycle.join.control_plane import POLL_INTERVAL_S
from kubefort_coordinator.lifecycle.objects import writes


@dataclass(frozen=True)
class RegisterNode(Phase):
    """Register an additional control-plane host through the existing API servers, before its components start.

    kubelet creates mirror pods only for a registered node, and otherwise waits a minute before it tries again.
    """

    name: ClassVar[str] = "register-node"

    @property
    def title(self) -> str:
        return f"Register node {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        coordinator.publisher.advance_stage(self.host, "etcd")
        node = await coordinator.kubernetes().get("Node", self.host)
        if node is None:
            return Wait(
                not_converged(coordinator, self.host) or f"the kubelet on {self.host} to register", POLL_INTERVAL_S
            )
        return DONE


@dataclass(frozen=True)
class StartNodes(Phase):
    """Start kubelet on hosts. A control-plane host waits for its own API server, which its kubelet connects to.

    With `early`, that server need only respond, because another one has created the default roles and priority classes.
    kubelet then starts while the server checks them one by one. RegisterNodes waits for the server to be ready.
    """

    hosts: tuple[str, ...] = ()
    early: bool = False
    name: ClassVar[str] = "start-nodes"

    @property
    def title(self) -> str:
        return f"Start kubelet on {', '.join(self.hosts)}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        waits = []
        for name in self.hosts:
            host = coordinator.records.require_host(name)
            if host.role == CONTROL_PLANE and reaches(host, "control-plane"):
                api = coordinator.kubernetes(name)
                if self.early:
                    ready, reason = await _responds(api)
                else:
                    ready, reason = await api.ready()
                if not ready:
                    reason = reason or not_converged(coordinator, name) or ""
                    waits.append(f"the API server on {name} to be ready ({reason})")
                    continue
            coordinator.publisher.advance_stage(name, "node")
        return wait_for_all(waits, POLL_INTERVAL_S)


async def _responds(api: KubernetesClient) -> tuple[bool, str]:
    """Return whether the API server answers at all and, if not, why; in the form of `KubernetesClient.ready`."""
    try:
        await api.version()
    except Unavailable as error:
        return False, error.message
    return True, ""


@dataclass(frozen=True)
class RegisterNodes(Phase):
    """Set the labels, taints and pod CIDRs of nodes, then wait until each is Ready and its host has converged.

    With the routed pod network, the other hosts must also have their routes to it, unless they are offline or slow.

    With `podNetwork: external`, a node may lack its network plugin, which the operator can install only afterwards.
    So may any node with `before_addons`, unless the pod network is the routed one.

    Attributes:
        keep_taints: Do not add the taints that a node gets when it first registers.
        is_repair: Continue with a warning if the API server refuses to update a node.
        _warnings: Host → that warning. The update is then not tried again.
    """

    hosts: tuple[str, ...] = ()
    before_addons: bool = False
    keep_taints: bool = False
    is_repair: bool = False
    _warnings: dict[str, str] = field(default_factory=dict, init=False, compare=False, repr=False)
    name: ClassVar[str] = "register-nodes"

    @property
    def title(self) -> str:
        return f"Wait for {', '.join(self.hosts)} to {'register' if self.before_addons else 'be Ready'}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        kubernetes = coordinator.kubernetes()
        waits = []
        for name in self.hosts:
            host = coordinator.records.require_host(name)
            wait = await self._register(coordinator, kubernetes, host)
            if wait:
                waits.append(wait)
            elif not host.joined:
                coordinator.publisher.update_host(name, joined=True)
                coordinator.events.record(name, "NodeReady", f"node {name} joined the cluster")
        if self._warnings and not waits:
            return Done("\n".join(first_lines(list(self._warnings.values()), writes.SHOWN)))
        return wait_for_all(waits, POLL_INTERVAL_S * min(2, len(self.hosts)))

    async def _register(self, coordinator: Coordinator, kubernetes: KubernetesClient, host: HostRecord) -> str | None:
        """Update a host's Node object. Return what to wait for, or None if the host has joined."""
        cluster = coordinator.records.require_cluster().cluster
        node_object = await kubernetes.get("Node", host.name)
        if node_object is None:
            if wait := not_converged(coordinator, host.name):
                return wait
            return unannounced(coordinator) or f"the kubelet on {host.name} to register"
        await self._update_node(coordinator, cluster, host, node_object)

        is_ready, reason = await kubernetes.node_ready(host.name)
        if not is_ready:
            awaits_later_plugin = self._is_plugin_installed_later(cluster) and lacks_plugin(node_object)
            if not awaits_later_plugin:
                return f"node {host.name} to be Ready ({reason})"
        if host.role == CONTROL_PLANE and reaches(host, "control-plane"):
            is_serving, reason = await coordinator.kubernetes(host.name).ready()
            if not is_serving:
                return f"the API server on {host.name} to be ready ({reason})"
        return not_converged(coordinator, host.name) or coordinator.routes.not_confirmed(host.name)

    async def _update_node(
        self, coordinator: Coordinator, cluster: Cluster, host: HostRecord, node_object: Object
    ) -> None:
        """Set the labels, taints and pod CIDRs of a node, unless it has them or a repair has been refused that."""
        patch_for = partial(
            node_patch,
            status=coordinator.sessions.session(host.name).status,
            node=labelled_node_of(cluster, host),
            cluster=coordinator.publisher.spec(host.name).cluster,
            registering=not self.keep_taints,
        )
        needs_update = bool(patch_for(node_object))
        was_refused = host.name in self._warnings
        if needs_update and not was_refused:
            done = await writes.send(coordinator, [writes.of_node(host.name, patch_for)], is_repair=self.is_repair)
            if done.warnings:
                self._warnings[host.name] = done.warnings

    def _is_plugin_installed_later(self, cluster: Cluster) -> bool:
        if cluster.pod_network == "external":
            return True
        return cluster.pod_network == "manifest" and self.before_addons


@dataclass(frozen=True)
class CompleteBootstrap(Phase):
    """Mark the cluster as bootstrapped. Each host that enrols later gets its own join operation."""

    name: ClassVar[str] = COMPLETE_PHASE
    title: ClassVar[str] = "Mark the cluster as initialized"

    async def run(self, coordinator: Coordinator) -> Outcome:
        # The hosts' records have the BMCs now. Another machine that joins under the same name must not inherit one.
        expected = tuple(replace(entry, bmc=None) for entry in coordinator.records.require_cluster().expected)
        coordinator.publisher.update_cluster(bootstrapped=True, expected=expected)
        return DONE
