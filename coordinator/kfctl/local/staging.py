"""Hand files to the leading coordinator, which may be on another host, and cannot read other users' files."""

from __future__ import annotations

import contextlib
import hashlib
import ipaddress
import os
import shutil
import stat
from collections.abc import AsyncIterator, Iterable
from pathlib import Path

from kubefort.errors import KubefortError, describe
from kubefort.model.reports.fleet import NO_HOSTS
from kubefort.system import paths, untrusted_files

from kfctl.api.client import Client
from kfctl.local import this_host

CHUNK = 2 << 20


def _allows(path: Path, wanted: int) -> bool:
    """Return whether the mode gives user and group 0 the permission `wanted`, which is S_IROTH or S_IXOTH."""
    found = path.stat()
    return bool(found.st_mode >> (6 if found.st_uid == 0 else 3 if found.st_gid == 0 else 0) & wanted)


def is_hidden(file: Path) -> bool:
    """Return whether `file` exists, but the coordinator has no permission to read it."""
    try:
        parents = {*file.parents, *file.resolve().parents}
        return not _allows(file, stat.S_IROTH) or not all(_allows(parent, stat.S_IXOTH) for parent in parents)
    except OSError:
        return False


@contextlib.asynccontextmanager
async def readable(
    client: Client, directory: Path, names: Iterable[str], *, keep_on_error: bool = False
) -> AsyncIterator[Path]:
    """Yield a directory in which the leader can read those of the files `names` that exist: `directory`, or an upload.

    Set `keep_on_error` if an operation may still need the upload after kfctl has stopped following it.
    """
    directory = directory.absolute()
    names = [name for name in names if os.path.isfile(directory / name)]
    if not names or (not any(is_hidden(directory / name) for name in names) and await _leads_here(client)):
        yield directory
        return
    # A repeated command uses the same path, and so continues the same operation.
    upload = hashlib.sha256(os.fsencode(f"{this_host.hostname()}{directory}")).hexdigest()[:16]
    is_needed = False
    try:
        await client.upload(upload)
        copies = [await _upload(client, upload, directory, name) for name in names]
        is_needed = keep_on_error
        yield Path(copies[0])
        is_needed = False
    finally:
        with contextlib.suppress(KubefortError):  # the coordinator deletes it after a day
            if not is_needed:
                await client.upload(upload)


async def _leads_here(client: Client) -> bool:
    address = (await client.overview(NO_HOSTS)).address
    return not address or ipaddress.ip_address(address).is_loopback or address in await this_host.addresses()


async def _upload(client: Client, upload: str, directory: Path, name: str) -> str:
    try:
        with untrusted_files.open_regular(directory, name) as file:
            target = await client.upload(upload, name)
            while data := file.read(CHUNK):
                await client.upload(upload, name, file.tell() - len(data), data)
    except OSError as error:
        raise KubefortError(
            f"cannot read {directory / name}: {describe(error)}", "use regular files, not links"
        ) from error
    return target


def discard(directory: Path) -> None:
    """Remove a directory in paths.INCOMING, and paths.INCOMING with its last entry."""
    shutil.rmtree(directory, ignore_errors=True)
    with contextlib.suppress(OSError):
        paths.INCOMING.rmdir()
