"""`kfctl bundle create`: download everything that one Kubernetes version needs from the upstream sources."""

from __future__ import annotations

import asyncio
import re
import tarfile
from dataclasses import dataclass
from pathlib import Path

import click
from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.bundle import MANIFEST, BundleArtifact, Manifest
from kubefort.model.versions import Version, parse
from kubefort.system import files
from kubefort.system.process import run

from kfctl.bundle.download import download, text
from kfctl.bundle.registry import Reference, Registry
from kfctl.bundle.verify import digest

KUBERNETES = (
    *("kubeadm", "kubelet", "kubectl"),
    *("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy"),  # for hosts that run them as units
)
REGISTRY = "registry.k8s.io"
HUB = "https://registry-1.docker.io"


@dataclass(frozen=True)
class Sources:
    """The base URLs to download from. `registry` replaces registry.k8s.io."""

    registry: str
    downloads: str
    github: str
    architecture: str


def create(version: str, directory: Path, sources: Sources, extra: tuple[str, ...]) -> Manifest:
    """Create a bundle in `directory`. Existing files with the correct checksum are not downloaded again."""
    wanted = parse(version)
    (directory / "bin").mkdir(parents=True, exist_ok=True)
    (directory / "images").mkdir(exist_ok=True)
    for name in KUBERNETES:
        url = f"{sources.downloads}/release/{wanted}/bin/linux/{sources.architecture}/{name}"
        click.echo(url, err=True)
        _binary(directory / "bin" / name, url, text(f"{url}.sha256").split()[0])
    references = [Reference.parse(line) for line in images(directory / "bin" / "kubeadm", wanted)]
    etcd = next((r.tag.partition("-")[0] for r in references if r.name == "etcd"), "")
    if not etcd:
        raise InvalidInput(f"kubeadm {wanted} does not list an etcd image")
    _crictl(directory, sources, wanted)
    _etcdctl(directory, sources, etcd)
    listed = [
        _artifact(directory, "binary", path) for path in sorted((directory / "bin").iterdir()) if path.name[0] != "."
    ]
    for reference in (*references, *(Reference.parse(each) for each in extra)):
        target = directory / "images" / f"{reference.name}.tar"
        click.echo(str(reference), err=True)
        _registry(reference, sources).pull(reference, target, sources.architecture)
        listed.append(_artifact(directory, "image", target, str(reference)))
    manifest = Manifest(kubernetes_version=str(wanted), etcd_version=etcd, artifacts=tuple(listed))
    files.write(directory.absolute() / MANIFEST, document.encode(manifest))
    return manifest


def images(kubeadm: Path, version: Version) -> list[str]:
    """Return the references of the images that kubeadm uses for `version`."""
    result = asyncio.run(
        run(str(kubeadm.absolute()), "config", "images", "list", "--kubernetes-version", str(version), timeout=60)
    )
    return result.stdout.split()


def _registry(reference: Reference, sources: Sources) -> Registry:
    if reference.host == REGISTRY:
        return Registry(sources.registry)
    return Registry(HUB if reference.host == "docker.io" else f"https://{reference.host}")


def _binary(path: Path, url: str, sha256: str) -> None:
    download(url, path, sha256)
    path.chmod(0o755)


def _crictl(directory: Path, sources: Sources, version: Version) -> None:
    release = f"v1.{version.minor}.0"
    name = f"crictl-{release}-linux-{sources.architecture}.tar.gz"
    url = f"{sources.github}/kubernetes-sigs/cri-tools/releases/download/{release}/{name}"
    _extract(directory, url, text(f"{url}.sha256").split()[0], ("crictl",))


def _etcdctl(directory: Path, sources: Sources, version: str) -> None:
    base = f"{sources.github}/etcd-io/etcd/releases/download/v{version}"
    name = f"etcd-v{version}-linux-{sources.architecture}.tar.gz"
    found = re.search(rf"^([0-9a-f]{{64}})\s+\*?{re.escape(name)}$", text(f"{base}/SHA256SUMS"), re.MULTILINE)
    if found is None:
        raise InvalidInput(f"{base}/SHA256SUMS does not list {name}")
    etcdutl = ("etcdutl",) if tuple(map(int, version.split(".")[:2])) >= (3, 5) else ()
    _extract(directory, f"{base}/{name}", found[1], ("etcd", "etcdctl", *etcdutl))


def _extract(directory: Path, url: str, sha256: str, binaries: tuple[str, ...]) -> None:
    """Download an archive, extract `binaries` from it, and delete the archive."""
    click.echo(url, err=True)
    archive = directory / "bin" / f".{binaries[-1]}.tar.gz"
    download(url, archive, sha256)
    for binary in binaries:
        with tarfile.open(archive) as tar:
            member = next((m for m in tar if m.isfile() and Path(m.name).name == binary), None)
            content = tar.extractfile(member) if member else None
            if content is None:
                raise InvalidInput(f"{url} does not contain {binary}")
            files.write((directory / "bin" / binary).absolute(), content.read(), 0o755)
    archive.unlink()


def _artifact(directory: Path, kind: str, path: Path, ref: str = "") -> BundleArtifact:
    sha256, size = digest(path)
    name = path.stem if kind == "image" else path.name
    return BundleArtifact(
        kind="image" if kind == "image" else "binary",
        name=name,
        file=str(path.relative_to(directory)),
        sha256=sha256,
        size=size,
        ref=ref,
    )
