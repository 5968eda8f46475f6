"""Room on the coordinator's disk."""

from __future__ import annotations

import shutil
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.system import files

RESERVE_BYTES = 512 << 20
"""Bytes that stay free: etcd, which ends when it cannot write, may be on the same disk."""


def require_disk_space(directory: Path, size: int, what: str) -> None:
    """Raises KubefortError where `size` bytes more would fill the disk; makes the folder where it is missing."""
    files.make_directory(directory, 0o700)
    free = shutil.disk_usage(directory).free
    if free < size + RESERVE_BYTES:
        raise disk_full_error(
            directory, f"{free >> 20} MiB are free in {directory}, {what} needs {(size + RESERVE_BYTES) >> 20} MiB"
        )


def disk_full_error(directory: Path, message: str) -> KubefortError:
    return KubefortError(message, f"make room (`df -h {directory}`), then try again")
