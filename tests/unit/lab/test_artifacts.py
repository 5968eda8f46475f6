"""Choose a source of binaries and verify downloads, against a local web server with the official sites' layout."""

import functools
import hashlib
import http.server
import io
import re
import tarfile
import threading
import zipfile
from collections.abc import Iterator
from compression import zstd
from pathlib import Path

import pytest

from tests.lab import artifacts, conda, download
from tests.lab.shell import LabError

VERSION = "v1.99.1"
KUBEADM = b"#!/bin/sh\necho registry.k8s.io/etcd:3.9.1-0 registry.k8s.io/coredns/coredns:v1.20.3\n"


def tar_of(files: dict[str, bytes], compression: str = "") -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode=f"w:{compression}") as tar:  # type: ignore[call-overload]
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            tar.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def publish(path: Path, content: bytes) -> str:
    """Write a file and its .sha256; return the digest."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    digest = hashlib.sha256(content).hexdigest()
    path.with_name(f"{path.name}.sha256").write_text(digest)
    return digest


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The directory that is served as dl.k8s.io, GitHub and conda-forge."""
    root = tmp_path / "site"
    root.mkdir()
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=str(root))
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        for module, name in ((artifacts, "DOWNLOADS"), (artifacts, "GITHUB"), (conda, "CHANNEL")):
            monkeypatch.setattr(module, name, f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("KUBEFORT_LAB_CACHE", str(tmp_path / "cache"))
        monkeypatch.delenv("KUBEFORT_LAB_SOURCE", raising=False)
        yield root
        server.shutdown()


@pytest.fixture
def official(site: Path) -> Path:
    """Publish VERSION as the Kubernetes, etcd and CoreDNS projects do."""
    publish(site / f"release/{artifacts.CURRENT}/bin/linux/amd64/kubelet", b"")
    for name in artifacts.KUBERNETES:
        publish(site / f"release/{VERSION}/bin/linux/amd64/{name}", KUBEADM if name == "kubeadm" else name.encode())
    etcd = site / "etcd-io/etcd/releases/download/v3.9.1/etcd-v3.9.1-linux-amd64.tar.gz"
    files = {f"etcd-v3.9.1-linux-amd64/{name}": b"3.9.1" for name in ("etcd", "etcdctl", "etcdutl", "README.md")}
    digest = publish(etcd, tar_of(files, "gz"))
    etcd.with_name("SHA256SUMS").write_text(f"{'0' * 64}  etcd-v3.9.1-linux-arm64.tar.gz\n{digest}  {etcd.name}\n")
    coredns = site / "coredns/coredns/releases/download/v1.20.3/coredns_1.20.3_linux_amd64.tgz"
    publish(coredns, tar_of({"coredns": b"1.20.3"}, "gz"))
    return site


@pytest.mark.usefixtures("official")
def test_official_downloads_serve_any_version_on_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(artifacts.SOURCE_VARIABLE, "official")
    directory = artifacts.fetch_binaries(VERSION)
    assert {path.name for path in directory.iterdir()} == {
        *artifacts.KUBERNETES,
        "etcd",
        "etcdctl",
        "etcdutl",
        "coredns",
    }
    assert ((directory / "etcd").read_text(), (directory / "coredns").read_text()) == ("3.9.1", "1.20.3")
    assert artifacts.every_minor()[-2:] == artifacts.OFFICIAL_ONLY


def test_a_tampered_download_is_an_error_and_is_not_cached(official: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(artifacts.SOURCE_VARIABLE, "official")
    kubelet = official / f"release/{VERSION}/bin/linux/amd64/kubelet"
    kubelet.write_bytes(b"tampered")
    with pytest.raises(download.ChecksumMismatch):
        artifacts.fetch_binaries(VERSION)
    kubelet.write_bytes(b"kubelet")
    assert (artifacts.fetch_binaries(VERSION) / "kubelet").read_bytes() == b"kubelet"


@pytest.mark.usefixtures("official")
def test_only_packages_are_used_although_the_official_downloads_are_reachable() -> None:
    assert artifacts.source() == "packages"
    assert [artifacts.minor(each) for each in artifacts.every_minor()] == [*range(29, 35)]
    assert (artifacts.every_minor()[0], artifacts.every_minor()[-1]) == (artifacts.OLDEST, artifacts.CURRENT)
    with pytest.raises(LabError, match=re.escape(artifacts.CURRENT)):
        artifacts.fetch_binaries(VERSION)


@pytest.mark.parametrize("filename", ["tool-1-0.conda", "tool-1-0.tar.bz2"])
def test_conda_packages_are_unpacked_only_with_the_pinned_digest(filename: str, site: Path, tmp_path: Path) -> None:
    files = {"bin/tool": b"binary", "info/index.json": b"{}"}
    zipped = io.BytesIO()
    with zipfile.ZipFile(zipped, "w") as archive:
        archive.writestr("info-tool-1-0.tar.zst", zstd.compress(tar_of({})))
        archive.writestr("pkg-tool-1-0.tar.zst", zstd.compress(tar_of(files)))
    content = zipped.getvalue() if filename.endswith(".conda") else tar_of(files, "bz2")
    digest = publish(site / "linux-64" / filename, content)
    target = tmp_path / "target"
    with pytest.raises(download.ChecksumMismatch):
        conda.unpack(conda.Package(filename, "0" * 64), target)
    assert not target.exists()
    conda.unpack(conda.Package(filename, digest), target)
    assert [path for path in target.rglob("*") if path.is_file()] == [target / "bin/tool"]
    assert (target / "bin/tool").stat().st_mode & 0o111
