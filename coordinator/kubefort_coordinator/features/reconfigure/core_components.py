"""Delete kube-proxy or CoreDNS when the settings turn it off."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import ClassVar

from kubefort.kubeadm.proxy import proxy_mode
from kubefort.model.settings.cluster import Cluster

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.objects.coredns import disruption_budget
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import with_fields
from kubefort_coordinator.core.engine.phase import Outcome, Phase
from kubefort_coordinator.core.phases import writes
from kubefort_coordinator.features.addons.records import ADDON_TABLE, ObjectRef

ADDONS = frozenset({"kube-proxy", "coredns"})
"""Components that Kubernetes rolls out itself."""


def turned_off(old: Cluster, fields: Mapping[str, object]) -> list[str]:
    """Return those of ADDONS that these new values delete."""
    new = with_fields(old, fields)
    modes = {"kube-proxy": (proxy_mode(old), proxy_mode(new)), "coredns": (old.dns, new.dns)}
    return [name for name, (before, after) in modes.items() if before != after == "none"]


@dataclass(frozen=True)
class RemoveCoreComponents(Phase):
    """Delete the add-ons that `fields` turn off. Run before they are recorded: afterwards an add-on is the operator's.

    The Corefile and the kube-dns Service stay, because a replacement may use them. So does an object that a listed
    add-on has taken over.
    """

    fields: Mapping[str, object] = field(default_factory=dict)
    name: ClassVar[str] = "remove-addons"
    title: ClassVar[str] = "Remove the add-ons that are turned off"

    async def run(self, coordinator: Coordinator) -> Outcome:
        return await writes.send(coordinator, deletions(coordinator, self.fields), is_repair=False)


def deletions(coordinator: Coordinator, fields: Mapping[str, object]) -> list[writes.Write]:
    deleted = turned_off(coordinator.records.require_cluster().cluster, fields)
    doomed = []
    if "kube-proxy" in deleted:
        doomed.append(ObjectRef("apps/v1", "DaemonSet", "kube-proxy", "kube-system"))
        doomed.append(ObjectRef("v1", "ConfigMap", "kube-proxy", "kube-system"))
    if "coredns" in deleted:
        budget = disruption_budget()
        doomed.append(ObjectRef(budget["apiVersion"], budget["kind"], budget["metadata"]["name"], "kube-system"))
        doomed.append(ObjectRef("apps/v1", "Deployment", "coredns", "kube-system"))
    taken = {ref.identity for addon in ADDON_TABLE.all(coordinator.records) for ref in addon.objects}
    deletions = []
    for ref in doomed:
        if ref.identity not in taken:
            deletions.append(writes.Write(writes.target_of(ref.kind, ref.name, ref.namespace), partial(_delete, ref)))
    return deletions


async def _delete(ref: ObjectRef, api: KubernetesClient) -> None:
    await api.delete(ref.kind, ref.name, ref.namespace, ref.api_version)
