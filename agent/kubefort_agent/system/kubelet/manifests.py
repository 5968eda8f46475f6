"""Read the kubelet's manifest directory as the kubelet does: every file whose name does not start with a dot."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml
from kubefort.errors import MALFORMED
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.model.hosts.spec import NodeSpec
from kubefort.system.paths import MANIFESTS

from kubefort_agent.system.unit_files import read

_MALFORMED = (yaml.YAMLError, StopIteration, *MALFORMED)


def own_pods(spec: NodeSpec) -> tuple[str, ...]:
    """Return the components that Kubefort runs on the host. In any run mode, a pod of that name would compete."""
    names: list[str] = []
    if spec.is_control_plane:
        names += [name for name in CONTROL_PLANE_COMPONENTS if name != "etcd" or not spec.cluster.external_etcd]
    if spec.balancer:
        names.append(spec.balancer.kind)
    return tuple(names)


def duplicates(root: Path, spec: NodeSpec) -> Iterator[str]:
    """Describe each other file that defines the pod of one of `own_pods`. The kubelet runs either definition."""
    names = own_pods(spec)
    if not names:
        return
    expected_files = {f"{name}.yaml" for name in names}
    for file in sorted((root / MANIFESTS.relative_to("/")).glob("[!.]*")):
        if file.name in expected_files:
            continue
        path = MANIFESTS / file.name
        text = read(root, path)
        for name in names:
            if name in text and _parse_pod(text, name):
                yield f"{path} also defines the static pod {name}, and the kubelet may run that copy"


def arguments(root: Path, name: str) -> list[str] | None:
    """Return the component's arguments in its manifest, without the binary, or None if there is no valid manifest."""
    with contextlib.suppress(*_MALFORMED):
        pod = _parse_pod(read(root, MANIFESTS / f"{name}.yaml"), name)
        if pod is None:
            return None
        containers = pod["spec"]["containers"]
        container = next((container for container in containers if container["name"] == name), containers[0])
        command = container.get("command") or [name]  # `name` stands for the image's entrypoint
        words = [*command, *(container.get("args") or ())]
        return [str(word) for word in words[1:]]
    return None


def _parse_pod(text: str, name: str) -> Any:
    """Return the first document if it is the pod `name` in kube-system, and otherwise None."""
    with contextlib.suppress(*_MALFORMED):
        pod = next(yaml.safe_load_all(text))
        metadata = pod["metadata"]
        if pod["kind"] == "Pod" and metadata["name"] == name and metadata.get("namespace") == "kube-system":
            return pod
    return None
