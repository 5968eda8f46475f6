"""What `kfctl nodes` shows about each host's boot."""

from __future__ import annotations

from kubefort.model.overview import HostOverview

from kfctl.output.formatting import duration

HEADINGS = ("KERNEL", "UPTIME", "REBOOT")


def boot_columns(host: HostOverview) -> tuple[str, str, str]:
    """Return the values for HEADINGS. The uptime is as of the last report, by the host's own clock."""
    status = host.status
    if status is None:
        return "", "", ""
    uptime = duration(max(0.0, status.facts.time - status.booted)) if host.connected and status.booted else ""
    required = "unknown" if status.reboot_required is None else "required" if status.reboot_required else "no"
    return status.facts.kernel, uptime, required
