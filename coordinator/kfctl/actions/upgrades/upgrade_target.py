"""Choose the release that an upgrade goes to, and download the bundles that it needs."""

import functools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import KubefortError, Refused
from kubefort.kubeadm.upgrades import blocker, newest_patch, sort_key
from kubefort.model.hosts.spec import minor_of
from kubefort.model.operations.operation import EtcdStep, UpgradePlanArguments
from kubefort.model.releases.bundle import ARCHITECTURES, Architecture, read_manifest
from kubefort.model.reports.fleet import NO_HOSTS
from kubefort.model.settings.cluster import Cluster
from kubefort.model.versions import PATCHES, parse, pinned
from kubefort.v1 import control_pb2
from msgspec.structs import replace

from kfctl.actions.upgrades import bundles
from kfctl.api.client import Client, call
from kfctl.bundle.patches import Patches
from kfctl.cli import contexts
from kfctl.cli.source_options import Sources
from kfctl.local import coordinator_setup
from kfctl.output.progress import Reporter


@dataclass(frozen=True)
class UpgradeTarget:
    """A full version, and the versions whose bundles this host should download first, in order.

    `can_download` is whether this host may download bundles at all. `architecture` is that of the cluster's hosts,
    or None if this host is one of them.
    """

    cluster: Cluster
    version: str
    downloads: tuple[str, ...] = ()
    can_download: bool = False
    architecture: Architecture | None = None


async def choose(
    client: Client,
    wanted: str,
    sources: Sources | None,
    note: Callable[[str], None],
    given_bundles: Sequence[Path] = (),
    *,
    multi_minor: bool = False,
) -> UpgradeTarget:
    """Resolve `wanted`, a full or minor version, for the running cluster. Changes nothing.

    The download site is not used without `sources`, with `given_bundles`, or if bundles must be signed.
    """
    overview = await client.overview(NO_HOSTS)
    stored = {bundle.kubernetes_version: bundle for bundle in await client.bundles()}
    available = list(stored)
    cluster = overview.cluster
    if cluster is None:
        raise Refused("no cluster exists yet", "run `kfctl init` to create one")
    available += [read_manifest(directory).kubernetes_version for directory in given_bundles]
    bundles.use_proxy_of(cluster)
    requires_signed_bundles = bool(cluster.trusted_keys)
    stays_offline = given_bundles or requires_signed_bundles
    patches = Patches(None if stays_offline else sources, note)

    # An unfinished upgrade keeps its patch, even if a newer one has been published since.
    unfinished = [overview.upgrading_to] if overview.upgrading_to else []
    version = newest_patch(wanted, unfinished)
    if not version:
        version = patches.resolve(wanted, [*available, cluster.kubernetes_version])

    architecture = None
    if contexts.is_remote():
        architecture = _architecture_of(stored.get(cluster.kubernetes_version))
        is_admin = not overview.redacted  # no other role may add a bundle
        may_download = is_admin and architecture is not None
    else:
        may_download = coordinator_setup.is_root_on_coordinator()
    if given_bundles or not may_download:
        return UpgradeTarget(cluster, version)  # this host downloads nothing

    # List the versions on the way to `version` that have no bundle yet.
    current = parse(overview.upgrading_to or cluster.kubernetes_version)
    intermediate_minors = range(current.minor + 1, parse(version).minor) if multi_minor else ()
    if not intermediate_minors and blocker(current, parse(version)):
        return UpgradeTarget(cluster, version)  # download nothing for an upgrade that will be refused
    upgrade_path = [patches.resolve(f"v1.{minor}", available) for minor in intermediate_minors]
    upgrade_path.append(version)
    downloads = tuple(step for step in upgrade_path if step not in available)
    return UpgradeTarget(
        cluster, version, downloads, can_download=not requires_signed_bundles, architecture=architecture
    )


def _architecture_of(bundle: control_pb2.Bundle | None) -> Architecture | None:
    """Return the architecture of a stored bundle, or None if there is no bundle or kfctl does not know the name."""
    for architecture in ARCHITECTURES.values():
        if bundle is not None and bundle.architecture == architecture:
            return architecture
    return None


async def missing_etcd(client: Client, target: UpgradeTarget) -> list[EtcdStep]:
    """Return the steps of etcd whose bundles this host should download, once those of Kubernetes are stored."""
    return [step for step in await steps_of_etcd(client, target) if step.missing]


async def steps_of_etcd(client: Client, target: UpgradeTarget) -> list[EtcdStep]:
    """Return all steps of etcd, with or without a bundle, if this host may have to download one."""
    if not target.can_download:
        return []
    etcd_minors = {minor_of(bundle.etcd_version) for bundle in await client.bundles()}
    if len(etcd_minors) < 2:  # then etcd cannot need a version in between
        return []
    request = UpgradePlanArguments(target.version, etcd_only=True)
    try:
        plan = await client.start_plan("multi-minor-upgrade", request, dry_run=True)
    except Refused:  # the upgrade itself is refused too, and says why
        return []
    return list(plan.etcd_steps)


def download(config: Path, target: UpgradeTarget, sources: Sources, report: Reporter) -> None:
    """Download and add the bundles that `target` and its steps of etcd lack. Call this outside the event loop."""

    def download_and_add(version: str, etcd: str | None = None) -> None:
        cluster = replace(target.cluster, kubernetes_version=version)
        directory = bundles.download(cluster, sources, report, etcd=etcd, architecture=target.architecture)
        call(config, functools.partial(bundles.add, directory=directory, keep_addons=True))

    for version in target.downloads:
        download_and_add(version)
    for step in call(config, lambda client: missing_etcd(client, target)):
        download_and_add(step.bundle, etcd=step.new)


def newer_releases(current: str, patches: Patches) -> list[str]:
    """Return the newest patch of this minor version and of the next, if they are newer than `current`."""
    releases = []
    lookup_errors = []
    current_version = parse(current)
    for minor in (current_version.minor, current_version.minor + 1):
        newest_known_to_kfctl = pinned(f"v1.{minor}") if minor in PATCHES else None
        try:
            newest = patches.published(minor) or newest_known_to_kfctl
        except KubefortError as error:
            newest = newest_known_to_kfctl
            # The lookup of a minor version that kfctl does not know may fail only because it is not released yet.
            if newest_known_to_kfctl is not None:
                lookup_errors.append(error.message)
        if newest and sort_key(parse(newest)) > sort_key(current_version):
            releases.append(newest)
    if lookup_errors:
        patches.note(f"cannot look up newer releases ({lookup_errors[0]}); using those that kfctl knows")
    return releases
