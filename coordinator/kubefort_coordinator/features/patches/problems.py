"""Report the newest patch release, and what keeps the schedule from installing it."""

from collections.abc import Iterator

from kubefort import findings
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fixes
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import Overview
from kubefort.model.settings.cluster import Cluster
from kubefort.model.text import duration

from kubefort_coordinator.core.state.records.documents import ClusterRecord
from kubefort_coordinator.features.patches import rules
from kubefort_coordinator.features.patches.records import PatchRecord


def of_cluster(record: PatchRecord, cluster_record: ClusterRecord, overview: Overview) -> Iterator[Finding]:
    cluster = cluster_record.cluster
    if rules.asks_site(cluster) and record.lookup is not None and record.lookup.error:
        yield findings.PATCH_CHECK_FAILED.report(detail=record.lookup.error)
    if any(operation.kind == "upgrade" for operation in overview.running):
        return

    scheduled = rules.next_patch(record, cluster)
    suspension = None
    if cluster.patches.windows:
        suspension = rules.suspension(scheduled, cluster_record.upgrade, overview.operations)
    if suspension:
        yield findings.PATCH_SCHEDULE_SUSPENDED.report(detail=suspension, fixes=_to_end_suspension(scheduled, overview))
    elif record.refusal is not None and record.refusal.version == scheduled:
        version = record.refusal.version
        retry = fixes.by_hand(f"fix the cause; the schedule tries again after {duration(rules.RETRY_S)}")
        message = f"the schedule cannot install Kubernetes {version}"
        todo = (retry, *_to_install(version))
        yield findings.PATCH_BLOCKED.report(message, record.refusal.reason, fixes=todo, subject=version)

    newer = rules.newer_patches(cluster.kubernetes_version, record.known_since)
    if newer and not overview.upgrading_to:
        yield _available(newer[-1], record, cluster, overview.time, is_suspended=bool(suspension))


def _available(version: str, record: PatchRecord, cluster: Cluster, now: float, *, is_suspended: bool) -> Finding:
    detail = f"the cluster runs {cluster.kubernetes_version}"
    todo = _to_install(version)
    if cluster.trusted_keys and record.installable != version:
        detail += ", and accepts only signed bundles"
        todo = (
            fixes.by_hand("then sign the bundle, and run `kfctl bundle add`", "kfctl", "bundle", "create", version),
        )
    elif rules.next_patch(record, cluster) == version and not is_suspended:
        when = f"in the window {' or '.join(cluster.patches.windows)}, if the cluster is healthy"
        if delay_s := rules.remaining_delay(record, cluster, version, now):
            when = f"after {duration(delay_s)}, {when}"
        todo = (fixes.wait(f"the schedule installs it {when}"), *todo)
    return findings.PATCH_AVAILABLE.report(f"Kubernetes {version} is available", detail, fixes=todo, subject=version)


def _to_install(version: str) -> Fixes:
    return (
        fixes.inspect("kfctl", "upgrade", "plan", version),
        fixes.kfctl("upgrade", "apply", version, when="to install it now"),
    )


def _to_end_suspension(scheduled: str | None, overview: Overview) -> Fixes:
    show = fixes.inspect("kfctl", "upgrade", "status")
    if overview.upgrading_to or scheduled is None:
        return (show, fixes.by_hand("finish, roll back or abort that upgrade"))
    return (show, fixes.kfctl("upgrade", "apply", scheduled, when="after you have fixed the cause"))
