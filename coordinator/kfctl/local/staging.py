"""Hand files to the leading coordinator, which may be on another host, and cannot read other users' files."""

import contextlib
import hashlib
import ipaddress
import os
import shutil
import socket
import stat
from collections.abc import AsyncIterator, Iterable
from pathlib import Path

import click
from kubefort.errors import KubefortError, describe
from kubefort.model.reports.fleet import NO_HOSTS
from kubefort.system import file_status, paths, untrusted_files

from kfctl.api.client import Client
from kfctl.cli import contexts
from kfctl.local import this_host
from kfctl.output.formatting import size

CHUNK = 2 << 20


def _allows_root_by_mode(path: Path, permission: int) -> bool:
    """Return whether the mode bits alone give user and group 0 a permission, which is S_IROTH or S_IXOTH."""
    status = path.stat()
    if status.st_uid == 0:
        mode_bits = status.st_mode >> 6  # the owner's
    elif status.st_gid == 0:
        mode_bits = status.st_mode >> 3  # the group's
    else:
        mode_bits = status.st_mode
    return bool(mode_bits & permission)


def is_hidden(file: Path) -> bool:
    """Return whether `file` exists, but the coordinator has no permission to read it."""
    try:
        parents = {*file.parents, *file.resolve().parents}
        if not _allows_root_by_mode(file, stat.S_IROTH):
            return True
        return not all(_allows_root_by_mode(parent, stat.S_IXOTH) for parent in parents)
    except OSError:
        return False


@contextlib.asynccontextmanager
async def readable(
    client: Client, directory: Path, names: Iterable[str], *, keep_on_error: bool = False
) -> AsyncIterator[Path]:
    """Yield a directory in which the leading coordinator can read the files `names`. Missing files are ignored.

    That is `directory` itself if the leader can read it. Otherwise the files are uploaded, and deleted after the block.
    Set `keep_on_error` if an operation may still need the upload after kfctl has stopped following it.
    """
    directory = directory.absolute()
    names = [name for name in names if file_status.is_file(directory / name)]
    if not names or await _leader_can_read(client, directory, names):
        yield directory
        return
    if contexts.is_remote():  # over a slow link, a bundle takes minutes
        total_bytes = sum((directory / name).stat().st_size for name in names)
        click.echo(f"Uploading {size(total_bytes)} from {directory} to the coordinator.", err=True)
    # A repeated command uses the same path, and so continues the same operation.
    # This is not the node name, because a laptop's name need not be a valid one.
    upload_id = hashlib.sha256(os.fsencode(f"{socket.gethostname()}{directory}")).hexdigest()[:16]
    keep_upload = False
    try:
        await _delete_upload(client, upload_id)  # what an earlier command left
        for name in names:
            upload_directory = await _upload_file(client, upload_id, directory, name)
        keep_upload = keep_on_error  # applies only if the caller's block raises
        yield Path(upload_directory)
        keep_upload = False
    finally:
        if not keep_upload:
            with contextlib.suppress(KubefortError):  # the coordinator deletes it after a day
                await _delete_upload(client, upload_id)


async def _leader_can_read(client: Client, directory: Path, names: list[str]) -> bool:
    if contexts.is_remote():  # another site may use the same private addresses
        return False
    if any(is_hidden(directory / name) for name in names):
        return False
    return await _leads_here(client)


async def _leads_here(client: Client) -> bool:
    overview = await client.overview(NO_HOSTS)
    leader = overview.address
    if not leader or ipaddress.ip_address(leader).is_loopback:
        return True
    return leader in await this_host.addresses()


async def _delete_upload(client: Client, upload_id: str) -> None:
    await client.upload(upload_id)  # without a file name, the call deletes


async def _upload_file(client: Client, upload_id: str, directory: Path, name: str) -> str:
    """Send a file in chunks, and return the upload's directory on the leader."""
    try:
        with untrusted_files.open_regular(directory, name) as file:
            upload_directory = await client.upload(upload_id, name)
            while data := file.read(CHUNK):
                await client.upload(upload_id, name, offset=file.tell() - len(data), data=data)
    except OSError as error:
        raise KubefortError(
            f"cannot read {directory / name}: {describe(error)}", "use regular files, not links"
        ) from error
    return upload_directory


def discard(directory: Path) -> None:
    """Remove a downloaded directory, and paths.INCOMING if that is then empty."""
    shutil.rmtree(directory, ignore_errors=True)
    with contextlib.suppress(OSError):
        paths.INCOMING.rmdir()
