"""The machine itself: processors, memory, kernel, clock, swap, privileges."""

from __future__ import annotations

import os
import platform
import re
from pathlib import Path

from kubefort.model.spec import NodeSpec
from kubefort.model.status import Check
from kubefort.system.process import CommandFailed, run

from kubefort_agent.desired import MODULES
from kubefort_agent.host import Host, facts, kernel, swap
from kubefort_agent.preflight.packages import install

CONTROL_PLANE_CPUS = 2
CONTROL_PLANE_MEMORY = 1700 * 10**6
WORKER_MEMORY = 700 * 10**6
OLDEST_KERNEL = (4, 19)
CONTROLLERS = ("cpu", "cpuset", "memory", "pids")


async def privileges(host: Host, spec: NodeSpec) -> list[Check]:
    """kubeadm's IsPrivilegedUser."""
    user = os.geteuid()
    if user == 0:
        return []
    message = f"the agent runs as user {user}, needed is root"
    return [Check("IsPrivilegedUser", "error", message, "systemctl edit kubefort-agent   # remove User=")]


async def processors(host: Host, spec: NodeSpec) -> list[Check]:
    """kubeadm's NumCPU: two on a control plane."""
    found = len(os.sched_getaffinity(0))
    if not spec.is_control_plane or found >= CONTROL_PLANE_CPUS:
        return []
    return [
        Check(
            "NumCPU",
            "error",
            f"{found} processor, a control-plane host needs {CONTROL_PLANE_CPUS}",
            "Give the machine another processor.",
        )
    ]


async def memory(host: Host, spec: NodeSpec) -> list[Check]:
    """kubeadm's Mem: 1700 MB on a control plane."""
    found = facts.memory(host.root)
    needed = CONTROL_PLANE_MEMORY if spec.is_control_plane else WORKER_MEMORY
    if found >= needed:
        return []
    message = f"{found // 10**6} MB of memory, needed are {needed // 10**6} MB"
    return [Check("Mem", "error" if spec.is_control_plane else "warning", message, "Give the machine more memory.")]


async def system(host: Host, spec: NodeSpec) -> list[Check]:
    """kubeadm's SystemVerification: kernel and control groups."""
    found = []
    release = platform.release()
    version = tuple(int(part) for part in re.findall(r"\d+", release)[:2])
    if version < OLDEST_KERNEL:
        wanted = ".".join(map(str, OLDEST_KERNEL))
        found.append(
            Check("SystemVerification", "error", f"kernel {release}, needed is {wanted}", "Upgrade the kernel.")
        )
    missing = [name for name in CONTROLLERS if name not in _controllers(host.root)]
    if missing:
        found.append(
            Check(
                "SystemVerification",
                "error",
                f"the kernel's control groups lack {', '.join(missing)}",
                "Enable them on the kernel's command line, e.g. cgroup_enable=memory.",
            )
        )
    return found


def _controllers(root: Path) -> set[str]:
    version_2 = root / "sys/fs/cgroup/cgroup.controllers"
    if version_2.exists():
        return {*version_2.read_text().split()}
    try:
        rows = (root / "proc/cgroups").read_text().splitlines()[1:]
    except OSError:
        return set()
    return {row.split()[0] for row in rows if row.split()[-1] == "1"}


async def time_sync(host: Host, spec: NodeSpec) -> list[Check]:
    """Somebody keeps the clock right. The coordinator checks how far it is off."""
    try:
        output = await run("timedatectl", "show", "--property=NTPSynchronized", "--value", timeout=10)
        if output.stdout.strip() == "yes":
            return []
        said = "timedatectl says that the clock is not synchronised"
    except CommandFailed:
        said = "timedatectl does not answer"
    return [Check("TimeSync", "warning", said, f"{install(host, 'chrony')}   # or another NTP client")]


async def swap_areas(host: Host, spec: NodeSpec) -> list[Check]:
    """Only told: swap is turned off at the next stage."""
    areas = swap.areas(host.root)
    return [Check("Swap", "warning", f"{', '.join(areas)} is in use and will be turned off")] if areas else []


async def modules(host: Host, spec: NodeSpec) -> list[Check]:
    """Modules are loaded at the next stage; one of which nothing is found is told now."""
    found = []
    for name in MODULES:
        if not kernel.has_module(name, host.root) and not await _can_load(name):
            hint = "Install the kernel's modules; on Debian: apt-get install linux-image-$(uname -r)"
            found.append(Check(f"Module-{name}", "error", f"the kernel has no module {name}", hint))
    return found


async def _can_load(name: str) -> bool:
    try:
        await run("modprobe", "--dry-run", "--", name, timeout=10)
    except CommandFailed:
        return False
    return True


CHECKS = {
    "IsPrivilegedUser": privileges,
    "NumCPU": processors,
    "Mem": memory,
    "SystemVerification": system,
    "TimeSync": time_sync,
    "Swap": swap_areas,
    "Module": modules,
}
