"""Find out whether systemd is stopping this process because the host powers off or reboots."""

from typing import Literal

from kubefort.system.process import run

ANNOUNCE_S = 2.0
"""The most seconds for which announcing a shutdown may delay it."""

_TARGETS: dict[str, Literal["shutdown", "reboot"]] = {
    "poweroff.target": "shutdown",
    "halt.target": "shutdown",
    "reboot.target": "reboot",
    "kexec.target": "reboot",
    "soft-reboot.target": "reboot",
}


async def under_way() -> Literal["shutdown", "reboot"] | None:
    """Return what the host is doing, or None if it keeps running. Needs no D-Bus daemon. Raises CommandFailed."""
    output = await run("systemctl", "list-jobs", "--no-legend", "--full", timeout=ANNOUNCE_S)
    for line in output.stdout.splitlines():
        columns = line.split()
        if len(columns) < 3:
            continue
        _job_id, unit, job_type = columns[:3]
        if job_type == "start" and unit in _TARGETS:
            return _TARGETS[unit]
    return None
