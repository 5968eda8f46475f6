"""Decide when to ask for patches, which one is next, and whether the schedule may install it. Pure."""

from collections.abc import Iterable, Sequence

from kubefort.kubeadm.upgrades import sort_key
from kubefort.model.operations.operation import OperationState
from kubefort.model.settings.cluster import Cluster
from kubefort.model.versions import parse

from kubefort_coordinator.core.state.records.documents import UpgradeRecord
from kubefort_coordinator.features.patches.records import PatchLookup, PatchRecord

LOOKUP_INTERVAL_S = 86400.0
LOOKUP_RETRY_S = 3600.0
RETRY_S = 1800.0
"""How long after a refusal the schedule tries the same version again."""


def asks_site(cluster: Cluster) -> bool:
    """Return whether the leader looks up the newest patch."""
    if cluster.patches.check is not None:
        return cluster.patches.check
    return bool(cluster.patches.windows) and not cluster.trusted_keys


def is_lookup_due(last: PatchLookup | None, url: str, now: float) -> bool:
    if last is None or last.url != url:
        return True
    # A time in the future is from a clock that has been set back since.
    return not 0 <= now - last.time < (LOOKUP_RETRY_S if last.error else LOOKUP_INTERVAL_S)


def newer_patches(running: str, versions: Iterable[str]) -> list[str]:
    """Return the releases of the same minor version as `running` that are newer, the newest one last."""
    current = parse(running)
    releases = {version for version in map(parse, versions) if version.minor == current.minor and not version.suffix}
    return [str(version) for version in sorted(releases, key=sort_key) if sort_key(version) > sort_key(current)]


def next_patch(record: PatchRecord, cluster: Cluster) -> str | None:
    """Return the version that the schedule installs next, or None if there is no schedule or no such version."""
    if not cluster.patches.windows or not record.installable:
        return None
    # The record is from before an upgrade that has just finished.
    return record.installable if newer_patches(cluster.kubernetes_version, [record.installable]) else None


def remaining_delay(record: PatchRecord, cluster: Cluster, version: str, now: float) -> float:
    """Return the seconds until `version` has been known for long enough, or 0."""
    return max(0.0, record.known_since[version] + cluster.patches.delay_hours * 3600.0 - now)


def was_just_refused(record: PatchRecord, version: str, now: float) -> bool:
    refusal = record.refusal
    return refusal is not None and refusal.version == version and 0 <= now - refusal.time < RETRY_S


def suspension(version: str | None, upgrade: UpgradeRecord | None, operations: Sequence[OperationState]) -> str | None:
    """Return why only an operator may start the next upgrade, or None. `upgrade` is the cluster's last one."""
    upgrades = [operation for operation in operations if operation.kind == "upgrade"]
    if any(operation.status == "running" for operation in upgrades):
        return None
    if upgrades and upgrades[-1].status in ("failed", "paused"):
        return f"{upgrades[-1].title} ({upgrades[-1].id}) has stopped"
    if upgrade is not None and not upgrade.done:
        return f"the upgrade to {upgrade.new} is not finished"
    if upgrade is not None and upgrade.new == version:
        return f"the upgrade to {version} was rolled back or given up; the schedule continues with a later patch"
    return None
