"""Delete the bundles that `rules` does not keep: first on the leader, and then on each follower."""

import asyncio
from collections.abc import Iterable
from pathlib import Path

from kubefort.errors import InvalidInput
from kubefort.model import versions
from kubefort.model.text import format_names
from kubefort.system import log

from kubefort_coordinator.core.api.bundle_admission import RecentBundles
from kubefort_coordinator.core.artifacts.bundles import Bundles
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.lifecycle.addons.records import ADDON_TABLE
from kubefort_coordinator.lifecycle.backups import backup_coverage
from kubefort_coordinator.lifecycle.bundle_retention import rules

LOG = log.get("bundles")


class BundlePruner(Controller):
    """Deletes the leader's unused bundles."""

    name = "unused-bundles"
    delay_s = 60.0  # after a restore or a takeover, the hosts first say what they run
    interval_s = 30.0

    async def check(self) -> None:
        coordinator = self._coordinator
        unused = _unused_on_leader(coordinator)
        if not unused:
            return
        # A record that no longer names a bundle must not come back after a crash.
        await coordinator.records.store.durable()
        # Nothing is awaited from this second decision to the renames, so no operation can start in between.
        unused &= _unused_on_leader(coordinator)
        removed = coordinator.bundles.discard(unused)
        if not removed:
            return
        coordinator.publisher.publish()  # the followers' agents stop copying them
        message = f"deleted the bundles that nothing needs any more: {format_names(removed, 20)}"
        coordinator.events.record("", "BundlesDeleted", message)
        await asyncio.to_thread(coordinator.bundles.delete_discarded)


def kept_on_leader(coordinator: Coordinator) -> dict[str, list[rules.Reason]] | None:
    """Return version → why the leader keeps that bundle, or None if it cannot tell which bundles are needed."""
    records = coordinator.records
    # A diverged host runs something that the records do not know of.
    if any(coordinator.terms.diverged_fields(host.name) for host in records.hosts()):
        return None
    just_added = coordinator.memory(RecentBundles).versions(coordinator)
    return _kept(coordinator.directory, records, coordinator.bundles, just_added)


def _unused_on_leader(coordinator: Coordinator) -> set[str]:
    # A deletion changes the specs of the control-plane hosts, which a running operation may be waiting for.
    if coordinator.records.running():
        return set()
    kept = kept_on_leader(coordinator)
    if kept is None:
        return set()
    return coordinator.bundles.directories() - kept.keys()


def prune_follower(directory: Path, records: Records, host: str) -> None:
    """Delete the unused bundles of the follower on `host`, whose state is in `directory`. Blocks.

    It is not enough that the leader no longer lists a bundle in the host's spec: a leader that has lost a bundle, or
    has not finished copying it, does not list it either. So the follower also applies the rules itself.
    """
    bundles = Bundles(directory / "bundles")
    bundles.recover()  # this coordinator may have crashed as the leader, or in an earlier call
    spec = records.spec(host)
    if spec is None or not spec.bundles:
        return
    not_on_leader = bundles.directories() - spec.bundles.keys()
    if not not_on_leader:
        return
    kept = _kept(directory, records, bundles, just_added=())
    if kept is None:
        return
    if removed := bundles.discard(not_on_leader - kept.keys()):
        LOG.info("deleting unused bundles", versions=",".join(removed))
        bundles.delete_discarded()


def _kept(
    directory: Path, records: Records, bundles: Bundles, just_added: Iterable[str]
) -> dict[str, list[rules.Reason]] | None:
    """Apply the rules to the coordinator in `directory`. Return None if its state is incomplete or in doubt."""
    record = records.cluster()
    if record is None or not record.bootstrapped:
        return None
    if record.unconfirmed or record.operators_unconfirmed or record.data_problem:
        return None
    try:
        stored = {manifest.kubernetes_version: manifest for manifest in bundles.all()}
        of_backup = backup_coverage.bundles_of_last_backup(directory)
    except InvalidInput:  # a manifest or the backup's receipt is damaged
        return None
    if record.cluster.kubernetes_version not in stored:
        return None
    users = rules.BundleUsers(
        record,
        records.hosts(),
        of_operations=frozenset(_bundles_of_open_operations(records)),
        of_backup=frozenset(of_backup),
        just_added=frozenset(just_added),
        has_helm_releases=any(addon.release is not None for addon in ADDON_TABLE.all(records)),
    )
    return rules.kept(users, stored)


def _bundles_of_open_operations(records: Records) -> set[str]:
    """Return the bundles of the upgrades that are queued or running, or have stopped and were not superseded."""
    operations = records.operations()
    bundles = set()
    for operation in operations:
        is_upgrade = operation.state.kind.startswith("upgrade")
        if not is_upgrade or operation.state.status == "succeeded":
            continue
        version = str(operation.arguments.get("version"))
        # The version of a component's upgrade can also be that of a containerd package.
        if versions.is_version(version) and not journal.superseded_by(operation, operations):
            bundles.add(f"v{version.removeprefix('v')}")  # the operator may have left out the "v"
    return bundles
