"""The volumes of a node: those that are attached to it, and those that no other node can use."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from kubefort.model.document import Object
from kubefort.model.text import printable

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.drain import pods_of
from kubefort_coordinator.core.clients.kubernetes.scheduling import selects


async def attached(kubernetes: KubernetesClient) -> dict[str, set[str]]:
    """Return the names of the PersistentVolumes that are attached to each node."""
    found: dict[str, set[str]] = {}
    async for page in kubernetes.pages("VolumeAttachment", api_version="storage.k8s.io/v1"):
        for spec in (each["spec"] for each in page if "persistentVolumeName" in each["spec"]["source"]):
            found.setdefault(spec["nodeName"], set()).add(spec["source"]["persistentVolumeName"])
    return found


async def in_use(kubernetes: KubernetesClient, node: Object, staying: Sequence[Object]) -> list[str]:
    """Return the volumes that the node's kubelet has yet to unmount, except those of the `staying` pods.

    The names are kubelet's: "kubernetes.io/csi/DRIVER^HANDLE", or "kubernetes.io/TYPE/..." for iSCSI and Fibre
    Channel, which have no VolumeAttachment. If a pod stays that uses such a type, no volume of that type counts.
    """
    found = set((node.get("status") or {}).get("volumesInUse") or ())
    if not found:
        return []
    sources = [volume for pod in staying for volume in pod["spec"].get("volumes") or ()]
    for name in await bound_to(kubernetes, staying):
        spec = (await kubernetes.get("PersistentVolume", name) or {}).get("spec") or {}
        sources.append(spec)
        if csi := spec.get("csi"):
            found.discard(f"kubernetes.io/csi/{csi['driver']}^{csi['volumeHandle']}")
    types = tuple({f"kubernetes.io/{key}/" for source in sources for key in source if key != "csi"})
    return sorted(printable(each, 200) for each in found if not each.startswith(types))


async def bound_to(kubernetes: KubernetesClient, pods: Iterable[Object]) -> set[str]:
    """Return the names of the PersistentVolumes that these pods claim."""
    found = set()
    claims = {(pod["metadata"]["namespace"], name) for pod in pods for name in _all_claim_names(pod)}
    for namespace, name in claims:
        claim = await kubernetes.get("PersistentVolumeClaim", name, namespace)
        if claim and claim["spec"].get("volumeName"):
            found.add(claim["spec"]["volumeName"])
    return found


def claim_names(pod: Object) -> Iterator[str]:
    """Yield the names of the PersistentVolumeClaims that outlive a pod."""
    for volume in pod["spec"].get("volumes") or ():
        if "persistentVolumeClaim" in volume:
            yield volume["persistentVolumeClaim"].get("claimName", "")


def _all_claim_names(pod: Object) -> Iterator[str]:
    yield from filter(None, claim_names(pod))
    for volume in pod["spec"].get("volumes") or ():
        if "ephemeral" in volume:
            yield f"{pod['metadata']['name']}-{volume['name']}"


async def only_on(kubernetes: KubernetesClient, name: str) -> list[str]:
    """Describe each PersistentVolume whose data only this node has. Those with a claim come first.

    Either only this node satisfies its node affinity, or it is a hostPath that a pod on this node claims.
    """
    node = await kubernetes.get("Node", name)
    labels = _labels(node) if node else {"kubernetes.io/hostname": name}
    found = list[Object]()
    host_paths = list[Object]()
    async for page in kubernetes.pages("PersistentVolume"):
        found += (each for each in page if _allows(each, labels))
        host_paths += (each for each in page if "hostPath" in each["spec"])
    if found:
        async for page in kubernetes.pages("Node"):
            others = [_labels(each) for each in page if each["metadata"]["name"] != name]
            found = [volume for volume in found if not any(_allows(volume, each) for each in others)]
    if host_paths := [path for path in host_paths if path not in found]:
        claimed = await bound_to(kubernetes, await pods_of(kubernetes, name))
        found += (path for path in host_paths if path["metadata"]["name"] in claimed)
    return [_describe(each) for each in sorted(found, key=lambda each: "claimRef" not in each["spec"])]


def _labels(node: Object) -> dict[str, str]:
    return dict(node["metadata"].get("labels") or {})


def _allows(volume: Object, labels: dict[str, str]) -> bool:
    """Return whether a volume has a node affinity, and a node with these labels satisfies it."""
    required = (volume["spec"].get("nodeAffinity") or {}).get("required") or {}
    return any(selects(term, labels) for term in required.get("nodeSelectorTerms") or ())


def _describe(volume: Object) -> str:
    claim = volume["spec"].get("claimRef")
    use = f"claim {claim.get('namespace')}/{claim.get('name')}" if claim else "no claim"
    return printable(f"PersistentVolume {volume['metadata']['name']} ({use})")
