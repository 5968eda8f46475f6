from __future__ import annotations

import gzip
import hashlib
import http.server
import io
import json
import tarfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from kfctl.bundle import download
from kfctl.bundle.registry import Reference, RegistryClient
from kfctl.bundle.verify import verify
from kfctl.main import cli
from kubefort.errors import InvalidInput, Unavailable
from kubefort.model.releases.bundle import read_manifest

TOKEN = "let-me-read"


def sha(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def tarball(*names_and_contents: Any) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as tar:
        for name, content in zip(names_and_contents[::2], names_and_contents[1::2], strict=True):
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


class Site:
    """A file server and a registry that requires a token. `seen` lists the requested paths."""

    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}
        self.seen: list[str] = []
        self.broken: list[str] = []  # paths whose next response is truncated
        self.base = ""

    def publish(self, path: str, content: bytes) -> None:
        self.files[path] = content
        self.files[f"{path}.sha256"] = f"{sha(content)}  {path.rpartition('/')[2]}\n".encode()

    def image(self, repository: str, tag: str, layer: bytes) -> dict[str, Any]:
        """Publish an image for two architectures and return the amd64 manifest."""
        entries, manifests = [], {}
        for architecture in ("arm64", "amd64"):
            config = json.dumps({"architecture": architecture}).encode()
            packed = gzip.compress(layer + architecture.encode(), mtime=0)
            for blob in (config, packed):
                self.files[f"/v2/{repository}/blobs/sha256:{sha(blob)}"] = blob
            manifest = {
                "config": {"digest": f"sha256:{sha(config)}"},
                "layers": [{"digest": f"sha256:{sha(packed)}"}],
            }
            body = json.dumps(manifest).encode()
            self.files[f"/v2/{repository}/manifests/sha256:{sha(body)}"] = body
            platform = {"os": "linux", "architecture": architecture}
            entries.append({"digest": f"sha256:{sha(body)}", "platform": platform})
            manifests[architecture] = manifest
        self.files[f"/v2/{repository}/manifests/{tag}"] = json.dumps({"manifests": entries}).encode()
        return manifests["amd64"]


@pytest.fixture
def site() -> Iterator[Site]:
    here = Site()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path, _, query = self.path.partition("?")
            here.seen.append(path)
            body = here.files.get(path)
            if path == "/token":
                body = json.dumps({"token": TOKEN if "scope=pull" in query else ""}).encode()
            elif path.startswith("/v2/") and self.headers.get("Authorization") != f"Bearer {TOKEN}":
                self.send_response(401)
                challenge = f'Bearer realm="{here.base}/token",service="test",scope="pull"'
                self.send_header("WWW-Authenticate", challenge)
                self.end_headers()
                return
            self.send_response(200 if body is not None else 404)
            self.send_header("Content-Length", str(len(body or b"")))
            self.end_headers()
            if path in here.broken:
                here.broken.remove(path)
                body = (body or b"")[:1]
            self.wfile.write(body or b"")

        def log_message(self, *_: object) -> None:
            pass

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    here.base = f"http://127.0.0.1:{server.server_port}"
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02})
    thread.start()
    yield here
    server.shutdown()
    thread.join()
    server.server_close()


def test_image_is_saved_for_requested_architecture(site: Site, tmp_path: Path) -> None:
    manifest = site.image("pause", "3.10", b"layer")
    target = tmp_path / "pause.tar"
    RegistryClient(site.base).pull(Reference.parse("registry.k8s.io/pause:3.10"), target, "amd64")
    with tarfile.open(target) as tar:
        index = json.loads(tar.extractfile("manifest.json").read())[0]  # type: ignore[union-attr]
        layer = tar.extractfile(index["Layers"][0]).read()  # type: ignore[union-attr]
    assert index["RepoTags"] == ["registry.k8s.io/pause:3.10"]
    assert index["Config"] == "blobs/" + manifest["config"]["digest"].replace(":", "/")
    assert gzip.decompress(layer) == b"layeramd64"
    assert [path.name for path in tmp_path.iterdir()] == ["pause.tar"]


def test_pull_fails_if_architecture_is_missing(site: Site, tmp_path: Path) -> None:
    site.image("pause", "3.10", b"layer")
    with pytest.raises(InvalidInput, match="no image for linux/s390x"):
        RegistryClient(site.base).pull(Reference.parse("registry.k8s.io/pause:3.10"), tmp_path / "x.tar", "s390x")


def test_blob_with_wrong_digest_is_rejected(site: Site, tmp_path: Path) -> None:
    manifest = site.image("pause", "3.10", b"layer")
    site.files[f"/v2/pause/blobs/{manifest['layers'][0]['digest']}"] = b"evil"
    with pytest.raises(InvalidInput, match="checksum is"):
        RegistryClient(site.base).pull(Reference.parse("registry.k8s.io/pause:3.10"), tmp_path / "x.tar", "amd64")
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == []


def test_manifest_with_wrong_digest_is_rejected(site: Site, tmp_path: Path) -> None:
    site.image("pause", "3.10", b"layer")
    for path in site.files:
        if "/manifests/sha256:" in path:
            site.files[path] += b" "
    with pytest.raises(InvalidInput, match="does not match digest"):
        RegistryClient(site.base).pull(Reference.parse("registry.k8s.io/pause:3.10"), tmp_path / "x.tar", "amd64")


@pytest.mark.parametrize("text", ["pause", "registry.k8s.io/pause", "registry.k8s.io/UP:1", "a/../b:1", "-a.b/c:1", ""])
def test_invalid_references_are_refused(text: str) -> None:
    with pytest.raises(InvalidInput):
        Reference.parse(text)


@pytest.mark.parametrize(
    ("text", "full"),
    [
        ("nginx:1.27", "docker.io/library/nginx:1.27"),
        ("library/nginx:1", "docker.io/library/nginx:1"),
        ("index.docker.io/nginx:1", "docker.io/library/nginx:1"),
        ("calico/node:v3", "docker.io/calico/node:v3"),
        (f"nginx:1@sha256:{sha(b'')}", f"docker.io/library/nginx@sha256:{sha(b'')}"),
        ("localhost/a:1", "localhost/a:1"),
        ("mirror:5000/a/b:1", "mirror:5000/a/b:1"),
    ],
)
def test_short_names_are_completed_as_docker_does(text: str, full: str) -> None:
    assert str(Reference.parse(text)) == full


def test_download_with_wrong_checksum_leaves_no_file(site: Site, tmp_path: Path) -> None:
    site.files["/a"] = b"other"
    with pytest.raises(InvalidInput, match="expected"):
        download.download(f"{site.base}/a", tmp_path / "a", sha(b"right"))
    assert list(tmp_path.iterdir()) == []


def test_interrupted_download_is_retried(site: Site, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr("time.sleep", lambda _: None)
    site.files["/a"] = b"right"
    site.broken = ["/a", "/a"]
    download.download(f"{site.base}/a", tmp_path / "a", sha(b"right"))
    assert site.seen == ["/a"] * 3


@pytest.mark.parametrize("left", [b"ri", b"other", b"much too long"])
def test_what_an_earlier_run_left_does_not_spoil_a_download(site: Site, tmp_path: Path, left: bytes) -> None:
    site.files["/a"] = b"right"
    (tmp_path / ".a.part").write_bytes(left)
    download.download(f"{site.base}/a", tmp_path / "a", sha(b"right"))
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"a": b"right"}


def test_unreachable_server_fails_after_retries(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    pauses: list[float] = []
    monkeypatch.setattr("time.sleep", pauses.append)
    with pytest.raises(Unavailable, match=r"127\.0\.0\.1:9/a"):
        download.download("http://127.0.0.1:9/a", tmp_path / "a", sha(b""))
    assert pauses == [1, 2, 4, 8]


def test_other_schemes_are_refused(tmp_path: Path) -> None:
    with pytest.raises(InvalidInput, match="is not an http"):
        download.text(f"file://{tmp_path}/a")


HELM = "/helm-v4.2.4-linux-amd64.tar.gz"
KUBEADM = b"""#!/bin/sh
echo registry.k8s.io/etcd:3.6.13-0
echo registry.k8s.io/coredns/coredns:v1.13.1
"""


@pytest.fixture
def release(site: Site) -> Site:
    """Publish a minimal v1.36.2 release."""
    plain = ("kubelet", "kubectl", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy")
    for name, content in (("kubeadm", KUBEADM), *((name, f"a {name}".encode()) for name in plain)):
        site.publish(f"/release/v1.36.2/bin/linux/amd64/{name}", content)
    tools = "/kubernetes-sigs/cri-tools/releases/download/v1.36.0/crictl-v1.36.0-linux-amd64.tar.gz"
    site.publish(tools, tarball("crictl", b"a crictl"))
    etcd, name = "/etcd-io/etcd/releases/download/v3.6.13", "etcd-v3.6.13-linux-amd64.tar.gz"
    directory = "etcd-v3.6.13-linux-amd64"
    archive = tarball(
        f"{directory}/etcd", b"an etcd", f"{directory}/etcdctl", b"an etcdctl", f"{directory}/etcdutl", b"x"
    )
    site.files[f"{etcd}/{name}"] = archive
    site.files[f"{etcd}/SHA256SUMS"] = f"{sha(b'')}  other.zip\n{sha(archive)}  {name}\n".encode()
    helm = tarball("linux-amd64/LICENSE", b"", "linux-amd64/helm", b"a helm")
    site.files |= {HELM: helm, f"{HELM}.sha256sum": f"{sha(helm)}  {HELM[1:]}\n".encode()}
    site.image("etcd", "3.6.13-0", b"etcd")
    site.image("coredns/coredns", "v1.13.1", b"coredns")
    return site


def create(site: Site, directory: Path, *flags: str) -> Any:
    sources = [f"--{name}={site.base}" for name in ("registry", "binaries-url", "github-url", "helm-url")]
    sources += ["--containerd=none", "--cni-plugins=none", *flags]
    return CliRunner().invoke(cli, ["bundle", "create", "v1.36.2", "--output-dir", str(directory), *sources])


def test_bundle_is_created_verified_and_not_downloaded_twice(release: Site, tmp_path: Path) -> None:
    directory = tmp_path / "bundle"
    first = create(release, directory)
    assert first.exit_code == 0, first.output
    manifest = verify(directory)
    assert (manifest.kubernetes_version, manifest.etcd_version) == ("v1.36.2", "3.6.13")
    names = {(each.kind, each.name): each.ref for each in manifest.artifacts}
    servers = ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy", "etcd", "etcdutl")
    binaries = {
        ("binary", name): "" for name in ("kubeadm", "kubelet", "kubectl", "crictl", "etcdctl", "helm", *servers)
    }
    assert names == binaries | {
        ("image", "etcd"): "registry.k8s.io/etcd:3.6.13-0",
        ("image", "coredns"): "registry.k8s.io/coredns/coredns:v1.13.1",
    }
    assert (directory / "bin" / "etcdctl").read_bytes() == b"an etcdctl"
    assert (directory / "bin" / "kubelet").stat().st_mode & 0o777 == 0o755
    before = (directory / "manifest.json").read_bytes()
    release.seen.clear()
    assert create(release, directory).exit_code == 0
    assert (directory / "manifest.json").read_bytes() == before
    assert "/release/v1.36.2/bin/linux/amd64/kubelet" not in release.seen


def test_helm_with_a_wrong_checksum_is_refused(release: Site, tmp_path: Path) -> None:
    release.files[HELM] = tarball("linux-amd64/helm", b"evil")
    assert create(release, tmp_path).exit_code == 1
    assert not (tmp_path / "manifest.json").exists()
    assert not (tmp_path / "bin/helm").exists()


def test_verify_lists_each_damaged_file(release: Site, tmp_path: Path) -> None:
    directory = tmp_path / "bundle"
    assert create(release, directory).exit_code == 0
    (directory / "bin" / "kubelet").write_bytes(b"A kubelet")
    (directory / "images" / "etcd.tar").unlink()
    (directory / "bin" / "crictl").write_bytes(b"short")
    result = CliRunner().invoke(cli, ["verify", str(directory)])
    assert result.exit_code == 1
    lines = result.stderr.splitlines()
    assert lines[0].endswith("3 of 14 files are damaged:")
    assert lines[1:3] == [
        "bin/crictl: 5 bytes, expected 8",
        f"bin/kubelet: checksum is {sha(b'A kubelet')}, expected {sha(b'a kubelet')}",
    ]
    assert lines[3] == "images/etcd.tar: No such file or directory"


@pytest.mark.parametrize("file", ["../../etc/passwd", "/etc/passwd"])
def test_a_manifest_that_points_outside_is_refused(tmp_path: Path, file: str) -> None:
    artifact = {"kind": "binary", "name": "x", "file": file, "sha256": sha(b""), "size": 0}
    manifest = {"kubernetesVersion": "v1.36.2", "etcdVersion": "3.6.13", "artifacts": [artifact]}
    (tmp_path / "manifest.json").write_text(json.dumps(manifest))
    with pytest.raises(InvalidInput, match="outside the bundle"):
        read_manifest(tmp_path)


def test_a_foreign_manifest_is_not_overwritten(release: Site, tmp_path: Path) -> None:
    (tmp_path / "manifest.json").write_text('{"name": "my app"}')
    assert create(release, tmp_path).exit_code != 0
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"manifest.json": '{"name": "my app"}'}


def test_unknown_version_reports_http_404(site: Site, tmp_path: Path) -> None:
    result = create(site, tmp_path / "bundle")
    assert result.exit_code == 1
    assert "kubeadm.sha256: HTTP 404" in result.stderr


def test_etcd_can_be_chosen(release: Site, tmp_path: Path) -> None:
    for path in [each for each in release.files if each.startswith("/etcd-io/")]:
        content = release.files[path]
        release.files[path.replace("3.6.13", "3.6.16")] = (
            content.replace(b"3.6.13", b"3.6.16") if "SUMS" in path else content
        )
    release.image("etcd", "3.6.16-0", b"newer")
    assert create(release, tmp_path, "--etcd=latest").exit_code != 0
    result = create(release, tmp_path, "--etcd=3.6.16")
    assert result.exit_code == 0, result.output
    manifest = verify(tmp_path)
    images = [each.ref for each in manifest.artifacts if (each.kind, each.name) == ("image", "etcd")]
    assert (manifest.etcd_version, images) == ("3.6.16", ["registry.k8s.io/etcd:3.6.16-0"])
