"""Choose the release that an upgrade goes to, and download the bundles that it needs."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import KubefortError, Refused
from kubefort.kubeadm.upgrades import blocker, newest_patch, sort_key
from kubefort.model.hosts.spec import minor_of
from kubefort.model.operations.operation import EtcdStep, UpgradePlanArguments
from kubefort.model.releases.bundle import read_manifest
from kubefort.model.reports.fleet import NO_HOSTS
from kubefort.model.settings.cluster import Cluster
from kubefort.model.versions import PATCHES, parse, pinned
from kubefort.system import paths
from msgspec.structs import replace

from kfctl.actions.upgrades import bundles
from kfctl.api.client import Client, call
from kfctl.bundle.patches import Patches
from kfctl.cli.source_options import Sources
from kfctl.output.progress import Reporter


@dataclass(frozen=True)
class UpgradeTarget:
    """A full version, and the versions whose bundles this host should download first, in order.

    `can_download` is whether this host may download bundles at all.
    """

    cluster: Cluster
    version: str
    downloads: tuple[str, ...] = ()
    can_download: bool = False


async def choose(
    client: Client,
    wanted: str,
    sources: Sources | None,
    note: Callable[[str], None],
    given: Sequence[Path] = (),
    *,
    multi_minor: bool = False,
) -> UpgradeTarget:
    """Resolve `wanted`, a full or minor version, for the running cluster. Changes nothing.

    The download site is not used if bundles are `given` or must be signed. An unfinished upgrade keeps its patch.
    """
    overview = await client.overview(NO_HOSTS)
    stored = [bundle.kubernetes_version for bundle in await client.bundles()]
    cluster = overview.cluster
    if cluster is None:
        raise Refused("no cluster exists yet", "run `kfctl init` to create one")
    stored += (read_manifest(directory).kubernetes_version for directory in given)
    bundles.use_proxy_of(cluster)
    patches = Patches(None if given or cluster.trusted_keys else sources, note)
    version = newest_patch(wanted, filter(None, [overview.upgrading_to]))
    version = version or patches.resolve(wanted, [*stored, cluster.kubernetes_version])
    if given or os.geteuid() != 0 or not paths.COORDINATOR.is_dir():
        return UpgradeTarget(cluster, version)
    current = parse(overview.upgrading_to or cluster.kubernetes_version)
    between = range(current.minor + 1, parse(version).minor) if multi_minor else ()
    if not between and blocker(current, parse(version)):
        return UpgradeTarget(cluster, version)
    path = [*(patches.resolve(f"v1.{minor}", stored) for minor in between), version]
    return UpgradeTarget(cluster, version, tuple(each for each in path if each not in stored), not cluster.trusted_keys)


async def missing_etcd(client: Client, target: UpgradeTarget) -> list[EtcdStep]:
    """Return the steps of etcd whose bundles this host should download, once those of Kubernetes are stored."""
    return [step for step in await steps_of_etcd(client, target) if step.missing]


async def steps_of_etcd(client: Client, target: UpgradeTarget) -> list[EtcdStep]:
    """Return all steps of etcd, with or without a bundle, if this host may have to download one."""
    if target.can_download and len({minor_of(bundle.etcd_version) for bundle in await client.bundles()}) > 1:
        with contextlib.suppress(Refused):  # the upgrade itself is refused too, and says why
            request = UpgradePlanArguments(target.version, etcd_only=True)
            plan = await client.start_plan("multi-minor-upgrade", request, True)
            return list(plan.etcd_steps)
    return []


def download(config: Path, target: UpgradeTarget, sources: Sources, report: Reporter) -> None:
    """Download and add the bundles that `target` and its steps of etcd lack. Call this outside the event loop."""

    def add(version: str, etcd: str = "") -> None:
        cluster = replace(target.cluster, kubernetes_version=version)
        directory = bundles.download(cluster, sources, report, target.cluster.kubernetes_version, (), etcd)
        call(config, functools.partial(bundles.add, directory=directory))

    for version in target.downloads:
        add(version)
    for step in call(config, lambda client: missing_etcd(client, target)):
        add(step.bundle, step.new)


def newer_releases(current: str, patches: Patches) -> list[str]:
    """Return the newest patch of this minor version and of the next, if they are newer than `current`."""
    found = []
    problem = ""
    now = parse(current)
    for minor in (now.minor, now.minor + 1):
        version = pinned(f"v1.{minor}") if minor in PATCHES else ""
        try:
            version = patches.published(minor) or version
        except KubefortError as error:
            problem = problem or (error.message if version else "")  # the next minor version may not exist yet
        if version and sort_key(parse(version)) > sort_key(now):
            found.append(version)
    if problem:
        patches.note(f"cannot look up newer releases ({problem}); using those that kfctl knows")
    return found
