"""`kfctl bundle create`: download everything that one Kubernetes version needs from the upstream sources."""

import asyncio
import contextlib
import os
import re
import shutil
import stat
import sys
import tarfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.kubeadm.names import BALANCER_IMAGES
from kubefort.model import document
from kubefort.model.network import policies
from kubefort.model.releases.bundle import (
    ARCHITECTURES,
    MANIFEST,
    SIGNATURE,
    Architecture,
    BundleArtifact,
    Manifest,
    merge_addons,
    read_manifest,
    unique_image_name,
)
from kubefort.model.settings.addons import HELM
from kubefort.model.settings.cluster import Cluster
from kubefort.model.versions import Version, crictl_release, newest_etcd, parse, rules
from kubefort.system import file_status, files, untrusted_files
from kubefort.system.process import run

from kfctl.bundle import addons, kubeadm_source
from kfctl.bundle.download import download, text
from kfctl.bundle.registry import HUB, Reference, RegistryClient
from kfctl.bundle.verify import verify
from kfctl.cli.source_options import RELEASES, Sources

KUBERNETES = (
    "kubeadm",
    "kubelet",
    "kubectl",
    # The rest are for hosts that run them as systemd units.
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kube-proxy",
)
REGISTRY = "registry.k8s.io"
"""The registry that kubeadm names for the Kubernetes images."""
WORK = ".downloads"
"""The directory of an unfinished bundle that holds the release archives, so that a second run finds them."""
_OTHER_ETCD = (
    "for another version, run `kfctl bundle create VERSION --etcd RELEASE`, and pass its directory with --bundle"
)

Kind = Literal["binary", "image", "runtime", "cni", "chart"]
_DIRECTORIES: dict[Kind, str] = {"binary": "bin", "image": "images", "runtime": "runtime", "cni": "cni"}


@dataclass(frozen=True)
class BundleContents:
    """What goes into a bundle. A version of None is the default for the Kubernetes version; "none" omits it.

    Attributes:
        base: A bundle to copy files from: all of them if it has the same version, and otherwise those of its add-ons.
        config: The add-ons to collect charts and images for.
        etcd: A release such as 3.6.11, or the tag of its image such as 3.6.11-0, instead of the newest known patch.
    """

    version: str
    architecture: Architecture
    images: tuple[str, ...] = ()
    containerd: str | None = None
    runc: str | None = None
    cni_plugins: str | None = None
    helm: str | None = None
    base: Path | None = None
    config: addons.ClusterConfigFile | None = None
    etcd: str | None = None
    crictl: str | None = None

    def with_releases_of(self, sources: Sources) -> BundleContents:
        """Return these contents with the versions from --release, except for those that they already name."""
        chosen = dict(sources.releases)
        return replace(
            self,
            containerd=self.containerd or chosen.get("containerd"),
            runc=self.runc or chosen.get("runc"),
            cni_plugins=self.cni_plugins or chosen.get("cni-plugins"),
            crictl=self.crictl or chosen.get("crictl"),
            helm=self.helm or chosen.get(HELM),
        )

    def releases(self) -> dict[str, str]:
        """Return the versions of containerd, runc, cni-plugins and helm that are included. Raises InvalidInput."""
        defaults = rules(parse(self.version))
        default_runc = "none" if self.containerd == "none" else defaults.runc
        versions = {
            "containerd": self.containerd or defaults.containerd,
            "runc": self.runc or default_runc,
            "cni-plugins": self.cni_plugins or defaults.cni_plugins,
            HELM: self.helm or defaults.helm,
        }
        for name, version in versions.items():
            if not re.fullmatch(r"none|v?\d+\.\d+\.\d+(-[0-9A-Za-z.]+)?", version):
                raise InvalidInput(f"{version!r} is not a version of {name}", "use a version such as 1.2.3, or none")
        if self.etcd and not re.fullmatch(r"v?3\.\d+\.\d+(-\d+)?", self.etcd):
            raise InvalidInput(f"{self.etcd!r} is not a version of etcd", "use a version such as 3.6.11")
        if not re.match(r"none|v?[34]\.", versions[HELM]):
            raise InvalidInput(
                f"cannot include Helm {versions[HELM]}: expected Helm 3 or 4",
                f"name another version, such as {defaults.helm}",
            )
        if versions[HELM] == "none" and self.config and self.config.has_charts:
            raise InvalidInput("cannot leave out Helm: cluster.yaml has charts", "omit --helm")
        has_containerd = versions["containerd"] != "none"
        has_runc = versions["runc"] != "none"
        if has_containerd != has_runc:
            raise InvalidInput(
                "a bundle must have both containerd and runc, or neither", "pass --containerd=none alone"
            )
        return {name: version.removeprefix("v") for name, version in versions.items() if version != "none"}


class _BaseBundle(NamedTuple):
    """A verified bundle to copy files from."""

    directory: Path
    manifest: Manifest


def own_architecture() -> Architecture:
    """Return this machine's architecture. Raises InvalidInput if Kubefort does not support it."""
    machine = os.uname().machine
    if machine == "arm64":  # macOS's name for aarch64
        return "arm64"
    if machine not in ARCHITECTURES:
        raise InvalidInput(f"this machine is {machine}; expected {' or '.join(ARCHITECTURES)}")
    return ARCHITECTURES[machine]


def _is_linux() -> bool:
    return sys.platform == "linux"


def create(contents: BundleContents, directory: Path, sources: Sources, note: Callable[[str], None]) -> Manifest:
    """Create a bundle in `directory`, or continue one. The manifest is written last. `note` reports each download."""
    version = parse(contents.version)
    releases = contents.releases()
    requested_images = [Reference.parse(image) for image in contents.images]
    _refuse_foreign_manifest(directory)
    bundle = _Bundle(directory.absolute(), sources, contents.architecture, note)
    base = _read_base(contents, directory)

    # A base bundle of the same version is copied in full. One of another version gives only its add-ons, below.
    if base and base.manifest.kubernetes_version == str(version):
        etcd_version = base.manifest.etcd_version
        artifacts = [bundle.copy(base.directory, artifact, artifact) for artifact in base.manifest.artifacts]
    else:
        etcd_version, artifacts = _download_core(bundle, version, releases, contents)
    if HELM in releases and _find_helm(artifacts) is None:
        artifacts += bundle.helm(releases[HELM])
    if not any(artifact.name == policies.IMAGE_NAME for artifact in artifacts):  # a base bundle may have it
        artifacts.append(bundle.image(Reference.parse(policies.IMAGE), policies.IMAGE_NAME))

    extra_images = list(requested_images)
    if contents.config is not None:
        extra_images += _missing_balancer_images(contents.config.cluster, requested_images, artifacts)
    for reference, name in image_names(extra_images, artifacts).items():
        artifacts.append(bundle.image(reference, name))

    if base and base.manifest.kubernetes_version != str(version):
        artifacts = _copy_addons_of_base(bundle, base, artifacts)
    if contents.config is not None:
        artifacts = _download_addons(bundle, contents.config, version, releases, artifacts)

    manifest = Manifest(str(version), etcd_version, tuple(artifacts), contents.architecture)
    (bundle.directory / SIGNATURE).unlink(missing_ok=True)  # it belongs to an earlier manifest
    files.write(bundle.directory / MANIFEST, document.encode(manifest))
    shutil.rmtree(bundle.directory / WORK, ignore_errors=True)
    return manifest


def _download_core(
    bundle: _Bundle, version: Version, releases: dict[str, str], contents: BundleContents
) -> tuple[str, list[BundleArtifact]]:
    """Download Kubernetes, etcd and the container runtime. Return etcd's version and the files.

    If `contents.etcd` is None, etcd is the newest known patch of the minor version that kubeadm names.
    """
    kubeadm_images = [Reference.parse(line) for line in bundle.kubeadm_images(version)]
    etcd_tags = [image.version for image in kubeadm_images if image.name == "etcd"]
    if not etcd_tags:
        raise InvalidInput(f"kubeadm {version} does not list an etcd image")
    etcd_tag = _etcd_tag(contents.etcd) if contents.etcd else _newest_etcd_tag(etcd_tags[0])
    kubeadm_images = _with_etcd_tag(kubeadm_images, etcd_tag)
    etcd_version = _etcd_release(etcd_tag)

    crictl_version = contents.crictl or crictl_release(version.minor)
    binaries = [*bundle.kubernetes(version), *bundle.crictl(crictl_version), *bundle.etcd(etcd_version)]
    artifacts = sorted(binaries, key=lambda binary: binary.name)
    if "containerd" in releases:
        artifacts += bundle.containerd(releases["containerd"], releases["runc"])
    if "cni-plugins" in releases:
        artifacts += bundle.cni_plugins(releases["cni-plugins"])
    artifacts += [bundle.image(image, image.name) for image in kubeadm_images]
    return etcd_version, artifacts


def _newest_etcd_tag(kubeadms_tag: str) -> str:
    """Return the tag of the newest known patch, or kubeadm's own tag unless that patch is newer."""
    kubeadms_release = _etcd_release(kubeadms_tag)
    release = newest_etcd(kubeadms_release)
    return kubeadms_tag if release == kubeadms_release else _etcd_tag(release)


def _etcd_tag(etcd: str) -> str:
    """Return the image's tag for a release such as 3.6.11, or for a tag such as 3.6.11-0."""
    tag = etcd.removeprefix("v")
    return tag if "-" in tag else f"{tag}-0"


def _with_etcd_tag(references: list[Reference], tag: str) -> list[Reference]:
    return [Reference(image.host, image.repository, tag) if image.name == "etcd" else image for image in references]


def _etcd_release(tag: str) -> str:
    """Return an image's tag, such as 3.6.11-0, without the image's revision."""
    return tag.removeprefix("v").partition("-")[0]


def _find_helm(artifacts: Sequence[BundleArtifact]) -> BundleArtifact | None:
    for artifact in artifacts:
        if artifact.kind == "binary" and artifact.name == HELM:
            return artifact
    return None


def _missing_balancer_images(
    cluster: Cluster, requested: list[Reference], artifacts: list[BundleArtifact]
) -> list[Reference]:
    """Return the default image of the cluster's load balancer, unless an image of that name is requested or present."""
    names = {image.name for image in requested}
    names.update(artifact.name for artifact in artifacts if artifact.kind == "image")
    defaults = [Reference.parse(image) for image in balancer_images(cluster)]
    return [image for image in defaults if image.name not in names]


def _read_base(contents: BundleContents, directory: Path) -> _BaseBundle | None:
    """Verify and return the base bundle, or None if there is none. Raises InvalidInput if it cannot be used."""
    if contents.base is None:
        return None
    if contents.base.resolve() == directory.resolve():
        raise InvalidInput(f"cannot write to the base bundle {directory}", "pass another directory with --output-dir")
    manifest = verify(contents.base)
    if manifest.architecture != contents.architecture:
        raise InvalidInput(
            f"{contents.base} is for {manifest.architecture}, expected {contents.architecture}",
            f"pass --architecture {manifest.architecture}",
        )
    if manifest.kubernetes_version == str(parse(contents.version)):
        _refuse_changed_releases(contents, manifest)
    return _BaseBundle(contents.base, manifest)


def _refuse_changed_releases(contents: BundleContents, base: Manifest) -> None:
    """Raise InvalidInput if `contents` asks for other releases than a base bundle that is copied in full."""
    if contents.containerd or contents.runc or contents.cni_plugins:
        raise InvalidInput(
            f"cannot change the container runtime of {contents.base}",
            "omit --containerd, --runc, --cni-plugins and --release",
        )
    if contents.crictl:
        raise InvalidInput(f"cannot change crictl of {contents.base}", "omit --release or --base")
    if contents.etcd and _etcd_release(contents.etcd) != base.etcd_version:
        raise InvalidInput(f"cannot change etcd {base.etcd_version} of {contents.base}", "omit --etcd or --base")
    base_helm = _find_helm(base.artifacts)
    if base_helm is None or not base_helm.version:
        return
    if contents.helm and contents.helm.removeprefix("v") != base_helm.version:
        raise InvalidInput(f"cannot change Helm {base_helm.version} of {contents.base}", "omit --helm and --release")


def _copy_addons_of_base(bundle: _Bundle, base: _BaseBundle, artifacts: list[BundleArtifact]) -> list[BundleArtifact]:
    """Copy the add-ons' files from a bundle of another Kubernetes version. Return them after `artifacts`."""
    merged = merge_addons(artifacts, base.manifest)
    for copy, original in merged.originals.items():
        bundle.copy(base.directory, original, copy)
    return list(merged.artifacts)


def _download_addons(
    bundle: _Bundle,
    config: addons.ClusterConfigFile,
    version: Version,
    releases: dict[str, str],
    artifacts: list[BundleArtifact],
) -> list[BundleArtifact]:
    """Download the add-ons' missing charts and images. Return all artifacts, each with the add-ons that need it.

    Files of a base bundle stay, because the cluster uses them until the new cluster.yaml is applied.
    """
    present_charts = {
        artifact.name: bundle.directory / artifact.file for artifact in artifacts if artifact.kind == "chart"
    }
    present_images = {artifact.ref for artifact in artifacts}
    # Without charts, helm is never run, and the bundle may lack it.
    helm = bundle.native_helm(releases[HELM], artifacts) if config.has_charts else Path(HELM)
    collector = addons.Collector(
        config, version, helm, bundle=bundle.directory, mirrors=dict(bundle.sources.mirrors), note=bundle.note
    )
    needed = collector.collect(present_charts)

    all_artifacts = list(artifacts)
    for name, path in needed.charts.items():
        if name not in present_charts:
            all_artifacts.append(bundle.chart(name, path))
    for image in needed.images:
        if str(image) not in present_images:
            all_artifacts.append(bundle.image(image, unique_image_name(str(image))))
    return [msgspec.structs.replace(artifact, addons=_addons_using(artifact, needed)) for artifact in all_artifacts]


def _addons_using(artifact: BundleArtifact, needed: addons.AddonArtifacts) -> tuple[str, ...]:
    if artifact.ref:
        return needed.users.get(artifact.ref, ())
    if artifact.kind == "chart":
        return needed.users.get(artifact.name, ())
    return ()


def balancer_images(cluster: Cluster) -> tuple[str, ...]:
    """Return the image of the cluster's load balancer, if it needs one."""
    # The "local" load balancer is an HAProxy on each host.
    name = "haproxy" if cluster.load_balancer == "local" else cluster.load_balancer
    if name not in BALANCER_IMAGES or cluster.component(name).run_mode == "systemd":
        return ()
    return (BALANCER_IMAGES[name],)


def _refuse_foreign_manifest(directory: Path) -> None:
    try:
        if file_status.exists(directory / MANIFEST):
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
    """Choose an artifact name for each of the `wanted` images that is not `present`.

    A load balancer finds its image by a short name, such as "haproxy". That name goes to the first image from the
    official repository, or else to the first that is called so. Every other image gets a name with a unique suffix.
    """
    present_names = {artifact.ref: artifact.name for artifact in present if artifact.kind == "image"}
    new_images = [image for image in wanted if str(image) not in present_names]
    names: dict[Reference, str] = {}
    for balancer, official_image in BALANCER_IMAGES.items():
        if balancer in present_names.values():
            continue
        namesakes = [image for image in new_images if image.name == balancer]
        official_repository = Reference.parse(official_image).repository
        official = [image for image in namesakes if image.repository == official_repository]
        if official:
            names[official[0]] = balancer
        elif namesakes:
            names[namesakes[0]] = balancer
    for image in new_images:
        names.setdefault(image, unique_image_name(str(image)))
    return names


def _find_checksum(checksums: str, name: str) -> str | None:
    """Return a file's SHA-256 from a line that has only a checksum, or one like "CHECKSUM  [*][DIRECTORY/]NAME"."""
    file_column = rf"[ \t]+\*?(\S*/)?{re.escape(name)}"
    match = re.search(rf"^(?P<sha256>[0-9a-f]{{64}})({file_column})?\s*$", checksums, re.MULTILINE)
    return match["sha256"] if match else None


def _file_alternatives(project: str) -> str:
    """Return how to choose another release of a project, such as runc, or a mirror for it."""
    if project == "kubernetes":
        return (
            "for another version of Kubernetes, name it in full (in `kfctl init`, with --kubernetes-version); "
            "for a mirror, pass --binaries-url URL"
        )
    mirror_flag = "--helm-url" if project == HELM else "--github-url"
    if project in RELEASES:
        return f"for another version, pass --release {project}=VERSION; for a mirror, pass {mirror_flag} URL"
    # kubeadm or the upgrade's plan chooses etcd's minor version for each bundle, so no one flag suits them all.
    return f"for a mirror, pass {mirror_flag} URL; {_OTHER_ETCD}"


def _image_alternatives(reference: Reference) -> str:
    """Return how to choose a mirror for an image, and another version if Kubernetes does not dictate it."""
    mirror_flag = "--registry URL" if reference.host == REGISTRY else f"--registry-mirror {reference.host}=URL"
    hint = f"for a mirror, pass {mirror_flag}"
    if reference.name == "etcd" and reference.host == REGISTRY:
        return f"{hint}; {_OTHER_ETCD}"
    if reference.name in BALANCER_IMAGES:
        create_command = f"`kfctl bundle create VERSION --image {reference.name}:TAG`"
        return f"{hint}; for another version, run {create_command}, and pass its directory with --bundle"
    return hint


@contextlib.contextmanager
def _adding_hint(hint: str) -> Iterator[None]:
    """Add a line to the hint of a KubefortError."""
    try:
        yield
    except KubefortError as error:
        error.hint = f"{error.hint}\n{hint}".lstrip()
        raise


@dataclass(frozen=True)
class _Bundle:
    """A bundle that is being created. Its methods put files into `directory`, and return their manifest entries."""

    directory: Path
    sources: Sources
    architecture: Architecture
    note: Callable[[str], None]

    @property
    def runs_here(self) -> bool:
        """Whether this machine can run the bundle's binaries."""
        return _is_linux() and self.architecture == own_architecture()

    def kubeadm_images(self, version: Version) -> list[str]:
        """Return the references of the images that kubeadm uses for `version`."""
        if _is_linux():
            return images(self.native_kubeadm(version), version)
        return kubeadm_source.images(self.sources.github, REGISTRY, version)

    def native_kubeadm(self, version: Version) -> Path:
        """Download a kubeadm that runs on this machine. It lists the same images on every architecture."""
        architecture = own_architecture()
        subdirectory = "bin" if architecture == self.architecture else WORK
        url = f"{self.sources.binaries}/release/{version}/bin/linux/{architecture}/kubeadm"
        return self._download_file(
            url, f"{url}.sha256", self.directory / subdirectory / "kubeadm", project="kubernetes"
        )

    def native_helm(self, version: str, artifacts: Sequence[BundleArtifact]) -> Path:
        """Return a helm that runs on this machine: the bundle's, or else a download."""
        bundled_helm = _find_helm(artifacts)
        if bundled_helm is not None and self.runs_here:
            return self.directory / bundled_helm.file
        native_bundle = _Bundle(self.directory / WORK, self.sources, own_architecture(), self.note)
        (helm,) = native_bundle.helm(version, system=sys.platform)
        return native_bundle.directory / helm.file

    def copy(self, base: Path, original: BundleArtifact, copy: BundleArtifact) -> BundleArtifact:
        """Verify the file `original` of the bundle in `base` and copy it to `copy.file`. Return `copy`."""
        path = self.directory / copy.file
        (self.directory / MANIFEST).unlink(missing_ok=True)  # from here on, it may not describe the files
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)  # it may be a hard link to the source
        untrusted_files.verify(base, original.file, original.sha256, original.size, path)
        path.chmod(0o644 if original.kind in ("image", "chart") else 0o755)
        return copy

    def chart(self, name: str, path: Path) -> BundleArtifact:
        return self._artifact("chart", name, path)

    def kubernetes(self, version: Version) -> Iterator[BundleArtifact]:
        for name in KUBERNETES:
            path = self.directory / "bin" / name
            # `native_kubeadm` has already put kubeadm there if this machine can run it.
            is_downloaded = name == "kubeadm" and self.runs_here
            if not is_downloaded:
                url = f"{self.sources.binaries}/release/{version}/bin/linux/{self.architecture}/{name}"
                self._download_file(url, f"{url}.sha256", path, project="kubernetes")
            yield self._artifact("binary", name, path)

    def crictl(self, release: str) -> Iterator[BundleArtifact]:
        release_url = self._release_url("kubernetes-sigs/cri-tools", release)
        url = f"{release_url}/crictl-v{release}-linux-{self.architecture}.tar.gz"
        return self._unpack(url, f"{url}.sha256", "binary", ("crictl",), project="crictl")

    def etcd(self, version: str) -> Iterator[BundleArtifact]:
        release_url = self._release_url("etcd-io/etcd", version)
        names = ["etcd", "etcdctl"]
        major, minor = version.split(".")[:2]
        if (int(major), int(minor)) >= (3, 5):
            names.append("etcdutl")
        url = f"{release_url}/etcd-v{version}-linux-{self.architecture}.tar.gz"
        return self._unpack(url, f"{release_url}/SHA256SUMS", "binary", names, project="etcd")

    def helm(self, version: str, system: str = "linux") -> Iterator[BundleArtifact]:
        url = f"{self.sources.helm}/helm-v{version}-{system}-{self.architecture}.tar.gz"
        return self._unpack(url, f"{url}.sha256sum", "binary", (HELM,), version, project=HELM)

    def containerd(self, version: str, runc: str) -> Iterator[BundleArtifact]:
        containerd_release = self._release_url("containerd/containerd", version)
        url = f"{containerd_release}/containerd-static-{version}-linux-{self.architecture}.tar.gz"
        names = ("containerd", "containerd-shim-runc-v2", "ctr")
        yield from self._unpack(url, f"{url}.sha256sum", "runtime", names, version, project="containerd")
        runc_release = self._release_url("opencontainers/runc", runc)
        runc_url = f"{runc_release}/runc.{self.architecture}"
        path = self._download_file(
            runc_url, f"{runc_release}/runc.sha256sum", self.directory / "runtime/runc", project="runc"
        )
        yield self._artifact("runtime", "runc", path, version=runc)

    def cni_plugins(self, version: str) -> Iterator[BundleArtifact]:
        base = self._release_url("containernetworking/plugins", version)
        url = f"{base}/cni-plugins-linux-{self.architecture}-v{version}.tgz"
        return self._unpack(url, f"{url}.sha256", "cni", names=None, version=version, project="cni-plugins")

    def image(self, reference: Reference, name: str) -> BundleArtifact:
        path = self.directory / "images" / f"{name}.tar"
        path.parent.mkdir(exist_ok=True)
        registry_urls = {"docker.io": HUB, REGISTRY: self.sources.registry, **dict(self.sources.mirrors)}
        registry_url = registry_urls.get(reference.host, f"https://{reference.host}")
        self.note(f"pulling {reference}")
        with _adding_hint(_image_alternatives(reference)):
            RegistryClient(registry_url).pull(reference, path, self.architecture)
        return self._artifact("image", name, path, ref=str(reference))

    def _release_url(self, project: str, version: str) -> str:
        return f"{self.sources.github}/{project}/releases/download/v{version}"

    def _download_file(self, url: str, checksums: str, path: Path, *, project: str) -> Path:
        """Download a file. `checksums` is the URL of its bare checksum, or of a list in the format of sha256sum."""
        self.note(f"downloading {url}")
        name = url.rpartition("/")[2]
        with _adding_hint(_file_alternatives(project)):
            sha256 = _find_checksum(text(checksums), name)
            if sha256 is None:
                raise InvalidInput(f"{checksums} does not list {name}", "check the version and the URL")
            (self.directory / MANIFEST).unlink(missing_ok=True)  # from here on, it may not describe the files
            download(url, path, sha256)
        path.chmod(0o755)
        return path

    def _unpack(
        self, url: str, checksums: str, kind: Kind, names: Sequence[str] | None, version: str = "", *, project: str
    ) -> Iterator[BundleArtifact]:
        """Download an archive and extract the files `names` from it, or all executables if `names` is None."""
        archive_name = url.rpartition("/")[2]
        archive = self._download_file(url, checksums, self.directory / WORK / archive_name, project=project)
        extracted = set()
        try:
            with tarfile.open(archive) as tar:
                for member in tar:
                    name = Path(member.name).name
                    is_wanted = bool(member.mode & stat.S_IXUSR) if names is None else name in names
                    if not is_wanted or not member.isfile() or name in extracted:
                        continue
                    if content := tar.extractfile(member):
                        path = self.directory / _DIRECTORIES[kind] / name
                        files.write(path, content.read(), 0o755)
                        extracted.add(name)
                        yield self._artifact(kind, name, path, version=version)
        except tarfile.TarError as error:
            raise InvalidInput(f"{url} is not a tar archive", "check the URL") from error
        if missing := set(names or ()) - extracted:
            raise InvalidInput(f"{url} does not contain {', '.join(sorted(missing))}")
        if not extracted:
            raise InvalidInput(f"{url} does not contain any executable")

    def _artifact(self, kind: Kind, name: str, path: Path, ref: str = "", version: str = "") -> BundleArtifact:
        relative = str(path.relative_to(self.directory))
        return BundleArtifact(
            kind, name, file=relative, sha256=files.sha256(path), size=path.stat().st_size, ref=ref, version=version
        )
