"""Allow real-time scheduling for a service in a container host, as on a physical machine.

A kernel with RT_GROUP_SCHED (which provides cpu.rt_runtime_us) gives containers no real-time budget by default. Other
kernels need no setup.
"""

from __future__ import annotations

from pathlib import Path

CPU = Path("/sys/fs/cgroup/cpu")
BUDGET = "cpu.rt_runtime_us"
ALL_HOSTS, EACH_HOST = 900_000, 100_000
"""Real-time budgets, in microseconds per second."""


def grant() -> bool:
    """Give containers a share of the real-time budget. Return False if this kernel has no per-cgroup budgets."""
    group = CPU / "docker" / BUDGET
    if not group.exists():
        return False
    group.write_text(str(ALL_HOSTS))
    return True


def drop_in(unit: str) -> tuple[str, str]:
    """Return the path and content of a drop-in that passes the host's budget to the unit at every start."""
    groups = " ".join(f"{CPU}{below}/{BUDGET}" for below in ("", "/system.slice", f"/system.slice/{unit}"))
    command = f"for group in {groups}; do echo {EACH_HOST} >$group; done"
    directory = f"/usr/local/lib/systemd/system/{unit}.d"
    return f"{directory}/realtime.conf", f"[Service]\nExecStartPre=+-/bin/sh -c '{command}'\n"
