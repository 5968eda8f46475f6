"""What a pod can put into mount tables, layers and logs is no fault of the host (promise 11)."""

import gzip
import os
from compression import zstd
from pathlib import Path

import pytest
from kubefort.model.reports import crash_signatures
from kubefort.system import files
from kubefort.system.mounts import Mounts
from kubefort_agent.features.healing.layers import Comparer
from kubefort_agent.system import Host
from kubefort_agent.system.kubelet import manifests
from kubefort_agent.system.mounts import mounted_below
from kubefort_agent.system.pods import pod_networks
from kubefort_agent.system.runtimes import docker

from tests.support.servers.mirror import sha256, tarball


@pytest.mark.parametrize("name", [b"a\x1eb", b"a\rb", b"a\x0c#", b"\xff", "a\u2028b\xa0".encode()])
def test_any_byte_may_be_in_a_mount_table(tmp_path: Path, name: bytes) -> None:
    files.write(tmp_path / "proc/self/mountinfo", b"1 1 8:1 /%s /x rw\n2 1 8:2 / /my\\040disk rw\n" % name)
    files.write(tmp_path / "proc/self/mounts", b"/dev/sda /x/%s ext4 rw 0 0\n" % name)
    assert Mounts(tmp_path).holding("/my disk/etcd") == "/my disk"
    assert mounted_below(tmp_path, ("/x",)) == [f"/x/{os.fsdecode(name)}"]


@pytest.mark.parametrize(
    ("field", "name"),
    [(rb"a\134040", r"a\040"), (rb"\x41\n\000\N", r"\x41\n\000\N"), (b"\\\\\\040\xc3\xa4\\", "\\\\ \xe4\\")],
)
def test_only_octal_escapes_are_decoded(tmp_path: Path, field: bytes, name: str) -> None:
    files.write(tmp_path / "proc/self/mounts", b"/dev/sda /x/%s ext4 rw 0 0\n" % field)
    assert mounted_below(tmp_path, ("/x",)) == [f"/x/{name}"]


@pytest.mark.parametrize("content", [b"[" * 100_000, b'a: "\\Uffffffff"'], ids=["deep", "overflow"])
def test_malformed_host_file_has_no_settings(tmp_path: Path, content: bytes) -> None:
    for name in ("docker/daemon.json", "cni/net.d/a.conf", "kubernetes/manifests/etcd.yaml"):
        files.write(tmp_path / "etc" / name, content)
    found = docker.home(Host(tmp_path)), pod_networks.network(Host(tmp_path)), manifests.arguments(tmp_path, "etcd")
    assert found == (Path("/var/lib/docker"), None, None)


@pytest.mark.parametrize("later", ["a", ".wh.a", "a/.wh.b"])
async def test_file_that_its_own_layer_replaces_is_not_missing(tmp_path: Path, later: str) -> None:
    files.write(tmp_path / "layer/a", b"")
    files.write(tmp_path / "blob", tarball({"a/b": b"data", later: b""}))
    comparison = await Comparer().compare(tmp_path / "layer", tmp_path / "blob")
    assert (comparison.is_conclusive, comparison.difference) == (True, None)


async def test_archive_is_evidence_only_about_the_layer_with_its_diff_id(tmp_path: Path) -> None:
    files.write(tmp_path / "layer/a", b"real")
    files.write(tmp_path / "blob", blob := tarball({"a": b"fake"}))
    ids = (f"sha256:{sha256(each)}" for each in (b"another layer", gzip.decompress(blob)))
    other, own = [await Comparer().compare(tmp_path / "layer", tmp_path / "blob", diff_id=each) for each in ids]
    assert (other.is_conclusive, bool(own.difference)) == (False, True)


@pytest.mark.parametrize(("content", "is_damaged"), [(bytes(8192), False), (b"x" * 8192, True)], ids=["zeros", "code"])
async def test_zstd_layer_is_compared(tmp_path: Path, content: bytes, is_damaged: bool) -> None:
    files.write(tmp_path / "layer/a", bytes(8192), 0o755)
    files.write(tmp_path / "blob", zstd.compress(plain := gzip.decompress(tarball({"a": content}))))
    found = await Comparer().compare(tmp_path / "layer", tmp_path / "blob", diff_id=f"sha256:{sha256(plain)}")
    assert (found.is_conclusive, bool(found.difference)) == (True, is_damaged)


async def test_executable_of_zeros_in_an_unreadable_layer_is_damage_only_if_the_layer_has_shrunk(
    tmp_path: Path,
) -> None:
    comparer, layer = Comparer(), tmp_path / "layer"
    files.write(layer / "zeros", bytes(8192), 0o755)
    files.write(tmp_path / "blob", b"\x28\xb5\x2f\xfd" * 200)
    assert not (await comparer.compare(layer, tmp_path / "blob")).is_conclusive
    size = 512 * (layer / "zeros").stat().st_blocks
    assert [await comparer.has_lost_data(layer, each, certainly=True) for each in (size, 1 << 20)] == [False, True]


@pytest.mark.parametrize(
    ("component", "line"),
    [
        ("kubelet", 'E0103 1 pod_workers.go:1] "Error syncing pod" err="QUOTE" pod="shop/web"'),
        ("kubelet", '{"ts":1,"msg":"Error syncing pod","err":"QUOTE","pod":{"name":"web"}}'),
        ("kubelet", 'E0103 1 a.go:1] "Unhandled Error" err="container &Container{Command:[QUOTE]} start failed"'),
        ("containerd", 'time="1" level=error msg="StartContainer for a failed" error="QUOTE"'),
        ("etcd", '{"level":"warn","msg":"apply request took too long","request":"key:/registry/events/shop/QUOTE"}'),
    ],
)
def test_line_that_quotes_a_workload_explains_no_crash(component: str, line: str) -> None:
    lines = [line.replace("QUOTE", "checkpoint /var/lib/kubelet/config.json: no space left on device")]
    assert (crash_signatures.termination_log(component, lines), crash_signatures.errors(lines)) == ((), ())
