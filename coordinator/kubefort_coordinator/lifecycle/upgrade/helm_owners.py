"""Warn before an upgrade replaces the image of a CoreDNS or a kube-proxy that a Helm release owns."""

from collections.abc import Iterable

from kubefort.errors import KubefortError
from kubefort.model.document import Object
from kubefort.model.text import format_names, printable
from kubefort.system.retry import within

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.lifecycle.workloads.helm_release import release_of

TIMEOUT_S = 5.0
_SETTINGS_THAT_LEAVE_IT = {"Deployment": "dns: none", "DaemonSet": "kubeProxy: {mode: none}"}
"""By the kind of CoreDNS's or kube-proxy's workload, the setting with which Kubefort leaves it alone."""


async def warnings(api: KubernetesClient, objects: Iterable[Object]) -> list[str]:
    """Return a warning for each workload among the `objects` to install that would change a Helm release's image."""
    lines = []
    for wanted in objects:
        kind = wanted["kind"]
        if kind not in _SETTINGS_THAT_LEAVE_IT:
            continue
        name = wanted["metadata"]["name"]
        try:
            live = await within(TIMEOUT_S, api.get(kind, name, wanted["metadata"]["namespace"], wanted["apiVersion"]))
        except KubefortError, TimeoutError:
            continue  # the dry run of the same object reports that it was not checked
        if live is None or (release := release_of(live)) is None:
            continue
        old_images = _images(live)
        new_images = _images(wanted)
        if set(new_images) <= set(old_images):
            continue
        lines.append(
            f"the {kind} {name} belongs to the Helm release {release}, but its image {format_names(old_images)} will "
            f"be replaced with {format_names(new_images)}; to leave it to Helm, first apply "
            f"`{_SETTINGS_THAT_LEAVE_IT[kind]}`"
        )
    return lines


def _images(workload: Object) -> list[str]:
    containers = workload["spec"]["template"]["spec"]["containers"]
    return [printable(container["image"], 200) for container in containers]
