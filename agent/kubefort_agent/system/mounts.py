"""List the mounts of pods and of other users of a directory."""

from __future__ import annotations

import re
from pathlib import Path

from kubefort_agent.system.runtimes.containerd_config import CRI, locations

NETWORKS = ("/run/netns/cni-", "/var/run/netns/cni-")
_ESCAPED = re.compile(r"\\([0-7]{3})")


def mount_points(root: Path) -> list[str]:
    """Return the mount points of kubelet and CNI, deepest first."""
    networks = f"{_real(root, locations(root).state)}/{CRI}/netns/"  # with netns_mounts_under_state_dir
    prefixes = (f"{_real(root, '/var/lib/kubelet')}/", *NETWORKS, networks)
    return sorted((point for point in _mounts(root) if point.startswith(prefixes)), key=len, reverse=True)


def mounted_below(root: Path, directories: tuple[str, ...]) -> list[str]:
    """Return the mount points inside the directories, deepest first."""
    prefixes = tuple(f"{_real(root, directory)}/" for directory in directories)
    return sorted((point for point in _mounts(root) if point.startswith(prefixes)), key=len, reverse=True)


def _real(root: Path, directory: str) -> str:
    """Resolve symlinks, as the mount table does. An operator may have linked the directory to a larger disk."""
    return f"/{(root / directory.lstrip('/')).resolve().relative_to(root.resolve())}"


def _mounts(root: Path) -> list[str]:
    """Ask the kernel. psutil prefers /etc/mtab, which can miss a volume that must not be deleted."""
    try:
        lines = (root / "proc/self/mounts").read_text(errors="replace").splitlines()
    except OSError:
        return []
    return [_ESCAPED.sub(lambda m: chr(int(m[1], 8)), line.split()[1]) for line in lines if len(line.split()) > 1]
