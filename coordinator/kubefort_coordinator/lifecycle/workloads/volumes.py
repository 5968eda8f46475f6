"""The volumes of a node: those that are attached to it, and those that no other node can use."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from kubefort.model.document import Object
from kubefort.model.text import printable

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.lifecycle.workloads.eviction import pods_of
from kubefort_coordinator.lifecycle.workloads.scheduling import selects


async def attached(kubernetes: KubernetesClient) -> dict[str, set[str]]:
    """Return the names of the PersistentVolumes that are attached to each node."""
    volumes_by_node: dict[str, set[str]] = {}
    async for page in kubernetes.pages("VolumeAttachment", api_version="storage.k8s.io/v1"):
        for attachment in page:
            spec = attachment["spec"]
            if "persistentVolumeName" in spec["source"]:
                volumes_by_node.setdefault(spec["nodeName"], set()).add(spec["source"]["persistentVolumeName"])
    return volumes_by_node


async def in_use(kubernetes: KubernetesClient, node: Object, staying: Sequence[Object]) -> list[str]:
    """Return the volumes that the node's kubelet has yet to unmount, except those of the `staying` pods.

    The names are kubelet's: "kubernetes.io/csi/DRIVER^HANDLE", or "kubernetes.io/TYPE/..." for iSCSI and Fibre
    Channel, which have no VolumeAttachment. If a pod stays that uses such a type, no volume of that type counts.
    """
    mounted = set((node.get("status") or {}).get("volumesInUse") or ())
    if not mounted:
        return []

    # A pod's volume and the spec of a PersistentVolume both have their type as a key, such as "iscsi".
    staying_volume_types: set[str] = set()
    for pod in staying:
        for volume in pod["spec"].get("volumes") or ():
            staying_volume_types.update(volume.keys())
    for volume_name in await bound_to(kubernetes, staying):
        persistent_volume = await kubernetes.get("PersistentVolume", volume_name) or {}
        spec = persistent_volume.get("spec") or {}
        staying_volume_types.update(spec.keys())
        if csi := spec.get("csi"):
            mounted.discard(f"kubernetes.io/csi/{csi['driver']}^{csi['volumeHandle']}")

    # CSI volumes were left out one by one above. The other types are left out as a whole.
    ignored_prefixes = tuple(f"kubernetes.io/{key}/" for key in staying_volume_types if key != "csi")
    return sorted(printable(name, 200) for name in mounted if not name.startswith(ignored_prefixes))


async def bound_to(kubernetes: KubernetesClient, pods: Iterable[Object]) -> set[str]:
    """Return the names of the PersistentVolumes that these pods claim."""
    claims: set[tuple[str, str]] = set()
    for pod in pods:
        for name in _all_claim_names(pod):
            claims.add((pod["metadata"]["namespace"], name))
    volume_names = set()
    for namespace, name in claims:
        claim = await kubernetes.get("PersistentVolumeClaim", name, namespace)
        if claim and claim["spec"].get("volumeName"):
            volume_names.add(claim["spec"]["volumeName"])
    return volume_names


def claim_names(pod: Object) -> Iterator[str]:
    """Yield the names of the PersistentVolumeClaims that outlive a pod."""
    for volume in pod["spec"].get("volumes") or ():
        if "persistentVolumeClaim" in volume:
            yield volume["persistentVolumeClaim"].get("claimName", "")


def _all_claim_names(pod: Object) -> Iterator[str]:
    """Yield the names of a pod's PersistentVolumeClaims, including those of its ephemeral volumes."""
    for name in claim_names(pod):
        if name:
            yield name
    for volume in pod["spec"].get("volumes") or ():
        if "ephemeral" in volume:
            yield f"{pod['metadata']['name']}-{volume['name']}"


class LocalVolume(NamedTuple):
    """A PersistentVolume whose data only one node has. It `is_bound` if its claim has not been deleted."""

    description: str
    is_bound: bool


async def only_on(kubernetes: KubernetesClient, name: str, leaving: Collection[str] = ()) -> list[LocalVolume]:
    """Return each PersistentVolume whose data only this node has. Those with a claim come first.

    Either only this node satisfies its node affinity, or it is a hostPath that a pod on this node claims. The nodes in
    `leaving` are being removed, and do not count.
    """
    node = await kubernetes.get("Node", name)
    labels = _labels_of(node) if node else {"kubernetes.io/hostname": name}
    pinned: list[Object] = []
    host_paths: list[Object] = []
    async for page in kubernetes.pages("PersistentVolume"):
        for volume in page:
            if _is_pinned_to(volume, labels):
                pinned.append(volume)
            if "hostPath" in volume["spec"]:
                host_paths.append(volume)

    local_volumes = await _unusable_on_other_nodes(kubernetes, pinned, {name, *leaving})
    host_paths = [volume for volume in host_paths if volume not in local_volumes]
    if host_paths:
        claimed_names = await bound_to(kubernetes, await pods_of(kubernetes, name))
        local_volumes += [volume for volume in host_paths if volume["metadata"]["name"] in claimed_names]

    claimed_first = sorted(local_volumes, key=lambda volume: "claimRef" not in volume["spec"])
    return [LocalVolume(_describe_volume(volume), _is_bound(volume)) for volume in claimed_first]


def _is_bound(volume: Object) -> bool:
    # A volume keeps its claimRef after the claim is deleted.
    is_released = (volume.get("status") or {}).get("phase") in ("Released", "Failed")
    return "claimRef" in volume["spec"] and not is_released


async def _unusable_on_other_nodes(
    kubernetes: KubernetesClient, volumes: list[Object], node_names: Collection[str]
) -> list[Object]:
    """Return the volumes whose node affinity no node other than `node_names` satisfies."""
    if not volumes:
        return []
    async for page in kubernetes.pages("Node"):
        for node in page:
            if node["metadata"]["name"] not in node_names:
                labels = _labels_of(node)
                volumes = [volume for volume in volumes if not _is_pinned_to(volume, labels)]
    return volumes


def _labels_of(node: Object) -> dict[str, str]:
    return dict(node["metadata"].get("labels") or {})


def _is_pinned_to(volume: Object, labels: dict[str, str]) -> bool:
    """Return whether a volume has a node affinity, and a node with these labels satisfies it."""
    required = (volume["spec"].get("nodeAffinity") or {}).get("required") or {}
    return any(selects(term, labels) for term in required.get("nodeSelectorTerms") or ())


def _describe_volume(volume: Object) -> str:
    claim = volume["spec"].get("claimRef")
    use = f"claim {claim.get('namespace')}/{claim.get('name')}" if claim else "no claim"
    return printable(f"PersistentVolume {volume['metadata']['name']} ({use})")
