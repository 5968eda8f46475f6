"""The missing disks of the host that kfctl runs on, for `kfctl status` and `kfctl doctor`."""

from __future__ import annotations

from kubefort import findings
from kubefort.diagnosis.hosts import missing_data
from kubefort.model.reports.health import Finding

from kfctl.local import disks


def local_missing_data() -> list[Finding]:
    """Report this host's missing disks. Neither the agent nor the coordinator can if it is waiting for one itself."""
    host, missing = disks.missing_data()
    return [missing_data(host, each) for each in missing.values()]


def with_local_missing_data(found: tuple[Finding, ...]) -> tuple[Finding, ...]:
    """Return the coordinator's findings, after the missing disks of this host that it does not know of."""
    known = {(host, each.subject) for each in found if each.reason == findings.DATA_MISSING.id for host in each.hosts}
    return (*(each for each in local_missing_data() if (each.host, each.subject) not in known), *found)
