"""Decide whether a bundle may be stored: it is signed, it suits the hosts, and it replaces nothing that they run."""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from kubefort.errors import Refused
from kubefort.kubeadm.names import BALANCERS, components_of
from kubefort.model.hosts.spec import Artifact, NodeSpec, minor_of
from kubefort.model.releases import runtimes
from kubefort.model.releases.bundle import Bundle, Manifest
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import format_names

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired import version_overrides
from kubefort_coordinator.core.desired.render import artifacts_for, reaches
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord

_MAY_BE_ADDED = {*components_of(CONTROL_PLANE), *BALANCERS, "crictl", "etcdctl", "etcdutl", "kubeadm", "kubectl"}
"""Binaries that a running version may gain. Any other could hide one of the host's own on the PATH."""

RECENT_S = 86400.0


class RecentBundles:
    """The bundles that were added in the last RECENT_S, and since the cluster's version last changed.

    Nothing else tells that an operator is about to use an old bundle, for example for a host that has diverged.
    """

    def __init__(self) -> None:
        self._cluster_version: str | None = None
        self._added_at: dict[str, float] = {}  # version → monotonic seconds

    def note(self, coordinator: Coordinator, version: str) -> None:
        self._forget_outdated(coordinator)
        self._added_at[version] = coordinator.monotonic()

    def versions(self, coordinator: Coordinator) -> set[str]:
        self._forget_outdated(coordinator)
        return set(self._added_at)

    def _forget_outdated(self, coordinator: Coordinator) -> None:
        record = coordinator.records.cluster()
        cluster_version = record.cluster.kubernetes_version if record else None
        if cluster_version != self._cluster_version:
            self._cluster_version = cluster_version
            self._added_at = {}
        oldest = coordinator.monotonic() - RECENT_S
        self._added_at = {version: time for version, time in self._added_at.items() if time > oldest}


async def add(
    coordinator: Coordinator, directory: Path, initial_keys: Sequence[str] = (), *, keep_addons: bool = False
) -> Manifest:
    """Store a bundle and publish the specs. `initial_keys` are the trusted keys of a cluster that is being created.

    With `keep_addons`, the bundle also gets the add-ons' charts and images from that of the cluster's version.
    Raises InvalidInput if the bundle is damaged, and Refused if it is not admitted.
    """
    loop = asyncio.get_running_loop()

    def trusted_keys() -> Sequence[str]:
        record = coordinator.records.cluster()
        if record is None or (initial_keys and not record.bootstrapped):
            return initial_keys
        return record.cluster.trusted_keys

    async def admit(bundle: Bundle, store: Callable[[], None] | None) -> None:
        """Raise Refused unless the bundle may be stored. `store` is None in the check before its files are copied."""
        bundle.require_signed(trusted_keys())
        for host in coordinator.records.hosts():
            bundle.manifest.require_architecture(host.name, host.facts.architecture)
        require_no_replacement(coordinator, bundle.manifest)
        if store is not None:
            store()
            coordinator.memory(RecentBundles).note(coordinator, bundle.manifest.kubernetes_version)
            coordinator.publisher.publish()

    def gate(bundle: Bundle, store: Callable[[], None] | None) -> None:
        """Run `admit` in the event loop, so that no operation or change of keys comes between check and `store`."""
        asyncio.run_coroutine_threadsafe(admit(bundle, store), loop).result()

    addons_from = None
    if keep_addons:
        addons_from = coordinator.records.require_cluster().cluster.kubernetes_version
    return await asyncio.to_thread(coordinator.bundles.add, directory, trusted_keys(), gate, addons_from)


def require_no_replacement(coordinator: Coordinator, manifest: Manifest) -> None:
    """Raise Refused if storing the bundle would replace or remove a file that a host runs, or that a rollback needs."""
    record = coordinator.records.cluster()
    if record is None:
        return
    _require_unchanged_hosts(coordinator, record, manifest)
    if coordinator.bundles.has(manifest.kubernetes_version):
        _require_planned_etcd(coordinator, manifest)
        if record.upgrade is not None and record.upgrade.old == manifest.kubernetes_version:
            _require_rollback_files(coordinator, manifest)


def _require_unchanged_hosts(coordinator: Coordinator, record: ClusterRecord, manifest: Manifest) -> None:
    """Raise Refused if storing the bundle would change a file that a host runs."""
    version = manifest.kubernetes_version
    replaces_stored_bundle = coordinator.bundles.has(version)
    changed_hosts: list[str] = []
    changed_files: set[str] = set()
    for host in coordinator.records.hosts():
        runs_files = reaches(host, "prepared") and (record.bootstrapped or host.adopted)
        if not runs_files:
            continue
        # If the cluster's bundle is lost, pausing the hosts is the way to give them another one, one at a time.
        if not replaces_stored_bundle and coordinator.hosts.is_paused(host.name):
            continue
        if titles := set(_changes_on(coordinator, host, manifest)):
            changed_hosts.append(host.name)
            changed_files |= titles
    if not changed_hosts:
        return
    if replaces_stored_bundle:
        hint = (
            "to change these files one host at a time, add another version's bundle and run `kfctl upgrade apply` or "
            "`kfctl upgrade apply --component`; to add images, keep the other files: pass the current bundle to "
            "`kfctl bundle create --base`; during an upgrade, run `kfctl upgrade rollback` first"
        )
    else:
        hint = (
            "add the bundle that the cluster was running; if it is lost, run `kfctl node pause` for these hosts, "
            "add this bundle, and unpause one host at a time"
        )
    files = format_names(sorted(changed_files))
    hosts = format_names(sorted(changed_hosts))
    raise Refused(f"cannot add the bundle for {version}: it would change {files} on {hosts}, all at once", hint)


def _require_rollback_files(coordinator: Coordinator, manifest: Manifest) -> None:
    """Raise Refused if the bundle lacks a file of the stored bundle that it replaces, to which a rollback returns."""
    version = manifest.kubernetes_version
    new_artifacts = {entry.artifact for entry in manifest.artifacts}
    lost_artifacts = set(coordinator.bundles.artifacts(version)) - new_artifacts
    if lost_artifacts:
        files = format_names(sorted({_title(artifact) for artifact in lost_artifacts}))
        raise Refused(
            f"cannot add the bundle for {version}: it would change {files}, which a rollback returns to",
            "use a bundle of another version, or one that only adds files",
        )


def _require_planned_etcd(coordinator: Coordinator, manifest: Manifest) -> None:
    """Raise Refused if an open upgrade would take a step of etcd that its plan did not show."""
    version = manifest.kubernetes_version
    planned_etcd = coordinator.bundles.get(version).etcd_version
    if minor_of(planned_etcd) == minor_of(manifest.etcd_version):
        return
    for operation in coordinator.records.operations():
        state = operation.state
        is_open = state.status not in ("succeeded", "aborted")
        if is_open and state.kind.startswith("upgrade") and operation.arguments.get("version") == version:
            raise Refused(
                f"cannot add the bundle for {version}: it has etcd {manifest.etcd_version}, but {state.id} was "
                f"planned with etcd {planned_etcd}",
                f"run `kfctl operation abort {state.id}`, add the bundle, and start the upgrade again",
            )


def _changes_on(coordinator: Coordinator, host: HostRecord, manifest: Manifest) -> Iterator[str]:
    """Yield the titles of the files that would change on a host.

    They are compared with the host's published spec, which a restored coordinator has even though it has no bundles.
    """
    published = coordinator.records.spec(host.name)
    if published is None:
        return
    bundles = coordinator.bundles.with_manifest(manifest)
    for spec in (published, published.running):  # these differ during an upgrade
        version = spec.cluster.kubernetes_version
        uses_bundle = manifest.kubernetes_version in (version, *host.overrides.values())
        if not spec.artifacts or not uses_bundle:
            continue
        try:
            offered = version_overrides.artifacts(bundles, version, host.overrides)
        except Refused:  # The host keeps its artifacts until its other bundle is added, and is compared then.
            continue
        yield from _changes(spec, artifacts_for(spec.cluster, host, offered))


def _changes(spec: NodeSpec, new_artifacts: Sequence[Artifact]) -> Iterator[str]:
    """Yield the titles of the spec's files that `new_artifacts` replace or remove, and of those they may not add."""
    before = set(spec.artifacts)
    after = set(new_artifacts)
    for removed in before - after:
        yield _title(removed)
    for added in after - before:
        if added.kind == "binary" and added.name not in _MAY_BE_ADDED:
            yield _title(added)
    # A host that takes its container runtime from the bundle is also changed by a part that it did not get before.
    if spec.cluster.container_runtime.source == "bundle":
        for part in runtimes.PARTS:
            if runtimes.artifacts_of(part, new_artifacts) and not runtimes.artifacts_of(part, spec.artifacts):
                yield runtimes.TITLES[part]


def _title(artifact: Artifact) -> str:
    return artifact.ref or artifact.name
