"""Apply objects to a cluster. Like kubeadm, preserve the settings that operators commonly edit."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Iterable

from kubefort.model.document import Object

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.objects.coredns import PLACEMENT, is_default_corefile


async def install(api: KubernetesClient, objects: Iterable[Object]) -> None:
    """Apply the objects in order; safe to repeat. Raises the client's error at the first object that fails.

    An edited Corefile is kept, and so is what `with_owners_fields` names. An unedited one follows the version.
    """
    for wanted in objects:
        kind, name = wanted["kind"], wanted["metadata"]["name"]
        if (kind, name) == ("ConfigMap", "coredns"):
            await _install_corefile(api, wanted)
            continue
        if (kind, name) == ("Service", "kube-dns") and (present := await api.get(kind, name, "kube-system")):
            wanted = {**wanted, "spec": {**wanted["spec"], "clusterIP": present["spec"]["clusterIP"]}}  # immutable
        if kind in ("Deployment", "DaemonSet"):
            present = await api.get(kind, name, wanted["metadata"].get("namespace", ""), wanted["apiVersion"])
            wanted = with_owners_fields(wanted, present)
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


def with_owners_fields(wanted: Object, present: Object | None) -> Object:
    """Return a workload with the `present` one's resources. A Deployment also keeps replicas, placement and volumes.

    Empty resources stay empty: with a new request, a critical pod would preempt the applications on a full node.
    """
    kept, live = copy.deepcopy(wanted), (present or {}).get("spec", {})
    own = live.get("template", {}).get("spec")
    if "replicas" in live:
        kept["spec"]["replicas"] = live["replicas"]
    if not own:
        return kept
    template = kept["spec"]["template"]
    for ours, theirs in itertools.product(template["spec"].get("containers", ()), own.get("containers", ())):
        if "resources" in theirs and ours["name"] == theirs["name"]:
            ours["resources"] = theirs["resources"]
    if wanted["kind"] == "Deployment":
        pod = {key: value for key, value in template["spec"].items() if key not in PLACEMENT}
        template["spec"] = pod | {key: own[key] for key in PLACEMENT if key in own}
        owned = map(_without_default_mode, own.get("volumes", ()))
        if volumes := {each["name"]: each for each in (*pod.get("volumes", ()), *owned)}:
            template["spec"]["volumes"] = [*volumes.values()]  # the mounts in `wanted` need its volumes
    return kept


def _without_default_mode(volume: Object) -> Object:
    """Omit the mode that the API server adds. Applying it would take ownership of the field, which is a write."""
    source = {**volume.get("configMap", {})}
    return {**volume, "configMap": source} if source.pop("defaultMode", None) == 0o644 else volume
