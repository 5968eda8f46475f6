"""The missing disks of the host that kfctl runs on, for `kfctl status` and `kfctl doctor`."""

from kubefort import findings
from kubefort.diagnosis.on_host import missing_data
from kubefort.model.reports.health import Finding

from kfctl.local import disks


def local_missing_data() -> list[Finding]:
    """Report this host's missing disks. Neither the agent nor the coordinator can if it is waiting for one itself."""
    host, missing = disks.missing_data()
    return [missing_data(host, disk) for disk in missing.values()]


def with_local_missing_data(reported: tuple[Finding, ...]) -> tuple[Finding, ...]:
    """Return the coordinator's `reported` findings, preceded by this host's missing disks that they do not name."""
    reported_disks: set[tuple[str, str]] = set()
    for finding in reported:
        if finding.reason == findings.DATA_MISSING.id:
            reported_disks.update((host, finding.subject) for host in finding.hosts)
    unreported = [finding for finding in local_missing_data() if (finding.host, finding.subject) not in reported_disks]
    return (*unreported, *reported)
