import gzip
import json
import tarfile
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

from tests.support.kfctl.download_site import HELM, Site, publish_release, serving_site, sha, tarball
from tests.support.servers import mirror


@pytest.fixture
def site() -> Iterator[Site]:
    with serving_site() as served:
        yield served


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


@pytest.fixture
def release(site: Site) -> Site:
    return publish_release(site)


def create(site: Site, directory: Path, *flags: str) -> Any:
    sources = [f"--{name}={site.base}" for name in ("registry", "binaries-url", "github-url", "helm-url")]
    sources += ["--containerd=none", "--cni-plugins=none", *flags]
    return CliRunner().invoke(cli, ["bundle", "create", "v1.36.2", "--output-dir", str(directory), *sources])


def test_bundle_is_created_verified_and_not_downloaded_twice(release: Site, tmp_path: Path) -> None:
    directory = tmp_path / "bundle"
    first = create(release, directory)
    assert first.exit_code == 0, first.output
    manifest = verify(directory)
    assert (manifest.kubernetes_version, manifest.etcd_version) == ("v1.36.2", "3.6.18")
    names = {(each.kind, each.name): each.ref for each in manifest.artifacts}
    servers = ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy", "etcd", "etcdutl")
    binaries = {
        ("binary", name): "" for name in ("kubeadm", "kubelet", "kubectl", "crictl", "etcdctl", "helm", *servers)
    }
    assert names == binaries | {
        ("image", "etcd"): "registry.k8s.io/etcd:3.6.18-0",
        ("image", "coredns"): "registry.k8s.io/coredns/coredns:v1.13.1",
        ("image", "kube-network-policies"): "registry.k8s.io/networking/kube-network-policies:v1.2.0",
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
    assert lines[0].endswith("3 of 15 files are damaged:")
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


@pytest.mark.parametrize(
    ("kubeadms_tag", "flags", "tag"),
    [
        ("3.6.8-0", (), "3.6.18-0"),
        ("3.5.15-1", (), "3.5.37-0"),
        ("3.7.0-0", (), "3.7.5-0"),
        ("3.6.18-1", (), "3.6.18-1"),
        ("3.6.100-0", (), "3.6.100-0"),
        ("3.99.1-0", (), "3.99.1-0"),
        ("3.6.13-0", ("--etcd=3.6.8",), "3.6.8-0"),
    ],
)
def test_etcd_is_the_newest_known_patch_unless_it_is_chosen(
    release: Site, tmp_path: Path, kubeadms_tag: str, flags: tuple[str, ...], tag: str
) -> None:
    version = tag.partition("-")[0]
    release.publish(
        "/release/v1.36.2/bin/linux/amd64/kubeadm", mirror.kubeadm([f"registry.k8s.io/etcd:{kubeadms_tag}"])
    )
    for path, content in mirror.releases("v1.36.2", version, "amd64", {}).items():
        if path.startswith("/etcd-io/"):
            release.files[path] = content
    release.image("etcd", tag, b"an etcd")
    result = create(release, tmp_path, *flags)
    assert result.exit_code == 0, result.output
    manifest = verify(tmp_path)
    images = [each.ref for each in manifest.artifacts if (each.kind, each.name) == ("image", "etcd")]
    assert (manifest.etcd_version, images) == (version, [f"registry.k8s.io/etcd:{tag}"])


def test_etcd_must_be_a_version(release: Site, tmp_path: Path) -> None:
    assert create(release, tmp_path, "--etcd=latest").exit_code != 0
