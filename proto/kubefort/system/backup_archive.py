"""What can be told about a backup without its secret: that it is one, and of which cluster.

kubefort_coordinator.lifecycle.backups.backup_file describes the format.
"""

import re
import tarfile
from pathlib import Path

from kubefort.errors import InvalidInput, Refused
from kubefort.system import file_status

STATE = "state.tar.gz.age"
SNAPSHOT = "etcd.db.gz.age"
CLUSTER_ID = "cluster-id"
"""The only member that is not encrypted. It guards against mistakes, not attacks."""

_TAR_NAME_BYTES = 100
_MAX_ID_BYTES = 64
_OTHER_FILE_HINT = "choose another file name, or move the existing file"


def has_backup_format(file: Path) -> bool:
    """Return whether a file starts like a backup or a snapshot. A tar header starts with the member's name."""
    with file.open("rb") as reader:
        first_member = reader.read(_TAR_NAME_BYTES).partition(b"\0")[0]
    return first_member in (STATE.encode(), SNAPSHOT.encode())


def is_occupied(file: Path) -> bool:
    """Return whether writing `file` would replace a backup. Raises Refused if it would replace anything else."""
    try:
        if not file_status.exists(file):
            return False
        is_regular = file_status.is_file(file)
        if is_regular and file.stat().st_size == 0:
            return False
        if is_regular and has_backup_format(file):
            return True
    except OSError as error:
        raise InvalidInput(f"cannot read {file}: {error.strerror}", "choose another file name") from error
    raise Refused(f"{file} exists and is not a backup", _OTHER_FILE_HINT)


def cluster_id(file: Path) -> str | None:
    """Return the ID of the cluster that saved a backup. None means a snapshot, a damaged file, or one of 0.1.0."""
    try:
        with tarfile.open(file, "r:") as tar:
            for member in tar:
                if member.name == CLUSTER_ID and member.isreg() and (reader := tar.extractfile(member)):
                    content = reader.read(_MAX_ID_BYTES).strip()
                    return content.decode() if re.fullmatch(rb"[0-9a-f]+", content) else None
    except tarfile.TarError, ValueError:
        return None
    except OSError as error:
        raise InvalidInput(f"cannot read {file}: {error.strerror}", "choose another file name") from error
    return None


def require_replaceable(file: Path, own_id: str) -> None:
    """Raise Refused unless `file` is missing, empty, or a backup of the cluster with the ID `own_id`."""
    if not is_occupied(file):
        return
    found_id = cluster_id(file)
    if found_id is None:
        raise Refused(f"cannot replace {file}: it may be the backup of another cluster", _OTHER_FILE_HINT)
    if found_id != own_id:
        raise Refused(
            f"cannot replace {file}: it is the backup of another cluster (ID {found_id}, expected {own_id})",
            f"{_OTHER_FILE_HINT}; to bring that cluster back, see `kfctl restore --help`",
        )
