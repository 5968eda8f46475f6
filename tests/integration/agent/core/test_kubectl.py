"""The users' kubeconfig entries: added by kfctl, updated and removed by the agent."""

import pwd
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import yaml
from kubefort.config import kubectl
from kubefort.errors import KubefortError
from kubefort.kubeadm.documents import kubeconfig
from kubefort.system import files, paths
from kubefort_agent.core.resources.kubectl import ADMIN, KubectlConfig
from kubefort_agent.system import Host

from tests.support.agent.binaries import Failure, FakeBinaries


def render(cluster: str, server: str, ca: str, certificate: str, key: str) -> str:
    """Return a kubeconfig like admin.conf."""
    pem = {"ca": ca.encode(), "certificate": certificate.encode(), "key": key.encode()}
    return yaml.safe_dump(kubeconfig(cluster, server, "kubernetes-admin", **pem), sort_keys=False)


UID = 54321
RESOURCE = KubectlConfig("https://10.0.0.100:6443")
OTHER = render("kubernetes", "https://other:6443", "other CA", "other certificate", "other key")


@pytest.fixture
def binaries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeBinaries]:
    with FakeBinaries(tmp_path) as fakes:
        monkeypatch.setenv("PATH", str(fakes.directory))
        yield fakes


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(root=tmp_path / "root")


@pytest.fixture
def config(monkeypatch: pytest.MonkeyPatch, binaries: FakeBinaries) -> Iterator[Path]:
    """The path of alice's kubeconfig. She may use sudo."""
    binaries.add("sudo")
    with tempfile.TemporaryDirectory(dir="/tmp") as home:  # alice cannot enter pytest's directory
        shutil.chown(home, UID, UID)
        monkeypatch.setattr(pwd, "getpwnam", lambda _: SimpleNamespace(pw_uid=UID, pw_gid=UID, pw_dir=home))
        yield Path(home, ".kube/config")


def place(config: Path, text: str) -> None:
    files.write(config, text, 0o644, (UID, UID))
    shutil.chown(config.parent, UID, UID)


async def issue(host: Host, generation: str) -> Any:
    """Write admin.conf, let the agent follow, and return admin.conf."""
    text = render("kubernetes", "https://10.0.0.1:6443", *(f"{each} {generation}" for each in ("CA", "crt", "key")))
    files.write(host.path(ADMIN), text, 0o600)
    assert await RESOURCE.diff(host)
    await RESOURCE.apply(host)
    assert await RESOURCE.diff(host) == ()
    return yaml.safe_load(text)


async def add(host: Host) -> tuple[str, bool]:
    return await kubectl.add(host.path(kubectl.DIRECTORY), "alice")


async def reset(host: Host) -> None:
    for undo in await RESOURCE.undo(host):
        await undo.run(host)
    assert not host.path(kubectl.DIRECTORY).exists()


async def test_new_file_belongs_to_the_user_follows_a_rotation_and_goes_at_reset(host: Host, config: Path) -> None:
    await issue(host, "1")
    name, is_current = await add(host)
    assert (is_current, await add(host)) == (True, (name, True))
    admin = await issue(host, "2")
    assert yaml.safe_load(config.read_text()) == {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": name, "cluster": {**admin["clusters"][0]["cluster"], "server": RESOURCE.server}}],
        "contexts": [{"name": name, "context": {"cluster": name, "user": name}}],
        "users": [{"name": name, "user": admin["users"][0]["user"]}],
        "current-context": name,
    }
    found = [(each.stat().st_uid, each.stat().st_mode & 0o777) for each in (config, config.parent)]
    assert found == [(UID, 0o600), (UID, 0o700)]
    await reset(host)
    assert not config.parent.exists()


async def test_existing_file_keeps_its_entries_and_current_context(host: Host, config: Path) -> None:
    place(config, OTHER)
    await issue(host, "1")
    name, is_current = await add(host)
    found = yaml.safe_load(config.read_text())
    assert (is_current, [each["name"] for each in found["clusters"]]) == (False, ["kubernetes", name])
    found["contexts"][1]["context"]["namespace"] = "work"
    place(config, yaml.safe_dump(found))
    await issue(host, "2")
    assert yaml.safe_load(config.read_text())["contexts"] == found["contexts"]
    await reset(host)
    assert yaml.safe_load(config.read_text()) == yaml.safe_load(OTHER)


async def test_deleted_entry_stays_deleted(host: Host, config: Path) -> None:
    await issue(host, "1")
    await add(host)
    place(config, OTHER)
    await issue(host, "2")
    assert config.read_text() == OTHER


@pytest.mark.parametrize("text", ["token: [secret", "- secret", "kind: Secret", "clusters: secret"])
async def test_file_that_is_no_kubeconfig_is_kept_and_stops_nothing(host: Host, config: Path, text: str) -> None:
    place(config, text)
    await issue(host, "1")
    with pytest.raises(KubefortError) as raised:
        await add(host)
    assert "secret" not in str(raised.value)
    await issue(host, "2")
    await reset(host)
    assert config.read_text() == text


@pytest.mark.parametrize("is_directory", [True, False])
async def test_symlink_does_not_reach_the_files_of_root(host: Host, config: Path, is_directory: bool) -> None:
    victim = config.parents[1] / "root/config"
    files.write(victim, OTHER)
    if is_directory:
        config.parent.symlink_to(victim.parent)
    else:
        place(config, "")
        files.link(config, str(victim))
    await issue(host, "1")
    with pytest.raises(KubefortError):
        await add(host)
    assert (victim.read_text(), [*victim.parent.iterdir()]) == (OTHER, [victim])


async def test_link_to_admin_conf_is_not_followed(host: Host, config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    admin = config.parents[1] / "kubernetes/admin.conf"
    monkeypatch.setattr(paths, "KUBERNETES", admin.parent)
    place(admin, OTHER)
    place(config, "")
    files.link(config, str(admin))
    await issue(host, "1")
    with pytest.raises(KubefortError):
        await add(host)
    assert admin.read_text() == OTHER


async def test_former_administrator_gets_no_new_certificate(host: Host, config: Path, binaries: FakeBinaries) -> None:
    await issue(host, "1")
    await add(host)
    before = config.read_text()
    binaries.add("sudo", Failure())
    await issue(host, "2")
    assert config.read_text() == before
