"""Keep Kubefort's directories from growing unnoticed (docs/concepts/data-retention.md)."""

import contextlib
import os
import re
import shutil
from collections.abc import Mapping
from pathlib import Path

from kubefort import findings
from kubefort.kubeadm.certificates import KUBELET_PEM
from kubefort.model.hosts.status import Check
from kubefort.model.text import format_names
from kubefort.system import file_status
from kubefort.system.paths import CONFIG, COORDINATOR, STATE

from kubefort_agent.core.resources import cleanup, secret
from kubefort_agent.core.watchers.watcher import FindingsUpdate, HostWatcher, Scope

KEPT_PATTERNS = (
    f"{COORDINATOR}/retired-*",
    f"{COORDINATOR}.before-restore*",
    str(secret.REPLACED),
    *(f"{directory}.reset-*" for directory in cleanup.SHARED),
)
"""What only the operator deletes. Old etcd data and named snapshots have findings of their own."""
OWN_DIRECTORIES = (CONFIG, STATE, Path("/var/lib/kubefort-vip"))
ABANDONED_AFTER_S = 3600.0
"""No write takes this long, so a temporary file that stays for this many seconds is that of a killed process."""

_KUBELET_CERTIFICATES = f"{KUBELET_PEM.parent}/kubelet-client-[0-9]*.pem"
"""Each renewal adds a file with the time in its name, and points the link KUBELET_PEM to it."""
_TEMPORARY_FILE = re.compile(r"\..+\.[a-z0-9_]{8}\.tmp")
"""The name under which `files.write` writes a file before it renames it."""
_TEMPORARY_DIRECTORIES = f"{COORDINATOR}/.backup-*"
"""Where a backup or a restore keeps a copy of the coordinator's database."""


def large_data(sizes: Mapping[str, int]) -> tuple[Check, ...]:
    """Return a warning that lists the paths (path → bytes), or nothing unless they are large together."""
    total_bytes = sum(sizes.values())
    if total_bytes < findings.LARGE_BYTES:
        return ()
    largest_first = sorted(sizes, key=lambda path: sizes[path], reverse=True)
    listed = format_names([f"{path} ({sizes[path] >> 20} MiB)" for path in largest_first])
    message = f"old keys, snapshots and files that Kubefort never deletes take {total_bytes >> 20} MiB: {listed}"
    return (findings.KEPT_DATA_LARGE.check(message),)


class KeptDataWatcher(HostWatcher):
    """Reports large data that only the operator deletes, and deletes the temporary files of killed processes."""

    name = "kept-data"
    waits_at_boot = True
    interval_s = 300.0
    repairs = True

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        # A file's own time is no evidence of its age, because the clock may have been wrong.
        self._first_seen: dict[Path, float] = {}

    async def check(self) -> FindingsUpdate:
        self._delete_abandoned_files()
        kept_paths = self._earlier_kubelet_certificates()
        for pattern in KEPT_PATTERNS:
            kept_paths += self._glob(pattern)
        return large_data({f"/{path.relative_to(self._host.root)}": _size(path) for path in kept_paths})

    def _earlier_kubelet_certificates(self) -> list[Path]:
        """Return the client certificates that the kubelet has replaced, or none if it is unknown which one it uses."""
        try:
            current = self._host.path(KUBELET_PEM).readlink()
        except OSError:
            return []
        return [path for path in self._glob(_KUBELET_CERTIFICATES) if path.name != current.name]

    def _glob(self, pattern: str) -> list[Path]:
        return list(self._host.root.glob(pattern.removeprefix("/")))

    def _delete_abandoned_files(self) -> None:
        temporary_paths = self._glob(_TEMPORARY_DIRECTORIES)
        for directory in OWN_DIRECTORIES:
            for parent, _, names in os.walk(self._host.path(directory)):
                temporary_paths += [Path(parent, name) for name in names if _TEMPORARY_FILE.fullmatch(name)]
        now = self._clock()
        self._first_seen = {path: self._first_seen.get(path, now) for path in temporary_paths}
        for path, first_seen in self._first_seen.items():
            if now - first_seen < ABANDONED_AFTER_S:
                continue
            if file_status.is_dir(path):
                shutil.rmtree(path, ignore_errors=True)
            else:
                with contextlib.suppress(OSError):  # other findings report a disk that cannot be written
                    path.unlink()


def _size(path: Path) -> int:
    """Return the bytes of a file, or of all files in a directory."""
    file_paths = [] if file_status.is_dir(path) else [path]
    for parent, _, names in os.walk(path):
        file_paths += [Path(parent, name) for name in names]
    total_bytes = 0
    for file_path in file_paths:
        with contextlib.suppress(OSError):  # the operator is deleting it
            total_bytes += file_path.lstat().st_size
    return total_bytes
