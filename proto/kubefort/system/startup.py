"""The first seconds after a boot, in which Kubernetes gets the CPU before what can wait."""

import math
import os
from pathlib import Path

WINDOW_S = 45.0
"""Nothing waits for Kubernetes for longer than this after systemd has started."""

_START_TIME_FIELD = 19
"""The position of `starttime` in /proc/PID/stat, counted from the field after the name. See proc_pid_stat(5)."""


def start_ticks(pid: int, root: Path = Path("/")) -> int | None:
    """Return when a process started, in clock ticks since the boot, or None if it is gone."""
    try:
        stat = (root / f"proc/{pid}/stat").read_text(errors="replace")
        return int(stat.rpartition(")")[2].split()[_START_TIME_FIELD])
    except OSError, LookupError, ValueError:
        return None


def age_s(root: Path = Path("/")) -> float:
    """Return the seconds since systemd has started, or infinity if that is unknown."""
    ticks = start_ticks(1, root)  # the uptime alone would be the machine's in a container
    if ticks is None:
        return math.inf
    try:
        uptime_s = float((root / "proc/uptime").read_text().split()[0])
    except OSError, LookupError, ValueError:
        return math.inf
    age = uptime_s - ticks / os.sysconf("SC_CLK_TCK")
    return age if age >= 0 else math.inf


def seconds_left(root: Path = Path("/")) -> float:
    """Return how much of WINDOW_S is left. It is 0 afterwards, and if the time of the boot is unknown."""
    return max(0.0, WINDOW_S - age_s(root))
