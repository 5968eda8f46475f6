"""Allow real-time scheduling for a service in a container host, as on a physical machine.

A kernel with RT_GROUP_SCHED (which provides cpu.rt_runtime_us) gives containers no real-time budget by default. Other
kernels need no setup.
"""

from collections.abc import Iterator
from pathlib import Path

CPU = Path("/sys/fs/cgroup/cpu")
BUDGET = "cpu.rt_runtime_us"
ALL_HOSTS = 900_000
FIRST_UNIT = 100_000
OTHER_UNIT = 50_000
"""Real-time budgets, in microseconds per second."""


def grant() -> bool:
    """Give containers a share of the real-time budget. Return False if this kernel has no per-cgroup budgets."""
    group = CPU / "docker" / BUDGET
    if not group.exists():
        return False
    group.write_text(str(ALL_HOSTS))
    return True


def drop_ins(first: str, *others: str) -> Iterator[tuple[str, str]]:
    """Yield the path and content of a drop-in for each unit, which passes it its budget at every start."""
    budgets = {first: FIRST_UNIT} | dict.fromkeys(others, OTHER_UNIT)
    total = sum(budgets.values())
    for unit, budget in budgets.items():
        # A cgroup can have only what its parent has, so the budgets are set from the top down.
        commands = [
            f"echo {total} >{CPU}/{BUDGET}",
            f"echo {total} >{CPU}/system.slice/{BUDGET}",
            f"echo {budget} >{CPU}/system.slice/{unit}/{BUDGET}",
        ]
        path = f"/usr/local/lib/systemd/system/{unit}.d/realtime.conf"
        yield path, f"[Service]\nExecStartPre=+-/bin/sh -c '{'; '.join(commands)}'\n"
