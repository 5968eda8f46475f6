"""Under which configuration a unit was last started: on disk, so that a restart is neither lost nor repeated; and the
digest of what a program reads at its start."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterable
from pathlib import Path

from kubefort.system import files

from kubefort_agent.host import Host

RECORDS = Path("/var/lib/kubefort/units")


def started_with(host: Host, unit: str) -> str:
    """The digest that was recorded at the unit's last start by us, "" where none was."""
    try:
        return host.path(RECORDS / unit).read_text()
    except FileNotFoundError:
        return ""


def record_start(host: Host, unit: str, digest: str) -> None:
    files.write(host.path(RECORDS / unit), digest, 0o644)


def forget_start(host: Host, unit: str) -> None:
    """Whatever the unit was started with, it is to be started anew."""
    record = host.path(RECORDS / unit)
    if record.exists():
        files.remove(record)


def digest_of(host: Host, paths: Iterable[Path]) -> str:
    """SHA-256 of the files' contents, in hexadecimal; those that are missing count as empty."""
    digest = hashlib.sha256()
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            digest.update(host.path(path).read_bytes())
    return digest.hexdigest()
