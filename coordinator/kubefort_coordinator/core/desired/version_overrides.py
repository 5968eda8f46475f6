"""Component version overrides: a host can run a newer etcd, kubelet or containerd, from another version's bundle.

`overrides` maps a component to that Kubernetes version. An override applies only while it is newer than the component
in the host's own bundle, so a cluster upgrade never downgrades a component. The next upgrade drops a stale override.
"""

import re
from collections.abc import Collection, Mapping

from kubefort.errors import Refused
from kubefort.kubeadm.upgrades import sort_key
from kubefort.model.hosts.spec import Artifact, minor_of
from kubefort.model.hosts.status import Condition
from kubefort.model.releases import runtimes
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.removed_flags import removed_from_etcd
from kubefort.model.versions import parse

from kubefort_coordinator.core.artifacts.bundles import Bundles

PARTS = {
    "etcd": ("etcd", "etcdctl", "etcdutl"),
    "kubelet": ("kubelet",),
    "containerd": (*runtimes.BINARIES["containerd"], "runc"),
}
"""Component → the names of its artifacts."""

LAST_STOPS: Mapping[tuple[int, ...], str] = {(3, 5): "3.5.26", (3, 6): "3.6.11"}
"""etcd minor version → the release that all members need before the next minor version (etcd.io/docs, "Upgrading")."""


def source(bundles: Bundles, version: str, overrides: Mapping[str, str], component: str) -> str:
    """Return the version of the bundle that provides a component. Raises Refused if a bundle is missing."""
    override = overrides.get(component)
    if override is None:
        return version
    # Of two equal components, `max` chooses the first, which is the one in the host's own bundle.
    if component == "etcd":
        return max(version, override, key=lambda bundle: etcd_sort_key(bundles.get(bundle).etcd_version))
    if component == "containerd":
        return max(version, override, key=lambda bundle: runtime_sort_key(bundles.artifacts(bundle)))
    if minor_of(override) != minor_of(version):  # a kubelet can only be a newer patch release
        return version
    return max(version, override, key=lambda bundle: sort_key(parse(bundle)))


def without_stale(bundles: Bundles, versions: Collection[str], overrides: Mapping[str, str]) -> dict[str, str]:
    """Return the overrides that apply to a host at any of `versions`. Each of the others only keeps a bundle in use."""
    applying = {}
    for component, override in overrides.items():
        try:
            applies = any(source(bundles, version, overrides, component) != version for version in versions)
        except Refused:  # a bundle is missing, so there is nothing to compare
            applies = True
        if applies:
            applying[component] = override
    return applying


def runtime_sort_key(bundle_artifacts: tuple[Artifact, ...]) -> list[tuple[int, ...]]:
    """Order bundles by their containerd, and then by their runc. A part that a bundle lacks is ()."""
    return [runtimes.numbers(runtimes.version_of(part, bundle_artifacts)) for part in runtimes.BINARIES]


def artifacts(bundles: Bundles, version: str, overrides: Mapping[str, str]) -> tuple[Artifact, ...]:
    """Return all artifacts for a host at `version`, with its overrides applied."""
    selected = bundles.artifacts(version)
    for component, names in PARTS.items():
        source_version = source(bundles, version, overrides, component)
        if source_version != version:
            kept = [artifact for artifact in selected if artifact.name not in names]
            replacements = [artifact for artifact in bundles.artifacts(source_version) if artifact.name in names]
            selected = (*kept, *replacements)
    return selected


def etcd_version(bundles: Bundles, version: str, overrides: Mapping[str, str]) -> str:
    """Return the etcd version, such as "3.6.13", for a host at `version` with these overrides."""
    return bundles.get(source(bundles, version, overrides, "etcd")).etcd_version


def etcd_blocker(old: str, new: str) -> str | None:
    """Return why a member cannot go from `old` to `new`, or None if it can (etcd.io/docs/v3.6/upgrades)."""
    old_numbers = etcd_sort_key(old)
    minor_steps = etcd_sort_key(new)[1] - old_numbers[1]
    if minor_steps < 0:
        return f"etcd {new} cannot read the data of etcd {old}"
    if minor_steps > 1:
        return f"etcd {old} and {new} are {minor_steps} minor versions apart (upgrade one at a time)"
    last_stop = LAST_STOPS.get(old_numbers[:2])
    if minor_steps == 1 and last_stop is not None and old_numbers < etcd_sort_key(last_stop):
        return f"etcd {new} requires all members to run {last_stop} or later first, but found {old}"
    return None


def etcd_revert_blocker(old: str, new: str, failure: Condition | None) -> str | None:
    """Return why a member that has started `new` must not be reverted to `old` automatically, or None if it may."""
    is_patch_upgrade = minor_of(old) == minor_of(new)
    is_data_still_old = failure is not None and minor_of(failure.data_version) == minor_of(old)
    if is_patch_upgrade or is_data_still_old:
        return None
    return f"etcd {new} may have changed its data in a way that etcd {old} cannot read"


def require_etcd_flags(cluster: Cluster, version: str) -> None:
    """Raise Refused if etcd `version` would not start with the cluster's extra arguments.

    The flags are not dropped like those of other components, because most of them continue under another name.
    """
    flags = removed_from_etcd(cluster, etcd_sort_key(version))
    if flags and not cluster.external_etcd:
        raise Refused(
            f"etcd {version} does not start with {', '.join(flags)}",
            "in cluster.yaml, remove each, or replace it with its etcd 3.6 flag or feature gate; on a running "
            "cluster, then run `kfctl apply`",
        )


def etcd_warning(old: str, new: str) -> str | None:
    """Return a warning about an etcd upgrade from `old` to `new`, or None for a patch upgrade."""
    if minor_of(old) == minor_of(new):
        return None
    return f"once all members run etcd {new}, you cannot roll back to {old}"


def etcd_sort_key(version: str) -> tuple[int, ...]:
    """Return the numbers of an etcd version, such as (3, 6, 13), which sort in the order of the releases."""
    return tuple(map(int, re.findall(r"\d+", version)))
