"""Apply Kubefort's objects to a cluster, and keep what their owner has set on them."""

import copy
from collections.abc import Iterable

from kubefort.kubeadm.names import PROXY
from kubefort.model.document import Object

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.lifecycle.objects import managed_fields
from kubefort_coordinator.lifecycle.objects.manifests.coredns import PLACEMENT, is_default_corefile
from kubefort_coordinator.lifecycle.objects.manifests.kube_proxy import without_converted_nodes

_DEFAULT_FILE_MODE = 0o644


async def install(api: KubernetesClient, objects: Iterable[Object]) -> None:
    """Apply the objects in order; safe to repeat. Raises the client's error at the first object that fails.

    An edited Corefile is kept, and so is what `with_owners_fields` keeps. An unedited one follows the version.
    An object that is up to date is not sent, because admission can refuse even a write that changes nothing.
    """
    for wanted in objects:
        metadata = wanted["metadata"]
        live = await api.get(wanted["kind"], metadata["name"], metadata.get("namespace", ""), wanted["apiVersion"])
        if wanted["kind"] == "ConfigMap" and metadata["name"] == "coredns":
            await _install_corefile(api, wanted, live)
        elif live is None:
            await api.apply(wanted)
        else:
            merged = with_owners_fields(wanted, live)
            if not managed_fields.is_applied(merged, live):
                await api.apply(merged)


async def _install_corefile(api: KubernetesClient, wanted: Object, live: Object | None) -> None:
    if live is None:
        await api.create_if_missing(wanted)
        return
    corefile = (live.get("data") or {}).get("Corefile", "")
    if is_default_corefile(corefile) and corefile != wanted["data"]["Corefile"]:
        await api.apply(wanted)


def with_owners_fields(wanted: Object, live: Object) -> Object:
    """Return a workload or a Service with the owner's edits of the `live` one. Other kinds follow cluster.yaml.

    managedFields show the edits, but not a field that was deleted, and a copy of an object may lack them. A workload
    therefore keeps its replicas, placement and resources under any manager, and a Deployment also its volumes.
    """
    if wanted["kind"] not in ("DaemonSet", "Deployment", "Service"):
        return wanted
    merged = managed_fields.with_edits(wanted, live)
    live_spec = live.get("spec", {})
    if "clusterIP" in live_spec:  # immutable
        merged["spec"]["clusterIP"] = live_spec["clusterIP"]
    if "replicas" in live_spec:
        merged["spec"]["replicas"] = live_spec["replicas"]
    live_pod = live_spec.get("template", {}).get("spec")
    if not live_pod:
        return merged
    pod = merged["spec"]["template"]["spec"]
    _keep_resources(pod, live_pod)
    _keep_placement(pod, live_pod)
    if wanted["kind"] == "Deployment":
        _keep_volumes(pod, live_pod)
    elif wanted["metadata"]["name"] == PROXY:
        # Whatever the owner's placement, kube-proxy stays off hosts that run their own proxy.
        pod["affinity"] = without_converted_nodes(pod.get("affinity") or {})
    return merged


def _keep_resources(pod: Object, live_pod: Object) -> None:
    """Keep even empty resources: with a new request, a critical pod would preempt the applications on a full node."""
    for live_container in live_pod.get("containers", ()):
        if "resources" not in live_container:
            continue
        for container in pod.get("containers", ()):
            if container["name"] == live_container["name"]:
                container["resources"] = live_container["resources"]


def _keep_placement(pod: Object, live_pod: Object) -> None:
    for name in PLACEMENT:
        if name in live_pod:
            pod[name] = copy.deepcopy(live_pod[name])
        else:
            pod.pop(name, None)


def _keep_volumes(pod: Object, live_pod: Object) -> None:
    volumes = {volume["name"]: volume for volume in pod.get("volumes", ())}  # the wanted mounts need these
    for volume in live_pod.get("volumes", ()):
        volumes[volume["name"]] = _without_default_mode(volume)
    if volumes:
        pod["volumes"] = list(volumes.values())


def _without_default_mode(volume: Object) -> Object:
    """Omit the mode that the API server adds. Applying it would take ownership of the field, which is a write."""
    config_map = dict(volume.get("configMap", {}))
    if config_map.get("defaultMode") != _DEFAULT_FILE_MODE:
        return volume
    del config_map["defaultMode"]
    return {**volume, "configMap": config_map}
