"""Keep small records on disk of what the agent has done, so that a crash neither loses nor repeats it.

Most records hold the digest of the configuration that a unit or a static pod last started with.
"""

import contextlib
import hashlib
from collections.abc import Iterable
from pathlib import Path

from kubefort.system import file_status, files

from kubefort_agent.system import Host, header

RECORDS = Path("/var/lib/kubefort/units")
RESTART_DUE = RECORDS / "containerd.restart"
"""Exists from before containerd's configuration or binary changes until it has restarted, so no restart is lost."""


def read_record(host: Host, name: str) -> str | None:
    """Return the text of a record, or None if the record is missing or empty."""
    return files.text_or_empty(host.path(RECORDS / name), FileNotFoundError) or None


def write_record(host: Host, name: str, text: str) -> None:
    files.write(host.path(RECORDS / name), text, 0o644)


def started_with(host: Host, unit: str) -> str | None:
    """Return the digest that was recorded when the agent last started the unit, or None if there is none."""
    return read_record(host, unit)


def record_start(host: Host, unit: str, digest: str) -> None:
    write_record(host, unit, digest)


def forget_start(host: Host, unit: str) -> None:
    """Delete the recorded digest, so that the next apply restarts the unit."""
    record = host.path(RECORDS / unit)
    if file_status.exists(record):
        files.remove(record)


def digest_of(host: Host, paths: Iterable[Path]) -> str:
    """Return the hexadecimal SHA-256 of the files' contents without headers. Missing files count as empty."""
    digest = hashlib.sha256()
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            digest.update(header.removed(path, host.path(path).read_bytes()))
    return digest.hexdigest()
