"""Remove the directories that the bundle's containerd created."""

import asyncio
import contextlib
import os
import shutil
import signal
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.system import file_status, files
from kubefort.system.process import run

from kubefort_agent.system import mounts, processes
from kubefort_agent.system.host import Host
from kubefort_agent.system.runtimes import installations
from kubefort_agent.system.runtimes.containerd import NAMESPACE
from kubefort_agent.system.runtimes.containerd_store import TASKS

_ROOT = "/var/lib/containerd"
_STATE = "/run/containerd"
DATA = (_ROOT, _STATE)
"""containerd's default root and state. Directories that the operator configured instead are never removed."""
SIDE_DIRECTORIES = ("/opt/containerd/bin", "/opt/containerd/lib", "/opt/containerd", "/etc/cni/net.d", "/etc/cni")
"""containerd creates these empty directories when it starts."""


def unused(host: Host) -> tuple[str, ...]:
    """Return the DATA directories that hold nothing yet."""
    return tuple(directory for directory in DATA if not _entries(host.path(directory)))


def absent(host: Host) -> tuple[str, ...]:
    """Return the directories that do not exist yet, each before its parent."""
    return tuple(directory for directory in (*DATA, *SIDE_DIRECTORIES) if not file_status.exists(host.path(directory)))


async def mark_namespaces(host: Host) -> None:
    """Make namespaces that hold only images visible to `remove`, which runs after containerd has stopped."""
    with contextlib.suppress(KubefortError):
        for name in set(await host.containerd.namespaces()) - {NAMESPACE}:
            files.make_directory(host.path(_ROOT) / TASKS / name, 0o711)


async def remove(host: Host, emptied: tuple[str, ...], created: tuple[str, ...]) -> None:
    """Stop leftover shims, unmount and delete the contents of `emptied`, and remove the empty `created` directories.

    Nothing is deleted if the host now has its own containerd, or if other software, such as nerdctl, has used this one.
    Raises KubefortError if a file system stays mounted.
    """
    if installations.own_binary("containerd") or _is_used_by_other_software(host):
        return
    _kill_shims(host)
    await _unmount_below(host, emptied)
    for directory in emptied:
        await _delete_contents(host.path(directory))
    for directory in created:
        with contextlib.suppress(OSError):
            host.path(directory).rmdir()


def _is_used_by_other_software(host: Host) -> bool:
    """Return whether containerd has a namespace besides that of Kubernetes."""
    for directory in DATA:
        for namespace in host.path(directory).glob(f"{TASKS}/*"):
            if namespace.name != NAMESPACE:
                return True
    return False


def _kill_shims(host: Host) -> None:
    """Kill the shims that a rollback from containerd 2 to containerd 1 leaves behind without their containers."""
    for pid in processes.masters("containerd-shim-runc-v2", NAMESPACE, host.root):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


async def _unmount_below(host: Host, directories: tuple[str, ...]) -> None:
    for mount_point in mounts.mounted_below(host.root, directories):
        await run("umount", "--lazy", mount_point, check=False)
    if still_mounted := mounts.mounted_below(host.root, directories):
        raise KubefortError(
            f"cannot remove containerd's data: {still_mounted[0]} is still mounted",
            f"run `umount {still_mounted[0]}`; the reset continues automatically",
        )


async def _delete_contents(directory: Path) -> None:
    for entry in _entries(directory):
        if file_status.is_dir(entry) and not file_status.is_symlink(entry):
            await asyncio.to_thread(shutil.rmtree, entry)  # images can take longer to delete than the watchdog allows
        else:
            entry.unlink()


def _entries(directory: Path) -> list[Path]:
    if not file_status.is_dir(directory):
        return []
    return [entry for entry in directory.iterdir() if entry.name != "lost+found"]
