"""Receive the files that kfctl has on another machine, or that the coordinator has no permission to read."""

import contextlib
import re
import shutil
import time
from pathlib import Path, PurePosixPath

from kubefort.errors import InvalidInput, KubefortError, describe
from kubefort.system import file_status, files

from kubefort_coordinator.core.util.disk_space import require_disk_space

UPLOADS = "uploads"
KEPT_S = 86400.0
"""kfctl deletes its upload, unless it was killed or an operation may still need the files."""
MAX_DEPTH = 4


class Uploads:
    """One directory for each upload. Nothing is durable: the user of a file verifies it, and makes its own copy."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def write(self, upload: str, name: str, offset: int, data: bytes) -> Path:
        """Begin or continue a file, and return the upload's directory. Blocks. Raises InvalidInput or KubefortError."""
        directory = self._path(upload)
        file = directory / _relative_path(name)
        try:
            require_disk_space(self._directory, len(data), f"the upload of {name}")
            if offset:
                size = file.stat().st_size if file_status.is_file(file) else 0
                if size != offset:
                    raise InvalidInput(f"{name} continues at byte {offset}, but has {size} bytes", "re-run the command")
            files.make_directory(file.parent, 0o700)
            if not offset:
                file.unlink(missing_ok=True)  # do not overwrite it: a stored bundle may have a hard link to it
            with files.open_large(file, "ab") as opened:
                opened.write(data)
        except OSError as error:
            raise KubefortError(f"cannot store the upload of {name}: {describe(error)}") from error
        return directory

    def remove(self, upload: str) -> None:
        shutil.rmtree(self._path(upload), ignore_errors=True)

    def expire(self) -> None:
        """Delete the uploads that are older than KEPT_S."""
        for directory in self._directory.glob("*"):
            with contextlib.suppress(OSError):
                if abs(time.time() - directory.stat().st_mtime) > KEPT_S:
                    shutil.rmtree(directory)

    def _path(self, upload: str) -> Path:
        if not re.fullmatch(r"[0-9a-f]{16}", upload):
            raise InvalidInput(f"invalid upload ID {upload[:40]!r}, expected 16 hexadecimal digits")
        return self._directory / upload


def _relative_path(name: str) -> PurePosixPath:
    """Return a file name as a path. Raises InvalidInput unless it stays inside the upload's directory."""
    path = PurePosixPath(name)
    leaves_directory = "/" in path.parts or ".." in path.parts
    if leaves_directory or not 0 < len(path.parts) <= MAX_DEPTH or not name.isprintable():
        raise InvalidInput(f"invalid file name {name[:200]!r}, expected a relative path")
    return path
