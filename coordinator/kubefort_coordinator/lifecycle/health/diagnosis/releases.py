"""Report the versions of Kubernetes, etcd, containerd and runc in a cluster that should be replaced."""

from collections.abc import Iterator

from kubefort import findings
from kubefort.model.releases import outdated
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import Overview


def problems(overview: Overview) -> Iterator[Finding]:
    """Yield one warning for each such version, including those of hosts that an upgrade skipped."""
    if overview.cluster is None:
        return
    for version in sorted({overview.cluster.kubernetes_version, *overview.summary.kubernetes_versions}):
        if message := outdated.warning("Kubernetes", version):
            yield findings.KUBERNETES_OUTDATED.report(message, subject=version)
    if message := outdated.warning("etcd", overview.etcd_version):
        yield findings.ETCD_OUTDATED.report(message, subject=overview.etcd_version)
    for version, host_count in sorted(overview.summary.containerd_versions.items()):
        if message := outdated.warning("containerd", version):
            detail = f"it runs on {host_count} host(s); {outdated.BACKPORTS}"
            yield findings.CONTAINERD_OUTDATED.report(message, detail, subject=version)
    for version, host_count in sorted(overview.summary.runc_versions.items()):
        if message := outdated.warning("runc", version):
            detail = f"it runs on {host_count} host(s); {outdated.BACKPORTS}"
            yield findings.RUNC_OUTDATED.report(message, detail, subject=version)
