"""Damage what a real Docker keeps on disk, and let the agent heal it. The daemon has a network namespace of its own."""

import contextlib
import shutil
import subprocess
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import docker as sdk
import pytest
from kubefort import findings
from kubefort.errors import KubefortError
from kubefort.model.hosts.spec import Artifact
from kubefort.system.paths import ARTIFACTS
from kubefort_agent.core.link.coordinator_client import CoordinatorClient
from kubefort_agent.core.resources.docker_image import DockerImage
from kubefort_agent.features.healing.runtime_state import DockerState
from kubefort_agent.system import Host
from kubefort_agent.system.runtimes import docker

from tests.lab import archive, machine
from tests.support.agent.binaries import FakeBinaries
from tests.support.agent.commands import journalctl_of

pytestmark = pytest.mark.slow

REF = "example.org/etcd:1"
STATE = DockerState((("kubefort-etcd", REF),))


class Daemon:
    def __init__(self, host: Host, image: DockerImage, log: Path, run: Path) -> None:
        self.host, self.image, self.data, self._log, self._run = host, image, host.path("/var/lib/docker"), log, run

    @contextlib.contextmanager
    def started(self) -> Iterator[bool]:
        """Start dockerd with a containerd of its own, and yield whether it answers or has exited."""
        self.host.check_cache.clear()
        (self._run / "daemon.json").write_text('{"storage-driver": "overlay2", "iptables": false, "bridge": "none"}')
        places = {"data-root": self.data, "exec-root": self._run / "x", "pidfile": self._run / "pid"}
        flags = [f"--{name}={value}" for name, value in (places | {"config-file": self._run / "daemon.json"}).items()]
        script = 'mount -t tmpfs none /run; exec dockerd --host="$DOCKER_HOST" "$@"'
        with self._log.open("wb") as log:
            process = subprocess.Popen(["unshare", "--mount", "--net", "sh", "-ec", script, "sh", *flags], stderr=log)
        try:
            while process.poll() is None and not self._answers():
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(0.1)
            yield process.poll() is None
        finally:
            process.terminate()
            process.wait()

    def _answers(self) -> bool:
        with contextlib.suppress(sdk.errors.DockerException):
            sdk.from_env().close()
            return True
        return False

    async def converge(self) -> None:
        for resource in (STATE, self.image):
            if await resource.diff(self.host):
                await resource.apply(self.host)
            assert await resource.diff(self.host) == ()

    def zero(self, pattern: str) -> Path:
        (file,) = self.data.glob(pattern)
        file.write_bytes(bytes(file.stat().st_size))
        return file


@pytest.fixture
async def daemon(tmp_path: Path, binaries: FakeBinaries, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Daemon]:
    machine.install({"dockerd": "docker.io"})
    host = Host(tmp_path / "root")
    run = Path(tempfile.mkdtemp())  # a short socket path
    binaries.add("journalctl", journalctl_of(tmp_path / "dockerd.log"))
    monkeypatch.setenv("DOCKER_HOST", f"unix://{run}/socket")
    host.source = CoordinatorClient(lambda: None, host.path(ARTIFACTS))
    host.path(ARTIFACTS).mkdir(parents=True)
    archive.write(archive.Image(REF, ["/etcd"], {"etcd": Path(__file__)}, {}), file := tmp_path / "etcd.tar")
    image = DockerImage(Artifact("image", "etcd", archive.sha256(file), file.stat().st_size, REF))
    file.rename(host.path(ARTIFACTS / image.artifact.sha256))
    daemon = Daemon(host, image, tmp_path / "dockerd.log", run)
    with daemon.started():
        await daemon.converge()
        assert await STATE.damage(host) is None
    yield daemon
    shutil.rmtree(run)


@pytest.mark.parametrize(
    "pattern",
    [
        *("overlay2/*/diff/etcd", "overlay2/*/link", "image/overlay2/imagedb/content/sha256/*"),
        *(f"image/overlay2/layerdb/sha256/*/{name}" for name in ("cache-id", "diff")),
        *("image/overlay2/repositories.json", "volumes/metadata.db", "buildkit/cache.db"),
    ],
)
async def test_damage_is_healed(daemon: Daemon, pattern: str) -> None:
    daemon.zero(pattern)
    with daemon.started() as answers:
        if not answers:
            assert await STATE.diff(daemon.host)
            await STATE.apply(daemon.host)
    with daemon.started() as answers:
        assert answers
        await daemon.converge()
        with contextlib.closing(sdk.from_env()) as client:
            chunks, _ = client.containers.create(REF, labels={docker.LABEL: ""}).get_archive("/etcd")
            assert Path(__file__).read_bytes() in b"".join(chunks)


async def test_damage_to_all_files_is_healed(daemon: Daemon) -> None:
    with daemon.started(), contextlib.closing(sdk.from_env()) as client:
        client.containers.create(REF, name="kubefort-etcd", labels={docker.LABEL: ""})
    for file in (each for each in daemon.data.rglob("*") if each.is_file()):
        file.write_bytes(bytes(file.stat().st_size))
    with daemon.started():
        await STATE.apply(daemon.host)
    with daemon.started(), contextlib.closing(sdk.from_env()) as client:
        with contextlib.suppress(KubefortError):  # the reconciler goes on after a resource that still differs
            await daemon.image.apply(daemon.host)
        await daemon.converge()
        chunks, _ = client.containers.create(REF, name="kubefort-etcd").get_archive("/etcd")
        assert Path(__file__).read_bytes() in b"".join(chunks)


async def test_what_another_user_has_is_left_alone(daemon: Daemon) -> None:
    with daemon.started(), contextlib.closing(sdk.from_env()) as client:
        client.containers.create(REF)
        binary = daemon.zero("overlay2/*/diff/etcd")
        await daemon.converge()
        assert (found := await STATE.damage(daemon.host)) is not None
        assert (found.blocker and found.blocker.name, binary.exists()) == (findings.DOCKER_IMAGE_DAMAGED.id, True)
    database = daemon.zero("volumes/metadata.db")
    with daemon.started():
        await STATE.apply(daemon.host)
        assert (found := await STATE.damage(daemon.host)) is not None
        assert (found.blocker and found.blocker.name, database.exists()) == (findings.DOCKER_DAMAGED.id, True)
