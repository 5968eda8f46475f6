"""Damage what a real containerd keeps on disk, and let the agent heal it. Containers are records without a process."""

import contextlib
import gzip
import json
import shutil
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc
import msgspec
import pytest
from kubefort import findings
from kubefort.disks import WAITING, DataDirectory, Disks
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import Artifact
from kubefort.system.paths import ARTIFACTS
from kubefort_agent.core.link.coordinator_client import CoordinatorClient
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.resources.image import Image
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.healing import containerd_damage, image_repair
from kubefort_agent.features.healing.runtime_damage import RETRY_S, SCAN_S, STUCK_S, ContainerdWatcher
from kubefort_agent.features.healing.runtime_state import ContainerdState
from kubefort_agent.system import Host
from kubefort_agent.system.runtimes import bolt
from kubefort_agent.system.runtimes.containerd_config import CERTS, CONFIG, CRI
from kubefort_agent.system.runtimes.containerd_store import TASKS, ContainerdStore
from kubefort_agent.wait_for_disks import wait

from tests.lab import archive
from tests.support.agent.binaries import FakeBinaries
from tests.support.agent.commands import journalctl_of
from tests.support.agent.containerd import RealContainerd
from tests.support.agent.specs import make_spec
from tests.support.servers import mirror
from tests.support.servers.registry import docker_registry

pytestmark = pytest.mark.e2e

APP, SIBLING, PAUSE = "docker.io/library/app:1", "docker.io/library/sibling:1", "example.org/pause:1"
HOSTILE = "example.org/hostile:1"
BINARY = b"#!/bin/sh\n" + bytes(range(256)) * 256
CONFIGURATION = f"""version = 2
[plugins."{CRI}"]
image_pull_with_sync_fs = true
containerd.snapshotter = "native"
registry.config_path = "{CERTS}"
"""
DAMAGES: dict[str, Callable[[bytes], bytes]] = {
    "empty": lambda _: b"",
    "truncated": lambda data: data[: min(len(data) // 2, 12288)],
    "zeros": lambda data: bytes(len(data)),
    "zeros-after-8k": lambda data: data[:8192].ljust(len(data), b"\0"),
}


def slow(*cases: str) -> list[Any]:
    return [pytest.param(each, marks=pytest.mark.slow) for each in cases]


def damage(file: Path, how: str) -> None:
    file.write_bytes(DAMAGES[how](file.read_bytes()))


@dataclass
class Node:
    """A host with containerd, the agent's watch on a clock of its own, and a mirror of docker.io."""

    containerd: RealContainerd
    pause: Artifact
    registry: contextlib.ExitStack
    now: float = 0.0
    events: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.host, self.report = self.containerd.host, StatusReporter("cp1", self.containerd.host.root)
        self.spec = msgspec.structs.replace(make_spec(), artifacts=(self.pause,))
        self.host.event = lambda reason, *_: self.events.append(reason)
        self.watch = ContainerdWatcher(Scope(self.host, self.report, lambda: self.spec, clock=lambda: self.now))

    @property
    def store(self) -> ContainerdStore:
        return ContainerdStore(self.host, self.containerd.release)

    def ctr(self, *arguments: str, namespace: str = "k8s.io") -> str:
        return self.containerd.run("ctr", "-n", namespace, *arguments)

    def container(self, image: str, kind: str = "container", *, runs: bool = False) -> str:
        id = mirror.sha256(f"{image}{kind}".encode())
        labels = ("--label=io.kubernetes.pod.uid=pod", *([f"--label=io.cri-containerd.kind={kind}"] if kind else []))
        self.ctr("containers", "create", "--snapshotter=native", *labels, image, id)
        if runs:
            self.write(f"/run/containerd/{TASKS}/k8s.io/{id}/init.pid", str(int(id[:4], 16)))
            self.write(f"/proc/{int(id[:4], 16)}/cgroup", f"0::/kubepods/pod/{id}\n")
        return id

    def crash(self, image: str) -> None:
        self.container(PAUSE, "sandbox", runs=True)
        self.container(image)

    def write(self, path: str, text: str) -> None:
        self.host.path(path).parent.mkdir(parents=True, exist_ok=True)
        self.host.path(path).write_text(text)

    def copies(self, name: str) -> list[Path]:
        """Return a file in each committed snapshot that has it."""
        layers = (each.directory for each in self.store.snapshots.values() if each and each.committed)
        return [each / name for each in layers if (each / name).exists()]

    def blob(self, content: bytes) -> Path:
        return self.host.path(self.store.blob(f"sha256:{mirror.sha256(content)}"))

    async def findings(self, after: float = 2.0) -> list[str]:
        """Check twice, `after` seconds apart."""
        await self.watch.check_and_report()
        self.now += after
        await self.watch.check_and_report()
        return [each.name for each in self.report.status().warnings]

    async def fill(self) -> None:
        self.host.clear_caches()
        await Image(self.pause).apply(self.host)
        for image in (APP, SIBLING):
            self.containerd.pull(image)


BASE = mirror.tarball({"base": BINARY})


@pytest.fixture(params=[*slow("1.6", "1.7"), "2.1"])
def node(
    request: pytest.FixtureRequest, tmp_path: Path, binaries: FakeBinaries, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Node]:
    binaries.add("journalctl", journalctl_of(binaries.directory / "containerd.log"))
    monkeypatch.setattr(image_repair, "REMOVAL_ATTEMPTS", 2)
    host = Host(tmp_path / "root")
    host.source = CoordinatorClient(lambda: None, host.path(ARTIFACTS))
    host.path(ARTIFACTS).mkdir(parents=True)
    (tmp_path / "pause").write_bytes(BINARY)
    archive.write(archive.Image(PAUSE, ["/pause"], {"pause": tmp_path / "pause"}, {}), file := tmp_path / "pause.tar")
    pause = Artifact("image", "pause", archive.sha256(file), file.stat().st_size, PAUSE)
    file.rename(host.path(ARTIFACTS / pause.sha256))
    with contextlib.ExitStack() as registry:
        url = registry.enter_context(docker_registry(tmp_path, tmp_path / "storage"))
        for name in ("app", "sibling"):
            layers = [BASE, mirror.tarball({name: BINARY})]
            rootfs = {"type": "layers", "diff_ids": [f"sha256:{mirror.sha256(gzip.decompress(x))}" for x in layers]}
            config = {"os": "linux", "architecture": "amd64", "rootfs": rootfs, "config": {"Cmd": [f"/{name}"]}}
            mirror.push(url, f"library/{name}", "1", {"amd64": (json.dumps(config).encode(), layers)})
        node = Node(RealContainerd(host, binaries.directory, request.param, loopback=True), pause, registry)
        node.write(CONFIG, CONFIGURATION)
        node.write(f"{CERTS}/docker.io/hosts.toml", f'server = "{url}"\n[host."{url}"]\n')
        yield node


@pytest.fixture
async def running(node: Node) -> AsyncIterator[Node]:
    with node.containerd.running():
        await node.fill()
        yield node


@pytest.mark.parametrize("how", ["empty", *slow("zeros")])
async def test_shared_layer_is_unpacked_again_without_a_network(running: Node, how: str) -> None:
    running.registry.close()
    running.crash(APP)
    for file in running.copies("base"):
        damage(file, how)
    images = running.store.images
    assert await running.findings() == []
    assert [file.read_bytes() for file in running.copies("base")] == [BINARY] * 3
    assert (running.store.images, running.events) == (images, [reasons.IMAGE_REPAIRED])


async def test_application_that_crashes_changes_nothing(running: Node) -> None:
    running.crash(APP)
    before = running.store.snapshots
    running.ctr("content", "rm", f"sha256:{mirror.sha256(BASE)}")  # as discard_unpacked_layers does
    running.blob(BASE).unlink(missing_ok=True)
    assert await running.findings(SCAN_S) == []
    assert (running.store.snapshots, running.events, running.blob(BASE).exists()) == (before, [], False)


@pytest.mark.parametrize("registry", ["up", "down"])
@pytest.mark.parametrize("blob", ["damaged", *slow("discarded")])
async def test_image_is_fetched_again_or_named(running: Node, blob: str, registry: str) -> None:
    running.crash(APP)
    for file in running.copies("base"):
        damage(file, "empty")
    if blob == "damaged":
        damage(running.blob(BASE), "zeros")
    else:
        running.blob(BASE).unlink()
    before = running.store.snapshots
    if registry == "down":
        running.registry.close()
        assert await running.findings() == [findings.IMAGE_DAMAGED.id]
        assert APP in running.report.status().warnings[0].message
        assert (running.store.snapshots, running.events) == (before, [])
    else:
        assert await running.findings() == []
        assert [file.read_bytes() for file in running.copies("base")] == [BINARY] * 3


async def test_layer_stays_while_another_image_on_it_could_not_be_unpacked_again(running: Node) -> None:
    running.container(SIBLING)
    running.registry.close()
    running.crash(APP)
    own = [*image_repair.content_of(running.host, running.store, running.store.images[SIBLING]).layers.values()][-1]
    running.host.path(running.store.blob(own)).unlink()
    for file in running.copies("base"):
        damage(file, "empty")
    before = running.store.snapshots
    assert (await running.findings(), running.store.snapshots) == ([findings.IMAGE_DAMAGED.id], before)


async def test_image_of_the_bundle_waits_for_no_other_image_on_its_layer(running: Node) -> None:
    running.container(SIBLING)
    running.registry.close()
    running.crash(APP)
    running.spec = msgspec.structs.replace(
        running.spec, artifacts=(running.pause, msgspec.structs.replace(running.pause, name="app", ref=APP))
    )
    own = [*image_repair.content_of(running.host, running.store, running.store.images[SIBLING]).layers.values()][-1]
    running.host.path(running.store.blob(own)).unlink()
    for file in running.copies("base"):
        damage(file, "empty")
    await running.findings()
    assert {file.read_bytes() for file in running.copies("base")} == {BINARY}
    assert [each.severity for each in running.report.status().warnings] == ["warning"]  # about the other image


async def test_pod_without_a_container_leads_to_a_damaged_manifest(running: Node) -> None:
    running.container(PAUSE, "sandbox", runs=True)
    manifest = running.host.path(running.store.blob(running.store.images[APP]))
    content = manifest.read_bytes()
    damage(manifest, "empty")
    assert await running.findings(STUCK_S) == []
    assert manifest.read_bytes() == content
    running.container(APP)


async def test_image_of_the_bundle_comes_from_the_hosts_artifacts(running: Node) -> None:
    running.registry.close()
    (binary,) = running.copies("pause")
    (key,) = (key for key, each in running.store.snapshots.items() if each and each.directory == binary.parent)
    for file in (binary, running.host.path(running.store.blob(key))):
        damage(file, "truncated")
    assert await running.findings() == []
    assert [file.read_bytes() for file in running.copies("pause")] == [BINARY]


@pytest.mark.parametrize("kind", ["container", ""], ids=["running", "not-the-kubelets"])
async def test_layer_in_use_is_replaced_only_afterwards(running: Node, kind: str) -> None:
    user = running.container(SIBLING, kind, runs=bool(kind))
    running.crash(APP)
    for file in running.copies("base"):
        damage(file, "empty")
    before = running.store.snapshots
    assert (await running.findings(), running.store.snapshots) == ([findings.IMAGE_DAMAGED_IN_USE.id], before)
    running.ctr("containers", "rm", user)
    running.host.path(f"/proc/{int(user[:4], 16)}/cgroup").unlink(missing_ok=True)
    assert await running.findings(RETRY_S) == []
    assert [file.read_bytes() for file in running.copies("base")] == [BINARY] * 3


@contextlib.contextmanager
def started(node: Node) -> Iterator[None]:
    """Start a containerd that may not survive its start, and wait until it has exited or listens."""
    socket = node.host.path("/run/containerd/containerd.sock")
    socket.unlink(missing_ok=True)
    with (node.containerd.directory / "containerd.log").open("wb") as log:
        process = subprocess.Popen([node.containerd.directory / "containerd"], stderr=log)
    try:
        while process.poll() is None and not socket.exists():
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(0.05)
        yield
    finally:
        process.kill()
        process.wait()


@pytest.mark.parametrize("how", [*slow("empty", "truncated", "zeros"), "zeros-after-8k"])
@pytest.mark.parametrize("database", ["records_file", "snapshots_file"])
async def test_damaged_database_is_rebuilt(node: Node, database: str, how: str) -> None:
    with node.containerd.running():
        await node.fill()
    state = ContainerdState()
    assert await state.diff(node.host) == ()
    damage(node.host.path(getattr(node.store, database)), how)
    with started(node):
        is_noticed = bool(await state.diff(node.host))
        await state.apply(node.host)
    assert is_noticed == ((database, how) != ("records_file", "empty"))  # which containerd takes for a new one
    assert node.events == [reasons.STATE_MOVED_ASIDE] * is_noticed
    with node.containerd.running():
        if not is_noticed:  # a pull can collide with a forgotten snapshot, until containerd has collected those
            with contextlib.suppress(grpc.RpcError):
                await node.fill()
            node.ctr("leases", "create", "--id=collect")
            node.ctr("leases", "rm", "--sync", "collect")
        await node.fill()
        node.crash(APP)
        assert (await state.diff(node.host), await node.findings()) == ((), [])


async def test_damaged_id_is_replaced_while_containers_run(running: Node) -> None:
    running.container(APP, runs=True)
    running.ctr("version")
    damage(running.host.path(running.store.id_file), "zeros")
    assert await ContainerdState().diff(running.host)
    await ContainerdState().apply(running.host)
    assert (await ContainerdState().diff(running.host), "UUID" in running.ctr("version")) == ((), True)
    assert len(running.store.containers) == 1


@pytest.mark.parametrize("blocker", ["namespace", "running", *slow("nerdctl", "rebuilt", "full-disk")])
async def test_damaged_database_is_left_alone(node: Node, blocker: str) -> None:
    with node.containerd.running():
        await node.fill()
        if blocker == "namespace":  # only meta.db knows of it
            node.ctr("images", "import", "--no-unpack", str(ARTIFACTS / node.pause.sha256), namespace="owner")
        node.container(APP, "" if blocker == "nerdctl" else "container", runs=blocker == "running")
        assert await node.findings() == []
    if blocker == "rebuilt":
        node.write("/var/lib/containerd/earlier", "")
        await containerd_damage.state(node.store).move_aside(node.host, [Path("/var/lib/containerd/earlier")], "")
    damage(records := node.host.path(node.store.records_file), "zeros-after-8k")
    with started(node):
        if blocker == "full-disk":
            (node.containerd.directory / "containerd.log").write_text("containerd: write: no space left on device\n")
        assert await ContainerdState().diff(node.host) == ()
        await node.watch.check_and_report()
    expected = {"running": [findings.RUNTIME_NEEDS_REBOOT.id], "full-disk": []}.get(
        blocker, [findings.CONTAINERD_DAMAGED.id]
    )
    assert [each.name for each in node.report.status().warnings] == expected
    with pytest.raises(bolt.Damaged):
        bolt.read(records)


async def test_container_that_containerd_has_forgotten_is_named(running: Node) -> None:
    running.ctr("containers", "rm", running.container(APP, runs=True))
    assert await running.findings() == [findings.RUNTIME_NEEDS_REBOOT.id]


async def test_cluster_inside_a_pod_is_not_taken_for_a_forgotten_container(running: Node) -> None:
    outer = running.container(APP, runs=True)
    running.write("/proc/7/cgroup", f"0::/kubepods/pod/{outer}/kubelet/kubepods/pod/{'a' * 64}\n")
    assert await running.findings() == []


async def test_executable_that_only_starts_with_zeros_is_not_damage(running: Node) -> None:
    for file in running.copies("base"):
        file.write_bytes(bytes(32768) + b"CD001")
        file.chmod(0o755)
    running.blob(BASE).unlink()  # so that nothing can be compared
    assert (await running.findings(SCAN_S), running.events) == ([], [])


def import_image(node: Node, layer: bytes, diff_id: str, *, nested: int = 0) -> None:
    """Import HOSTILE, which has one layer, below `nested` indexes that each list the next one for two platforms."""
    blobs = {"oci-layout": b'{"imageLayoutVersion":"1.0.0"}'}

    def add(kind: str, content: Any) -> dict[str, Any]:
        kind = f"application/vnd.oci.image.{kind}"
        data = (
            content
            if isinstance(content, bytes)
            else json.dumps({"schemaVersion": 2, "mediaType": kind, **content}).encode()
        )
        blobs[f"blobs/sha256/{mirror.sha256(data)}"] = data
        return {"mediaType": kind, "size": len(data), "digest": f"sha256:{mirror.sha256(data)}"}

    rootfs = {"type": "layers", "diff_ids": [f"sha256:{diff_id}"]}
    config = add(
        "config.v1+json", {"os": "linux", "architecture": "amd64", "rootfs": rootfs, "config": {"Cmd": ["/x"]}}
    )
    top = add("manifest.v1+json", {"config": config, "layers": [add("layer.v1.tar+gzip", layer)]})
    for _ in range(nested):
        listed = [{**top, "platform": {"os": "linux", "architecture": each}} for each in ("amd64", "arm64")]
        top = add("index.v1+json", {"manifests": listed})
    index = {"schemaVersion": 2, "manifests": [{**top, "annotations": {"io.containerd.image.name": HOSTILE}}]}
    node.host.path("/hostile.tar").write_bytes(
        gzip.decompress(mirror.tarball({**blobs, "index.json": json.dumps(index).encode()}))
    )
    node.ctr("images", "import", "--no-unpack", *["--local"] * (node.containerd.release > "2"), "/hostile.tar")


@pytest.mark.parametrize("trick", ["nested-indexes", "diff-id-of-another-image"])
async def test_hostile_image_is_not_checked_and_keeps_no_other_from_healing(running: Node, trick: str) -> None:
    layer, nested = (BASE, 21) if trick == "nested-indexes" else (mirror.tarball({"base": b"other"}), 0)
    import_image(running, layer, mirror.sha256(gzip.decompress(BASE)), nested=nested)
    running.container(PAUSE, "sandbox", runs=True)
    before = running.store.snapshots
    # A layer needs no second check if its own image has been verified first.
    assert await running.findings(SCAN_S) in [[findings.IMAGE_NOT_CHECKED.id], *([] if nested else [[]])]
    assert (running.store.snapshots, running.events, await Image(running.pause).diff(running.host)) == (before, [], ())
    running.container(APP)
    for file in running.copies("base"):
        damage(file, "empty")
    await running.findings()
    assert {file.read_bytes() for file in running.copies("base")} == {BINARY}


async def test_containerd_does_not_start_with_an_empty_database_while_containers_run(running: Node) -> None:
    Disks(running.host.root).remember("cp1", DataDirectory("containerd", running.store.home, ("containerd",)))
    id = running.container(APP, runs=True)
    assert wait("containerd", running.host.root, 0) == 0
    running.host.path(running.store.records_file).unlink()
    assert wait("containerd", running.host.root, 0) == WAITING
    shutil.rmtree(running.host.path(f"/proc/{int(id[:4], 16)}"))
    assert wait("containerd", running.host.root, 0) == 0
