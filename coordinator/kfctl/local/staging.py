"""Hand files to the coordinator, which runs as root without capabilities and so cannot read other users' files."""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.system import files, paths, untrusted_files


def _allows(path: Path, wanted: int) -> bool:
    """Return whether the mode gives user and group 0 the permission `wanted`, which is S_IROTH or S_IXOTH."""
    found = path.stat()
    return bool(found.st_mode >> (6 if found.st_uid == 0 else 3 if found.st_gid == 0 else 0) & wanted)


def is_hidden(file: Path) -> bool:
    """Return whether `file` exists, but the coordinator has no permission to read it."""
    try:
        parents = {*file.parents, *file.resolve().parents}
        return not _allows(file, stat.S_IROTH) or not all(_allows(each, stat.S_IXOTH) for each in parents)
    except OSError:
        return False


@contextlib.contextmanager
def readable(directory: Path, names: Iterable[str], *, keep_on_error: bool = False) -> Iterator[Path]:
    """Yield a directory in which the coordinator can read the files `names`: `directory` itself, or a temporary copy.

    Set `keep_on_error` if an operation may still need the copy after kfctl has stopped following it.
    """
    directory = directory.absolute()
    names = [name for name in names if os.path.isfile(directory / name)]
    if os.geteuid() != 0 or not paths.COORDINATOR.is_dir() or not any(is_hidden(directory / name) for name in names):
        yield directory
        return
    copy = paths.INCOMING / f"copy-{hashlib.sha256(bytes(directory)).hexdigest()[:12]}"
    is_needed = False
    try:
        _copy(directory, copy, names)
        is_needed = keep_on_error
        yield copy
        is_needed = False
    finally:
        if not is_needed:
            discard(copy)


def _copy(source: Path, target: Path, names: list[str]) -> None:
    shutil.rmtree(target, ignore_errors=True)
    try:
        files.make_directory(paths.INCOMING, 0o700)
        for name in names:
            files.make_directory((target / name).parent)
            with untrusted_files.open_regular(source, name) as reader, (target / name).open("wb") as writer:
                shutil.copyfileobj(reader, writer)
    except OSError as error:
        raise KubefortError(
            f"cannot copy {source} to {paths.INCOMING} for the coordinator: {error.strerror}",
            f"use regular files instead of links, and check the free space with `df -h {paths.STATE}`",
        ) from error


def discard(directory: Path) -> None:
    """Remove a directory in paths.INCOMING, and paths.INCOMING with its last entry."""
    shutil.rmtree(directory, ignore_errors=True)
    with contextlib.suppress(OSError):
        paths.INCOMING.rmdir()
