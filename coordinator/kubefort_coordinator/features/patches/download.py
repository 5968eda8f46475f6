"""Make the bundle of a patch release: the running bundle, with the files of that release in place of its own.

`kfctl bundle create` downloads those, in a process that has the cluster's proxy.
"""

import asyncio
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from kubefort.errors import KubefortError, Unavailable
from kubefort.model import document
from kubefort.model.hosts.spec import minor_of
from kubefort.model.releases.bundle import MANIFEST, BundleArtifact, Manifest, read_manifest
from kubefort.model.settings.patches import PatchSettings
from kubefort.model.text import one_line, quoted
from kubefort.system import files, process
from msgspec.structs import replace

from kubefort_coordinator.core.api import bundle_admission
from kubefort_coordinator.core.artifacts.bundles import Bundles
from kubefort_coordinator.core.artifacts.uploads import UPLOADS
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired import version_overrides
from kubefort_coordinator.core.util.disk_space import require_disk_space
from kubefort_coordinator.lifecycle.hosts import stored_files

TIMEOUT_S = 3 * 3600.0
"""The next attempt continues a download that has taken longer."""
_ETCD_FILES = ("etcd", "etcdctl", "etcdutl")
_ERROR_CHARACTERS = 600


class PatchBundle(NamedTuple):
    """`kept` has each file of the manifest that was not downloaded → the version of the stored bundle that has it."""

    manifest: Manifest
    kept: dict[BundleArtifact, str]


def combine(downloaded: Manifest, running: Manifest, with_running_etcd: Manifest) -> PatchBundle:
    """Add what only the running bundle has, such as containerd, charts and the images that an operator has added."""
    artifacts = list(downloaded.artifacts)
    etcd_version = downloaded.etcd_version
    kept: dict[BundleArtifact, str] = {}
    # Another minor version of etcd could not be undone.
    if minor_of(etcd_version) != minor_of(with_running_etcd.etcd_version):
        etcd_version = with_running_etcd.etcd_version
        artifacts = [artifact for artifact in artifacts if artifact.name not in _ETCD_FILES]
        for artifact in with_running_etcd.artifacts:
            if artifact.name in _ETCD_FILES:
                kept[artifact] = with_running_etcd.kubernetes_version

    present = {(artifact.kind, artifact.name) for artifact in artifacts}
    for artifact in running.artifacts:
        if (artifact.kind, artifact.name) not in present and artifact.name not in _ETCD_FILES:
            kept[artifact] = running.kubernetes_version
    return PatchBundle(replace(downloaded, etcd_version=etcd_version, artifacts=(*artifacts, *kept)), kept)


async def add_bundle(coordinator: Coordinator, version: str) -> None:
    """Download a version, and store its bundle. Raises KubefortError."""
    record = coordinator.records.require_cluster()
    bundles = coordinator.bundles
    running = bundles.get(record.cluster.kubernetes_version)
    etcd_bundle = version_overrides.source(bundles, running.kubernetes_version, record.overrides, "etcd")

    # The scheduler deletes a download that was given up, like any other upload.
    directory = coordinator.directory / UPLOADS / f"patch-{version}"
    files.make_directory(directory, 0o700)
    require_disk_space(directory, 2 * running.size, f"the download of {version}")
    proxy = stored_files.proxy_variables(coordinator, record.cluster)
    await create(version, directory, record.cluster.patches, running.architecture, proxy)
    bundle = combine(read_manifest(directory), running, bundles.get(etcd_bundle))
    try:
        await asyncio.to_thread(_complete, directory, bundle, bundles)
    except OSError as error:
        raise KubefortError(f"cannot copy the files of the running bundle: {error}") from error
    if not bundles.has(version):  # an admin may have added one meanwhile
        await bundle_admission.add(coordinator, directory, keep_addons=True)
    await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)


def _complete(directory: Path, bundle: PatchBundle, bundles: Bundles) -> None:
    """Copy the kept files to a download, and write its manifest."""
    for artifact, version in bundle.kept.items():
        target = directory / artifact.file
        files.make_directory(target.parent, 0o700)
        target.unlink(missing_ok=True)  # an earlier attempt may have linked it to a stored file
        bundles.path(version, artifact).copy(target)
    files.write(directory / MANIFEST, document.encode(bundle.manifest))


async def create(
    version: str, directory: Path, sites: PatchSettings, architecture: str, proxy: Mapping[str, str]
) -> None:
    """Download Kubernetes, etcd and their images into `directory`, or continue that. Raises Unavailable."""
    command = ["kfctl", "bundle", "create", version, f"--output-dir={directory}"]
    command += [
        f"--binaries-url={sites.binaries_url}",
        f"--registry={sites.registry}",
        f"--github-url={sites.github_url}",
    ]
    command += [f"--architecture={architecture}", "--containerd=none", "--cni-plugins=none", "--helm=none"]
    # The rest of the file system is read-only for the coordinator.
    environment = {"TMPDIR": str(directory), **proxy}
    try:
        await process.run(*command, timeout=TIMEOUT_S, env=environment)
    except process.CommandFailed as error:
        if error.code is None:
            raise Unavailable(f"the download has not finished within {TIMEOUT_S / 3600:.0f} hours") from error
        last_lines = "\n".join(error.stderr.splitlines()[-4:])
        cause = quoted("output of kfctl bundle create", one_line(last_lines, _ERROR_CHARACTERS))
        raise Unavailable(f"the download has failed: {cause}") from error
