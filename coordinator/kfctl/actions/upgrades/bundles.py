"""Get bundles to the coordinator: from a directory that the operator names, or by downloading one."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterable
from pathlib import Path

import click
from kubefort.config.host_files import read_file
from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable
from kubefort.model.releases.bundle import MANIFEST, SIGNATURE, read_bundle, read_manifest
from kubefort.model.settings import http_proxy
from kubefort.model.settings.cluster import Cluster, Proxy
from kubefort.model.settings.host_files import is_stored, secret_name
from kubefort.system import files, paths

from kfctl.api.client import Client
from kfctl.cli.source_options import Sources
from kfctl.local import staging, this_host
from kfctl.output.formatting import size
from kfctl.output.progress import Reporter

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


async def add(client: Client, directory: Path, initial_keys: tuple[str, ...] = ()) -> str:
    """Add a bundle and return its Kubernetes version. A bundle that `download` returned is then removed."""
    names = [MANIFEST, SIGNATURE, *(artifact.file for artifact in read_manifest(directory).artifacts)]
    async with staging.readable(client, directory, names) as source:
        added = await client.add_bundle(str(source), initial_keys)
    if added.not_copied:
        hosts = ", ".join(added.not_copied)
        click.echo(f"Warning: the bundle is not on {hosts} yet; `kfctl status` shows why.", err=True)
    version = added.kubernetes_version
    if directory == _download_directory(version):
        staging.discard(directory)
    return version


def _download_directory(version: str) -> Path:
    return paths.INCOMING / version


def use_proxy(proxy: Proxy | None, directory: Path) -> None:
    """Send downloads through the cluster's proxy, unless the environment names one, or has no_proxy=*.

    `directory` is that of cluster.yaml or, if the coordinator has stored the password, its state directory.
    """
    given = {name.lower(): value for name, value in os.environ.items() if value}
    if proxy is None or given.keys() & {"http_proxy", "https_proxy"} or given.get("no_proxy") == "*":
        return
    name = proxy.password_file
    file = directory / (f"secrets/{secret_name(name)}" if is_stored(name) else name)
    direct = filter(None, (*http_proxy.LOOPBACK, *proxy.no_proxy, given.get("no_proxy")))
    for variable, value in http_proxy.variables(proxy, read_file(file) if proxy.username else b"", direct).items():
        os.environ[variable.lower()] = value


def use_proxy_of(cluster: Cluster) -> None:
    """Like `use_proxy` for a running cluster, if kfctl runs as root on a coordinator's host."""
    if os.geteuid() == 0 and paths.COORDINATOR.is_dir():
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


def download(
    cluster: Cluster, sources: Sources, report: Reporter, current: str = "", keep: Iterable[str] = (), etcd: str = ""
) -> Path:
    """Download the bundle that `cluster` needs to this host, or continue an earlier download, and return it.

    The add-ons' charts and images are copied from the coordinator's bundle for the version `current`, if it has one.
    Other downloads are deleted, except for the directories `keep`. `etcd` replaces the release that kubeadm names.
    Call this outside the event loop, which would delay Ctrl-C.
    """
    from kfctl.bundle.create import BundleContents, balancer_images, create, own_architecture
    from kfctl.bundle.download import require_reachable

    version = cluster.kubernetes_version
    require_download_allowed(cluster)
    directory = _download_directory(version)
    base = paths.COORDINATOR / "bundles" / current
    has_base = bool(current) and (base / MANIFEST).is_file()
    contents = BundleContents(
        version, own_architecture(), balancer_images(cluster), base=base if has_base else None, etcd=etcd
    )
    what, flags = (f"etcd {etcd}", f" --etcd {etcd}") if etcd else (f"Kubernetes {version}", "")
    with this_host.exclusive_lock("bundle create", "wait for its download to finish"):
        try:
            for url in (
                f"{sources.binaries}/release/stable.txt",
                f"{sources.registry}/v2/",
                sources.github,
                sources.helm,
            ):
                require_reachable(url)
        except Unavailable as error:
            raise KubefortError(
                f"there is no bundle for {what}, and this host cannot download one: {error.message}",
                "behind a proxy, run `sudo https_proxy=URL kfctl ...`; for mirrors, see --help\n"
                f"without internet access, run `kfctl bundle create {version}{flags}` on another machine, copy the "
                "directory here, and pass it with --bundle",
            ) from error
        files.make_directory(paths.INCOMING, 0o700)
        for other in set(paths.INCOMING.glob("v*")) - {directory, *map(Path, keep)}:
            shutil.rmtree(other)
        needed = DOWNLOAD_BYTES - sum(each.stat().st_size for each in directory.rglob("*"))
        if (free := shutil.disk_usage(paths.INCOMING).free) < needed:
            raise Refused(
                f"cannot download {what}: {paths.STATE} has {size(free)} free, expected {size(needed)}",
                "free up disk space",
            )
        report.note(f"downloading {what}; if this is interrupted, run the command again to continue")
        create(contents, directory, sources, report.note)
    return directory
