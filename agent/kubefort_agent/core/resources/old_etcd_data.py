"""Old etcd data. The agent renames `member`; only the operator deletes it (docs/concepts/data-retention.md)."""

import errno
import time
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.system import file_status, files

LIMIT = 3
"""With this many old copies on a host, the coordinator no longer rebuilds the host's member automatically."""
MARKER = "kubefort-membership"
SCRATCH = ".kubefort-restore"
"""Output of a restore in progress. It can be recreated from its source."""

BEFORE = "member.before-"
TORN = "member.torn"
RESET = "member.reset-"
"""Name prefixes of old copies: replaced by a rebuild or restore, torn during the first start, left by a reset."""


def set_aside(data_directory: Path, name: str) -> None:
    """Rename `member` in the data directory to `name`, or to `name`.N if that exists. Do nothing without a member.

    Raises KubefortError if `member` is a mount point.
    """
    member = data_directory / "member"
    if not file_status.is_taken(member):
        return
    try:
        files.set_aside(member, name)
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        raise KubefortError(
            f"{member} is a mount point, so its etcd data cannot be renamed to {name}",
            f"run `umount {member}` and remove it from /etc/fstab (the data stays on that disk, and the agent "
            f"continues); to keep etcd on its own disk, mount the disk at {data_directory}",
        ) from error


def retire(data_directory: Path) -> None:
    """Rename the data of a member that has left its cluster. Safe to repeat."""
    if file_status.is_dir(data_directory):
        set_aside(data_directory, time.strftime(f"{RESET}%Y%m%dT%H%M%SZ", time.gmtime()))
        files.remove(data_directory / MARKER)


def copies(data_directory: Path) -> list[Path]:
    """Return the old copies in the data directory, sorted by name."""
    return sorted(path for path in data_directory.glob("member.*") if path.name.startswith((BEFORE, TORN, RESET)))


def in_use(data_directory: Path) -> list[str]:
    """Return the sorted names in the data directory that could belong to a running etcd or to another owner."""
    old_copies = {path.name for path in copies(data_directory)}
    return [name for name in files.visible(data_directory) if name not in old_copies]
