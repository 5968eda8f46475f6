"""Apply objects to a cluster. Like kubeadm, preserve the settings that operators commonly edit."""

from __future__ import annotations

import copy
from collections.abc import Iterable

from kubefort.model.document import Object

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.objects.coredns import PLACEMENT, is_default_corefile


async def install(api: KubernetesClient, objects: Iterable[Object]) -> None:
    """Apply the objects in order; safe to repeat. Raises the client's error at the first object that fails.

    An edited Corefile, and the number and placement of CoreDNS pods, are kept. An unedited one follows the version.
    """
    for wanted in objects:
        kind, name = wanted["kind"], wanted["metadata"]["name"]
        if (kind, name) == ("ConfigMap", "coredns"):
            await _install_corefile(api, wanted)
            continue
        if (kind, name) == ("Service", "kube-dns") and (present := await api.get(kind, name, "kube-system")):
            wanted = {**wanted, "spec": {**wanted["spec"], "clusterIP": present["spec"]["clusterIP"]}}  # immutable
        if kind == "Deployment":
            wanted = await _keep_placement(api, wanted)
        await api.apply(wanted)


async def _install_corefile(api: KubernetesClient, wanted: Object) -> None:
    metadata = wanted["metadata"]
    present = await api.get("ConfigMap", metadata["name"], metadata.get("namespace", ""))
    if present is None:
        await api.create_if_missing(wanted)
        return
    corefile = (present.get("data") or {}).get("Corefile", "")
    if is_default_corefile(corefile) and corefile != wanted["data"]["Corefile"]:
        await api.apply(wanted)


async def _keep_placement(api: KubernetesClient, wanted: Object) -> Object:
    metadata = wanted["metadata"]
    present = await api.get("Deployment", metadata["name"], metadata.get("namespace", ""), wanted["apiVersion"])
    if present is None or "replicas" not in present.get("spec", {}):
        return wanted
    kept = copy.deepcopy(wanted)
    kept["spec"]["replicas"] = present["spec"]["replicas"]
    if own := present["spec"].get("template", {}).get("spec"):
        pod = {key: value for key, value in kept["spec"]["template"]["spec"].items() if key not in PLACEMENT}
        kept["spec"]["template"]["spec"] = pod | {key: own[key] for key in PLACEMENT if key in own}
    return kept
