"""Save etcd snapshots durably, and verify them with a test restore."""

import asyncio
import hashlib
import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.system import files
from kubefort.system.etcdutl import DatabaseSummary, content, restore

_TEST_NAME = "check"
_TEST_PEER_URL = "http://localhost:2380"
_DIGEST_SIZE = 32
_BLOCK_SIZE = 512
"""The size of the database in a snapshot is a multiple of this."""


async def save(chunks: AsyncIterator[bytes], target: Path) -> int:
    """Verify a snapshot stream and write it to `target` atomically. Return its size in bytes.

    The stream ends with the SHA-256 of its content. Raises KubefortError on a checksum mismatch or a write error.
    """
    files.make_directory(target.parent, 0o700)
    # A killed coordinator leaves these behind, and each is as large as the database.
    for leftover in target.parent.glob(".*.new"):
        leftover.unlink()
    temporary = target.with_name(f".{target.name}.new")
    digest = hashlib.sha256()
    tail = b""
    size = 0
    try:
        with temporary.open("wb") as writer:
            os.fchmod(writer.fileno(), 0o600)
            async for chunk in chunks:
                writer.write(chunk)
                size += len(chunk)
                if files.is_sync_due(len(chunk), size):
                    await asyncio.to_thread(os.fsync, writer.fileno())
                # Hash all but the last bytes so far, which are the expected digest if the stream ends here.
                tail += chunk
                digest.update(tail[:-_DIGEST_SIZE])
                tail = tail[-_DIGEST_SIZE:]
            writer.flush()
            await asyncio.to_thread(os.fsync, writer.fileno())
        # The database consists of whole blocks, so the bytes that are left over are the digest.
        ends_with_digest = size % _BLOCK_SIZE == _DIGEST_SIZE
        if not ends_with_digest or digest.digest() != tail:
            raise KubefortError("the etcd snapshot is damaged: its checksum does not match", "try again")
        os.replace(temporary, target)
        files.sync_directory(target.parent)
    except OSError as error:
        hint = "free up disk space, then try again"
        raise KubefortError(f"cannot save the etcd snapshot to {target}: {error.strerror}", hint) from error
    finally:
        temporary.unlink(missing_ok=True)
    return size


async def check(tool: Path, snapshot: Path) -> DatabaseSummary:
    """Restore a snapshot into a temporary directory next to it, read the result, and return what it contains.

    Raises KubefortError if the snapshot cannot be restored or is empty.
    """
    directory = snapshot.with_name(f"{snapshot.name}.restored")
    await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)
    try:
        await restore(tool, snapshot, directory, name=_TEST_NAME, peer_url=_TEST_PEER_URL, token=_TEST_NAME, bump=0)
        summary = await content(tool, directory / "member/snap/db")
    finally:
        await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)
    if not summary.keys:
        raise KubefortError("the etcd snapshot can be restored, but contains no keys", "try again")
    return summary
