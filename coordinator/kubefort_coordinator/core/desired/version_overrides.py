"""Component version overrides: a host can run a newer etcd, kubelet or containerd, from another version's bundle.

`overrides` maps a component to that Kubernetes version. An override applies only while it is newer than the component
in the host's own bundle, so a cluster upgrade never downgrades a component, and a stale override needs no cleanup.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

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
    other = overrides.get(component)
    if other is None:
        return version
    if component == "etcd":
        return max(version, other, key=lambda each: etcd_sort_key(bundles.get(each).etcd_version))
    if component == "containerd":
        return max(version, other, key=lambda each: _runtime_sort_key(bundles.artifacts(each)))
    return (
        max(version, other, key=lambda each: sort_key(parse(each))) if minor_of(other) == minor_of(version) else version
    )


def _runtime_sort_key(found: tuple[Artifact, ...]) -> list[tuple[int, ...]]:
    return [runtimes.numbers(runtimes.version_of(part, found)) for part in runtimes.BINARIES]


def artifacts(bundles: Bundles, version: str, overrides: Mapping[str, str]) -> tuple[Artifact, ...]:
    """Return all artifacts for a host at `version`, with its overrides applied."""
    found = bundles.artifacts(version)
    for component, names in PARTS.items():
        if (other := source(bundles, version, overrides, component)) != version:
            replacements = (artifact for artifact in bundles.artifacts(other) if artifact.name in names)
            found = (*(each for each in found if each.name not in names), *replacements)
    return found


def etcd_version(bundles: Bundles, version: str, overrides: Mapping[str, str]) -> str:
    """Return the etcd version, such as "3.6.13", for a host at `version` with these overrides."""
    return bundles.get(source(bundles, version, overrides, "etcd")).etcd_version


def etcd_blocker(old: str, new: str) -> str:
    """Return why a member cannot go from `old` to `new`, or "" if it can (etcd.io/docs/v3.6/upgrades)."""
    steps = etcd_sort_key(new)[1] - etcd_sort_key(old)[1]
    if steps < 0:
        return f"etcd {new} cannot read the data of etcd {old}"
    if steps == 1 and etcd_sort_key(old) < etcd_sort_key(needed := LAST_STOPS.get(etcd_sort_key(old)[:2], "")):
        return f"etcd {new} requires all members to run {needed} or later first, but found {old}"
    return f"etcd {old} and {new} are {steps} minor versions apart (upgrade one at a time)" if steps > 1 else ""


def etcd_revert_blocker(old: str, new: str, failure: Condition | None) -> str:
    """Return why a member that has started `new` must not be reverted to `old` automatically, or "" if it may."""
    if minor_of(old) in (minor_of(new), failure and minor_of(failure.data_version)):
        return ""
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


def etcd_warning(old: str, new: str) -> str:
    """Return a warning about an etcd upgrade from `old` to `new`, or "" for a patch upgrade."""
    if minor_of(old) == minor_of(new):
        return ""
    return f"once all members run etcd {new}, you cannot roll back to {old}"


def etcd_sort_key(version: str) -> tuple[int, ...]:
    """Return a sort key for an etcd version."""
    return tuple(map(int, re.findall(r"\d+", version)))
