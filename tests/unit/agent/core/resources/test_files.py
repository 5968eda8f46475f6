import hashlib
from collections.abc import Callable
from pathlib import Path

import pytest
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.directory import Directory
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.link import Symlink
from kubefort_agent.core.resources.secret import REPLACED, Secret, held
from kubefort_agent.core.resources.static_pod import StaticPod
from kubefort_agent.system import Host

Place = Callable[[str, str], Path]


async def undone(host: Host, resource: Resource) -> None:
    """Apply the resource, check that it is in sync, and undo it."""
    undo = await resource.undo(host)
    await resource.apply(host)
    assert await resource.diff(host) == ()
    for step in undo:
        await step.run(host)


async def test_a_missing_file_is_written_with_its_mode(host: Host) -> None:
    file = File(Path("/etc/x/y"), b"hello\n", 0o640)
    assert await file.diff(host) == ("/etc/x/y: is missing",)
    await file.apply(host)
    assert await file.diff(host) == ()
    assert host.path("/etc/x/y").stat().st_mode & 0o777 == 0o640


async def test_file_diff_shows_changed_lines(host: Host, place: Place) -> None:
    place("/etc/x", "a\nold\n").chmod(0o664)
    diff = await File(Path("/etc/x"), b"a\nnew\n").diff(host)
    assert diff == ("/etc/x: -old", "/etc/x: +new", "/etc/x: mode is 0664, expected 0644")


async def test_private_file_diff_hides_content(host: Host, place: Place) -> None:
    place("/etc/x", "password").chmod(0o600)
    diff = await File(Path("/etc/x"), b"another", 0o600).diff(host)
    assert diff == ("/etc/x: content differs",)


async def test_undo_restores_previous_file(host: Host, place: Place) -> None:
    place("/etc/x", "theirs").chmod(0o600)
    await undone(host, File(Path("/etc/x"), b"ours"))
    assert host.path("/etc/x").read_text() == "theirs"
    assert host.path("/etc/x").stat().st_mode & 0o777 == 0o600


async def test_diff_hides_content_if_existing_file_is_private(host: Host, place: Place) -> None:
    place("/etc/containerd/config.toml", 'password = "sesame"').chmod(0o600)
    assert await File(Path("/etc/containerd/config.toml"), b"ours").diff(host) == (
        "/etc/containerd/config.toml: content differs",
        "/etc/containerd/config.toml: mode is 0600, expected 0644",
    )


async def test_undo_removes_a_created_file(host: Host) -> None:
    await undone(host, File(Path("/etc/x"), b"ours"))
    assert not host.path("/etc/x").exists()


async def test_undo_removes_only_a_created_directory(host: Host) -> None:
    host.path("/etc/theirs").mkdir()
    await undone(host, Directory(Path("/etc/theirs"), 0o700))
    assert host.path("/etc/theirs").is_dir()
    await undone(host, Directory(Path("/etc/ours"), 0o700))
    assert not host.path("/etc/ours").exists()


@pytest.mark.parametrize("before", ["nothing", "link", "file"])
async def test_undo_restores_what_a_link_replaced(host: Host, place: Place, before: str) -> None:
    path = host.path("/usr/local/bin/kubectl")
    path.parent.mkdir(parents=True)
    if before == "link":
        path.symlink_to("/theirs")
    elif before == "file":
        path.write_text("theirs")
    link = Symlink(Path("/usr/local/bin/kubectl"), "/opt/kubectl")
    assert len(await link.diff(host)) == 1
    await undone(host, link)
    assert path.is_symlink() == (before == "link")
    assert path.exists() == (before == "file")


async def test_static_pod_is_written_to_manifest_directory(host: Host) -> None:
    pod = StaticPod("etcd", b"kind: Pod\n", ())
    await pod.apply(host)
    assert host.path("/etc/kubernetes/manifests/etcd.yaml").read_bytes() == b"kind: Pod\n"
    assert await pod.diff(host) == ()


class OneSecret:
    def __init__(self) -> None:
        self.asked: list[str] = []

    async def secret(self, name: str) -> bytes:
        self.asked.append(name)
        return b"top secret"


async def test_secret_is_fetched_once_and_restored_from_cache(host: Host) -> None:
    source = OneSecret()
    host.source = source  # type: ignore[assignment]
    secret = Secret(Path("/etc/kubernetes/pki/sa.key"), "pki/sa.key")
    await secret.apply(host)
    host.path("/etc/kubernetes/pki/sa.key").write_text("changed")
    diff = await secret.diff(host)
    assert diff == ("/etc/kubernetes/pki/sa.key: content differs",)
    await secret.apply(host)
    assert host.path("/etc/kubernetes/pki/sa.key").read_bytes() == b"top secret"
    assert source.asked == ["pki/sa.key"]
    await undone(host, secret)
    assert not host.path("/var/lib/kubefort/secrets/pki/sa.key").exists()


async def test_a_replaced_secret_is_set_aside_and_can_be_sent_to_a_restored_coordinator(
    host: Host, place: Place
) -> None:
    host.source = OneSecret()  # type: ignore[assignment]
    place("/var/lib/kubefort/secrets/pki/sa.key", "the only copy")
    place("/etc/kubernetes/pki/sa.key", "rotated by hand")
    place("/var/lib/kubefort/other", "not a secret")
    secret = Secret(Path("/etc/kubernetes/pki/sa.key"), "pki/sa.key", sha256=hashlib.sha256(b"top secret").hexdigest())
    for _ in range(2):
        await secret.apply(host)
    kept = [(path.read_text(), path.stat().st_mode & 0o777) for path in host.path(REPLACED).glob("pki/*")]
    assert sorted(kept) == [("rotated by hand", 0o600), ("the only copy", 0o600)]
    earlier, current = held(host, ("pki/sa.key", "pki/ca.key", "../other"))
    assert (earlier[0], current) == ("pki/sa.key", ("pki/sa.key", b"top secret"))


async def test_undo_restores_existing_keys(host: Host, place: Place) -> None:
    """The CA key of an earlier cluster on this host may be the only copy."""
    host.source = OneSecret()  # type: ignore[assignment]
    place("/etc/kubernetes/pki/ca.key", "existing CA key")
    await undone(host, Secret(Path("/etc/kubernetes/pki/ca.key"), "pki/ca.key"))
    assert host.path("/etc/kubernetes/pki/ca.key").read_text() == "existing CA key"
