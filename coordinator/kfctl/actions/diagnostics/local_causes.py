"""Put the faults of kfctl's own host before the findings that they may have caused."""

from collections.abc import Sequence

from kubefort import findings
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding
from msgspec.structs import replace

_CAUSES = (
    findings.DISK_FULL.id,
    findings.FILE_DAMAGED.id,
    findings.OPERATOR_CERTIFICATE_EXPIRED.id,
    findings.IDENTITY_INVALID.id,
    findings.CERTIFICATE_EXPIRED.id,
)
_NO_LEADER = (findings.COORDINATOR_UNAVAILABLE.id, findings.ETCD_QUORUM_LOST.id)


def combine(about_cluster: Sequence[Finding], about_host: Sequence[Finding]) -> tuple[Finding, ...]:
    """Return all findings of `kfctl doctor`, in the order in which to fix them."""
    causes = [finding for finding in about_host if finding.reason in _CAUSES]
    others = [finding for finding in about_host if finding.reason not in _CAUSES]
    cause_reasons = {finding.reason for finding in causes}

    if findings.OPERATOR_CERTIFICATE_EXPIRED.id in cause_reasons:
        # kfctl has not even tried to connect, so the coordinator may well be available.
        about_cluster = [finding for finding in about_cluster if finding.reason != findings.COORDINATOR_UNAVAILABLE.id]
    if findings.DISK_FULL.id in cause_reasons:
        about_cluster = [_after_freeing_space(finding) for finding in about_cluster]
    return (*causes, *about_cluster, *others)


def _after_freeing_space(finding: Finding) -> Finding:
    """Offer no repair for a missing leader. A take-over needs disk space itself, and free space makes it needless."""
    if finding.reason not in _NO_LEADER:
        return finding
    wait = fixes.wait("free up disk space first; etcd and the coordinators then restart by themselves")
    harmless = [fix for fix in finding.fixes if fix.kind in ("power-on", "inspect")]
    return replace(finding, fixes=(*harmless, wait))
