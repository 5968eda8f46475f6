"""Room on the coordinator's disk."""

from __future__ import annotations

import shutil
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.system import files

SPARE = 512 << 20
"""Bytes that stay free: etcd, which ends when it cannot write, may be on the same disk."""


def need_room(folder: Path, size: int, what: str) -> None:
    """Raises KubefortError where `size` bytes more would fill the disk; makes the folder where it is missing."""
    files.make_folder(folder, 0o700)
    free = shutil.disk_usage(folder).free
    if free < size + SPARE:
        raise no_room(folder, f"{free >> 20} MiB are free in {folder}, {what} needs {(size + SPARE) >> 20} MiB")


def no_room(folder: Path, message: str) -> KubefortError:
    return KubefortError(message, f"make room (`df -h {folder}`), then try again")
