"""Work out the versions that etcd passes through in an upgrade of Kubernetes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from kubefort.errors import Refused
from kubefort.model.hosts.spec import minor_of
from kubefort.model.operations.operation import EtcdStep
from kubefort.model.versions import ETCD_PATCHES, OLDEST, PATCHES, parse

from kubefort_coordinator.core.desired.version_overrides import LAST_STOPS, etcd_blocker, etcd_sort_key

HAS_RUN = ((3, 4), (3, 5))
"""The only step that the tests take with a real etcd. The lab has no later minor version."""


def plan(current: str, etcd: str, path: Sequence[str], bundles: Mapping[str, str]) -> Iterator[EtcdStep]:
    """Yield the steps, in order, of a cluster that runs Kubernetes `current` and `etcd`, and is upgraded along `path`.

    `bundles` maps each stored bundle to its etcd version. etcd moves to that of each bundle in `path` if it is newer,
    and before that only to what its own upgrade guides require. Raises Refused if no such release is known.
    """
    known = dict(bundles)
    missing = set[str]()
    for version in path:
        while etcd_sort_key(target := known[version]) > etcd_sort_key(etcd):
            bundle = version
            if etcd_blocker(etcd, target):
                least = _next_stop(etcd)
                suitable = [name for name, each in known.items() if least <= etcd_sort_key(each) < _next_minor(least)]
                bundle = max(suitable, key=lambda name: etcd_sort_key(known[name]), default="")
                if not bundle and least[1] not in ETCD_PATCHES:
                    raise Refused(
                        f"cannot upgrade to {version}: {etcd_blocker(etcd, target)}",
                        f"add a bundle with etcd {least[0]}.{least[1]}; see `kfctl bundle create --etcd`",
                    )
                if not bundle:
                    missing.add(bundle := _free_name(current, known))
                    known[bundle] = f"3.{least[1]}.{ETCD_PATCHES[least[1]]}"
            new = known[bundle]
            reversible = minor_of(etcd) == minor_of(new)
            has_run = (_minor(etcd), _minor(new)) == HAS_RUN
            never_run = not has_run and (bundle != version or not reversible)
            yield EtcdStep(etcd, new, bundle, version, reversible, never_run, bundle in missing)
            etcd = new


def _minor(etcd: str) -> tuple[int, ...]:
    return etcd_sort_key(etcd)[:2]


def _next_minor(release: tuple[int, ...]) -> tuple[int, ...]:
    return release[0], release[1] + 1


def _next_stop(etcd: str) -> tuple[int, ...]:
    """Return the oldest release that can follow `etcd`, and from which the minor version after it can be reached."""
    own = etcd_sort_key(LAST_STOPS.get(_minor(etcd), ""))
    following = _next_minor(_minor(etcd))
    return own if etcd_sort_key(etcd) < own else etcd_sort_key(LAST_STOPS.get(following, "")) or following


def _free_name(current: str, taken: Mapping[str, str]) -> str:
    """Return a release to name a new bundle after.

    A bundle that is in use cannot be replaced, and one of a later minor version would become part of the upgrade.
    """
    own = parse(current)
    newest = {**PATCHES, own.minor: max(PATCHES.get(own.minor, 0), own.patch)}
    minors = range(own.minor, OLDEST - 1, -1)
    names = (f"v1.{minor}.{patch}" for minor in minors for patch in range(newest.get(minor, 0), -1, -1))
    return next((name for name in names if name not in taken), "VERSION")
