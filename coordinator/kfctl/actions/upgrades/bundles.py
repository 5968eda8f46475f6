"""Get bundles to the coordinator: from a directory that the operator names, or by downloading one."""

import contextlib
import hashlib
import os
import shutil
from collections.abc import Iterable
from pathlib import Path

import click
from kubefort.config.host_files import read_text_file
from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable
from kubefort.model.releases.bundle import MANIFEST, SIGNATURE, Architecture, read_bundle, read_manifest
from kubefort.model.settings import http_proxy
from kubefort.model.settings.cluster import Cluster, Proxy
from kubefort.model.settings.host_files import is_stored, secret_name
from kubefort.system import files, paths

from kfctl.api.client import Client
from kfctl.cli import contexts
from kfctl.cli.source_options import Sources
from kfctl.local import coordinator_setup, staging, this_host
from kfctl.output.formatting import size
from kfctl.output.progress import Reporter
lazy from kfctl.bundle.create import BundleContents, balancer_images, create, own_architecture
lazy from kfctl.bundle.download import require_reachable

DOWNLOAD_BYTES = 3 << 30
"""The disk space for a download and for this host's own copy of the files, generously rounded."""


def require_for_this_host(directories: Iterable[Path]) -> None:
    """Raise InvalidInput if a directory is not a bundle, and Refused if it is for another architecture."""
    for directory in directories:
        read_manifest(directory).require_architecture(this_host.hostname(), os.uname().machine)


def require_signed(directories: Iterable[Path], keys: tuple[str, ...]) -> None:
    """Raise Refused if there are `keys` and a bundle is not signed by one, so that nothing is set up for it."""
    for directory in directories:
        read_bundle(directory, keys)


async def add(client: Client, directory: Path, initial_keys: tuple[str, ...] = (), *, keep_addons: bool = False) -> str:
    """Add a bundle and return its Kubernetes version. A bundle that `download` returned is then removed.

    With `keep_addons`, the coordinator copies the add-ons' charts and images into it from the running bundle.
    """
    names = [MANIFEST, SIGNATURE, *(artifact.file for artifact in read_manifest(directory).artifacts)]
    async with staging.readable(client, directory, names) as source:
        added = await client.add_bundle(str(source), initial_keys, keep_addons=keep_addons)
    if added.not_copied:
        hosts = ", ".join(added.not_copied)
        click.echo(f"Warning: the bundle is not on {hosts} yet; `kfctl status` shows why.", err=True)
    version = added.kubernetes_version
    if directory == _download_directory(version):
        staging.discard(directory)
    return version


def _downloads() -> Path:
    """Return the directory for downloads. For a remote cluster, that is in the user's cache, which needs no root."""
    chosen = contexts.current()
    if chosen is None or not chosen.is_remote:
        return paths.INCOMING
    # Each cluster has its own, because a download deletes the others, which another command may still be uploading.
    cluster_id = hashlib.sha256(os.fsencode(chosen.path.absolute())).hexdigest()[:12]
    return contexts.cache_directory() / f"downloads-{cluster_id}"


def _download_directory(version: str) -> Path:
    return _downloads() / version


def use_proxy(proxy: Proxy | None, directory: Path) -> None:
    """Send downloads through the cluster's proxy, unless the environment names one, or has no_proxy=*.

    `directory` is that of cluster.yaml or, if the coordinator has stored the password, its state directory.
    """
    environment = {name.lower(): value for name, value in os.environ.items() if value}
    has_own_proxy = "http_proxy" in environment or "https_proxy" in environment
    if proxy is None or has_own_proxy or environment.get("no_proxy") == "*":
        return
    if is_stored(proxy.password_file):
        password_file = directory / f"secrets/{secret_name(proxy.password_file)}"
    else:
        password_file = directory / proxy.password_file
    password = read_text_file(password_file) if proxy.username else b""
    no_proxy = (*http_proxy.LOOPBACK, *proxy.no_proxy, environment.get("no_proxy"))
    direct_hosts = [entry for entry in no_proxy if entry]
    for variable, value in http_proxy.variables(proxy, password, direct_hosts).items():
        os.environ[variable.lower()] = value


def use_proxy_of(cluster: Cluster) -> None:
    """Like `use_proxy` for a running cluster, if kfctl runs as root on a coordinator's host."""
    if coordinator_setup.is_root_on_coordinator():
        # This host may lack the password, or coordinate another cluster. Stored bundles need no proxy.
        with contextlib.suppress(InvalidInput):
            use_proxy(cluster.proxy, paths.COORDINATOR)


def require_download_allowed(cluster: Cluster) -> None:
    """Raise Refused if the cluster accepts only signed bundles."""
    if cluster.trusted_keys:
        version = cluster.kubernetes_version
        raise Refused(
            f"cannot download Kubernetes {version}: trustedKeys is set, and a download is not signed with those keys",
            f"run `kfctl bundle create {version}`, sign its manifest.json, then pass the directory with --bundle",
        )


def warn_of_unused_releases(sources: Sources, report: Reporter) -> None:
    """Warn that --release, if it was given, has no effect. Call this if nothing needs to be downloaded."""
    if sources.releases:
        report.note(
            "warning: --release is ignored, because the bundle exists and nothing is downloaded; "
            "to make another bundle, pass it to `kfctl bundle create`"
        )


def download(
    cluster: Cluster,
    sources: Sources,
    report: Reporter,
    *,
    keep: Iterable[str] = (),
    etcd: str | None = None,
    architecture: Architecture | None = None,
) -> Path:
    """Download the bundle that `cluster` needs to this host, or continue an earlier download, and return it.

    Other downloads are deleted, except for the directories `keep`. `etcd` replaces the default release of etcd.
    `architecture` defaults to this host's. Call this outside the event loop, which would delay Ctrl-C.
    """
    version = cluster.kubernetes_version
    require_download_allowed(cluster)
    directory = _download_directory(version)
    architecture = architecture or own_architecture()
    contents = BundleContents(version, architecture, balancer_images(cluster), etcd=etcd).with_releases_of(sources)
    if etcd:
        release = f"etcd {etcd}"
        create_command = f"kfctl bundle create {version} --etcd {etcd}"
    else:
        release = f"Kubernetes {version}"
        create_command = f"kfctl bundle create {version}"
    downloads = _downloads()
    lock_directory = None
    if contexts.is_remote():
        create_command += f" --architecture {architecture}"
        lock_directory = downloads
    with this_host.exclusive_lock("bundle create", "wait for its download to finish", lock_directory):
        _require_sites_reachable(sources, release, create_command)
        files.make_directory(downloads, 0o700)
        kept_directories = {directory, *map(Path, keep)}
        for stale_download in set(downloads.glob("v*")) - kept_directories:
            shutil.rmtree(stale_download)
        _require_disk_space(directory, release)
        report.note(f"downloading {release}; if this is interrupted, run the command again to continue")
        create(contents, directory, sources, report.note)
    return directory


def _require_sites_reachable(sources: Sources, release: str, create_command: str) -> None:
    urls = (f"{sources.binaries}/release/stable.txt", f"{sources.registry}/v2/", sources.github, sources.helm)
    try:
        for url in urls:
            require_reachable(url)
    except Unavailable as error:
        sudo = "" if contexts.is_remote() else "sudo "
        raise KubefortError(
            f"there is no bundle for {release}, and this host cannot download one: {error.message}",
            f"behind a proxy, run `{sudo}https_proxy=URL kfctl ...`; "
            "for mirrors, pass --binaries-url, --registry, --github-url and --helm-url\n"
            f"without internet access, run `{create_command}` on another machine, copy the "
            "directory here, and pass it with --bundle",
        ) from error


def _require_disk_space(directory: Path, release: str) -> None:
    """Raise Refused unless the rest of the download to `directory` fits on the disk."""
    downloaded = sum(path.stat().st_size for path in directory.rglob("*"))
    needed = DOWNLOAD_BYTES - downloaded
    free = shutil.disk_usage(directory.parent).free
    if free < needed:
        raise Refused(
            f"cannot download {release}: {directory.parent} has {size(free)} free, expected {size(needed)}",
            "free up disk space",
        )
