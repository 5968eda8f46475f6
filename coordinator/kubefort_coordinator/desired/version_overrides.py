"""etcd and kubelet can go ahead of their cluster: a host then borrows them from the bundle of another version.

`borrowed` is component → that version. It counts while it is newer than what the host's own bundle has, so no later
upgrade of the cluster takes a component back, and nothing is to be undone once that has caught up.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from kubefort.kubeadm.upgrades import sort_key
from kubefort.model.spec import Artifact, minor_of
from kubefort.model.versions import parse

from kubefort_coordinator.artifacts.bundles import Bundles

PARTS = {"etcd": ("etcd", "etcdctl", "etcdutl"), "kubelet": ("kubelet",)}
"""Component → the names of its artifacts."""


def source(bundles: Bundles, version: str, overrides: Mapping[str, str], component: str) -> str:
    """The bundle from which a host at `version` has a component. Raises Refused where one is missing."""
    other = overrides.get(component)
    if other is None:
        return version
    if component == "etcd":
        return max(version, other, key=lambda each: etcd_sort_key(bundles.get(each).etcd_version))
    return (
        max(version, other, key=lambda each: sort_key(parse(each))) if minor_of(other) == minor_of(version) else version
    )


def artifacts(bundles: Bundles, version: str, overrides: Mapping[str, str]) -> tuple[Artifact, ...]:
    """All that a host at `version` can have."""
    found = bundles.artifacts(version)
    for component, names in PARTS.items():
        if (other := source(bundles, version, overrides, component)) != version:
            theirs = (each for each in bundles.artifacts(other) if each.name in names)
            found = (*(each for each in found if each.name not in names), *theirs)
    return found


def etcd_version(bundles: Bundles, version: str, overrides: Mapping[str, str]) -> str:
    """Like 3.6.13."""
    return bundles.get(source(bundles, version, overrides, "etcd")).etcd_version


def etcd_blocker(old: str, new: str) -> str:
    """Why a member of the one version cannot become the other, "" where it can (etcd.io/docs/v3.6/upgrades)."""
    steps = etcd_sort_key(new)[1] - etcd_sort_key(old)[1]
    if steps < 0:
        return f"etcd {new} does not read what {old} stores"
    return f"from etcd {old} to {new} are {steps} minor versions: one at a time" if steps > 1 else ""


def etcd_warning(old: str, new: str) -> str:
    """What the operator should know of that step."""
    if minor_of(old) == minor_of(new):
        return ""
    final = f"once all members have etcd {new}, there is no way back to {old}"
    if (3, 5) <= etcd_sort_key(old) < (3, 5, 26):  # etcd#19557, etcd#20967
        return f"{final}; where members ever joined or left, go to 3.5.26 or later first, or 3.6 may not start"
    return final


def etcd_sort_key(version: str) -> tuple[int, ...]:
    """Sorts versions of etcd."""
    return tuple(map(int, re.findall(r"\d+", version)))
