"""Kubernetes, etcd and CoreDNS binaries for the lab, from the source that KUBEFORT_LAB_SOURCE names.

- packages, the default: Kubernetes and CoreDNS from conda-forge (conda-packages.txt pins them), etcd from Debian.
- official: dl.k8s.io, and the etcd and CoreDNS releases on GitHub that kubeadm of that version names. Any version.
  etcd 3.5 is at least 3.5.26.

What this machine can reach never decides, so that a command tests the same binaries everywhere.
"""

import functools
import os
import re
import shutil
import tarfile
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.lab import conda, debian, download
from tests.lab.paths import build_once, cache
from tests.lab.shell import LabError, run, step

SOURCE_VARIABLE = "KUBEFORT_LAB_SOURCE"
VERSIONS_VARIABLE = "KUBEFORT_LAB_UPGRADE"
"""`make gate SOURCE=official` sets this variable, to replace the next two versions."""
PREVIOUS_MINOR, CURRENT = (os.environ.get(VERSIONS_VARIABLE) or "v1.33.4 v1.34.3").split()
"""CURRENT is the version of the demo and of most tests."""
PREVIOUS_PATCH = "v1.34.0"
OLDEST = "v1.29.4"
"""The oldest minor version that Kubefort supports. It runs on bookworm hosts."""
OFFICIAL_ONLY = ("v1.35.6", "v1.36.2")
"""Versions that are not packaged, and that the kubeadm parity tests add if the source is `official`."""

KUBERNETES = (
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kube-proxy",
    "kubelet",
    "kubeadm",
    "kubectl",
)
DOWNLOADS = "https://dl.k8s.io"
GITHUB = "https://github.com"

_PINS = tuple(
    conda.Package(filename=line.split()[1], sha256=line.split()[0])
    for line in Path(__file__).with_name("conda-packages.txt").read_text().splitlines()
    if not line.startswith("#")
)
PACKAGED = tuple(f"v{pin.filename.split('-')[2]}" for pin in _PINS if pin.filename.startswith("kubernetes-server-"))
"""The versions that need no official download, oldest first."""


def pinned(prefix: str) -> conda.Package:
    """Return the one package in conda-packages.txt whose file name starts with `prefix`."""
    (package,) = (pin for pin in _PINS if pin.filename.startswith(prefix))
    return package


def minor(version: str) -> int:
    """Return 34 for v1.34.3."""
    return int(version.split(".")[1])


def every_minor() -> tuple[str, ...]:
    """Return the newest patch release of each minor version that the source has, oldest first."""
    versions = list(PACKAGED)
    if source() == "official":
        versions += OFFICIAL_ONLY
    newest_by_minor = {minor(version): version for version in versions}  # a later version replaces an earlier one
    return tuple(newest_by_minor.values())


def suite(version: str) -> str:
    """Return the Debian suite of the hosts for this Kubernetes version."""
    return "bookworm" if minor(version) <= minor(OLDEST) else "trixie"


def source() -> str:
    """Return the name of the source of binaries. Raises LabError for an unknown KUBEFORT_LAB_SOURCE."""
    chosen = os.environ.get(SOURCE_VARIABLE) or "packages"
    if chosen not in _SOURCES:
        raise LabError(f"{SOURCE_VARIABLE} is {chosen!r}, expected {' or '.join(_SOURCES)}")
    return chosen


def fetch_binaries(version: str) -> Path:
    """Return a directory with the KUBERNETES binaries of `version`, etcd, etcdctl, etcdutl (from 3.5) and coredns.

    Raises LabError if the source does not have them.
    """
    return build_once(cache() / "binaries" / source() / version, functools.partial(_fetch, version))


def helm(version: str = CURRENT) -> Path:
    """Return a real helm from conda-forge for a Kubernetes version: 3.19, or from 1.35 Helm 4."""
    helm_3, helm_4 = (pin for pin in _PINS if pin.filename.startswith("kubernetes-helm-"))
    return _unpacked(helm_3 if minor(version) < 35 else helm_4) / "bin/helm"


def prefetch(versions: Iterable[str]) -> None:
    """Fetch several versions concurrently."""
    with ThreadPoolExecutor(max_workers=3) as pool:
        list(pool.map(fetch_binaries, versions))


def kubeadm_images(kubeadm: Path, version: str) -> dict[str, str]:
    """Return the image references that `kubeadm` uses for `version`, by short name (etcd, coredns, pause, ...)."""
    references = {}
    for reference in run(kubeadm, "config", "images", "list", f"--kubernetes-version={version}").split():
        name_and_tag = reference.rpartition("/")[2]
        name, _, _ = name_and_tag.partition(":")
        references[name] = reference
    return references


def actual_images(version: str, binaries: Mapping[str, Path]) -> dict[str, str]:
    """Return kubeadm's image references, with etcd and CoreDNS tagged as the versions that `binaries` has."""
    references = kubeadm_images(binaries["kubeadm"], version)
    tags = {"etcd": f"{version_of(binaries['etcd'])}-0", "coredns": f"v{version_of(binaries['coredns'])}"}
    for name, tag in tags.items():
        repository, _, _ = references[name].rpartition(":")
        references[name] = f"{repository}:{tag}"
    return references


def version_of(binary: Path) -> str:
    """Return the version that etcd or coredns reports, such as 3.5.16."""
    return str(re.findall(r"\d+\.\d+\.\d+", run(binary, "--version"))[0])


def _fetch(version: str, target: Path) -> None:
    with step(f"fetching Kubernetes {version} ({source()})"):
        _SOURCES[source()](version, target)


def _from_packages(version: str, target: Path) -> None:
    """Link the binaries into `target`: Kubernetes and CoreDNS from conda-forge, and etcd from Debian."""
    if version not in PACKAGED:
        raise LabError(
            f"cannot get Kubernetes {version}: the packaged versions are {', '.join(PACKAGED)}; "
            f"to download another, set {SOURCE_VARIABLE}=official"
        )
    needed_package = re.compile(rf"kubernetes-\w+-{re.escape(version[1:])}-|coredns-")
    pins = [pin for pin in _PINS if needed_package.match(pin.filename)]
    with ThreadPoolExecutor() as pool:
        directories = list(pool.map(_unpacked, pins))
    binaries = {path.name: path for directory in directories for path in (directory / "bin").iterdir()}
    for name in (*KUBERNETES, "coredns"):
        (target / name).hardlink_to(binaries[name].resolve())

    etcd_version = _image_version(kubeadm_images(target / "kubeadm", version)["etcd"])
    etcd_suite = "bookworm" if etcd_version.startswith("3.4.") else "trixie"
    for name, path in debian.etcd_binaries(etcd_suite).items():
        (target / name).hardlink_to(path)


def _unpacked(pin: conda.Package) -> Path:
    return build_once(cache() / "conda" / pin.filename, functools.partial(conda.unpack, pin))


def _from_official(version: str, target: Path) -> None:
    """Download Kubernetes into `target`, and the versions of etcd and CoreDNS that its kubeadm names."""
    for name in KUBERNETES:
        url = _official_url(version, name)
        (target / name).hardlink_to(download.file(url, _download_digest(f"{url}.sha256")))
        (target / name).chmod(0o755)
    images = kubeadm_images(target / "kubeadm", version)
    _download_etcd(_image_version(images["etcd"]), target)
    _download_coredns(_image_version(images["coredns"]), target)


def _download_etcd(version: str, target: Path) -> None:
    if version.startswith("3.5."):
        # Kubefort upgrades to 3.6 only from 3.5.26 or later.
        patch = int(version.removeprefix("3.5."))
        version = f"3.5.{max(26, patch)}"
    release = f"{GITHUB}/etcd-io/etcd/releases/download/v{version}"
    name = f"etcd-v{version}-linux-amd64.tar.gz"
    archive = download.file(f"{release}/{name}", _download_digest(f"{release}/SHA256SUMS", name))
    _extract(archive, ("etcd", "etcdctl", "etcdutl"), target)


def _download_coredns(version: str, target: Path) -> None:
    url = f"{GITHUB}/coredns/coredns/releases/download/v{version}/coredns_{version}_linux_amd64.tgz"
    archive = download.file(url, _download_digest(f"{url}.sha256"))
    _extract(archive, ("coredns",), target)


def _official_url(version: str, name: str) -> str:
    return f"{DOWNLOADS}/release/{version}/bin/linux/amd64/{name}"


def _download_digest(url: str, filename: str = "") -> str:
    """Return the digest of `filename`, or the only digest, from a checksum file."""
    for line in download.text(url).splitlines():
        if re.match(r"[0-9a-f]{64}\b", line) and line.rstrip().endswith(filename):
            return line[:64]
    raise LabError(f"{url} has no SHA-256 digest {filename}".rstrip())


def _image_version(reference: str) -> str:
    """Return 3.6.5 for registry.k8s.io/etcd:3.6.5-0."""
    return reference.rpartition(":")[2].removeprefix("v").partition("-")[0]


def _extract(archive: Path, names: tuple[str, ...], target: Path) -> None:
    """Extract the binaries with these names, from any directory of the archive, into `target`."""
    with tarfile.open(archive) as tar:
        for member in tar:
            name = Path(member.name).name
            if name not in names:
                continue
            content = tar.extractfile(member)
            if content is None:  # not a file
                continue
            with (target / name).open("wb") as handle:
                shutil.copyfileobj(content, handle)
            (target / name).chmod(0o755)


_SOURCES: dict[str, Callable[[str, Path], None]] = {"official": _from_official, "packages": _from_packages}
