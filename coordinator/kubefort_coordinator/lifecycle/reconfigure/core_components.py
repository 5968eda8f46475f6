"""Delete kube-proxy, CoreDNS or the enforcer of network policies when the settings turn it off."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import ClassVar

from kubefort.kubeadm.proxy import proxy_mode
from kubefort.model.network.policies import WORKLOAD
from kubefort.model.settings.cluster import Cluster

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.shapes import RBAC
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import with_fields
from kubefort_coordinator.core.engine.phase import Outcome, Phase
from kubefort_coordinator.lifecycle.addons.records import ADDON_TABLE, ObjectRef
from kubefort_coordinator.lifecycle.objects import writes
from kubefort_coordinator.lifecycle.objects.manifests.coredns import disruption_budget
from kubefort_coordinator.lifecycle.workloads.helm_release import release_of

CORE_COMPONENTS = frozenset({"kube-proxy", "coredns"})
"""Components that Kubernetes rolls out itself."""


def turned_off(old: Cluster, fields: Mapping[str, object]) -> list[str]:
    """Return the core components that run with the settings `old`, and that the new `fields` turn off."""
    new = with_fields(old, fields)
    names = []
    if proxy_mode(old) != "none" and proxy_mode(new) == "none":
        names.append("kube-proxy")
    if old.dns != "none" and new.dns == "none":
        names.append("coredns")
    if old.network_policies == "enforced" and new.network_policies != "enforced":
        names.append("network-policies")
    return names


@dataclass(frozen=True)
class RemoveCoreComponents(Phase):
    """Delete the core components that `fields` turn off.

    This must run before the fields are recorded, because afterwards such objects belong to the operator.
    """

    fields: Mapping[str, object] = field(default_factory=dict)
    name: ClassVar[str] = "remove-addons"
    title: ClassVar[str] = "Remove the add-ons that are turned off"

    async def run(self, coordinator: Coordinator) -> Outcome:
        return await writes.send(coordinator, deletions(coordinator, self.fields), is_repair=False)


def deletions(coordinator: Coordinator, fields: Mapping[str, object]) -> list[writes.Write]:
    """Return the writes that delete the objects of the core components that `fields` turn off.

    The Corefile and the kube-dns Service stay, because a replacement may use them. So does an object that an add-on
    or a Helm release has taken over.
    """
    components = turned_off(coordinator.records.require_cluster().cluster, fields)
    unused = []
    if "kube-proxy" in components:
        unused.append(ObjectRef("apps/v1", "DaemonSet", "kube-proxy", "kube-system"))
        unused.append(ObjectRef("v1", "ConfigMap", "kube-proxy", "kube-system"))
    if "coredns" in components:
        budget = disruption_budget()
        unused.append(ObjectRef(budget["apiVersion"], budget["kind"], budget["metadata"]["name"], "kube-system"))
        unused.append(ObjectRef("apps/v1", "Deployment", "coredns", "kube-system"))
    if "network-policies" in components:
        unused.append(ObjectRef("apps/v1", "DaemonSet", WORKLOAD, "kube-system"))
        unused.append(ObjectRef(RBAC, "ClusterRoleBinding", WORKLOAD, ""))
        unused.append(ObjectRef(RBAC, "ClusterRole", WORKLOAD, ""))
        unused.append(ObjectRef("v1", "ServiceAccount", WORKLOAD, "kube-system"))

    owned_by_addons = set()
    for addon in ADDON_TABLE.all(coordinator.records):
        for ref in addon.objects:
            owned_by_addons.add(ref.identity)

    planned = []
    for ref in unused:
        if ref.identity not in owned_by_addons:
            target = writes.target_of(ref.kind, ref.name, ref.namespace)
            planned.append(writes.Write(target, partial(_delete, ref)))
    return planned


async def _delete(ref: ObjectRef, api: KubernetesClient) -> None:
    live = await api.get(ref.kind, ref.name, ref.namespace, ref.api_version)
    if live is not None and release_of(live) is not None:
        return
    await api.delete(ref.kind, ref.name, ref.namespace, ref.api_version)
