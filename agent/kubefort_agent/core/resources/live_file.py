"""A configuration file that a running process reloads on a signal, without dropping connections."""

import contextlib
import hashlib
import os
import signal
from dataclasses import dataclass
from pathlib import Path

from kubefort_agent.core.resources.base import WATCHED_INTERVAL_S, Resource
from kubefort_agent.core.resources.file import difference, restore_step, write_generated
from kubefort_agent.core.resources.starts import RECORDS, record_start, started_with
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.system import Host, processes


@dataclass(frozen=True)
class LiveFile(Resource):
    """A file. After each change, `signal` is sent to `process`, in any run mode."""

    path: Path
    content: bytes
    process: str
    signal: signal.Signals
    check_interval_s = WATCHED_INTERVAL_S

    @property
    def key(self) -> str:
        return f"file {self.path}"

    @property
    def digest(self) -> str:
        return hashlib.sha256(self.content).hexdigest()

    @property
    def watched(self) -> tuple[Path, ...]:
        return (self.path,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        lines = difference(host.path(self.path), self.path, self.content, 0o644)
        if not lines and started_with(host, self.path.name) != self.digest:
            return (f"{self.path}: has changed, and {self.process} has not reloaded it yet",)
        return lines

    async def apply(self, host: Host) -> None:
        """Write the file and signal the running processes. A process that starts later reads the new file anyway."""
        write_generated(host, self.path, self.content)
        for pid in processes.masters(self.process, str(self.path), host.root):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, self.signal)
        record_start(host, self.path.name, self.digest)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (restore_step(host, self.path), RestoreFile(str(RECORDS / self.path.name)))
