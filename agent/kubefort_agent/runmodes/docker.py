"""Run mode docker: Docker runs the static pod's image, and restarts it; no kubelet is needed."""

from __future__ import annotations

from pathlib import Path

from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.log import LogQuery
from kubefort.model.spec import NodeSpec

from kubefort_agent.components import SCORE, UNPRIVILEGED_ID, Component, Context
from kubefort_agent.host import docker
from kubefort_agent.host.loglines import Log
from kubefort_agent.resources import Container, DockerImage, Resource, Unit
from kubefort_agent.resources.runtime_state import DockerState


def name(component: str) -> str:
    """Return the container's name, prefixed to avoid conflicts with other containers."""
    return f"kubefort-{component}"


def key(component: str) -> str:
    return Container(name(component), "", ()).key


def log(component: str, query: LogQuery, root: Path) -> Log:
    return docker.log(name(component), query)


async def restarts(component: str, root: Path) -> int:
    return await docker.restarts(name(component))


def state(spec: NodeSpec) -> DockerState:
    """Return the resource that heals what Docker keeps on disk for the host's containers."""
    modes = run_modes(spec)
    images = (each for each in spec.artifacts if each.kind == "image" and modes.get(each.name) == "docker")
    return DockerState(tuple((name(each.name), each.ref) for each in images))


def resources(component: Component, context: Context, replaces: tuple[str, ...]) -> tuple[Resource, ...]:
    """Return Docker's state, its service, the image and the container, in this order."""
    return (
        state(context.spec),
        Unit("docker.service", "", late=True),
        DockerImage(context.artifact("image", component.name)),
        Container(
            name=name(component.name),
            image=component.image,
            command=component.command,
            environment=component.environment,
            mounts=tuple((each.host_path, each.mount_path, each.read_only) for each in component.mounts),
            read_at_start=component.read_at_start,
            user="" if component.privileged else str(UNPRIVILEGED_ID),
            score=None if context.facts.oom_restricted else SCORE,
            capabilities=("NET_ADMIN", "NET_RAW") if component.filters_packets else (),
            replaces=replaces,
            restarted=component.restarted,
        ),
    )
