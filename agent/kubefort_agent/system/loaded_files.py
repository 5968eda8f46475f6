"""Record which files from `files` have changed since the system read them, at the boot or at the start of a unit."""

import hashlib
from pathlib import Path

import msgspec
from kubefort.system import files, paths

ABSENT = ""
"""The digest of a file that does not exist."""


class LoadedFile(msgspec.Struct, frozen=True):
    """What the agent last saw of a file.

    Attributes:
        digest: The SHA-256 of the file, or ABSENT. systemd has been reloaded since a unit's file got this content.
        loaded_digest: The digest of what the system works with, until the period `period` ends.
        period: The ID of the boot, or of the run of `unit`, in which the file changed. Empty if the unit did not run.
        unit: The unit that reads the file when it starts. Empty if the file takes effect at a boot.
        wanted: False once the file has left `files`. What happens to it afterwards is up to the host's owner.
    """

    digest: str
    loaded_digest: str
    period: str
    unit: str = ""
    wanted: bool = True


def read(root: Path) -> dict[str, LoadedFile]:
    """Return the record, by path. One that is missing or damaged is empty. Raises OSError."""
    try:
        return msgspec.json.decode(_local(root, paths.LOADED_FILES).read_bytes(), type=dict[str, LoadedFile])
    except FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError:
        return {}


def write(root: Path, record: dict[str, LoadedFile]) -> None:
    files.write(_local(root, paths.LOADED_FILES), msgspec.json.encode(record), 0o600)


def digest(root: Path, path: str) -> str:
    """Return the SHA-256 of a host's file, or ABSENT. Raises OSError."""
    try:
        return hashlib.sha256(_local(root, path).read_bytes()).hexdigest()
    except FileNotFoundError:
        return ABSENT


def _local(root: Path, path: Path | str) -> Path:
    return root / str(path).lstrip("/")
