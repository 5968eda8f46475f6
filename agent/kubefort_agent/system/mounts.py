"""List the mounts of pods and of other users of a directory."""

from pathlib import Path

from kubefort.system.mounts import table

from kubefort_agent.system.runtimes.containerd_config import CRI, locations

NETWORKS = ("/run/netns/cni-", "/var/run/netns/cni-")


def network_namespaces(root: Path) -> list[str]:
    """Return the mount points of the sandboxes' network namespaces."""
    in_state = f"{_real(root, locations(root).state)}/{CRI}/netns/"  # with netns_mounts_under_state_dir
    return [point for point in _mounts(root) if point.startswith((*NETWORKS, in_state))]


def mounted_below(root: Path, directories: tuple[str, ...]) -> list[str]:
    """Return the mount points inside the directories, deepest first."""
    prefixes = tuple(f"{_real(root, directory)}/" for directory in directories)
    return sorted((point for point in _mounts(root) if point.startswith(prefixes)), key=len, reverse=True)


def _real(root: Path, directory: str) -> str:
    """Resolve symlinks, as the mount table does. An operator may have linked the directory to a larger disk."""
    return f"/{(root / directory.lstrip('/')).resolve().relative_to(root.resolve())}"


def _mounts(root: Path) -> list[str]:
    """Ask the kernel. psutil prefers /etc/mtab, which can miss a volume that must not be deleted."""
    return [point for _, point in table(root / "proc/self/mounts", 2)]
