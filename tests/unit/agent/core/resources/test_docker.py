"""The Docker interface and its resources, tested against an in-memory daemon."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import docker as sdk
import pytest
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.hosts.spec import Artifact
from kubefort_agent.core.resources.container import DockerContainer
from kubefort_agent.core.resources.docker_image import DockerImage
from kubefort_agent.system import Host
from kubefort_agent.system.runtimes import docker as host_docker

from tests.support.agent.binaries import FakeBinaries

REF = "registry.k8s.io/etcd:3.6.8-0"


class FakeContainer:
    def __init__(self, daemon: Daemon, name: str, options: dict[str, Any]) -> None:
        self.daemon, self.name, self.options = daemon, name, options
        self.labels: dict[str, str] = options["labels"]
        self.status = "running"
        self.torn = False

    def stop(self, timeout: int) -> None:
        self.daemon.log.append(f"stop {self.name}")
        self.status = "exited"

    def start(self) -> None:
        self.daemon.log.append(f"start {self.name}")
        if self.torn:
            raise sdk.errors.APIError("error creating overlay mount: invalid argument")
        self.status = "running"

    def remove(self, force: bool = False) -> None:
        self.daemon.log.append(f"remove {self.name}")
        del self.daemon.made[self.name]


class Daemon:
    """A fake Docker daemon that also acts as the SDK client."""

    def __init__(self) -> None:
        self.made: dict[str, FakeContainer] = {}
        self.refs: set[str] = set()
        self.log: list[str] = []
        self.down = False
        self.containers = self
        self.images = Images(self)

    def connect(self, **_: Any) -> Daemon:
        if self.down:
            raise sdk.errors.DockerException("connection refused")
        return self

    def get(self, name: str) -> FakeContainer:
        if name not in self.made:
            raise sdk.errors.NotFound(name)
        return self.made[name]

    def run(self, image: str, command: list[str], **options: Any) -> None:
        self.log.append(f"run {options['name']}")
        self.made[options["name"]] = FakeContainer(
            self, options["name"], {"image": image, "command": command, **options}
        )

    def info(self) -> dict[str, str]:
        return {"DockerRootDir": "/srv/docker"}

    def close(self) -> None:
        pass


class Images:
    def __init__(self, daemon: Daemon) -> None:
        self.daemon = daemon

    def get(self, ref: str) -> str:
        if ref not in self.daemon.refs:
            raise sdk.errors.ImageNotFound(ref)
        return ref

    def load(self, file: Any) -> None:
        self.daemon.log.append("load")
        self.daemon.refs.add(file.read().decode())

    def remove(self, ref: str, force: bool = False) -> None:
        self.daemon.log.append(f"remove image {ref}")
        self.daemon.refs.discard(ref)


@pytest.fixture
def daemon(monkeypatch: pytest.MonkeyPatch) -> Daemon:
    daemon = Daemon()
    monkeypatch.setattr(sdk, "from_env", daemon.connect)
    return daemon


@pytest.fixture
def image(host: Host, tmp_path: Path) -> DockerImage:
    archive = tmp_path / "archive"
    archive.write_text(REF)

    class CoordinatorSource:
        async def artifact(self, artifact: Artifact) -> Path:
            return archive

    host.source = CoordinatorSource()  # type: ignore[assignment]
    return DockerImage(Artifact("image", "etcd", "a" * 64, 1, REF))


ETCD = DockerContainer(
    "kubefort-etcd", REF, ("etcd", "--name=cp1"), mounts=(("/var/lib/etcd", "/var/lib/etcd", False),)
)


async def test_container_is_created_with_expected_options(host: Host, daemon: Daemon) -> None:
    assert await ETCD.diff(host) == ("container kubefort-etcd: is missing",)
    await ETCD.apply(host)
    assert await ETCD.diff(host) == ()
    options = daemon.made["kubefort-etcd"].options
    assert (options["entrypoint"], options["command"]) == (["etcd"], ["--name=cp1"])
    assert options["network_mode"] == "host"
    assert options["restart_policy"] == {"Name": "always"}
    assert options["volumes"] == ["/var/lib/etcd:/var/lib/etcd:rw"]
    assert options["log_config"]["Config"] == {"max-size": "10m", "max-file": "3"}


async def test_docker_is_queried_after_a_container_starts_or_exits(
    host: Host, daemon: Daemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 600.0
    monkeypatch.setattr("kubefort_agent.core.resources.container.time.monotonic", lambda: now)
    task = host.path(host_docker.TASKS[0] / "0123")
    task.mkdir(parents=True)
    await ETCD.apply(host)
    assert await ETCD.diff(host) == ()
    daemon.made["kubefort-etcd"].status = "paused"
    assert await ETCD.diff(host) == (), "containerd's task directory has not changed"
    task.rmdir()
    assert await ETCD.diff(host) == ("container kubefort-etcd: is paused",)
    daemon.made["kubefort-etcd"].status = "running"
    assert await ETCD.diff(host) == ()
    daemon.made["kubefort-etcd"].status = "paused"
    now += 60
    assert await ETCD.diff(host) == ("container kubefort-etcd: is paused",)


async def test_configuration_change_removes_old_container_first(host: Host, daemon: Daemon) -> None:
    await ETCD.apply(host)
    changed = DockerContainer("kubefort-etcd", REF, ("etcd", "--name=cp2"))
    assert await changed.diff(host) == ("container kubefort-etcd: was created with an older configuration",)
    daemon.log.clear()
    await changed.apply(host)
    assert daemon.log == ["stop kubefort-etcd", "remove kubefort-etcd", "run kubefort-etcd"]
    assert await changed.diff(host) == ()


async def test_stopped_container_is_started_again(host: Host, daemon: Daemon) -> None:
    await ETCD.apply(host)
    daemon.made["kubefort-etcd"].status = "exited"
    assert await ETCD.diff(host) == ("container kubefort-etcd: is exited",)
    daemon.log.clear()
    await ETCD.apply(host)
    assert daemon.log == ["start kubefort-etcd"]


async def test_container_corrupted_by_power_failure_is_recreated(
    host: Host, daemon: Daemon, binaries: FakeBinaries
) -> None:
    await ETCD.apply(host)
    assert binaries.calls("sync") == [["-f", "/srv/docker"]]
    daemon.made["kubefort-etcd"].status, daemon.made["kubefort-etcd"].torn = "exited", True
    await ETCD.apply(host)
    assert daemon.log[-2:] == ["remove kubefort-etcd", "run kubefort-etcd"]
    assert await ETCD.diff(host) == ()


async def test_undo_removes_container_if_docker_is_installed(host: Host, daemon: Daemon) -> None:
    (undo,) = await ETCD.undo(host)
    await ETCD.apply(host)
    await undo.run(host)  # no docker.service on this host: there is nothing to remove
    assert "kubefort-etcd" in daemon.made
    await host.systemd.start("docker.service")
    await undo.run(host)
    await undo.run(host)
    assert daemon.made == {}


async def test_image_is_in_sync_only_after_it_is_synced_to_disk(
    host: Host, daemon: Daemon, image: DockerImage, binaries: FakeBinaries
) -> None:
    assert await image.diff(host) == (f"docker image {REF}: is missing",)
    daemon.refs.add(REF)
    assert await image.diff(host) == (f"docker image {REF}: was not loaded from the bundle",)
    await image.apply(host)
    assert daemon.log == [f"remove image {REF}", "load"]
    assert binaries.calls("sync") == [["-f", "/srv/docker"]]
    assert await image.diff(host) == ()


async def test_load_fails_if_archive_has_another_image(host: Host, daemon: Daemon, image: DockerImage) -> None:
    other = DockerImage(Artifact("image", "etcd", "a" * 64, 1, "registry.k8s.io/etcd:other"))
    with pytest.raises(KubefortError, match=r"registry\.k8s\.io/etcd:other"):
        await other.apply(host)


async def test_undo_removes_loaded_image_but_not_existing_image(host: Host, daemon: Daemon, image: DockerImage) -> None:
    await host.systemd.start("docker.service")
    (undo,) = await image.undo(host)
    await image.apply(host)
    await undo.run(host)
    assert daemon.refs == set()
    assert not host.path(image.record).exists()
    daemon.refs.add(REF)
    assert await image.undo(host) == ()


async def test_unreachable_daemon_raises_unavailable(host: Host, daemon: Daemon, image: DockerImage) -> None:
    daemon.down = True
    with pytest.raises(Unavailable, match="connection refused"):
        await ETCD.diff(host)
    assert len(await image.undo(host)) == 1
    with pytest.raises(Unavailable):
        await host_docker.has_image(REF)


async def test_requested_restart_recreates_container(host: Host, daemon: Daemon) -> None:
    await ETCD.apply(host)
    asked = replace(ETCD, restarted="2026-01-31T12:00:00Z")
    assert await asked.diff(host) == ("container kubefort-etcd: was created with an older configuration",)
    await asked.apply(host)
    assert await asked.diff(host) == ()
