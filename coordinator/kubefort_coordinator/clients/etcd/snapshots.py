"""Copies of etcd's data: written durably, and restored by etcd's own tool before they count."""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.system import files
from kubefort.system.etcdutl import Content, content, restore

_DIGEST = 32
_PAGE = 512


async def save(chunks: AsyncIterator[bytes], target: Path) -> int:
    """Write a snapshot to `target`, which is there as a whole and checked, or not at all; its size in bytes.

    The stream ends with the SHA-256 of all before it. Raises KubefortError where it does not fit, or cannot be written.
    """
    files.make_directory(target.parent, 0o700)
    for left in target.parent.glob(".*.new"):  # by a coordinator that was killed: as large as all of etcd, each
        left.unlink()
    temporary = target.with_name(f".{target.name}.new")
    digest, tail, size = hashlib.sha256(), b"", 0
    try:
        with temporary.open("wb") as writer:
            os.fchmod(writer.fileno(), 0o600)
            async for chunk in chunks:
                writer.write(chunk)
                size += len(chunk)
                tail += chunk
                digest.update(tail[:-_DIGEST])
                tail = tail[-_DIGEST:]
            writer.flush()
            await asyncio.to_thread(os.fsync, writer.fileno())
        if size % _PAGE != _DIGEST or digest.digest() != tail:
            raise KubefortError("the copy of etcd's data is damaged: its checksum is wrong", "try again")
        os.replace(temporary, target)
        files.sync_directory(target.parent)
    except OSError as error:
        raise KubefortError(f"etcd's data cannot be copied to {target}: {error.strerror}", "free space") from error
    finally:
        temporary.unlink(missing_ok=True)
    return size


async def check(tool: Path, snapshot: Path) -> Content:
    """Restore a snapshot beside itself, as if it were needed, and read all that came of it; what it holds.

    Raises KubefortError where it is worth nothing.
    """
    directory = snapshot.with_name(f"{snapshot.name}.restored")
    await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)
    try:
        await restore(tool, snapshot, directory, "check", "http://localhost:2380", "check", bump=False)
        found = await content(tool, directory / "member/snap/db")
    finally:
        await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)
    if not found.keys:
        raise KubefortError("the copy of etcd's data can be restored, but holds no keys", "try again")
    return found
