"""What containerd and Docker keep on disk. Damaged state is moved aside, so that the runtime can start and rebuild it.

State that must not be touched is in sync here: kubefort_agent.features.healing.runtime_damage reports it.
"""

import contextlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.hosts.spec import NodeSpec

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.core.runmodes.docker import name as container_name
from kubefort_agent.features.healing import containerd_damage, docker_damage
from kubefort_agent.features.healing.layers import Comparer
from kubefort_agent.system import Host
from kubefort_agent.system.runtimes import docker
from kubefort_agent.system.runtimes.containerd_config import UNIT
from kubefort_agent.system.runtimes.containerd_store import ContainerdStore, Token


@dataclass(frozen=True)
class ContainerdState(Resource):
    """containerd's databases, snapshots and blobs. It precedes containerd's unit."""

    @property
    def key(self) -> str:
        return "state containerd"

    async def diff(self, host: Host) -> tuple[str, ...]:
        intact_token = host.check_cache.get(self.key)
        if isinstance(intact_token, Token) and intact_token.is_current():
            return ()
        with contextlib.suppress(KubefortError, OSError):  # what cannot be read is not known to be damaged
            store = ContainerdStore(host, await host.containerd.version())
            if containerd_damage.has_invalid_id(host, store) and not await host.containerd.tells_its_id():
                return (f"{store.id_file} is damaged",)
            # Skip reading the databases: pods can make them large, and nothing is rebuilt while a pod runs.
            if store.has_pod_tasks():
                return ()
            store, damage = await containerd_damage.inspect(host)
            if damage is None:
                host.check_cache[self.key] = store.token
            elif await _should_rebuild(host, store, damage):
                return (str(damage),)
        return ()

    async def apply(self, host: Host) -> None:
        store, damage = await containerd_damage.inspect(host)
        if containerd_damage.has_invalid_id(host, store):  # containerd writes a new one at the next request
            await containerd_damage.id_state(store).move_aside(host, [store.id_file], f"{store.id_file} is damaged")
        if damage is None or not await _should_rebuild(host, store, damage):
            return
        await host.systemd.stop(UNIT)
        # Check again, now that nothing writes and no container can start.
        store, damage = await containerd_damage.inspect(host)
        if damage and not containerd_damage.blocker(host, store, damage, error=""):
            await containerd_damage.state(store).move_aside(host, containerd_damage.parts(store, damage), str(damage))
        host.clear_caches()
        await host.systemd.start(UNIT)


async def _should_rebuild(host: Host, store: ContainerdStore, damage: containerd_damage.ContainerdDamage) -> bool:
    """Return whether containerd itself fails on the damage, and nothing forbids a rebuild."""
    error = await containerd_damage.failure(host, damage)
    return error is not None and containerd_damage.blocker(host, store, damage, error) is None


@dataclass(frozen=True)
class DockerState(Resource):
    """Docker's databases, and the images of Kubefort's containers. It precedes Docker's unit and the images.

    Attributes:
        containers: The name and the image of each container.
    """

    containers: tuple[tuple[str, str], ...]

    @property
    def key(self) -> str:
        return "state docker"

    @property
    def watched(self) -> tuple[Path, ...]:
        return tuple(directory / "*" for directory in docker.TASKS)

    async def diff(self, host: Host) -> tuple[str, ...]:
        damage = await self.damage(host)
        return (damage.evidence,) if damage and not damage.blocker else ()

    def all_run(self, host: Host) -> bool:
        """Return whether `damage` found all containers running, and none has started or exited since."""
        return host.check_cache.get(self.key) == (docker.change_token(host.root), self)

    async def damage(self, host: Host) -> docker_damage.DockerDamage | docker_damage.DamagedImages | None:
        """Return what keeps a container from running, if that is known to be damage."""
        token = docker.change_token(host.root)
        if token is not None and self.all_run(host):
            return None
        host.check_cache.pop(self.key, None)  # makes `all_run` false
        with contextlib.suppress(KubefortError, OSError):  # what cannot be read is not known to be damaged
            if not await docker.is_up():
                return await docker_damage.inspect(host)
            stopped_images = [image for name, image in self.containers if not await docker.is_running(name)]
            if stopped_images:
                comparer = host.check_cache.setdefault("docker layers", Comparer())
                assert isinstance(comparer, Comparer)
                return await docker_damage.inspect_images(host, comparer, stopped_images)
            host.check_cache[self.key] = (token, self)  # makes `all_run` true
        return None

    async def apply(self, host: Host) -> None:
        damage = await self.damage(host)
        if damage is None or damage.blocker:
            return
        if isinstance(damage, docker_damage.DamagedImages):
            await docker_damage.remove_images(host, damage)
            return
        await host.systemd.stop(docker_damage.UNIT)
        await docker_damage.state(host).move_aside(host, damage.paths, damage.evidence)
        await host.systemd.start(docker_damage.UNIT)


def docker_state(spec: NodeSpec) -> DockerState:
    """Return the resource that heals what Docker keeps on disk for the host's containers."""
    modes = run_modes(spec)
    containers = []
    for artifact in spec.artifacts:
        if artifact.kind == "image" and modes.get(artifact.name) == "docker":
            containers.append((container_name(artifact.name), artifact.ref))
    return DockerState(tuple(containers))


def with_runtime_state(resources: Iterable[Resource], spec: NodeSpec) -> Iterator[Resource]:
    """Yield the resources, with the state of each container runtime before the runtime's unit."""
    states = {UNIT: ContainerdState(), docker_damage.UNIT: docker_state(spec)}
    for resource in resources:
        if isinstance(resource, Unit) and resource.name in states:
            yield states[resource.name]
        yield resource
