"""Find what pods have left behind: addresses, sandboxes, mounts and dead pods."""

import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from tests.lab import Host, each
from tests.support.cluster.checks import was_replaced
from tests.support.cluster.operator import Operator

_CTR = "ctr --namespace=k8s.io"
_SANDBOXES = f"""
ids=$({_CTR} containers list --quiet 'labels."io.cri-containerd.kind"==sandbox')
for id in $ids; do {_CTR} containers info "$id"; printf '\\0'; done
"""


@dataclass(frozen=True)
class Found:
    """What exists on one node.

    Attributes:
        leases: The names of the files in the host-local plugin's directories.
        sandboxes: containerd's ID of each sandbox → the UID of its pod.
        tasks: The IDs of the containers and sandboxes that run.
        mounts: Mount point → its root in the file system, which is `net:[INODE]` for a network namespace.
        namespaces: The network namespaces that have a process, as `net:[INODE]`.
    """

    leases: list[str]
    sandboxes: dict[str, str]
    tasks: set[str]
    mounts: dict[str, str]
    namespaces: set[str]


def in_cluster(operator: Operator) -> list[str]:
    """Return a line for each leak. A pod that is just starting or ending can cause one. Raises LabError."""
    pods = operator.get("pods", "--all-namespaces")["items"]
    found = [f"dead pod {pod['metadata']['name']}" for pod in pods if is_dead(pod) and not was_replaced(pod)]
    for host, there in zip(operator.hosts, each(_observe, operator.hosts), strict=True):
        own = [pod for pod in pods if pod["spec"].get("nodeName") == host.name]
        found += [f"{host.name}: {leak}" for leak in on_node(there, own)]
    return found


def _observe(host: Host) -> Found:
    sandboxes = map(json.loads, host.run("sh", "-ec", _SANDBOXES).split("\0")[:-1])
    tasks = (line.split() for line in host.run(*_CTR.split(), "tasks", "list").splitlines())
    mounts = (line.split() for line in host.read("/proc/1/mountinfo").splitlines())
    return Found(
        leases=host.run("find", "/var/lib/cni/networks", "-type", "f", "-printf", "%f\\n").split(),
        sandboxes={sandbox["ID"]: sandbox["Labels"]["io.kubernetes.pod.uid"] for sandbox in sandboxes},
        tasks={task[0] for task in tasks if task[-1] == "RUNNING"},
        mounts={mount[4]: mount[3] for mount in mounts},
        namespaces=set(host.run("sh", "-c", "readlink /proc/[0-9]*/ns/net || true").split()),
    )


def is_dead(pod: Any) -> bool:
    """Return whether a pod has ended or is being deleted."""
    return pod["status"].get("phase") in ("Succeeded", "Failed") or "deletionTimestamp" in pod["metadata"]


def on_node(found: Found, pods: Sequence[Any]) -> Iterator[str]:
    """Yield what no live pod of this node uses.

    A live pod may keep stopped sandboxes, because the kubelet keeps each container's previous run for its log.
    """
    live = [pod for pod in pods if not is_dead(pod)]
    addresses = {address["ip"] for pod in live for address in pod["status"].get("podIPs", ())}
    # The kubelet knows a static pod by another UID than its mirror pod has.
    uids = {
        pod["metadata"].get("annotations", {}).get("kubernetes.io/config.mirror", pod["metadata"]["uid"])
        for pod in live
    }
    for name in found.leases:
        if re.fullmatch(r"[\da-f.:]+", name) and name not in addresses:
            yield f"address {name}"
    running = set()
    for sandbox, uid in found.sandboxes.items():
        if uid not in uids or (sandbox in found.tasks and uid in running):
            yield f"sandbox {sandbox[:12]} of pod {uid}"
        if sandbox in found.tasks:
            running.add(uid)
    for path, root in found.mounts.items():
        volume = re.match(r"/var/lib/kubelet/pods/([^/]+)/", path)
        container = re.match(r"/run/containerd/[^/]+/(?:k8s\.io|sandboxes)/([\da-f]{64})/", path)
        if (
            (volume and volume[1] not in uids)
            or (container and container[1] not in found.tasks)
            or (root.startswith("net:") and root not in found.namespaces)
        ):
            yield f"mount {path}"
