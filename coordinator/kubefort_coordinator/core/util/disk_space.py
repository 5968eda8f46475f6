"""Check for free space on the coordinator's disk."""

import shutil
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.system import files

RESERVE_BYTES = 512 << 20
"""Bytes to keep free. etcd may share the disk, and exits if it cannot write."""


def require_disk_space(directory: Path, size: int, purpose: str) -> None:
    """Create `directory` if needed. Raise KubefortError unless it has space for `size` bytes plus the reserve."""
    files.make_directory(directory, 0o700)
    free = shutil.disk_usage(directory).free
    needed = size + RESERVE_BYTES
    if free < needed:
        message = f"{purpose} needs {needed >> 20} MiB, but {directory} has {free >> 20} MiB free"
        raise disk_full_error(directory, message)


def disk_full_error(directory: Path, message: str) -> KubefortError:
    return KubefortError(message, f"free up disk space (check with `df -h {directory}`), then try again")
