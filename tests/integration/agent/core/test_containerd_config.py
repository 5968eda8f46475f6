"""Add Kubefort's keys to hosts' configurations, and ask the real containerd 1.6, 1.7 and 2.1 for the result."""

import dataclasses
import os
from pathlib import Path

import msgspec
import pytest
from kubefort.config import loader
from kubefort.errors import InvalidInput
from kubefort.model.settings.cluster import Registry
from kubefort.model.settings.host_files import secret_name, with_sources
from kubefort_agent.core.components import host_files
from kubefort_agent.core.components.component import Context
from kubefort_agent.core.components.runtime import containerd_needs
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.containerd_config import ContainerdConfig
from kubefort_agent.core.resources.containerd_merge import ContainerdRequirements
from kubefort_agent.core.resources.plugin_links import PluginLinks
from kubefort_agent.core.resources.secret import CACHE_DIRECTORY, Secret
from kubefort_agent.features.health.containerd_settings import check_containerd
from kubefort_agent.features.preflight.containerd import configuration
from kubefort_agent.system import Host, facts
from kubefort_agent.system.runtimes.containerd_config import CERTS, CONFIG, CRI, IMAGES, RUNTIME

from tests.lab import archive
from tests.support.agent.binaries import FakeBinaries
from tests.support.agent.containerd import RealContainerd
from tests.support.agent.specs import make_cluster, make_spec
from tests.support.servers.images import TAG, push
from tests.support.servers.registry import KeyPair, docker_registry, token_registry

pytestmark = pytest.mark.e2e

CASES = {path.stem: path.read_text() for path in (Path(__file__).parents[3] / "data/containerd").glob("*.toml")}
PASSWORD = "EXAMPLE-NOT-A-SECRET"
DROP_IN = "/etc/containerd/conf.d/nvidia.toml"
NEEDS = ContainerdRequirements(
    "example.org/pause:1", systemd_cgroup=True, cni_bin_dir="/usr/lib/cni", oom_restricted=True
)
SPEC = make_spec()
NATIVE = f"""version = 2
[plugins."{CRI}".containerd]
snapshotter = "native"
[[plugins."io.containerd.transfer.v1.local".unpack_config]]
platform = "linux"
snapshotter = "native"
"""
"""A configuration that unpacks images on any file system."""


@pytest.fixture(params=[pytest.param("1.6", marks=pytest.mark.slow), "1.7", "2.1"])
def containerd(request: pytest.FixtureRequest, tmp_path: Path, binaries: FakeBinaries) -> RealContainerd:
    return RealContainerd(Host(tmp_path / "root"), binaries.directory, request.param)


def place(host: Host, path: str, text: str) -> Path:
    host.path(path).parent.mkdir(parents=True, exist_ok=True)
    host.path(path).write_text(text)
    return host.path(path)


async def converge(host: Host, needs: ContainerdRequirements = NEEDS) -> Resource:
    known = await facts.gather(host.root)
    resource = ContainerdConfig(needs, known.containerd_socket, known.containerd_certs_dir)
    lines = await resource.diff(host)
    assert PASSWORD not in str(lines)
    if lines:
        await resource.apply(host)
    assert await resource.diff(host) == ()
    return resource


async def undo(host: Host, resource: Resource) -> None:
    for step in await resource.undo(host):
        await step.run(host)


def check_keys(containerd: RealContainerd, *flags: str, runtimes: tuple[str, ...] = ("runc",)) -> None:
    assert containerd.dump(*flags)["cri"]["sandbox_image"] == NEEDS.sandbox_image
    with containerd.running(*flags) as cri:
        assert {
            name: (each["runtimeType"], each["options"]["SystemdCgroup"])
            for name, each in cri["containerd"]["runtimes"].items()
        } == dict.fromkeys(runtimes, ("io.containerd.runc.v2", True))
        assert "/usr/lib/cni" in (cri["cni"].get("binDirs") or [cri["cni"]["binDir"]])
        assert cri["restrictOOMScoreAdj"]


@pytest.mark.parametrize(
    ("text", "key", "kept"),
    [
        (CASES["own-root"], "root", "/data/containerd"),
        (CASES["nvidia"], "cri containerd default_runtime_name", "nvidia"),
        (CASES["old-plugins-cri"], "cri registry mirrors docker.io endpoint", ["https://mirror.example.org"]),
        (CASES["registry-password"], "cri registry configs registry.example.org auth password", PASSWORD),
        ('# Docker\ndisabled_plugins = ["cri"]\n\n#root = "/var/lib/containerd"\n', "cri registry config_path", CERTS),
        ('version = 2\n[grpc]\naddress = "/data/c.sock"', "grpc address", "/data/c.sock"),
        (
            f'version = 2\n[plugins."{CRI}"]\nsystemd_cgroup = true\nregistry.config_path = "/srv"\n',
            "cri registry config_path",
            "/srv",
        ),
        ("default", "cri snapshotter", "overlayfs"),
        ("package", "cri snapshotter", "overlayfs"),
        ("absent", "cri registry config_path", CERTS),
    ],
    ids=["root", "nvidia", "version-1", "password", "docker", "socket", "dotted", "default", "package", "absent"],
)
async def test_settings_are_kept_and_reset_restores_the_file(
    containerd: RealContainerd, text: str, key: str, kept: object
) -> None:
    host = containerd.host
    if text == "default":
        text = containerd.run("containerd", "config", "default")
    elif text == "package":
        text = (containerd.package / CONFIG[1:]).read_text()
    if text != "absent":
        place(host, CONFIG, text)
    assert await configuration(host, SPEC) == []
    await converge(host, containerd_needs(Context(SPEC, await facts.gather(host.root))))
    assert await check_containerd(SPEC, host.root) == ()
    resource = await converge(host)
    check_keys(containerd, runtimes=("runc", "nvidia") if "nvidia" in text else ("runc",))
    value = containerd.dump()
    for name in key.split():
        value = value[name]
    assert value == kept
    assert {line for line in text.splitlines() if line.startswith("#")} <= {*host.path(CONFIG).read_text().splitlines()}
    await undo(host, resource)
    assert (host.path(CONFIG).read_text() if host.path(CONFIG).exists() else "absent") == text


async def test_images_are_unpacked_for_the_owners_snapshotter(containerd: RealContainerd, tmp_path: Path) -> None:
    host = containerd.host
    place(host, CONFIG, CASES["snapshotter-zfs"])
    await converge(host)
    assert containerd.dump()["cri"]["snapshotter"] == "zfs"
    text = host.path(CONFIG).read_text().replace("zfs", "native")  # zfs needs a pool
    place(host, CONFIG, f'root = "/data/root"\n{text}\n[grpc]\naddress = "/data/c.sock"\n')
    image = tmp_path / "pause.tar"
    archive.write(archive.Image("example.org/pause:1", ["/pause"], {"pause": Path(__file__)}, {}), image)
    with containerd.running():
        await host.containerd.load(image, "example.org/pause:1")
        assert not await host.containerd.damaged("example.org/pause:1", host.root)
        listed = containerd.run("ctr", "-a", "/data/c.sock", "-n", "k8s.io", "snapshots", "--snapshotter=native", "ls")
    assert "Committed" in listed
    assert host.containerd.change_token(host.root) is not None


@pytest.mark.parametrize("case", ["absent", "default", "package", "off", "transfer", "verifier"])
async def test_pulls_are_synced_unless_the_owner_has_decided(containerd: RealContainerd, case: str) -> None:
    host, new = containerd.host, containerd.release >= "2"
    section = f'version = {3 if new else 2}\n[plugins."{IMAGES if new else CRI}"]\n'
    if case == "default":
        place(host, CONFIG, containerd.run("containerd", "config", "default"))
    elif case == "package":
        place(host, CONFIG, (containerd.package / CONFIG[1:]).read_text())
    elif case == "off":
        place(host, CONFIG, f"{section}image_pull_with_sync_fs = false\n")
    elif case == "transfer":
        place(host, CONFIG, f"{section}use_local_image_pull = false\n")
    elif case == "verifier":
        place(host, "/opt/containerd/image-verifier/bin/signatures", "")
    await converge(host)
    kept = case == "off" or (new and case in ("transfer", "verifier"))
    assert containerd.dump()["cri"].get("image_pull_with_sync_fs") == (
        None if containerd.release == "1.6" else not kept
    )


@pytest.mark.parametrize("main", ["absent", "package"])
async def test_runtime_in_a_drop_in_works_next_to_runc(containerd: RealContainerd, main: str) -> None:
    host = containerd.host
    if main == "package":
        place(host, CONFIG, (containerd.package / CONFIG[1:]).read_text())
    needs = containerd_needs(Context(SPEC, await facts.gather(host.root)))
    await converge(host, needs)
    assert await check_containerd(SPEC, host.root) == ()
    drop_in = place(host, DROP_IN, CASES["nvidia"])
    if containerd.release < "2":
        error, _ = await check_containerd(SPEC, host.root)
        assert (error.name, error.severity, DROP_IN in error.message) == ("ContainerdConfigIneffective", "error", True)
    await converge(host, needs)
    found = [(each.name, DROP_IN in each.message) for each in await check_containerd(SPEC, host.root)]
    assert all(each == ("ContainerdDropIn", True) for each in found)
    assert found or containerd.release >= "2"
    resource = await converge(host)
    check_keys(containerd, runtimes=("runc", "nvidia"))
    await undo(host, resource)
    assert drop_in.read_text() == CASES["nvidia"]


@pytest.mark.parametrize("containerd", ["1.7"], indirect=True)
@pytest.mark.parametrize("case", ["nvidia", "old-plugins-cri", "own-root"])
async def test_upgrade_to_containerd_2(containerd: RealContainerd, case: str) -> None:
    """Version 2 works before the agent has acted. containerd 2 ignores the CRI settings of version 1."""
    host = containerd.host
    file = place(host, CONFIG, CASES[case])
    resource = await converge(host)
    containerd.install("2.1")
    runtimes = ("runc", "nvidia") if case == "nvidia" else ("runc",)
    if case != "old-plugins-cri":
        check_keys(containerd, runtimes=runtimes)
    await converge(host)
    check_keys(containerd, runtimes=runtimes)
    await undo(host, resource)
    assert file.read_text() == CASES[case]


@pytest.mark.parametrize("containerd", ["1.7"], indirect=True)
@pytest.mark.parametrize("releases", [("1.7", "2.1", "1.7"), ("2.1", "1.7")], ids=["joined-on-1", "joined-on-2"])
async def test_bare_host_is_upgraded_and_rolled_back(containerd: RealContainerd, releases: tuple[str, ...]) -> None:
    host = containerd.host
    for release in releases:
        containerd.install(release)
        resource = await converge(host, dataclasses.replace(NEEDS, cni_bin_dir="/opt/cni/bin"))
        assert containerd.dump()["cri"]["sandbox_image"] == NEEDS.sandbox_image
        with containerd.running() as cri:
            assert cri["containerd"]["runtimes"]["runc"]["options"]["SystemdCgroup"]
            assert (cri["cni"].get("binDirs") or [cri["cni"]["binDir"]]) == ["/opt/cni/bin"]
    await undo(host, resource)
    assert not host.path(CONFIG).parent.exists()


@pytest.mark.parametrize("containerd", ["1.7"], indirect=True)
async def test_settings_of_containerd_2_are_not_lost_on_containerd_1(containerd: RealContainerd) -> None:
    place(containerd.host, CONFIG, CASES["nvidia"].replace("= 2", "= 3").replace(CRI, RUNTIME))
    assert [each.severity for each in await configuration(containerd.host, SPEC)] == ["error"]


@pytest.mark.parametrize("containerd", ["2.1"], indirect=True)
@pytest.mark.parametrize("main", [2, 3])
async def test_drop_in_of_another_version_works_and_is_named(containerd: RealContainerd, main: int) -> None:
    host, newer = containerd.host, CASES["nvidia"].replace("= 2", "= 3").replace(CRI, RUNTIME)
    place(host, CONFIG, f'version = {main}\nimports = ["conf.d/*.toml"]\n')
    place(host, DROP_IN, newer if main == 2 else CASES["nvidia"])
    (check,) = await configuration(host, SPEC)
    assert (check.severity, DROP_IN in check.message) == ("warning", True)
    await converge(host)
    check_keys(containerd, runtimes=("runc", "nvidia"))


async def test_unit_with_another_file_that_is_a_private_symlink(containerd: RealContainerd) -> None:
    host = containerd.host
    place(host, "/usr/lib/systemd/system/containerd.service", "[Service]\nExecStart=containerd\n")
    override = "[Service]\nExecStart=\nExecStart=containerd \\\n  --config /etc/own.toml -a=/run/own.sock\n"
    place(host, "/etc/systemd/system/containerd.service.d/own.conf", override)
    real = place(host, "/srv/real.toml", CASES["registry-password"])
    real.chmod(0o640)
    os.chown(real, 12, 34)
    host.path("/etc/own.toml").symlink_to("/srv/real.toml")
    assert (await facts.gather(host.root)).containerd_socket == "/run/own.sock"
    resource = await converge(host)
    check_keys(containerd, "--config", "/etc/own.toml", "-a", "/run/own.sock")
    await undo(host, resource)
    assert (host.path("/etc/own.toml").is_symlink(), host.path(CONFIG).exists()) == (True, False)
    assert (real.stat().st_mode & 0o777, real.stat().st_uid, real.stat().st_gid) == (0o640, 12, 34)
    assert real.read_text() == CASES["registry-password"]


@pytest.mark.parametrize(
    "text",
    [
        f"version = 2\npassword = {PASSWORD}\n",
        f'version = 2\noom_score = "{PASSWORD}"\n',
        'version = 2\nimports = ["missing.toml"]\n',
        f'version = 2\n[plugins."{CRI}".containerd]\ndefault_runtime_name = "missing"\n',
    ],
    ids=["syntax", "type", "import", "runtime"],
)
async def test_invalid_configuration_is_refused_and_not_quoted(containerd: RealContainerd, text: str) -> None:
    host = containerd.host
    file = place(host, CONFIG, text)
    (check,) = await configuration(host, SPEC)
    with pytest.raises(InvalidInput) as raised:
        await converge(host)
    assert (check.name, check.severity, file.read_text()) == ("ContainerdConfig", "error", text)
    assert PASSWORD not in f"{check} {raised.value} {raised.value.__context__}"


async def test_deprecated_mirrors_exclude_the_registries_of_the_cluster(containerd: RealContainerd) -> None:
    place(containerd.host, CONFIG, CASES["old-plugins-cri"].replace("//", f"//user:{PASSWORD}@"))
    spec = make_spec(msgspec.structs.replace(make_cluster(), registries={"quay.io": Registry()}))
    (check,) = await configuration(containerd.host, spec)
    assert check.severity == "error"
    assert f'# {CERTS}/docker.io/hosts.toml\n[host."https://mirror.example.org"]' in check.hint


async def test_pod_network_finds_its_own_and_the_distributions_plugins(containerd: RealContainerd) -> None:
    host = containerd.host
    place(host, CONFIG, f'version = 2\n[plugins."{CRI}".cni]\nbin_dir = "/srv/cni"\n')
    for path in ("/usr/lib/cni/loopback", "/usr/lib/cni/portmap", "/srv/cni/own", "/opt/cni/bin/portmap"):
        place(host, path, path)
    links = PluginLinks("/usr/lib/cni")
    steps = await links.undo(host)
    await converge(host, dataclasses.replace(NEEDS, cni_bin_dir="/opt/cni/bin", own_network=False, selinux=True))
    await links.apply(host)
    assert await links.diff(host) == ()
    place(host, "/opt/cni/bin/calico", "/opt/cni/bin/calico")
    with containerd.running() as cri:
        searched = cri["cni"].get("binDirs") or [cri["cni"]["binDir"]]
        assert cri["enableSelinux"]
    found = {
        each.name: host.resolve(Path(directory, each.name)).read_text()
        for directory in reversed(searched)
        for each in host.path(directory).iterdir()
    }
    assert {*found.values()} == {"/opt/cni/bin/calico", "/opt/cni/bin/portmap", "/srv/cni/own", "/usr/lib/cni/loopback"}
    for step in steps:
        await step.run(host)
    assert sorted(os.listdir(host.path("/opt/cni/bin"))) == ["calico", "portmap"]
    assert sorted(os.listdir(host.path("/usr/lib/cni"))) == ["loopback", "portmap"]


async def test_image_is_pulled_from_a_mirror_that_asks_for_a_token(containerd: RealContainerd, tmp_path: Path) -> None:
    containerd = RealContainerd(containerd.host, containerd.directory, containerd.release, loopback=True)
    host, stored, storage = containerd.host, "stored:" + "a" * 32, tmp_path / "storage"
    place(host, str(CACHE_DIRECTORY / secret_name(stored)), f"{PASSWORD}\n")
    config = place(host, CONFIG, NATIVE)
    with docker_registry(tmp_path, storage) as url:
        push(url, "hub/library/app")
    keys, login = KeyPair.generate(tmp_path), f"robot$puller:{PASSWORD}"
    with token_registry(tmp_path, storage, keys, login, "hub/library/app") as url:
        text = (Path(__file__).parents[3] / "data/cluster/token-mirror.cluster.yaml").read_text()
        file, _ = loader.parse(text.replace("127.0.0.1:5001", url.removeprefix("http://")).encode(), "cluster.yaml")
        cluster = msgspec.structs.replace(make_cluster(), registries=with_sources(file, lambda _: stored).registries)
        context = Context(make_spec(cluster), await facts.gather(host.root))
        for each in host_files.resources(context):
            if not isinstance(each, Secret):
                await each.apply(host)
        await converge(host, containerd_needs(context))
        assert containerd.release == "1.6" or containerd.dump()["cri"]["image_pull_with_sync_fs"]
        with containerd.running():
            containerd.pull(f"docker.io/library/app:{TAG}")
    has_password = PASSWORD in config.read_text()
    assert (has_password, config.stat().st_mode & 0o777) == (
        (False, 0o644) if containerd.release == "2.1" else (True, 0o600)
    )
    assert PASSWORD not in (containerd.directory / "containerd.log").read_text()
    await converge(host)
    assert (PASSWORD in config.read_text(), config.stat().st_mode & 0o777) == (False, 0o644)
    await undo(host, await converge(host, containerd_needs(context)))
    assert (config.read_text(), config.stat().st_mode & 0o777) == (NATIVE, 0o644)
