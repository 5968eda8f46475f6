"""Keep the fixes of findings from starting a host that a restore has left out."""

from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fix
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import Overview
from msgspec.structs import replace


def without_unsafe_power_on(finding: Finding, overview: Overview) -> Finding:
    """Leave it to a person to power on a host that a restore has left out; see docs/recovery/restore.md."""
    left_out = {host.name for host in overview.known_hosts if host.left_out}
    safe_fixes = []
    for fix in finding.fixes:
        name = _host_powered_on_by(fix)
        if name in left_out:
            warning = (
                f"{name} can form a second cluster: power it on only after the restore has finished, and never if it "
                "ran the coordinator that was restored from a backup, or if the cluster was restored on a new host"
            )
            safe_fixes.append(fixes.by_hand(warning))
        else:
            safe_fixes.append(fix)
    without_duplicates = tuple(dict.fromkeys(safe_fixes))
    return replace(finding, fixes=without_duplicates)


def _host_powered_on_by(fix: Fix) -> str | None:
    """Return the host that a fix powers on, by hand or through its BMC, or None if the fix does something else."""
    match fix.arguments:
        case ("kfctl", "node", "power", "on", name, *_):
            return name
    return fix.host if fix.kind == "power-on" else None
