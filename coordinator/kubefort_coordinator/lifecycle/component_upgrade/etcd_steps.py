"""Work out the versions that etcd passes through in an upgrade of Kubernetes."""

from collections.abc import Iterator, Mapping, Sequence

from kubefort.errors import Refused
from kubefort.model.hosts.spec import minor_of
from kubefort.model.operations.operation import EtcdStep
from kubefort.model.versions import ETCD_PATCHES, OLDEST, PATCHES, parse

from kubefort_coordinator.core.desired.version_overrides import LAST_STOPS, etcd_blocker, etcd_sort_key

TESTED_MINOR_STEP = ((3, 4), (3, 5))
"""The only step that the tests take with a real etcd. The lab has no later minor version."""


def plan(current: str, etcd: str, path: Sequence[str], bundles: Mapping[str, str]) -> Iterator[EtcdStep]:
    """Yield the steps, in order, of a cluster that runs Kubernetes `current` and `etcd`, and is upgraded along `path`.

    `bundles` maps each stored bundle to its etcd version. etcd moves to that of each bundle in `path` if it is newer,
    and before that only to what its own upgrade guides require. Raises Refused if no such release is known.
    """
    etcd_by_bundle = dict(bundles)  # also gets the bundles that the operator has yet to create
    for version in path:
        target = etcd_by_bundle[version]
        while etcd_sort_key(etcd) < etcd_sort_key(target):
            bundle = version
            if blocker := etcd_blocker(etcd, target):
                # etcd cannot reach the target directly, so it first takes a release from another bundle.
                release = _next_required_release(etcd)
                major, minor = release[:2]
                if suitable_bundle := _newest_bundle_with(release, etcd_by_bundle):
                    bundle = suitable_bundle
                elif minor in ETCD_PATCHES:
                    # No bundle has it, but the patch to download is known. Plan with a bundle that is yet to be
                    # created.
                    bundle = _unused_bundle_name(current, etcd_by_bundle)
                    etcd_by_bundle[bundle] = f"3.{minor}.{ETCD_PATCHES[minor]}"
                else:
                    raise Refused(
                        f"cannot upgrade to {version}: {blocker}",
                        f"add a bundle with etcd {major}.{minor}; see `kfctl bundle create --etcd`",
                    )
            new_etcd = etcd_by_bundle[bundle]
            yield _etcd_step(etcd, new_etcd, bundle=bundle, upgrade=version, missing=bundle not in bundles)
            etcd = new_etcd


def _etcd_step(old: str, new: str, *, bundle: str, upgrade: str, missing: bool) -> EtcdStep:
    """Return the step from etcd `old` to `new`, which `bundle` provides for the upgrade to Kubernetes `upgrade`."""
    is_patch = minor_of(old) == minor_of(new)
    is_patch_with_kubernetes = is_patch and bundle == upgrade
    is_tested = is_patch_with_kubernetes or (_minor(old), _minor(new)) == TESTED_MINOR_STEP
    return EtcdStep(old, new, bundle, upgrade, reversible=is_patch, never_run=not is_tested, missing=missing)


def _newest_bundle_with(release: tuple[int, ...], etcd_by_bundle: Mapping[str, str]) -> str | None:
    """Return the bundle with the newest etcd that is `release` or a later patch of it, or None if there is none."""
    suitable = [name for name, etcd in etcd_by_bundle.items() if release <= etcd_sort_key(etcd) < _next_minor(release)]
    return max(suitable, key=lambda name: etcd_sort_key(etcd_by_bundle[name]), default=None)


def _minor(etcd: str) -> tuple[int, ...]:
    """Return the major and minor numbers of an etcd version, such as (3, 5)."""
    return etcd_sort_key(etcd)[:2]


def _next_minor(release: tuple[int, ...]) -> tuple[int, ...]:
    return release[0], release[1] + 1


def _next_required_release(etcd: str) -> tuple[int, ...]:
    """Return the oldest release that `etcd` must pass through next, such as (3, 5, 26), or (3, 7) for any patch.

    LAST_STOPS has, for some minor versions, the patch that all members need before they can leave that minor version.
    """
    required_patch = LAST_STOPS.get(_minor(etcd))
    if required_patch is not None and etcd_sort_key(etcd) < etcd_sort_key(required_patch):
        return etcd_sort_key(required_patch)
    next_minor = _next_minor(_minor(etcd))
    if next_minor in LAST_STOPS:
        return etcd_sort_key(LAST_STOPS[next_minor])
    return next_minor


def _unused_bundle_name(current: str, taken: Mapping[str, str]) -> str:
    """Return the newest Kubernetes release, up to the minor version of `current`, after which no bundle is named.

    A bundle that is in use cannot be replaced, and one of a later minor version would become part of the upgrade.
    If every name is taken, return a placeholder for the operator to fill in.
    """
    running = parse(current)
    for minor in range(running.minor, OLDEST - 1, -1):
        newest_patch = PATCHES.get(minor, 0)
        if minor == running.minor:
            newest_patch = max(newest_patch, running.patch)
        for patch in range(newest_patch, -1, -1):
            name = f"v1.{minor}.{patch}"
            if name not in taken:
                return name
    return "VERSION"
