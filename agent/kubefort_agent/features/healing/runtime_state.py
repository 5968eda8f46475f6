"""What containerd and Docker keep on disk. Damaged state is moved aside, so that the runtime can start and rebuild it.

State that must not be touched is in sync here: kubefort_agent.features.healing.runtime_damage reports it.
"""

from __future__ import annotations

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
        if isinstance(token := host.check_cache.get(self.key), Token) and token.is_current():
            return ()
        with contextlib.suppress(KubefortError, OSError):  # what cannot be read is not known to be damaged
            store = ContainerdStore(host, await host.containerd.version())
            if containerd_damage.has_invalid_id(host, store) and not await host.containerd.tells_its_id():
                return (f"{store.id_file} is damaged",)
            # Pods decide how large the databases are, and nothing is rebuilt while one runs.
            if store.has_pod_tasks():
                return ()
            store, damage = await containerd_damage.inspect(host)
            if damage is None:
                host.check_cache[self.key] = store.token
            elif error := await containerd_damage.failure(host, damage):
                return () if containerd_damage.blocker(host, store, damage, error) else (str(damage),)
        return ()

    async def apply(self, host: Host) -> None:
        store, damage = await containerd_damage.inspect(host)
        if containerd_damage.has_invalid_id(host, store):  # containerd writes a new one at the next request
            await containerd_damage.id_state(store).move_aside(host, [store.id_file], f"{store.id_file} is damaged")
        error = await containerd_damage.failure(host, damage) if damage else ""
        if damage is None or not error or containerd_damage.blocker(host, store, damage, error):
            return
        await host.systemd.stop(UNIT)
        store, damage = await containerd_damage.inspect(host)  # now nothing writes, and no container can start
        if damage and not containerd_damage.blocker(host, store, damage, ""):
            await containerd_damage.state(store).move_aside(host, containerd_damage.parts(store, damage), str(damage))
        host.clear_caches()
        await host.systemd.start(UNIT)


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
        found = await self.damage(host)
        return (found.evidence,) if found and not found.blocker else ()

    def all_run(self, host: Host) -> bool:
        """Return whether `damage` found all containers running, and none has started or exited since."""
        return host.check_cache.get(self.key) == (docker.change_token(host.root), self)

    async def damage(self, host: Host) -> docker_damage.DockerDamage | docker_damage.DamagedImages | None:
        """Return what keeps a container from running, if that is known to be damage."""
        token = docker.change_token(host.root)
        if token is not None and self.all_run(host):
            return None
        host.check_cache.pop(self.key, None)
        with contextlib.suppress(KubefortError, OSError):
            if not await docker.is_up():
                return await docker_damage.inspect(host)
            failing = [image for name, image in self.containers if not await docker.is_running(name)]
            if failing:
                comparer = host.check_cache.setdefault("docker layers", Comparer())
                assert isinstance(comparer, Comparer)
                return await docker_damage.inspect_images(host, comparer, failing)
            host.check_cache[self.key] = token, self
        return None

    async def apply(self, host: Host) -> None:
        found = await self.damage(host)
        if found is None or found.blocker:
            return
        if isinstance(found, docker_damage.DamagedImages):
            await docker_damage.remove_images(host, found)
            return
        await host.systemd.stop(docker_damage.UNIT)
        await docker_damage.state(host).move_aside(host, found.paths, found.evidence)
        await host.systemd.start(docker_damage.UNIT)


def docker_state(spec: NodeSpec) -> DockerState:
    """Return the resource that heals what Docker keeps on disk for the host's containers."""
    modes = run_modes(spec)
    images = (
        artifact for artifact in spec.artifacts if artifact.kind == "image" and modes.get(artifact.name) == "docker"
    )
    return DockerState(tuple((container_name(image.name), image.ref) for image in images))


def with_runtime_state(resources: Iterable[Resource], spec: NodeSpec) -> Iterator[Resource]:
    """Yield the resources, with the state of each container runtime before the runtime's unit."""
    states = {UNIT: ContainerdState(), docker_damage.UNIT: docker_state(spec)}
    for each in resources:
        if isinstance(each, Unit) and each.name in states:
            yield states[each.name]
        yield each
