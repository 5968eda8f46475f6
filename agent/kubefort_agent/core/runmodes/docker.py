"""Run mode docker: Docker runs the static pod's image, and restarts it; no kubelet is needed."""

from pathlib import Path

from kubefort.model.hosts.log import LogQuery

from kubefort_agent.core.components.component import OOM_SCORE_ADJ, UNPRIVILEGED_ID, Component, Context
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.container import DockerContainer
from kubefort_agent.core.resources.docker_image import DockerImage
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.system.log_lines import Log
from kubefort_agent.system.runtimes import docker


def name(component: str) -> str:
    """Return the container's name, prefixed to avoid conflicts with other containers."""
    return f"kubefort-{component}"


def key(component: str) -> str:
    return DockerContainer(name(component), "", ()).key


def log(component: str, query: LogQuery, root: Path) -> Log:
    return docker.log(name(component), query)


async def restarts(component: str, root: Path) -> int:
    return await docker.restarts(name(component))


def resources(component: Component, context: Context, replaces: tuple[str, ...]) -> tuple[Resource, ...]:
    """Return Docker's service, the image and the container, in this order."""
    return (
        Unit("docker.service", "", late=True),
        DockerImage(context.artifact("image", component.name)),
        DockerContainer(
            name=name(component.name),
            image=component.image,
            command=component.command,
            environment=component.environment,
            mounts=tuple((mount.host_path, mount.mount_path, mount.read_only) for mount in component.mounts),
            read_at_start=component.read_at_start,
            user=None if component.privileged else str(UNPRIVILEGED_ID),
            oom_score_adj=None if context.facts.oom_restricted else OOM_SCORE_ADJ,
            capabilities=("NET_ADMIN", "NET_RAW") if component.filters_packets else (),
            replaces=replaces,
            restarted=component.restarted,
        ),
    )
