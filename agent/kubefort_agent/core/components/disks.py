"""The directories whose disks a host waits for, and the services that wait. See kubefort.disks."""

from __future__ import annotations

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
    """Yield the host's directories. The kubelet and Docker create what a container mounts, so they wait for it."""
    docker = ("docker",) if _uses_docker(spec) else ()
    yield DataDirectory("config", paths.CONFIG, ("agent", "coordinator", "kubelet", *docker))
    yield DataDirectory("state", paths.STATE, ("agent", "coordinator"))
    yield DataDirectory("binaries", BINARIES.parent)
    yield DataDirectory("kubernetes", paths.KUBERNETES, ("kubelet", *docker))
    yield DataDirectory("kubelet", paths.KUBELET, ("kubelet",))
    yield DataDirectory("containerd", containerd_root, ("containerd",))
    if docker:
        yield DataDirectory("docker", docker_root, docker)
    if spec.is_control_plane and not spec.cluster.external_etcd:
        yield DataDirectory("etcd", paths.ETCD_DATA, (_STARTS_ETCD[spec.cluster.component("etcd").run_mode],))


def guards(spec: NodeSpec) -> Iterator[Resource]:
    """Yield the drop-ins that make containerd and Docker wait. Kubefort's own units have the same line."""
    for name in ("containerd", *(("docker",) if _uses_docker(spec) else ())):
        yield DropIn(UNITS / f"{name}.service.d/kubefort-disks.conf", f"[Service]\n{guard(name)}\n".encode())


def _uses_docker(spec: NodeSpec) -> bool:
    return "docker" in run_modes(spec).values()
