"""Check the machine: CPUs, memory, kernel, clock, swap and privileges."""

import os
import platform
import re
from pathlib import Path

from kubefort import findings
from kubefort.kubeadm.kubelet import keeps_swap
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.settings.kernel import chosen_modules, merged_sysctls
from kubefort.model.versions import parse
from kubefort.system import file_status
from kubefort.system.process import CommandFailed, run

from kubefort_agent.core.components import kernel_settings
from kubefort_agent.system import Host, facts, kernel, swap, unit_files
from kubefort_agent.system.packages import install_command

CONTROL_PLANE_CPUS = 2
CONTROL_PLANE_MEMORY = 1700 * 10**6
WORKER_MEMORY = 700 * 10**6
OLDEST_KERNEL = (4, 19)
MODULE_PACKAGES = {
    "debian": "--reinstall linux-image-$(uname -r)   # on Ubuntu: linux-modules-extra-$(uname -r)",
    "el": "kernel-modules-$(uname -r) kernel-modules-extra-$(uname -r)",  # EL 10 has br_netfilter in the second
    "suse": "kernel-default",
}
CONTROLLERS = ("cpu", "cpuset", "memory", "pids")
DEPRECATES_CGROUP_V1 = 35
"""The first minor version of Kubernetes whose kubelet refuses cgroup v1 unless failCgroupV1 is false."""


async def privileges(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the agent runs as root (kubeadm: IsPrivilegedUser)."""
    user = os.geteuid()
    if user == 0:
        return []
    message = f"the agent is running as UID {user} (requires root)"
    return [Check("IsPrivilegedUser", "error", message, "systemctl edit kubefort-agent   # remove User=")]


async def processors(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that a control-plane host has two CPUs (kubeadm: NumCPU)."""
    cpus = len(os.sched_getaffinity(0))
    if not spec.is_control_plane or cpus >= CONTROL_PLANE_CPUS:
        return []
    return [findings.NUM_CPU.check(f"found {cpus} CPU (a control-plane host requires {CONTROL_PLANE_CPUS})")]


async def memory(host: Host, spec: NodeSpec) -> list[Check]:
    """Check the amount of memory: 1700 MB on a control-plane host (kubeadm: Mem)."""
    total = facts.memory(host.root)
    needed = CONTROL_PLANE_MEMORY if spec.is_control_plane else WORKER_MEMORY
    if total >= needed:
        return []
    message = f"found {total // 10**6} MB of memory (requires {needed // 10**6} MB)"
    return [findings.MEM.check(message, severity="error" if spec.is_control_plane else "warning")]


async def system(host: Host, spec: NodeSpec) -> list[Check]:
    """Check the kernel version, and the version and controllers of cgroups (kubeadm: SystemVerification)."""
    checks = []
    release = platform.release()
    version = tuple(int(part) for part in re.findall(r"\d+", release)[:2])
    if version < OLDEST_KERNEL:
        wanted = ".".join(map(str, OLDEST_KERNEL))
        message = f"kernel {release} is too old (requires {wanted} or later)"
        checks.append(Check("SystemVerification", "error", message, "upgrade the kernel"))
    missing = [name for name in CONTROLLERS if name not in _enabled_controllers(host.root)]
    if missing:
        message = f"missing cgroup controllers: {', '.join(missing)}"
        hint = "enable them on the kernel command line, for example with cgroup_enable=memory"
        checks.append(Check("SystemVerification", "error", message, hint))
    has_cgroup_v1 = not file_status.exists(host.path("/sys/fs/cgroup/cgroup.controllers"))
    if has_cgroup_v1 and parse(spec.cluster.kubernetes_version).minor >= DEPRECATES_CGROUP_V1:
        message = (
            f"the host uses cgroup v1, which Kubernetes has deprecated since 1.{DEPRECATES_CGROUP_V1}; "
            "the kubelet will run with failCgroupV1: false"
        )
        hint = "add systemd.unified_cgroup_hierarchy=1 to the kernel command line, and reboot"
        checks.append(Check("SystemVerification", "warning", message, hint))
    return checks


def _enabled_controllers(root: Path) -> set[str]:
    cgroup_v2_list = root / "sys/fs/cgroup/cgroup.controllers"
    if file_status.exists(cgroup_v2_list):
        return set(cgroup_v2_list.read_text().split())
    # After the header, each row starts with a controller's name, and ends with 1 if it is enabled.
    rows = [line.split() for line in unit_files.read(root, "/proc/cgroups").splitlines()[1:]]
    return {row[0] for row in rows if row[-1] == "1"}


async def time_sync(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the clock is synchronized with NTP. The coordinator checks the clock skew."""
    try:
        output = await run("timedatectl", "show", "--property=NTPSynchronized", "--value", timeout=10)
        if output.stdout.strip() == "yes":
            return []
        message = "timedatectl reports that the clock is not synchronized"
    except CommandFailed:
        message = "cannot check clock synchronization: timedatectl failed"
    return [Check("TimeSync", "warning", message, f"{install_command(host, 'chrony')}   # or another NTP client")]


async def swap_areas(host: Host, spec: NodeSpec) -> list[Check]:
    """Warn about active swap. The next stage disables it, unless the kubelet may run with swap."""
    areas = () if keeps_swap(spec.cluster) else swap.areas(host.root)
    message = f"swap is active on {', '.join(areas)} and will be disabled"
    hint = "to keep it, set kubelet.failSwapOn: false"
    return [Check("Swap", "warning", message, hint)] if areas else []


async def modules(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the required kernel modules are available. The next stage loads them."""
    checks = []
    for module in kernel_settings.modules(spec):
        name = module.name
        if not await is_module_available(host, name):
            hint = install_command(host, "linux", **MODULE_PACKAGES)
            checks.append(Check(f"Module-{name}", "error", f"kernel module {name} not found", hint))
    return checks


async def parameters(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the kernel has the parameters in `sysctls`, unless a module that is not loaded yet may add them."""
    if not all(kernel.has_module(name, host.root) for name in chosen_modules(spec.cluster)):
        return []
    checks = []
    for name in merged_sysctls(spec.cluster.sysctls):
        comes_with_needed_module = name.startswith(("net.bridge.", "net.netfilter.", "net.ipv4.vs."))
        if not comes_with_needed_module and kernel.read_sysctl(name, host.root) is None:
            hint = "add its module to kernelModules, or set the parameter only in a pool whose hosts have it"
            checks.append(Check("Sysctl", "error", f"the kernel has no parameter {name}, which `sysctls` sets", hint))
    return checks


async def is_module_available(host: Host, name: str) -> bool:
    """Return whether a kernel module is loaded, built in or installed."""
    if kernel.has_module(name, host.root):
        return True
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
    "Sysctl": parameters,
}
