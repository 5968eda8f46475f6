import hashlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from kubefort.errors import KubefortError
from kubefort.model.hosts.spec import Artifact
from kubefort.system.process import CommandFailed
from kubefort_agent.core.resources.binary import Binary
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.image import Image
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.system import Host
from kubefort_agent.system.runtimes.containerd import full_reference

from tests.support.agent.binaries import FakeBinaries
from tests.support.agent.commands import Ctr, FakeUnit, Systemctl
from tests.support.agent.processes import process

Place = Callable[[str, str], Path]


class Files:
    """A fake coordinator source that serves artifacts from a directory."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.asked = directory, 0

    async def artifact(self, artifact: Artifact) -> Path:
        self.asked += 1
        return self.directory / artifact.sha256

    def forget(self, artifact: Artifact) -> None:
        (self.directory / artifact.sha256).unlink()


def supply(host: Host, kind: Any, name: str, content: bytes, ref: str = "") -> Artifact:
    directory = host.root.parent / "source"
    directory.mkdir(exist_ok=True)
    digest = hashlib.sha256(content).hexdigest()
    (directory / digest).write_bytes(content)
    host.source = Files(directory)  # type: ignore[assignment]
    return Artifact(kind, name, digest, len(content), ref)


async def test_unit_restarts_when_its_configuration_changes(host: Host, binaries: FakeBinaries) -> None:
    unit = Unit("kubelet.service", "[Service]\nExecStart=/bin/true\n", restart_on=("one",))
    assert "kubelet.service: is inactive, expected active" in await unit.diff(host)
    await unit.apply(host)
    assert await unit.diff(host) == ()
    changed = Unit("kubelet.service", unit.content, restart_on=("two",))
    assert await changed.diff(host) == ("kubelet.service: was started with an older configuration",)
    await changed.apply(host)
    assert await changed.diff(host) == ()
    assert [call for call in binaries.calls("systemctl") if call[0] == "restart"] == [
        ["restart", "kubelet.service"]
    ] * 2


async def test_a_stopped_unit_is_started_and_not_restarted(host: Host, binaries: FakeBinaries) -> None:
    unit = Unit("kubelet.service", "[Service]\n")
    await unit.apply(host)
    await host.systemd.stop("kubelet.service")
    await unit.apply(host)
    assert [call[0] for call in binaries.calls("systemctl")].count("restart") == 1
    assert [call[0] for call in binaries.calls("systemctl")].count("start") == 1


async def test_undo_stops_unit_and_removes_its_file(host: Host) -> None:
    unit = Unit("kubelet.service", "[Service]\n")
    undo = await unit.undo(host)
    await unit.apply(host)
    for step in undo:
        await step.run(host)
    assert not host.path("/etc/systemd/system/kubelet.service").exists()
    assert not (await host.systemd.show("kubelet.service")).running


async def test_undo_restores_operator_unit_and_is_idempotent(host: Host) -> None:
    """The undo runs twice if the agent is killed before it updates the ledger."""
    file = host.path("/etc/systemd/system/kubelet.service")
    file.parent.mkdir(parents=True)
    file.write_text("theirs")
    await host.systemd.enable("kubelet.service")
    unit = Unit("kubelet.service", "[Service]\n")
    undo = await unit.undo(host)
    await unit.apply(host)
    for step in (*undo, *undo):
        await step.run(host)
        assert file.read_text() == "theirs"
        assert (await host.systemd.show("kubelet.service")).enabled


async def test_undo_restores_state_of_packaged_unit(host: Host) -> None:
    await host.systemd.start("containerd.service")
    unit = Unit("containerd.service", "")
    undo = await unit.undo(host)
    await unit.apply(host)
    assert (await host.systemd.show("containerd.service")).enabled
    for step in undo:
        await step.run(host)
    state = await host.systemd.show("containerd.service")
    assert (state.running, state.enabled) == (True, False)


async def test_running_packaged_unit_is_not_restarted(host: Host, binaries: FakeBinaries) -> None:
    await host.systemd.start("docker.service")
    unit = Unit("docker.service", "")
    await unit.apply(host)
    assert await unit.diff(host) == ()
    assert "restart" not in [call[0] for call in binaries.calls("systemctl")]


async def test_missing_packaged_unit_is_an_error(host: Host) -> None:
    with pytest.raises(KubefortError, match=r"containerd\.service not found"):
        await Unit("containerd.service", "").apply(host)


async def test_one_call_shows_all_units(host: Host, binaries: FakeBinaries) -> None:
    names = ("a.service", "b.service")
    for name in (*names, *names):
        await host.systemd.show(name)
    asked = len(binaries.calls("systemctl"))
    host.systemd.clear_cache()
    for name in names:
        await host.systemd.show(name)
    assert len(binaries.calls("systemctl")) == asked + 1


async def test_an_image_is_imported_once_and_pinned(host: Host, binaries: FakeBinaries) -> None:
    image = Image(supply(host, "image", "pause", b"registry.k8s.io/pause:3.10", "registry.k8s.io/pause:3.10"))
    assert await image.diff(host) == ("image registry.k8s.io/pause:3.10: is missing",)
    await image.apply(host)
    assert await image.diff(host) == ()
    assert len(binaries.calls("sync")) == 1
    assert await image.undo(host) == ()


async def test_import_fails_if_archive_has_another_image(host: Host) -> None:
    image = Image(supply(host, "image", "pause", b"registry.k8s.io/other:1", "registry.k8s.io/pause:3.10"))
    with pytest.raises(KubefortError, match=r"pause:3\.10.*registry\.k8s\.io/other:1"):
        await image.apply(host)


async def test_undo_removes_imported_image(host: Host) -> None:
    image = Image(supply(host, "image", "pause", b"registry.k8s.io/pause:3.10", "registry.k8s.io/pause:3.10"))
    undo = await image.undo(host)
    await image.apply(host)
    for step in undo:
        await step.run(host)
    assert await host.containerd.images() == {}


async def test_undo_only_unpins_an_image_that_the_host_had_before(host: Host, ctr: Ctr) -> None:
    ref = "registry.k8s.io/kube-proxy:v1.36.2"
    ctr.images[ref] = []
    image = Image(supply(host, "image", "kube-proxy", ref.encode(), ref))
    undo = await image.undo(host)
    await image.apply(host)
    assert await host.containerd.is_pinned(ref)
    for step in undo:
        await step.run(host)
    assert ref in await host.containerd.images()
    assert not await host.containerd.is_pinned(ref)


async def test_the_directory_of_a_version_goes_with_its_last_binary(host: Host) -> None:
    undo_steps = []
    for name in ("kubelet", "kube-proxy"):
        binary = Binary(supply(host, "binary", name, name.encode()), "v1.36.2")
        undo_steps.append(await binary.undo(host))
        await binary.apply(host)
    directory_exists = []
    for steps in undo_steps:
        for step in steps:
            await step.run(host)
        directory_exists.append(host.path("/opt/kubefort/bin/v1.36.2").exists())
    assert directory_exists == [True, False]


@pytest.mark.parametrize(
    ("short", "full"),
    [
        ("busybox", "docker.io/library/busybox:latest"),
        ("flannel/flannel:v1", "docker.io/flannel/flannel:v1"),
        ("registry.k8s.io/etcd:3.6.8-0", "registry.k8s.io/etcd:3.6.8-0"),
        ("localhost/x", "localhost/x:latest"),
        ("host:5000/x:1", "host:5000/x:1"),
    ],
)
def test_full_reference_adds_default_registry_and_tag(short: str, full: str) -> None:
    assert full_reference(short) == full


async def test_a_binary_is_installed_by_version_and_linked(host: Host) -> None:
    binary = Binary(supply(host, "binary", "kubelet", b"#!/bin/true"), "v1.36.2")
    await binary.apply(host)
    await binary.link.apply(host)
    assert await binary.diff(host) == ()
    assert host.path("/opt/kubefort/bin/v1.36.2/kubelet").stat().st_mode & 0o777 == 0o755
    assert host.path("/usr/local/bin/kubelet").readlink() == Path("/opt/kubefort/bin/v1.36.2/kubelet")


@pytest.mark.parametrize(("name", "stays"), [("kubelet", True), ("kubectl", False)])
async def test_artifact_stays_cached_except_for_tools(host: Host, name: str, stays: bool) -> None:
    binary = Binary(supply(host, "binary", name, b"#!/bin/true"), "v1.36.2")
    await binary.apply(host)
    assert (host.root.parent / "source" / binary.artifact.sha256).exists() == stays


@pytest.mark.parametrize(
    ("name", "links", "is_copy"), [("kubectl", True, 0), ("kubectl", False, 1), ("kubelet", True, 1)]
)
async def test_tool_is_not_written_again_on_the_same_file_system(
    host: Host, monkeypatch: pytest.MonkeyPatch, name: str, links: bool, is_copy: int
) -> None:
    def refuse(*arguments: object) -> None:
        raise OSError(18, "Invalid cross-device link")

    binary = Binary(supply(host, "binary", name, b"#!/bin/true"), "v1.36.2")
    downloaded = (host.root.parent / "source" / binary.artifact.sha256).stat().st_ino
    if not links:
        monkeypatch.setattr("os.link", refuse)
    await binary.apply(host)
    assert await binary.diff(host) == ()
    (installed,) = host.path(binary.path).parent.iterdir()
    assert (installed.stat().st_ino != downloaded, installed.stat().st_nlink) == (is_copy, 1)


@pytest.mark.parametrize(("text", "is_loaded", "reloads"), [("", True, 0), ("", False, 1), ("[Service]", True, 1)])
async def test_only_a_loaded_empty_drop_in_needs_no_reload(
    host: Host, binaries: FakeBinaries, systemctl: Systemctl, place: Place, text: str, is_loaded: bool, reloads: int
) -> None:
    path = "/etc/systemd/system/kubelet.service.d/10-kubeadm.conf"
    await Unit("kubelet.service", "[Service]\n", restart_on=("one",)).apply(host)
    place(path, text)
    systemctl.drop_ins = ["/usr/lib/other.conf", path] if is_loaded else []
    earlier = len(binaries.calls("systemctl"))
    await Unit("kubelet.service", "[Service]\n", restart_on=("two",)).apply(host)
    commands = [call[0] for call in binaries.calls("systemctl")[earlier:]]
    assert (commands.count("daemon-reload"), commands.count("restart")) == (reloads, 1)


async def test_failed_install_leaves_no_partial_binary(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*arguments: object) -> None:
        raise OSError(28, "No space left on device")

    binary = Binary(supply(host, "binary", "kubelet", b"#!/bin/true"), "v1.36.2")
    monkeypatch.setattr("shutil.copyfileobj", full)
    with pytest.raises(OSError, match="No space left"):
        await binary.apply(host)
    assert list(host.path("/opt/kubefort/bin/v1.36.2").iterdir()) == []


async def test_corrupt_binary_is_detected(host: Host) -> None:
    binary = Binary(supply(host, "binary", "kubelet", b"#!/bin/true"), "v1.36.2")
    await binary.apply(host)
    assert await binary.diff(host) == ()
    host.path("/opt/kubefort/bin/v1.36.2/kubelet").write_bytes(b"")
    assert "sha256 is" in (await binary.diff(host))[0]


async def test_repairing_a_file_restarts_the_unit_that_reads_it(host: Host, binaries: FakeBinaries) -> None:
    config = File(Path("/var/lib/kubelet/config.yaml"), b"ours", unit="kubelet.service")
    unit = Unit("kubelet.service", "[Service]\n", restart_on=("ours",))
    await config.apply(host)
    await unit.apply(host)
    assert await unit.diff(host) == ()
    host.path(config.path).write_text("theirs")
    await config.apply(host)
    assert await unit.diff(host) == ("kubelet.service: was started with an older configuration",)
    await unit.apply(host)
    assert await unit.diff(host) == ()
    assert [call[0] for call in binaries.calls("systemctl")].count("restart") == 2


async def test_packaged_kubelet_is_overridden_and_restored(host: Host, binaries: FakeBinaries) -> None:
    await host.systemd.enable("kubelet.service")
    drop_in = File(Path("/etc/systemd/system/kubelet.service.d/10-kubeadm.conf"), b"", unit="kubelet.service")
    unit = Unit("kubelet.service", "[Service]\n")
    undo = [*await unit.undo(host), *await drop_in.undo(host)]
    await drop_in.apply(host)
    await unit.apply(host)
    assert host.path(drop_in.path).read_bytes() == b""
    for step in undo:
        await step.run(host)
    assert not host.path(drop_in.path.parent).exists()
    state = await host.systemd.show("kubelet.service")
    assert (state.running, state.enabled) == (False, True)


async def test_a_masked_unit_is_unmasked(host: Host, binaries: FakeBinaries, systemctl: Systemctl) -> None:
    unit = Unit("containerd.service", "")
    await host.systemd.start("containerd.service")
    await unit.apply(host)
    systemctl.units["containerd.service"] = FakeUnit("inactive", "masked")
    host.systemd.clear_cache()
    assert "containerd.service: is masked, expected enabled" in await unit.diff(host)
    await unit.apply(host)
    assert ["unmask", "--quiet", "containerd.service"] in binaries.calls("systemctl")
    assert await unit.diff(host) == ()


def shows(binaries: FakeBinaries) -> int:
    return [call[0] for call in binaries.calls("systemctl")].count("show")


async def test_systemd_is_queried_only_if_change_token_differs(
    host: Host, binaries: FakeBinaries, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 600.0
    monkeypatch.setattr("time.monotonic", lambda: now)
    unit = Unit("kubelet.service", "[Service]\n")
    await unit.apply(host)
    link = host.path("/run/systemd/units/invocation:kubelet.service")
    link.parent.mkdir(parents=True)
    link.symlink_to("aaaa")
    assert await unit.diff(host) == ()
    asked = shows(binaries)

    async def queries_systemd() -> bool:
        nonlocal asked
        before = asked
        host.systemd.clear_cache()
        await unit.diff(host)
        asked = shows(binaries)
        return asked > before

    assert not await queries_systemd()
    link.unlink()
    link.symlink_to("bbbb")
    assert await queries_systemd()
    wants = host.path("/etc/systemd/system/multi-user.target.wants/kubelet.service")
    wants.parent.mkdir()
    wants.symlink_to("../kubelet.service")
    assert await queries_systemd()
    assert not await queries_systemd()
    host.path("/etc/systemd/system/kubelet.service.d").mkdir()
    assert await queries_systemd()
    now += 600
    assert await queries_systemd()
    link.unlink()
    assert await queries_systemd()
    assert await queries_systemd()


@pytest.mark.parametrize(
    ("name", "size", "uptime", "found"),
    [("kubeadm", 5, 10, False), ("kubeadm", 5, 70, True), ("kubeadm", 6, 10, True), ("kubelet", 5, 10, True)],
)
async def test_only_tools_of_the_right_size_skip_hashing_during_boot(
    host: Host, place: Callable[[str, str], Path], name: str, size: int, uptime: int, found: bool
) -> None:
    binary = Binary(Artifact("binary", name, "0" * 64, size), "v1.36.2")
    place(str(binary.path), "wrong")
    process(host.root, 1, "systemd")
    place("/proc/uptime", f"{uptime} 0")
    assert bool(await binary.diff(host)) == found


async def test_an_image_is_not_claimed_if_listing_the_images_timed_out(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def slow() -> None:
        raise CommandFailed(("ctr",), None, "", "")

    monkeypatch.setattr(host.containerd, "images", slow)
    with pytest.raises(CommandFailed):
        await Image(supply(host, "image", "pause", b"", "registry.k8s.io/pause:3.10")).undo(host)
