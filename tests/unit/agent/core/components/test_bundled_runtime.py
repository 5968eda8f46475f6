"""The runtime from the bundle, through the real reconciler on a host in a temporary directory."""

import asyncio
import contextlib
import hashlib
import os
import shutil
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from kubefort.model.hosts.spec import Artifact, NodeSpec, SmokeTestSpec, Upgrade
from kubefort.model.hosts.status import RuntimeStatus
from kubefort.model.releases.runtimes import BINARIES, CNI_PLUGINS
from kubefort.model.settings.cluster import Cluster, ContainerRuntime, Proxy
from kubefort.system import files
from kubefort.system.paths import ARTIFACTS
from kubefort.system.process import CommandFailed
from kubefort_agent import desired
from kubefort_agent.core.components.smoke_tests import smoke_tests
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.image import Image
from kubefort_agent.core.resources.masquerade import Masquerade
from kubefort_agent.core.resources.module import Module
from kubefort_agent.core.resources.smoke_test import SmokeTest
from kubefort_agent.core.resources.swap import NoSwap
from kubefort_agent.core.resources.sysctl import Sysctl
from kubefort_agent.core.resources.undo import RemoveImage
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.health.runtime_versions import RuntimeWatcher
from kubefort_agent.features.preflight import apparmor_signals, in_force, runtime_parts
from kubefort_agent.system import Host
from kubefort_agent.system.facts import HostFacts
from kubefort_agent.system.host import CoordinatorSource
from kubefort_agent.system.runtimes.installations import InstalledParts

from tests.support.agent.binaries import Failure, FakeBinaries, Reply
from tests.support.agent.commands import Ctr
from tests.support.agent.processes import process
from tests.support.agent.reconciler import SPEC, Life, Wanted

Place = Callable[[str, str], Path]

OLD, NEW = "v1.35.6", "v1.36.2"
UNIT, CONFIG = "/etc/systemd/system/containerd.service", "/etc/containerd/config.toml"
PAUSE = Artifact("image", "pause", "d" * 64, 1, "registry.k8s.io/pause:3.10")


def bundle(containerd: str) -> tuple[Artifact, ...]:
    """Return a bundle whose files contain "NAME VERSION". An empty version gives a bundle without a runtime."""

    def file(kind: Any, name: str) -> Artifact:
        return Artifact(kind, name, hashlib.sha256(f"{name} {containerd}".encode()).hexdigest(), 1, version=containerd)

    runtime = [file("runtime", name) for names in BINARIES.values() for name in names]
    return (PAUSE, *runtime, *(file("cni", name) for name in CNI_PLUGINS)) if containerd else (PAUSE,)


def spec(generation: int = 1, source: Any = "auto", containerd: str = "1.7.24", version: str = OLD) -> NodeSpec:
    cluster = Cluster(version, container_runtime=ContainerRuntime(source))
    return msgspec.structs.replace(SPEC, generation=generation, cluster=cluster, artifacts=bundle(containerd))


def upgrade(generation: int, step: Any) -> NodeSpec:
    return msgspec.structs.replace(spec(generation), upgrade=Upgrade(NEW, bundle("2.1.4"), step))


RESET = msgspec.structs.replace(spec(99), stage="absent")


class Downloads(CoordinatorSource):
    def __init__(self, host: Host) -> None:
        self.directory, self.reachable = host.path(ARTIFACTS), True

    async def artifact(self, artifact: Artifact) -> Path:
        path = self.directory / artifact.sha256
        if not path.exists():
            if not self.reachable:
                return await super().artifact(artifact)
            files.write(path, f"{artifact.name} {artifact.version}")
        return path


class RuntimeOnly(Wanted):
    def resources(self, spec: NodeSpec, facts: HostFacts) -> tuple[Resource, ...]:
        others = (Image, Masquerade, Module, NoSwap, Sysctl)
        return tuple(each for each in desired.resources(spec, facts) if not isinstance(each, others))


@pytest.fixture
def life(host: Host) -> Life:
    host.source = Downloads(host)
    for directory in ("opt", "run", "usr/local/bin", "etc/systemd/system/multi-user.target.wants"):
        host.path(directory).mkdir(parents=True)
    return Life(host, RuntimeOnly())


@pytest.fixture
def install_packages(binaries: FakeBinaries, place: Place) -> Callable[..., None]:
    def install(version: str = "1.6.20") -> None:
        binaries.add("containerd", f"containerd github.com/containerd/containerd {version}~ds1")
        binaries.add("runc")
        place("/usr/lib/systemd/system/containerd.service", "[Service]")
        for name in CNI_PLUGINS:
            place(f"/usr/lib/cni/{name}", "the host's")

    return install


def linked(host: Host, name: str) -> str:
    path = host.resolve(Path("/usr/local/bin", name))
    return path.read_text() if path.exists() else ""


def restarts(binaries: FakeBinaries) -> int:
    return binaries.calls("systemctl").count(["restart", "containerd.service"])


def tree(host: Host) -> set[Path]:
    return {path for path in host.root.rglob("*") if not path.is_relative_to(host.path("/var/lib/kubefort"))}


async def test_bare_host_gets_the_runtime_and_a_reset_removes_it(life: Life, host: Host, place: Place) -> None:
    before = tree(host)
    assert await life.cycle(spec(containerd="2.1.4"))
    assert [linked(host, name) for name in ("containerd", "ctr", "runc")] == [
        "containerd 2.1.4",
        "ctr 2.1.4",
        "runc 2.1.4",
    ]
    assert host.path("/opt/cni/bin/bridge").read_text() == "bridge 2.1.4"
    assert "KillMode=process" in host.path(UNIT).read_text()
    assert "io.containerd.cri.v1.runtime" in host.path(CONFIG).read_text()
    place("/var/lib/containerd/io.containerd.runtime.v2.task/k8s.io/id/config.json", "{}")
    host.path("/opt/containerd/bin").mkdir(parents=True)
    assert await life.cycle(RESET)
    assert tree(host) == before


async def test_host_keeps_its_own_parts(life: Life, host: Host, binaries: FakeBinaries, install_packages: Any) -> None:
    install_packages()
    (binaries.directory / "runc").unlink()
    await host.systemd.start("containerd.service")
    assert await life.cycle(spec())
    assert (linked(host, "containerd"), linked(host, "runc")) == ("", "runc 1.7.24")
    assert not host.path(UNIT).exists()
    assert not host.path("/opt/cni/bin/bridge").exists()


async def test_packages_installed_later_are_reported_and_survive_a_reset(
    life: Life, host: Host, binaries: FakeBinaries, place: Place, install_packages: Any
) -> None:
    assert await life.cycle(spec())
    watch = RuntimeWatcher(Scope(host, life.report, lambda: life.specs.spec))
    await watch.check_and_report()
    assert (life.report.status().runtime, life.report.status().warnings) == (
        RuntimeStatus("", "1.7.24", bundled_runc="1.7.24"),
        (),
    )
    install_packages()
    await watch.check_and_report()
    assert life.report.status().runtime == RuntimeStatus("1.6.20", "1.7.24", bundled_runc="1.7.24")
    assert [each.name for each in life.report.status().warnings] == ["UnusedContainerd"]
    host.path("/usr/local/bin/containerd").unlink()
    life.start()
    assert await life.cycle()
    assert (linked(host, "containerd"), restarts(binaries)) == ("containerd 1.7.24", 1)
    data = place("/var/lib/containerd/io.containerd.metadata.v1.bolt/meta.db", "images of Docker")
    assert await life.cycle(RESET)
    state = await host.systemd.show("containerd.service")
    assert (data.exists(), host.path(UNIT).exists(), state.enabled, state.running) == (True, False, True, True)


@pytest.mark.parametrize("when", ["before", "after"])
async def test_reset_keeps_data_of_other_software(life: Life, place: Place, when: str) -> None:
    earlier = [place("/var/lib/containerd/old", "data")] if when == "before" else []
    assert await life.cycle(spec())
    (data,) = earlier or [place("/var/lib/containerd/io.containerd.runtime.v2.task/default/id/config.json", "{}")]
    assert await life.cycle(RESET)
    assert data.exists()


async def test_reset_keeps_images_of_another_namespace(
    life: Life, place: Place, binaries: FakeBinaries, ctr: Ctr
) -> None:
    assert await life.cycle(spec())
    data = place("/var/lib/containerd/io.containerd.content.v1.content/blobs/sha256/0", "layer")
    binaries.add("ctr", lambda argv: "default k8s.io" if "namespaces" in argv else ctr(argv))
    assert await life.cycle(RESET)
    assert data.exists()


async def test_reset_stops_only_leftover_shims_of_kubernetes(life: Life, host: Host) -> None:
    assert await life.cycle(spec())
    shims = {name: await asyncio.create_subprocess_exec("/bin/sleep", "600") for name in ("k8s.io", "moby")}
    for name, shim in shims.items():
        process(host.root, shim.pid, f"/opt/kubefort/bin/{NEW}/containerd-shim-runc-v2", "-namespace", name)
    assert await life.cycle(RESET)
    for shim in shims.values():
        with contextlib.suppress(ProcessLookupError):
            shim.terminate()
    assert [await shim.wait() for shim in shims.values()] == [-signal.SIGKILL, -signal.SIGTERM]


async def test_source_can_change_in_both_directions(
    life: Life, host: Host, binaries: FakeBinaries, place: Place, install_packages: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The host's containerd is an upstream installation, which uses the same paths as the bundle's."""
    install_packages()
    own = (binaries.directory / "containerd").rename(host.path("/usr/local/bin/containerd"))
    monkeypatch.setenv("PATH", os.pathsep.join((str(own.parent), str(binaries.directory))))
    unit, content = place(UNIT, "the host's"), own.read_text()
    await host.systemd.start("containerd.service")
    assert await life.cycle(spec(1))
    assert await life.cycle(spec(2, "bundle", "2.1.4"))
    assert (linked(host, "containerd"), restarts(binaries)) == ("containerd 2.1.4", 2)
    assert "bin_dirs" in host.path(CONFIG).read_text()
    assert await life.cycle(spec(3, "host", "2.1.4"))
    assert (own.read_text(), unit.read_text(), restarts(binaries)) == (content, "the host's", 3)
    assert "bin_dirs" not in host.path(CONFIG).read_text()
    assert await life.cycle(spec(4, "auto", "2.1.4"))
    assert (own.is_symlink(), restarts(binaries)) == (False, 3)
    assert ["stop", "containerd.service"] not in binaries.calls("systemctl")


@pytest.mark.parametrize("later", [spec(2, "host"), spec(2, containerd="")])
async def test_only_runtime_is_never_removed(life: Life, host: Host, later: NodeSpec) -> None:
    assert await life.cycle(spec())
    assert not await life.cycle(later)
    assert (linked(host, "containerd"), host.path(UNIT).exists()) == ("containerd 1.7.24", True)


async def test_upgrade_and_rollback_need_no_coordinator_after_the_download(
    life: Life, host: Host, binaries: FakeBinaries
) -> None:
    assert isinstance(host.source, Downloads)
    assert await life.cycle(spec())
    steps = (("artifacts", "1.7.24", 1), ("node", "2.1.4", 2), ("artifacts", "1.7.24", 3))
    for generation, (step, version, count) in enumerate(steps, 2):
        assert await life.cycle(upgrade(generation, step))
        assert (linked(host, "containerd"), restarts(binaries)) == (f"containerd {version}", count)
        assert host.path("/opt/cni/bin/bridge").read_text() == f"bridge {version}"
        assert ("bin_dirs" in host.path(CONFIG).read_text()) == (version == "2.1.4")
        host.source.reachable = False


async def test_plugins_of_others_are_never_replaced_or_removed(life: Life, host: Host, place: Place) -> None:
    same = place("/opt/cni/bin/loopback", "loopback 1.7.24")
    assert await life.cycle(spec())
    calico = place("/opt/cni/bin/portmap", "from Calico")
    assert await life.cycle(upgrade(2, "node"))
    assert host.path("/opt/cni/bin/bridge").read_text() == "bridge 2.1.4"
    assert await life.cycle(RESET)
    found = {path: path.read_text() for path in host.path("/opt/cni/bin").iterdir()}
    assert found == {same: "loopback 1.7.24", calico: "from Calico"}


@pytest.mark.parametrize(("own", "tried"), [({"containerd", "runc"}, []), ({"containerd"}, ["runc"])])
def test_only_the_parts_that_the_host_will_use_are_tried(own: set[Any], tried: list[str]) -> None:
    new = tuple(each for each in bundle("2.1.4") if each.kind == "runtime")
    wanted = msgspec.structs.replace(spec(), smoke_test=SmokeTestSpec("1", new))
    found = smoke_tests(wanted, HostFacts(runtime=InstalledParts(frozenset(own))))
    assert [each.artifact.name for each in found if isinstance(each, SmokeTest)] == tried


async def failed(host: Host, wanted: NodeSpec) -> list[tuple[str, str]]:
    return [(each.name, each.severity) for check in runtime_parts.CHECKS.values() for each in await check(host, wanted)]


@pytest.mark.parametrize(
    ("own", "wanted", "errors"),
    [
        ("", spec(), []),
        ("", spec(containerd=""), ["ContainerRuntime", "CNI"]),
        ("", spec(source="host"), ["ContainerRuntime", "CNI"]),
        ("1.7.24", spec(source="bundle", containerd=""), ["ContainerRuntime"]),
        ("1.5.13", spec(version="v1.29.4"), ["ContainerdVersion"]),
        ("1.6.20", spec(version="v1.29.4"), []),
        ("2.1.4", spec(version="v1.29.4"), []),
        ("1.7.24", spec(version="v1.37.0"), []),
        ("1.7.24", spec(version="v1.38.0", containerd="2.1.4"), []),
        ("1.7.24", spec(version="v1.39.0", containerd="2.1.4"), ["ContainerdVersion"]),
        ("1.7.24", spec(version="v1.39.0", containerd="2.1.4", source="bundle"), []),
        ("", spec(version="v1.39.0"), ["ContainerdVersion"]),
    ],
)
async def test_preflight(host: Host, install_packages: Any, own: str, wanted: NodeSpec, errors: list[str]) -> None:
    if own:
        install_packages(own)
        await host.systemd.start("containerd.service")
    assert await failed(host, wanted) == [(name, "error") for name in errors]


async def test_preflight_of_an_upgrade_checks_the_target_bundle(life: Life, host: Host) -> None:
    assert await life.cycle(spec(version="v1.37.0"))
    assert await failed(host, spec(version="v1.39.0", containerd="2.1.4")) == []
    assert await failed(host, spec(version="v1.39.0")) == [("ContainerdVersion", "error")]
    assert await failed(host, spec(containerd="")) == [("ContainerRuntime", "error"), ("CNI", "error")]


async def test_containerd_without_a_unit_is_an_error(host: Host, install_packages: Any) -> None:
    install_packages()
    assert await failed(host, spec()) == [("ContainerRuntime", "error")]


async def test_unit_with_a_binary_outside_the_path_is_not_replaced(host: Host, place: Place) -> None:
    place(UNIT, "[Service]\nExecStart=/srv/containerd")
    assert await failed(host, spec()) == [("ContainerRuntime", "error")]


@pytest.mark.parametrize(
    ("path", "lines", "refused"),
    [
        (UNIT, "ExecStart=/usr/bin/containerd --root /data/containerd", True),
        (UNIT, "Environment=HTTPS_PROXY=http://proxy\nExecStart=/usr/bin/containerd", True),
        (UNIT, f"ExecStart=/usr/bin/containerd --config {CONFIG}", False),
        (f"{UNIT}.d/own.conf", "ExecStart=\nExecStart=/usr/bin/containerd", True),
        (f"{UNIT}.d/own.conf", "ExecStart=\nExecStart=containerd --root /data/containerd\nEnvironment=A=b", False),
    ],
)
async def test_bundle_never_drops_settings_of_the_unit(
    life: Life, host: Host, place: Place, install_packages: Any, path: str, lines: str, refused: bool
) -> None:
    install_packages()
    place(path, f"[Service]\n{lines}\n")
    before = tree(host)
    assert await failed(host, spec(source="bundle")) == [("ContainerRuntime", "error")] * refused
    assert await life.cycle(spec(source="bundle")) != refused
    assert (tree(host) == before) == refused


async def test_deleted_binaries_are_restored_and_the_data_stays(life: Life, host: Host, place: Place) -> None:
    assert await life.cycle(spec())
    data = place("/var/lib/containerd/io.containerd.metadata.v1.bolt/meta.db", "images")
    shutil.rmtree(host.path("/opt/kubefort/bin"))
    life.start()
    assert await life.cycle()
    assert (linked(host, "containerd"), data.exists()) == ("containerd 1.7.24", True)


async def test_reset_does_not_wait_for_a_containerd_that_never_started(
    host: Host, binaries: FakeBinaries, install_packages: Any
) -> None:
    binaries.add("ctr", Failure())
    await RemoveImage(PAUSE.ref).run(host)
    install_packages()
    with pytest.raises(CommandFailed):
        await RemoveImage(PAUSE.ref).run(host)


async def test_new_drop_in_is_loaded_before_the_restart(
    life: Life, binaries: FakeBinaries, install_packages: Any, host: Host
) -> None:
    install_packages()
    await host.systemd.start("containerd.service")
    assert await life.cycle(spec())
    earlier, cluster = len(binaries.calls("systemctl")), Cluster(OLD, proxy=Proxy(https_proxy="http://proxy"))
    assert await life.cycle(msgspec.structs.replace(spec(2), cluster=cluster))
    changes = [call[0] for call in binaries.calls("systemctl")[earlier:] if call[0] in ("daemon-reload", "restart")]
    assert changes == ["daemon-reload", "restart"]


@pytest.mark.parametrize(
    ("enforce", "label", "severities"),
    [
        ("1", "container_runtime_exec_t", []),
        ("1", "bin_t", ["error"]),
        ("0", "bin_t", ["warning"]),
        ("0", "", ["error"]),
    ],
)
async def test_selinux_needs_a_container_policy(
    host: Host, place: Place, binaries: FakeBinaries, enforce: str, label: str, severities: list[str]
) -> None:
    place("/sys/fs/selinux/enforce", enforce)
    binaries.add("matchpathcon", f"system_u:object_r:{label}:s0" if label else Failure(code=127))
    assert await failed(host, spec()) == [("SELinux", each) for each in severities]


async def test_missing_apparmor_parser_is_reported(host: Host, place: Place) -> None:
    place("/sys/module/apparmor/parameters/enabled", "Y\n")
    assert await failed(host, spec()) == [("AppArmor", "warning")]
    assert await failed(host, spec(containerd="1.6.2")) == [("AppArmor", "error")]
    place("/sbin/apparmor_parser", "")
    assert await failed(host, spec()) == []


async def test_an_old_containerd_is_no_error_while_the_bundle_is_unknown(
    host: Host, place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def old() -> str:
        return "1.6.2"

    monkeypatch.setattr("kubefort_agent.system.runtimes.installations.own_containerd_version", old)
    place("/sys/module/apparmor/parameters/enabled", "Y\n")
    (check,) = await runtime_parts.apparmor(host, spec(source="bundle", containerd=""))
    (early,) = await runtime_parts.apparmor(host, msgspec.structs.replace(spec(source="bundle"), artifacts=()))
    assert (check.severity, early.severity) == ("error", "warning")


@pytest.mark.parametrize(
    ("enabled", "restricted", "peer", "warned"),
    [("Y", "1", "", True), ("Y", "0", "", False), ("N", "1", "", False), ("Y", "1", "//&*", False)],
)
async def test_a_kernel_that_stacks_profiles_is_reported(
    host: Host, place: Place, enabled: str, restricted: str, peer: str, warned: bool
) -> None:
    place("/sys/module/apparmor/parameters/enabled", f"{enabled}\n")
    place("/sbin/apparmor_parser", "")
    place("/proc/sys/kernel/apparmor_restrict_unprivileged_unconfined", f"{restricted}\n")
    place(apparmor_signals.OWN_PROFILE, f"signal peer=cri-containerd.apparmor.d{peer},")
    assert await failed(host, spec()) == [("AppArmor", "warning")] * warned


@pytest.fixture
def _stacking(place: Place) -> None:
    place("/sys/module/apparmor/parameters/enabled", "Y\n")
    place("/sbin/apparmor_parser", "")
    place("/proc/sys/kernel/apparmor_restrict_unprivileged_unconfined", "1\n")


@pytest.mark.usefixtures("_stacking")
@pytest.mark.parametrize(
    ("lacking", "having"), [("2.0.14", "2.0.15"), ("2.3.7", "2.3.8"), ("2.4.2", "2.4.3"), ("2.2.10", "2.5.0")]
)
async def test_stacked_profiles_are_reported_only_if_containerd_lacks_the_rule(
    host: Host, lacking: str, having: str
) -> None:
    (check,) = await runtime_parts.apparmor(host, spec(containerd=lacking))
    assert lacking in check.message
    assert await runtime_parts.apparmor(host, spec(containerd=having)) == []


@pytest.mark.usefixtures("_stacking")
async def test_a_profile_from_before_the_upgrade_of_containerd_needs_a_reboot(
    host: Host, binaries: FakeBinaries
) -> None:
    def install(version: str) -> None:
        binaries.add("containerd", f"containerd v{version} abc")

    async def hints(version: str) -> list[str]:
        checks = await in_force.REPEATED["AppArmor"](host, spec(source="bundle", containerd=version))
        return [check.hint for check in checks]

    profile = host.path(f"{apparmor_signals.LOADED}/cri-containerd.apparmor.d.7")
    profile.mkdir(parents=True)
    os.utime(profile, (1, 1))
    for installed in ("2.3.7", "2.3.9"):  # before the upgrade, and after it
        install(installed)
        (hint,) = await hints("2.3.9")
        assert f"kfctl node reboot {SPEC.node.name}" in hint
    os.utime(profile)  # loaded again after a reboot
    assert await hints("2.3.9") == []
    os.utime(profile, (1, 1))
    install("2.3.10")
    assert await hints("2.3.10") == []


@pytest.mark.parametrize(
    ("reply", "version"),
    [("runc version 1.1.15+ds1", "1.1.15"), ("crun version 1.14.1", ""), (Failure(), "")],
)
async def test_the_hosts_own_runc_is_reported(
    host: Host, life: Life, binaries: FakeBinaries, reply: Reply, version: str
) -> None:
    binaries.add("runc", reply)
    await RuntimeWatcher(Scope(host, life.report, lambda: None)).check_and_report()
    assert life.report.status().runtime == RuntimeStatus(own_runc=version)


@pytest.mark.parametrize(
    ("profile", "version", "source", "severities"),
    [
        ("runc", "1.7.12", "auto", ["warning"]),
        ("runc", "1.7.16", "auto", []),
        ("runc", "1.7.12", "bundle", []),
        ("crun", "1.7.12", "auto", []),
    ],
)
async def test_a_containerd_that_denies_signals_from_a_confined_runc_is_reported(
    host: Host, monkeypatch: pytest.MonkeyPatch, profile: str, version: str, source: str, severities: list[str]
) -> None:
    async def own_version() -> str:
        return version

    monkeypatch.setattr("kubefort_agent.system.runtimes.installations.own_containerd_version", own_version)
    contents = {
        "/usr/lib/systemd/system/containerd.service": "",
        "/sys/module/apparmor/parameters/enabled": "Y\n",
        "/sbin/apparmor_parser": "",
        "/sys/kernel/security/apparmor/profiles": f"man_groff (enforce)\n{profile} (unconfined)\n",
    }
    for path, text in contents.items():
        host.path(path).parent.mkdir(parents=True, exist_ok=True)
        host.path(path).write_text(text)
    assert [check.severity for check in await runtime_parts.apparmor(host, spec(source=source))] == severities


async def test_profiles_that_cannot_be_read_are_no_finding(host: Host) -> None:
    for path, text in {"/sys/module/apparmor/parameters/enabled": "Y\n", "/sbin/apparmor_parser": ""}.items():
        host.path(path).parent.mkdir(parents=True, exist_ok=True)
        host.path(path).write_text(text)
    profiles = host.path("/sys/kernel/security/apparmor/profiles")
    profiles.parent.mkdir(parents=True)
    profiles.symlink_to("/proc/self/mem")  # a regular file that not even root can read from its start
    assert await runtime_parts.apparmor(host, spec()) == []
