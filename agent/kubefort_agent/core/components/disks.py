"""The directories whose disks a host waits for, and the services that wait. See kubefort.disks."""

from collections.abc import Iterator
from pathlib import Path

from kubefort.disks import DataDirectory, guard
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.hosts.spec import NodeSpec
from kubefort.system import paths

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.binary import DIRECTORY as BINARIES
from kubefort_agent.core.resources.unit import DropIn
from kubefort_agent.system.systemd import UNITS

_STARTS_ETCD = {"static-pod": "kubelet", "docker": "docker", "systemd": "etcd"}


def directories(spec: NodeSpec, containerd_root: Path, docker_root: Path) -> Iterator[DataDirectory]:
    """Yield the host's directories, each with the services that must not start without it.

    The kubelet and Docker create what a container mounts, so they wait for such a directory too.
    """
    docker_if_used = ("docker",) if _uses_docker(spec) else ()
    yield DataDirectory("config", paths.CONFIG, users=("agent", "coordinator", "kubelet", *docker_if_used))
    yield DataDirectory("state", paths.STATE, users=("agent", "coordinator"))
    yield DataDirectory("binaries", BINARIES.parent)
    yield DataDirectory("kubernetes", paths.KUBERNETES, users=("kubelet", *docker_if_used))
    yield DataDirectory("kubelet", paths.KUBELET, users=("kubelet",))
    yield DataDirectory("containerd", containerd_root, users=("containerd",))
    if docker_if_used:
        yield DataDirectory("docker", docker_root, users=("docker",))
    if spec.is_control_plane and not spec.cluster.external_etcd:
        starts_etcd = _STARTS_ETCD[spec.cluster.component("etcd").run_mode]
        yield DataDirectory("etcd", paths.ETCD_DATA, users=(starts_etcd,))


def guards(spec: NodeSpec) -> Iterator[Resource]:
    """Yield the drop-ins that make containerd and Docker wait. Kubefort's own units have the same line."""
    services = ["containerd"]
    if _uses_docker(spec):
        services.append("docker")
    for name in services:
        yield DropIn(UNITS / f"{name}.service.d/kubefort-disks.conf", f"[Service]\n{guard(name)}\n".encode())


def _uses_docker(spec: NodeSpec) -> bool:
    return "docker" in run_modes(spec).values()
