"""Kernel parameters and modules."""

import platform
from pathlib import Path

from kubefort.system import file_status
from kubefort.system.files import text_or_empty
from kubefort.system.process import CommandFailed, run


def sysctl_path(name: str, root: Path) -> Path:
    """Return the /proc/sys path of a parameter. A name with slashes may contain dots (net/ipv4/conf/eth0.1)."""
    return root / "proc/sys" / (name if "/" in name else name.replace(".", "/"))


def read_sysctl(name: str, root: Path) -> str | None:
    """Return the value with whitespace normalized, or None if the kernel has no such parameter."""
    try:
        return " ".join(sysctl_path(name, root).read_text().split())
    except OSError:
        return None


def write_sysctl(name: str, value: str, root: Path) -> None:
    sysctl_path(name, root).write_text(f"{value}\n")


def has_module(name: str, root: Path) -> bool:
    """Return whether a module is loaded or built in, according to /proc, /sys and /lib/modules."""
    if file_status.is_dir(root / "sys/module" / name):
        return True
    # A built-in module may show only by what it provides.
    if name == "br_netfilter" and file_status.exists(root / "proc/sys/net/bridge"):
        return True
    if name in text_or_empty(root / "proc/filesystems").split():
        return True
    loaded = text_or_empty(root / "proc/modules").splitlines()
    if any(line.startswith(f"{name} ") for line in loaded):
        return True
    built_in = text_or_empty(root / "lib/modules" / platform.release() / "modules.builtin").splitlines()
    return any(Path(path).stem.replace("-", "_") == name for path in built_in)


async def load_module(name: str, root: Path) -> str | None:
    """Load a module. Return the modprobe error if that fails and the module is not built in, otherwise None."""
    try:
        await run("modprobe", "--", name, timeout=30)
    except CommandFailed as error:
        if not has_module(name, root):
            return str(error)
    return None
