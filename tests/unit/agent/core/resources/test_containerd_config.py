"""Share the configuration files of containerd and crictl with the host's owner. No real containerd runs here."""

import dataclasses
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from kubefort.errors import InvalidInput, Unavailable
from kubefort.system import files
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.containerd_config import ContainerdConfig, CrictlConfig
from kubefort_agent.core.resources.containerd_merge import ContainerdRequirements, MirrorLogin
from kubefort_agent.features.preflight.containerd import other_networks
from kubefort_agent.system import Host, facts
from kubefort_agent.system.runtimes.containerd_config import CONFIG, CRI, IMAGES, UNIT, locations

from tests.support.agent.binaries import FakeBinaries
from tests.support.agent.specs import make_spec

Place = Callable[[str, str], Path]

RESOURCE = ContainerdConfig(ContainerdRequirements("example.org/pause:1", systemd_cgroup=True))
OWN = f'# mine\nversion = 2\nroot = "/data"  # large\n\n[plugins."{CRI}"]\n  sandbox_image = "old"  # why\n'
KATA = f'\n[plugins."{CRI}".containerd.runtimes.kata]\n  runtime_type = "io.containerd.kata.v2"\n'


@pytest.fixture(autouse=True)
def _containerd(binaries: FakeBinaries) -> None:
    binaries.add("containerd", "containerd github.com/containerd/containerd v1.7.24 abc")


async def converge(host: Host, resource: Resource = RESOURCE) -> tuple[str, ...]:
    lines = await resource.diff(host)
    if lines:
        await resource.apply(host)
    assert await resource.diff(host) == ()
    return lines


async def undo(host: Host, resource: Resource = RESOURCE) -> None:
    for step in 2 * await resource.undo(host):
        await step.run(host)


def cri(host: Host) -> Any:
    return tomllib.loads(host.path(CONFIG).read_text())["plugins"][CRI]


def restarts(binaries: FakeBinaries) -> int:
    return binaries.calls("systemctl").count(["restart", UNIT])


async def test_later_edits_of_the_owner_are_no_drift_and_outlast_a_reset(host: Host, place: Place) -> None:
    file = place(CONFIG, OWN)
    await converge(host)
    file.write_text(file.read_text().replace("/data", "/data2") + KATA)
    assert await converge(host) == ()
    await converge(host, ContainerdConfig(dataclasses.replace(RESOURCE.needs, sandbox_image="example.org/pause:2")))
    assert cri(host)["sandbox_image"] == "example.org/pause:2"
    await undo(host)
    assert tomllib.loads(file.read_text()) == tomllib.loads(OWN.replace("/data", "/data2") + KATA)
    assert all(comment in file.read_text() for comment in ("# mine", "# large", "# why"))


async def test_reset_leaves_a_working_file_if_the_owner_built_on_kubeforts_keys(host: Host, place: Place) -> None:
    place(CONFIG, 'disabled_plugins = ["cri"]\n')
    await converge(host)
    file = host.path(CONFIG)
    file.write_text(file.read_text().replace("SystemdCgroup = true", 'SystemdCgroup = true\nBinaryName = "crun"'))
    await undo(host)
    runc = {"runtime_type": "io.containerd.runc.v2", "options": {"BinaryName": "crun"}}
    assert tomllib.loads(file.read_text()) == {
        "version": 2,
        "disabled_plugins": [CRI],
        "plugins": {CRI: {"containerd": {"runtimes": {"runc": runc}}}},
    }


async def test_conversion_of_version_1_shows_no_password(host: Host, place: Place, binaries: FakeBinaries) -> None:
    binaries.add("containerd", "containerd github.com/containerd/containerd v2.1.0 abc")
    file = place(
        CONFIG, 'disabled_plugins = ["zfs"]\n[plugins.cri.registry.configs.a.auth]\npassword = "hunter2" # a\n'
    )
    assert "hunter2" not in str(await converge(host))
    file.write_text(file.read_text() + KATA)
    assert await converge(host) == ()
    await undo(host)
    left = tomllib.loads(file.read_text())
    assert (left["version"], left["disabled_plugins"]) == (2, ["io.containerd.snapshotter.v1.zfs"])
    assert cri(host)["registry"] == {"configs": {"a": {"auth": {"password": "hunter2"}}}}
    assert "# a" in file.read_text()


async def test_containerd_restarts_only_for_a_change(host: Host, place: Place, binaries: FakeBinaries) -> None:
    await host.systemd.start(UNIT)
    file = place(CONFIG, OWN)
    await converge(host)
    file.write_text(file.read_text().replace("SystemdCgroup = true", "SystemdCgroup = false"))
    (line,) = await converge(host)
    assert ("SystemdCgroup" in line, restarts(binaries)) == (True, 2)
    prepared = file.read_text().replace("imports", "# imports")
    await undo(host)
    file.write_text(prepared)
    assert (await converge(host), file.read_text(), restarts(binaries)) == ((), prepared, 2)


@pytest.mark.parametrize("writes", range(4))
async def test_crash_loses_neither_the_restart_nor_the_original(
    host: Host, place: Place, binaries: FakeBinaries, monkeypatch: pytest.MonkeyPatch, writes: int
) -> None:
    file = place(CONFIG, OWN)
    await converge(host)
    await host.systemd.start(UNIT)
    upgraded, write, left = (
        ContainerdConfig(ContainerdRequirements("example.org/pause:2", True)),
        files.write,
        [*range(writes)],
    )

    def write_then_die(path: Path, *arguments: Any, **options: Any) -> None:
        if path.is_relative_to(host.root):
            left.pop()
        write(path, *arguments, **options)
        if path == file:
            left.pop()

    with monkeypatch.context() as patch:
        patch.setattr(files, "write", write_then_die)
        with pytest.raises(IndexError):
            await upgraded.apply(host)
    await converge(host, upgraded)
    assert (cri(host)["sandbox_image"], restarts(binaries)) == ("example.org/pause:2", 1)
    await undo(host)
    assert file.read_text() == OWN


async def test_deleted_file_is_restored_with_the_owners_settings(host: Host, place: Place) -> None:
    file = place(CONFIG, OWN)
    file.chmod(0o600)
    await converge(host)
    written = file.read_text()
    file.unlink()
    await converge(host)
    assert (file.read_text(), file.stat().st_mode & 0o777) == (written, 0o600)


async def test_socket_is_still_known_while_the_file_is_invalid(host: Host, place: Place) -> None:
    file = place(CONFIG, OWN + '[grpc]\naddress = "/data/c.sock"\n')
    with pytest.raises(Unavailable):
        await RESOURCE.diff(host)
    resource = dataclasses.replace(RESOURCE, socket="/data/c.sock")
    await converge(host, resource)
    file.write_text("[half")
    with pytest.raises(InvalidInput):
        await resource.diff(host)
    assert locations(host.root).socket == "/data/c.sock"
    await undo(host)
    assert file.read_text() == "[half"


async def test_mirrors_added_later_take_the_place_of_config_path(host: Host, place: Place) -> None:
    file = place(CONFIG, OWN)
    await converge(host)
    file.write_text(f'{file.read_text()}\n[plugins."{CRI}".registry.mirrors."docker.io"]\nendpoint = ["https://m"]\n')
    await converge(host)
    assert cri(host)["registry"] == {"mirrors": {"docker.io": {"endpoint": ["https://m"]}}}


@pytest.mark.parametrize(
    ("listed", "used"), [("/a:/b", "/a"), ("/a:/etc/containerd/certs.d", "/etc/containerd/certs.d")]
)
async def test_registry_directory_is_one_that_containerd_reads(
    host: Host, place: Place, listed: str, used: str
) -> None:
    place(CONFIG, f'{OWN}registry.config_path = "{listed}"\n')
    assert (await facts.gather(host.root)).containerd_certs_dir == used


async def test_unused_drop_ins_are_not_activated(host: Host, place: Place) -> None:
    place("/etc/containerd/conf.d/old.toml", KATA)
    await converge(host)
    assert "imports" not in tomllib.loads(host.path(CONFIG).read_text())


@pytest.mark.parametrize(
    "text",
    [
        f'plugins = {{ "{CRI}" = {{ cni = {{ max_conf_num = 2 }} }} }}\n',
        f'plugins."{CRI}".cni.max_conf_num = 2\nplugins.other.x = 1\n',
        f'[plugins."{CRI}".cni]\nmax_conf_num = 2\n[debug]\n[plugins."{CRI}".containerd]\n[plugins."{CRI}"]\n',
        f'[plugins]\r\n  [plugins."{CRI}".cni]\r\n    max_conf_num = 2',
    ],
    ids=["inline", "dotted", "split", "crlf"],
)
async def test_any_layout_keeps_its_settings_and_comments(host: Host, place: Place, text: str) -> None:
    file = place(CONFIG, f"# mine\nversion = 2\n{text}")
    await converge(host)
    assert (cri(host)["cni"]["max_conf_num"], cri(host)["sandbox_image"]) == (2, "example.org/pause:1")
    assert file.read_text().startswith("# mine")


@pytest.mark.parametrize("text", [None, "# mine\ndebug: true", "runtime-endpoint: unix:///old\nimage-endpoint: x\n"])
async def test_crictl_keeps_the_owners_settings(host: Host, place: Place, text: str | None) -> None:
    resource = CrictlConfig("unix:///run/c.sock")
    file = host.path("/etc/crictl.yaml") if text is None else place("/etc/crictl.yaml", text)
    await converge(host, resource)
    assert "runtime-endpoint: unix:///run/c.sock\n" in file.read_text()
    assert file.read_text().startswith("# mine\ndebug: true\n") == ("mine" in (text or ""))
    await undo(host, resource)
    assert (file.read_text() if file.exists() else None) == text


async def test_cni_configuration_that_would_win_is_refused(host: Host, place: Place) -> None:
    spec = make_spec(stage="enrolled")
    place("/etc/cni/net.d/87-podman.conflist", "{}")
    assert await other_networks(host, spec) == []
    place("/etc/cni/net.d/10-calico.conflist", "{}")
    assert [(each.name, each.severity) for each in await other_networks(host, spec)] == [("CNIConfig", "error")]


MIRROR = ContainerdConfig(
    dataclasses.replace(RESOURCE.needs, mirror_logins=(MirrorLogin("m.example", "robot", "/password"),))
)


async def test_a_mirrors_password_stays_private_if_the_owner_has_typed_it_in(host: Host, place: Place) -> None:
    file, password = place(CONFIG, OWN), place("/password", "EXAMPLE-1")
    file.chmod(0o644)
    await converge(host, MIRROR)
    file.write_text(file.read_text().replace("EXAMPLE-1", "EXAMPLE-2"))
    await converge(host, MIRROR)
    password.write_text("EXAMPLE-2")
    await converge(host, MIRROR)
    assert ("EXAMPLE-2" in file.read_text(), file.stat().st_mode & 0o777) == (True, 0o600)
    await undo(host)
    assert ("EXAMPLE-2" in file.read_text(), file.stat().st_mode & 0o777) == (True, 0o600)


async def test_access_to_a_mirrors_password_is_taken_away_again(host: Host, place: Place) -> None:
    file = place(CONFIG, OWN)
    file.chmod(0o640)
    place("/password", "EXAMPLE-1")
    await converge(host, MIRROR)
    file.chmod(0o644)
    assert await converge(host, MIRROR) == (f"{CONFIG}: other users can access it",)
    assert file.stat().st_mode & 0o777 == 0o600
    await undo(host)
    assert (file.read_text(), file.stat().st_mode & 0o777) == (OWN, 0o640)


@pytest.mark.parametrize(
    ("version", "main", "is_loaded"),
    [
        ("2.3.9", "version = 3\n", True),
        ("2.3.9", None, True),
        ("2.4.4", "version = 3\n", True),
        ("2.5.0", "version = 3\n", True),
        ("2.3.9", "version = 3\nimports = []\n", False),
        ("2.3.8", "version = 3\n", False),
        ("2.4.3", "version = 3\n", False),
    ],
)
async def test_drop_ins_count_if_containerd_loads_them_by_default(
    host: Host, place: Place, binaries: FakeBinaries, *, version: str, main: str | None, is_loaded: bool
) -> None:
    binaries.add("containerd", f"containerd github.com/containerd/containerd v{version} abc")
    if main is not None:
        place(CONFIG, main)
    drop_in = place(
        "/etc/containerd/conf.d/mine.toml",
        'version = 3\n[grpc]\naddress = "/run/mine.sock"\n'
        f'[plugins."{IMAGES}"]\npinned_images.sandbox = "old"\nregistry.config_path = "/etc/mine"\n',
    )
    found = await facts.gather(host.root)
    assert (found.containerd_socket == "/run/mine.sock", found.containerd_certs_dir == "/etc/mine") == (is_loaded,) * 2
    await converge(host, ContainerdConfig(RESOURCE.needs, found.containerd_socket, found.containerd_certs_dir))
    sandbox = tomllib.loads(drop_in.read_text())["plugins"][IMAGES]["pinned_images"]["sandbox"]
    assert sandbox == ("example.org/pause:1" if is_loaded else "old")
