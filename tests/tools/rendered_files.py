"""Print digests of the files, units, static pods and containers that the agent renders for some ordinary hosts.

On the commit of a release, save the output as tests/data/last-release-files.json. A test then holds later builds to it.
"""

import hashlib
import json
from collections.abc import Iterator

from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.model.hosts.spec import Artifact, Balancer, NodeSpec
from kubefort.model.settings.cluster import ComponentSettings, RunMode
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.container import DockerContainer
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.live_file import LiveFile
from kubefort_agent.core.resources.static_pod import StaticPod
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.desired import resources
from kubefort_agent.system.facts import HostFacts
from msgspec.structs import replace

from tests.support.agent.specs import CP1, KEYS, VIP, W1, make_cluster, make_spec

RUN_MODES: tuple[RunMode, ...] = ("static-pod", "systemd", "docker")


def specs() -> Iterator[tuple[str, NodeSpec]]:
    """Yield the hosts by name."""
    for mode in RUN_MODES:
        components = {name: ComponentSettings(mode) for name in (*CONTROL_PLANE_COMPONENTS, "kube-proxy", "haproxy")}
        components["kube-apiserver"] = ComponentSettings(mode, {"enable-admission-plugins": "AlwaysPullImages"})
        cluster = make_cluster(components=components, vip=VIP, load_balancer="haproxy", encryption_at_rest=True)
        spec = make_spec(cluster, vip_keys=KEYS, balancer=Balancer("haproxy", 8443, (CP1.address,)))
        binaries = [Artifact("binary", name, "3" * 64, 1) for name in components]
        image = Artifact("image", "haproxy", "4" * 64, 1, "docker.io/library/haproxy:tag")
        yield f"{mode} control plane", replace(spec, artifacts=(*spec.artifacts, *binaries, image))
    yield "default control plane", make_spec()
    yield "cis control plane", make_spec(make_cluster(profile="cis"))
    yield "worker", make_spec(node=W1)


def content(resource: Resource) -> object:
    """Return what restarts a process or rewrites a file if it changes, or None for another kind of resource."""
    match resource:
        case File() | LiveFile():
            return resource.content
        case StaticPod():
            return resource.manifest
        case Unit():
            return resource.content, resource.restart_on
        case DockerContainer():
            return resource.image, resource.command, resource.environment, resource.mounts, resource.user
    return None


def digests(spec: NodeSpec) -> dict[str, str]:
    """Return the key of each resource that has a content → its digest."""
    rendered = {}
    for resource in resources(spec, HostFacts(containerd_version="1.7.24")):
        if (value := content(resource)) is not None:
            rendered[resource.key] = hashlib.sha256(repr(value).encode()).hexdigest()[:16]
    return rendered


if __name__ == "__main__":
    print(json.dumps({name: digests(spec) for name, spec in specs()}, indent=1, sort_keys=True))
