"""The findings that kfctl also makes on its own host, when it can reach no coordinator."""

from kubefort import findings
from kubefort.kubeadm.names import unit_name
from kubefort.model.hosts.disks import MissingData
from kubefort.model.hosts.status import Condition
from kubefort.model.reports import fixes
from kubefort.model.reports.crash_signatures import explain
from kubefort.model.reports.fixes import Fix, Fixes
from kubefort.model.reports.health import Finding
from kubefort.model.text import duration, quoted


def missing_data(host: str, missing: MissingData) -> Finding:
    """Return the finding for a directory whose disk is missing."""
    when_lost = "only if the data is lost"
    if missing.blocker:
        when_lost += f": {missing.blocker}"
    return findings.DATA_MISSING.report(
        missing.summary,
        "the services that use the directory wait, and continue by themselves when the data is back",
        fixes=(
            fixes.shell("lsblk --fs; systemctl --failed", "find the disk", host),
            fixes.run("mount", "--all", when="brings the disk back", host=host),
            fixes.kfctl("accept-data", host, when=when_lost, destructive=True),
        ),
        hosts=(host,),
        subject=missing.directory,
        variant=missing.summary,
    )


def unhealthy(
    host: str, condition: Condition, run_mode: str | None, now: float, *, connected: bool, has_quorum: bool = True
) -> Finding:
    """Return the finding for a component that is not ok: duration, cause, and the command that shows its logs.

    If the agent is not `connected`, the command is one to run on the host itself.
    """
    component = condition.name
    crash = explain(component, condition.log)
    # The variant tells different causes apart when many hosts are reported in one finding.
    variant = crash.summary if crash else " ".join((condition.message, *condition.log[-1:]))
    if condition.unknown:
        message = f"the health of {component} is unknown"
        detail = f"the host is busy; {condition.message}"
        return findings.HEALTH_UNKNOWN.report(message, detail, hosts=(host,), subject=component, variant=variant)

    message = f"{component} is unhealthy"
    if condition.since:
        message += f" for {duration(now - condition.since)}"
    detail = condition.message
    todo: Fixes = (_show_logs(host, component, run_mode, connected=connected),)
    if crash is not None:
        detail = f"{crash.summary}; {detail}"
        # Unusable data is repaired by rebuilding the etcd member from the others, which needs a quorum.
        fixes_need_quorum = crash.unusable
        if has_quorum or not fixes_need_quorum:
            todo = fixes.ordered((*fixes.filled(crash.fixes, host=host), *todo))
    if condition.log:
        detail += f"; {quoted('last log line', condition.log[-1])}"
    return findings.COMPONENT_UNHEALTHY.report(
        message, detail, fixes=todo, hosts=(host,), subject=component, variant=variant
    )


def _show_logs(host: str, component: str, run_mode: str | None, *, connected: bool) -> Fix:
    """Return the command that shows a component's log: through kfctl if it can, or else on the host itself."""
    if connected and component != "docker":
        return fixes.logs(component, host)
    if run_mode == "static-pod":
        # Not every host has crictl. The kubelet keeps a file for each run of a container.
        runs = f"/var/log/pods/kube-system_{component}-*/{component}/*.log"
        return fixes.shell(f"ls -t {runs} | head -n 1 | xargs -r tail -n 50", host=host)
    if run_mode == "docker":
        return fixes.shell(f"docker logs --tail 50 kubefort-{component}", host=host)
    return fixes.journal(unit_name(component), host)
