"""Decide whether a bundle may be stored: it is signed, it suits the hosts, and it replaces nothing that they run."""

from __future__ import annotations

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
from kubefort_coordinator.core.state.records.documents import HostRecord

_MAY_BE_ADDED = {*components_of(CONTROL_PLANE), *BALANCERS, "crictl", "etcdctl", "etcdutl", "kubeadm", "kubectl"}
"""Binaries that a running version may gain. Any other could hide one of the host's own on the PATH."""


async def add(coordinator: Coordinator, directory: Path, initial_keys: Sequence[str] = ()) -> Manifest:
    """Store a bundle and publish the specs. `initial_keys` are the trusted keys of a cluster that is being created.

    Raises InvalidInput if the bundle is damaged, and Refused if it is not admitted.
    """
    loop = asyncio.get_running_loop()

    def keys() -> Sequence[str]:
        record = coordinator.records.cluster()
        if record is None or (initial_keys and not record.bootstrapped):
            return initial_keys
        return record.cluster.trusted_keys

    async def admit(bundle: Bundle, store: Callable[[], None] | None) -> None:
        bundle.require_signed(keys())
        for host in coordinator.records.hosts():
            bundle.manifest.require_architecture(host.name, host.facts.architecture)
        require_no_replacement(coordinator, bundle.manifest)
        if store is not None:
            store()
            coordinator.publisher.publish()

    def gate(bundle: Bundle, store: Callable[[], None] | None) -> None:
        """Run in the event loop, so that no operation and no change of keys comes between the check and `store`."""
        asyncio.run_coroutine_threadsafe(admit(bundle, store), loop).result()

    return await asyncio.to_thread(coordinator.bundles.add, directory, keys(), gate)


def require_no_replacement(coordinator: Coordinator, manifest: Manifest) -> None:
    """Raise Refused if storing the bundle would replace or remove a file that a host runs, or that a rollback needs."""
    record = coordinator.records.cluster()
    version = manifest.kubernetes_version
    if record is None:
        return
    is_stored = coordinator.bundles.has(version)
    changed = {
        host.name: found
        for host in coordinator.records.hosts()
        if reaches(host, "prepared") and (record.bootstrapped or host.adopted)
        if is_stored or not coordinator.hosts.is_paused(host.name)
        if (found := list(_changes_on(coordinator, host, manifest)))
    }
    if changed:
        what = format_names(sorted({each for found in changed.values() for each in found}))
        hosts = format_names(sorted(changed))
        raise Refused(
            f"cannot add the bundle for {version}: it would change {what} on {hosts}, all at once",
            "to change these files one host at a time, add another version's bundle and run `kfctl upgrade apply` or "
            "`kfctl upgrade apply --component`; to add images, keep the other files: pass the current bundle to "
            "`kfctl bundle create --base`; during an upgrade, run `kfctl upgrade rollback` first"
            if is_stored
            else "add the bundle that the cluster was running; if it is lost, run `kfctl node pause` for these hosts, "
            "add this bundle, and unpause one host at a time",
        )
    if is_stored:
        _require_planned_etcd(coordinator, manifest)
    if is_stored and record.upgrade is not None and record.upgrade.old == version:
        new = {artifact.artifact for artifact in manifest.artifacts}
        if lost := sorted(
            {_title(artifact) for artifact in coordinator.bundles.artifacts(version) if artifact not in new}
        ):
            raise Refused(
                f"cannot add the bundle for {version}: it would change {format_names(lost)}, "
                "which a rollback returns to",
                "use a bundle of another version, or one that only adds files",
            )


def _require_planned_etcd(coordinator: Coordinator, manifest: Manifest) -> None:
    """Raise Refused if an open upgrade would take a step of etcd that its plan did not show."""
    version = manifest.kubernetes_version
    planned = coordinator.bundles.get(version).etcd_version
    for each in coordinator.records.operations() if minor_of(planned) != minor_of(manifest.etcd_version) else ():
        is_open = each.state.status not in ("succeeded", "aborted")
        if is_open and each.state.kind.startswith("upgrade") and each.arguments.get("version") == version:
            raise Refused(
                f"cannot add the bundle for {version}: it has etcd {manifest.etcd_version}, but {each.state.id} was "
                f"planned with etcd {planned}",
                f"run `kfctl operation abort {each.state.id}`, add the bundle, and start the upgrade again",
            )


def _changes_on(coordinator: Coordinator, host: HostRecord, manifest: Manifest) -> Iterator[str]:
    """Compare with the host's published spec, which a restored coordinator has even though it has no bundles."""
    published = coordinator.records.spec(host.name)
    bundles = coordinator.bundles.with_manifest(manifest)
    for spec in (published, published.running) if published else ():
        version = spec.cluster.kubernetes_version
        if spec.artifacts and manifest.kubernetes_version in (version, *host.overrides.values()):
            try:
                offered = version_overrides.artifacts(bundles, version, host.overrides)
            except Refused:  # The host keeps its artifacts until its other bundle is added, and is compared then.
                continue
            yield from _changes(spec, artifacts_for(spec.cluster, host, offered))


def _changes(spec: NodeSpec, new: Sequence[Artifact]) -> Iterator[str]:
    before = set(spec.artifacts)
    after = set(new)
    yield from map(_title, before - after)
    yield from (_title(each) for each in after - before if each.kind == "binary" and each.name not in _MAY_BE_ADDED)
    for part in runtimes.PARTS if spec.cluster.container_runtime.source == "bundle" else ():
        if runtimes.artifacts_of(part, new) and not runtimes.artifacts_of(part, spec.artifacts):
            yield runtimes.TITLES[part]


def _title(artifact: Artifact) -> str:
    return artifact.ref or artifact.name
