"""Report the versions of Kubernetes and containerd in a cluster that should be replaced."""

from __future__ import annotations

from collections.abc import Iterator

from kubefort.model.releases import outdated
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Problem, Reason
from kubefort.model.reports.overview import Overview


def problems(overview: Overview) -> Iterator[Problem]:
    """Yield one warning for each such version, including those of hosts that an upgrade skipped."""
    if overview.cluster is None:
        return
    for version in sorted({overview.cluster.kubernetes_version, *overview.summary.kubernetes_versions}):
        if what := outdated.warning("Kubernetes", version):
            plan = fixes.inspect("kfctl", "upgrade", "plan")
            yield Problem(Reason.KUBERNETES_OUTDATED, what, "", (plan,), (), "warning", version)
    yield from of_containerd(overview)


def of_containerd(overview: Overview) -> Iterator[Problem]:
    for version, count in sorted(overview.summary.containerd_versions.items()):
        if what := outdated.warning("containerd", version):
            detail = f"it runs on {count} host(s); {outdated.BACKPORTS}"
            todo = (
                fixes.inspect("kfctl", "nodes", shows="shows the hosts"),
                fixes.by_hand("", "kfctl", "upgrade", "apply", "--component", "containerd", "VERSION"),
            )
            yield Problem(Reason.CONTAINERD_OUTDATED, what, detail, todo, (), "warning", version)
