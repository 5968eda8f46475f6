"""`kfctl bundle create`: download everything that one Kubernetes version needs from the upstream sources."""

from __future__ import annotations

import asyncio
import hashlib
import os
import re
import shutil
import tarfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import msgspec
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.names import BALANCER_IMAGES
from kubefort.model import document
from kubefort.model.releases.bundle import (
    ARCHITECTURES,
    MANIFEST,
    SIGNATURE,
    Architecture,
    BundleArtifact,
    Manifest,
    read_manifest,
)
from kubefort.model.settings.addons import HELM
from kubefort.model.settings.cluster import Cluster
from kubefort.model.versions import Version, parse, rules
from kubefort.system import files, untrusted_files
from kubefort.system.process import run

from kfctl.bundle import addons
from kfctl.bundle.download import download, text
from kfctl.bundle.registry import HUB, Reference, RegistryClient
from kfctl.bundle.verify import verify
from kfctl.cli.source_options import Sources

KUBERNETES = (
    *("kubeadm", "kubelet", "kubectl"),
    *("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy"),  # for hosts that run them as units
)
REGISTRY = "registry.k8s.io"
"""The registry that kubeadm names for the Kubernetes images."""
WORK = ".downloads"
"""The directory of an unfinished bundle that holds the release archives, so that a second run finds them."""

Kind = Literal["binary", "image", "runtime", "cni", "chart"]
_DIRECTORIES: dict[Kind, str] = {"binary": "bin", "image": "images", "runtime": "runtime", "cni": "cni"}


@dataclass(frozen=True)
class BundleContents:
    """What goes into a bundle. An empty version is the default for the Kubernetes version, and "none" omits it.

    Attributes:
        base: A bundle to copy files from: all of them if it has the same version, and otherwise those of its add-ons.
        config: The add-ons to collect charts and images for.
        etcd: A release such as 3.6.11, or the tag of its image such as 3.6.11-0, instead of the one that kubeadm names.
    """

    version: str
    architecture: Architecture
    images: tuple[str, ...] = ()
    containerd: str = ""
    runc: str = ""
    cni_plugins: str = ""
    helm: str = ""
    base: Path | None = None
    config: addons.ClusterConfigFile | None = None
    etcd: str = ""

    def releases(self) -> dict[str, str]:
        """Return the versions of containerd, runc, cni-plugins and helm that are included. Raises InvalidInput."""
        table = rules(parse(self.version))
        chosen = {
            "containerd": self.containerd or table.containerd,
            "runc": self.runc or ("none" if self.containerd == "none" else table.runc),
            "cni-plugins": self.cni_plugins or table.cni_plugins,
            HELM: self.helm or table.helm,
        }
        for name, version in chosen.items():
            if not re.fullmatch(r"none|v?\d+\.\d+\.\d+(-[0-9A-Za-z.]+)?", version):
                raise InvalidInput(f"{version!r} is not a version of {name}", "use a version such as 1.2.3, or none")
        if not re.fullmatch(r"(v?3\.\d+\.\d+(-\d+)?)?", self.etcd):
            raise InvalidInput(f"{self.etcd!r} is not a version of etcd", "use a version such as 3.6.11")
        if not re.match(r"none|v?[34]\.", chosen[HELM]):
            raise InvalidInput(f"cannot include Helm {chosen[HELM]}: expected Helm 3 or 4", "omit --helm")
        if chosen[HELM] == "none" and self.config and self.config.has_charts:
            raise InvalidInput("cannot leave out Helm: cluster.yaml has charts", "omit --helm")
        if (chosen["containerd"] == "none") != (chosen["runc"] == "none"):
            raise InvalidInput(
                "a bundle must have both containerd and runc, or neither", "pass --containerd=none alone"
            )
        return {name: version.removeprefix("v") for name, version in chosen.items() if version != "none"}


def own_architecture() -> Architecture:
    """Return this machine's architecture. Raises InvalidInput if Kubefort does not support it."""
    machine = os.uname().machine
    if machine not in ARCHITECTURES:
        raise InvalidInput(f"this machine is {machine}; expected {' or '.join(ARCHITECTURES)}")
    return ARCHITECTURES[machine]


def create(contents: BundleContents, directory: Path, sources: Sources, note: Callable[[str], None]) -> Manifest:
    """Create a bundle in `directory`, or continue one. The manifest is written last. `note` reports each download."""
    version = parse(contents.version)
    releases = contents.releases()
    extra = [Reference.parse(image) for image in contents.images]
    _refuse_foreign_manifest(directory)
    bundle = _Bundle(directory.absolute(), sources, contents.architecture, note)
    base = _read_base(contents, directory)
    if contents.base and base and base.kubernetes_version == str(version):
        etcd = base.etcd_version
        artifacts = [bundle.copy(contents.base, artifact, artifact) for artifact in base.artifacts]
    else:
        etcd, artifacts = _download(bundle, version, releases, contents.etcd.removeprefix("v"))
    if HELM in releases and not any((artifact.kind, artifact.name) == ("binary", HELM) for artifact in artifacts):
        artifacts += bundle.helm(releases[HELM])
    named = {*(each.name for each in extra), *(artifact.name for artifact in artifacts if artifact.kind == "image")}
    balancers = map(Reference.parse, balancer_images(contents.config.cluster) if contents.config else ())
    names = image_names([*extra, *(balancer for balancer in balancers if balancer.name not in named)], artifacts)
    artifacts += [bundle.image(reference, name) for reference, name in names.items()]
    if contents.base and base and base.kubernetes_version != str(version):
        artifacts = _with_addons_of(bundle, contents.base, base, artifacts)
    if contents.config is not None:
        artifacts = _with_addons(bundle, contents.config, version, releases.get(HELM, ""), artifacts)
    manifest = Manifest(str(version), etcd, tuple(artifacts), contents.architecture)
    (bundle.directory / SIGNATURE).unlink(missing_ok=True)
    files.write(bundle.directory / MANIFEST, document.encode(manifest))
    shutil.rmtree(bundle.directory / WORK, ignore_errors=True)
    return manifest


def _download(
    bundle: _Bundle, version: Version, releases: dict[str, str], etcd: str
) -> tuple[str, list[BundleArtifact]]:
    """Download Kubernetes, etcd and the container runtime. Return etcd's version and the files."""
    own = [Reference.parse(line) for line in images(bundle.native_kubeadm(version), version)]
    if etcd:
        tag = etcd if "-" in etcd else f"{etcd}-0"
        own = [Reference(each.host, each.repository, tag) if each.name == "etcd" else each for each in own]
    etcd = next((each.version.partition("-")[0] for each in own if each.name == "etcd"), "")
    if not etcd:
        raise InvalidInput(f"kubeadm {version} does not list an etcd image")
    binaries = [*bundle.kubernetes(version), *bundle.crictl(version), *bundle.etcd(etcd)]
    return etcd, [
        *sorted(binaries, key=lambda each: each.name),
        *(bundle.containerd(releases["containerd"], releases["runc"]) if "containerd" in releases else ()),
        *(bundle.cni_plugins(releases["cni-plugins"]) if "cni-plugins" in releases else ()),
        *(bundle.image(each, each.name) for each in own),
    ]


def _read_base(contents: BundleContents, directory: Path) -> Manifest | None:
    if contents.base is None:
        return None
    if contents.base.resolve() == directory.resolve():
        raise InvalidInput(f"cannot write to the base bundle {directory}", "pass another directory with --output-dir")
    base = verify(contents.base)
    if base.architecture != contents.architecture:
        raise InvalidInput(
            f"{contents.base} is for {base.architecture}, expected {contents.architecture}",
            f"pass --architecture {base.architecture}",
        )
    is_same = base.kubernetes_version == str(parse(contents.version))
    if is_same and (contents.containerd or contents.runc or contents.cni_plugins):
        raise InvalidInput(
            f"cannot change the container runtime of {contents.base}", "omit --containerd, --runc and --cni-plugins"
        )
    if is_same and contents.etcd.removeprefix("v").partition("-")[0] not in ("", base.etcd_version):
        raise InvalidInput(f"cannot change etcd {base.etcd_version} of {contents.base}", "omit --etcd or --base")
    helm = next(
        (artifact.version for artifact in base.artifacts if (artifact.kind, artifact.name) == ("binary", HELM)), ""
    )
    if is_same and helm and contents.helm.removeprefix("v") not in ("", helm):
        raise InvalidInput(f"cannot change Helm {helm} of {contents.base}", "omit --helm")
    return base


def _with_addons_of(
    bundle: _Bundle, directory: Path, base: Manifest, artifacts: list[BundleArtifact]
) -> list[BundleArtifact]:
    """Return `artifacts` and the add-ons' files from the bundle of another version."""
    found = {(artifact.kind, artifact.ref or artifact.name): artifact for artifact in artifacts}
    for old in (artifact for artifact in base.artifacts if artifact.addons):
        key = (old.kind, old.ref or old.name)
        new = old
        if old.kind == "image":  # a short name, such as "pause", now belongs to the new version's image
            name = _unique_name(Reference.parse(old.ref))
            new = msgspec.structs.replace(old, name=name, file=f"images/{name}.tar")
        found[key] = msgspec.structs.replace(found.get(key) or bundle.copy(directory, old, new), addons=old.addons)
    return list(found.values())


def _with_addons(
    bundle: _Bundle, config: addons.ClusterConfigFile, version: Version, helm: str, artifacts: list[BundleArtifact]
) -> list[BundleArtifact]:
    """Return `artifacts` and the charts and images that they lack, each with the names of the add-ons that need it.

    Files of a base bundle stay, because the cluster uses them until the new cluster.yaml is applied.
    """
    charts = {artifact.name: bundle.directory / artifact.file for artifact in artifacts if artifact.kind == "chart"}
    binary = bundle.native_helm(helm, artifacts) if config.has_charts else Path(HELM)
    collector = addons.Collector(config, version, binary, bundle.directory, dict(bundle.sources.mirrors), bundle.note)
    needs = collector.collect(charts)
    present = {artifact.ref for artifact in artifacts}
    artifacts = [
        *artifacts,
        *(bundle.chart(name, path) for name, path in needs.charts.items() if name not in charts),
        *(bundle.image(image, _unique_name(image)) for image in needs.images if str(image) not in present),
    ]
    users = (
        needs.users.get(artifact.ref or (artifact.name if artifact.kind == "chart" else ""), ())
        for artifact in artifacts
    )
    return [msgspec.structs.replace(each, addons=names) for each, names in zip(artifacts, users, strict=True)]


def balancer_images(cluster: Cluster) -> tuple[str, ...]:
    """Return the image of the cluster's load balancer, if it needs one."""
    return tuple(
        image
        for name, image in BALANCER_IMAGES.items()
        if name == cluster.load_balancer.replace("local", "haproxy") and cluster.component(name).run_mode != "systemd"
    )


def _refuse_foreign_manifest(directory: Path) -> None:
    try:
        if (directory / MANIFEST).exists():
            read_manifest(directory)
    except InvalidInput as error:
        raise Refused(
            f"{directory / MANIFEST} is not the manifest of a bundle, and would be overwritten",
            "pass an empty directory with --output-dir",
        ) from error


def images(kubeadm: Path, version: Version) -> list[str]:
    """Return the references of the images that kubeadm uses for `version`."""
    result = asyncio.run(
        run(str(kubeadm.absolute()), "config", "images", "list", "--kubernetes-version", str(version), timeout=60)
    )
    return result.stdout.split()


def image_names(wanted: Sequence[Reference], present: Sequence[BundleArtifact]) -> dict[Reference, str]:
    """Name each image that is not present. Components find theirs by a short name, so the others get a unique suffix.

    A load balancer uses the first image from its official repository, or else the first that has its name.
    """
    existing = {each.ref: each.name for each in present if each.kind == "image"}
    new = [each for each in wanted if str(each) not in existing]
    names: dict[Reference, str] = {}
    for name, official in BALANCER_IMAGES.items():
        found = [each for each in new if each.name == name and name not in existing.values()]
        preferred = [each for each in found if each.repository == Reference.parse(official).repository]
        names |= dict.fromkeys((preferred or found)[:1], name)
    return names | {each: _unique_name(each) for each in new if each not in names}


def _unique_name(image: Reference) -> str:
    return f"{image.name[:40]}-{hashlib.sha256(str(image).encode()).hexdigest()[:12]}"


@dataclass(frozen=True)
class _Bundle:
    directory: Path
    sources: Sources
    architecture: Architecture
    note: Callable[[str], None]

    def native_kubeadm(self, version: Version) -> Path:
        """Download a kubeadm that runs on this machine. It lists the same images on every architecture."""
        own = own_architecture()
        path = self.directory / ("bin" if own == self.architecture else WORK) / "kubeadm"
        url = f"{self.sources.binaries}/release/{version}/bin/linux/{own}/kubeadm"
        return self._file(url, f"{url}.sha256", path)

    def native_helm(self, version: str, artifacts: Sequence[BundleArtifact]) -> Path:
        """Return a helm that runs on this machine: the bundle's, or else a download."""
        if self.architecture == own_architecture():
            return self.directory / next(
                artifact.file for artifact in artifacts if (artifact.kind, artifact.name) == ("binary", HELM)
            )
        native = _Bundle(self.directory / WORK, self.sources, own_architecture(), self.note)
        (found,) = native.helm(version)
        return native.directory / found.file

    def copy(self, base: Path, artifact: BundleArtifact, copy: BundleArtifact) -> BundleArtifact:
        """Copy a file of another bundle to where `copy` says."""
        path = self.directory / copy.file
        (self.directory / MANIFEST).unlink(missing_ok=True)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)  # it may be a hard link to the source
        untrusted_files.verify(base, artifact.file, artifact.sha256, artifact.size, path)
        path.chmod(0o644 if artifact.kind in ("image", "chart") else 0o755)
        return copy

    def chart(self, name: str, path: Path) -> BundleArtifact:
        return self._artifact("chart", name, path)

    def kubernetes(self, version: Version) -> Iterator[BundleArtifact]:
        for name in KUBERNETES:
            path = self.directory / "bin" / name
            if name != "kubeadm" or self.architecture != own_architecture():
                url = f"{self.sources.binaries}/release/{version}/bin/linux/{self.architecture}/{name}"
                self._file(url, f"{url}.sha256", path)
            yield self._artifact("binary", name, path)

    def crictl(self, version: Version) -> Iterator[BundleArtifact]:
        release = f"1.{version.minor}.0"
        url = (
            f"{self._release('kubernetes-sigs/cri-tools', release)}/crictl-v{release}-linux-{self.architecture}.tar.gz"
        )
        return self._unpack(url, f"{url}.sha256", "binary", ("crictl",))

    def etcd(self, version: str) -> Iterator[BundleArtifact]:
        base = self._release("etcd-io/etcd", version)
        etcdutl = ("etcdutl",) if tuple(map(int, version.split(".")[:2])) >= (3, 5) else ()
        url = f"{base}/etcd-v{version}-linux-{self.architecture}.tar.gz"
        return self._unpack(url, f"{base}/SHA256SUMS", "binary", ("etcd", "etcdctl", *etcdutl))

    def helm(self, version: str) -> Iterator[BundleArtifact]:
        url = f"{self.sources.helm}/helm-v{version}-linux-{self.architecture}.tar.gz"
        return self._unpack(url, f"{url}.sha256sum", "binary", (HELM,), version)

    def containerd(self, version: str, runc: str) -> Iterator[BundleArtifact]:
        base = self._release("containerd/containerd", version)
        url = f"{base}/containerd-static-{version}-linux-{self.architecture}.tar.gz"
        names = ("containerd", "containerd-shim-runc-v2", "ctr")
        yield from self._unpack(url, f"{url}.sha256sum", "runtime", names, version)
        base = self._release("opencontainers/runc", runc)
        path = self._file(f"{base}/runc.{self.architecture}", f"{base}/runc.sha256sum", self.directory / "runtime/runc")
        yield self._artifact("runtime", "runc", path, version=runc)

    def cni_plugins(self, version: str) -> Iterator[BundleArtifact]:
        base = self._release("containernetworking/plugins", version)
        url = f"{base}/cni-plugins-linux-{self.architecture}-v{version}.tgz"
        return self._unpack(url, f"{url}.sha256", "cni", (), version)

    def image(self, reference: Reference, name: str) -> BundleArtifact:
        path = self.directory / "images" / f"{name}.tar"
        path.parent.mkdir(exist_ok=True)
        known = {"docker.io": HUB, REGISTRY: self.sources.registry, **dict(self.sources.mirrors)}
        self.note(f"pulling {reference}")
        RegistryClient(known.get(reference.host, f"https://{reference.host}")).pull(reference, path, self.architecture)
        return self._artifact("image", name, path, ref=str(reference))

    def _release(self, project: str, version: str) -> str:
        return f"{self.sources.github}/{project}/releases/download/v{version}"

    def _file(self, url: str, checksums: str, path: Path) -> Path:
        """Download a file. `checksums` is the URL of its bare checksum, or of a list in the format of sha256sum."""
        self.note(f"downloading {url}")
        name = url.rpartition("/")[2]
        found = re.search(rf"^([0-9a-f]{{64}})([ \t]+\*?(\S*/)?{re.escape(name)})?\s*$", text(checksums), re.MULTILINE)
        if found is None:
            raise InvalidInput(f"{checksums} does not list {name}", "check the version and the URL")
        (self.directory / MANIFEST).unlink(missing_ok=True)  # from here on, it may not describe the files
        download(url, path, found[1])
        path.chmod(0o755)
        return path

    def _unpack(
        self, url: str, checksums: str, kind: Kind, names: tuple[str, ...], version: str = ""
    ) -> Iterator[BundleArtifact]:
        """Download an archive and extract the files `names` from it, or all executables if `names` is empty."""
        archive = self._file(url, checksums, self.directory / WORK / url.rpartition("/")[2])
        found = set()
        try:
            with tarfile.open(archive) as tar:
                for member in tar:
                    name = Path(member.name).name
                    is_wanted = (
                        member.isfile() and name not in found and (name in names if names else member.mode & 0o100)
                    )
                    if is_wanted and (content := tar.extractfile(member)):
                        path = self.directory / _DIRECTORIES[kind] / name
                        files.write(path, content.read(), 0o755)
                        found.add(name)
                        yield self._artifact(kind, name, path, version=version)
        except tarfile.TarError as error:
            raise InvalidInput(f"{url} is not a tar archive", "check the URL") from error
        if not found or set(names) - found:
            raise InvalidInput(f"{url} does not contain {', '.join(sorted(set(names) - found)) or 'any executable'}")

    def _artifact(self, kind: Kind, name: str, path: Path, ref: str = "", version: str = "") -> BundleArtifact:
        relative = str(path.relative_to(self.directory))
        return BundleArtifact(kind, name, relative, files.sha256(path), path.stat().st_size, ref, version)
