"""A binary from a bundle."""

import asyncio
import os
import shutil
from dataclasses import dataclass, field
from pathlib import Path

from kubefort.model.hosts.spec import Artifact
from kubefort.system import file_status, files
from kubefort.system.files import sha256
from kubefort.system.paths import ARTIFACTS

from kubefort_agent.core.resources.base import WATCHED_INTERVAL_S, Resource
from kubefort_agent.core.resources.link import Symlink
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.system import Host, processes
from kubefort_agent.system.fingerprint import fingerprint
from kubefort_agent.system.runtimes.installations import BUNDLED

DIRECTORY = BUNDLED
LINKS = Path("/usr/local/bin")

TOOLS = ("crictl", "etcdctl", "etcdutl", "kubeadm", "kubectl")
"""No service on the host runs these, so repairing one can wait for the coordinator. For all other binaries, the
artifact stays cached (60 MB for kubelet) so that they can be repaired while the coordinator is unreachable."""

BOOTING_S = 60.0
"""For this long after boot, tools of the right size are not hashed (200 MB in total). The control plane needs the
disk, and pods need their routes, which are applied later in the same pass."""

_INIT_PID = 1
_COPY_CHUNK_BYTES = 1 << 20


@dataclass(frozen=True)
class Binary(Resource):
    """A binary installed as DIRECTORY/VERSION/NAME. `link` is the resource that puts it on the PATH."""

    artifact: Artifact
    version: str
    background: bool = field(default=False, compare=False)
    late = True
    check_interval_s = WATCHED_INTERVAL_S

    @property
    def key(self) -> str:
        return f"binary {self.artifact.name} {self.version}"

    @property
    def path(self) -> Path:
        return DIRECTORY / self.version / self.artifact.name

    @property
    def link(self) -> Symlink:
        return Symlink(LINKS / self.artifact.name, str(self.path), self.background)

    @property
    def watched(self) -> tuple[Path, ...]:
        return (self.path,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        if self._can_defer_check(host):
            return ()
        token = (fingerprint(host.path(self.path)), self.artifact.sha256)
        return await host.cached_check(self.key, token, lambda: self._check(host.path(self.path)))

    def _can_defer_check(self, host: Host) -> bool:
        """Return whether this is a tool that need not be hashed yet, because the host is booting. See BOOTING_S."""
        if self.artifact.name not in TOOLS or self.key in host.check_cache:
            return False
        try:
            is_booting = processes.age(_INIT_PID, host.root) < BOOTING_S
            return is_booting and host.path(self.path).stat().st_size == self.artifact.size
        except OSError:
            return False

    async def _check(self, local: Path) -> tuple[str, ...]:
        if not file_status.exists(local):
            return (f"{self.path}: is missing",)
        digest = await asyncio.to_thread(sha256, local)
        if digest != self.artifact.sha256:
            return (f"{self.path}: sha256 is {digest}, expected {self.artifact.sha256}",)
        return () if os.access(local, os.X_OK) else (f"{self.path}: is not executable",)

    async def apply(self, host: Host) -> None:
        cached_file = await host.source.artifact(self.artifact)
        target = host.path(self.path)
        if self.artifact.name in TOOLS:
            is_linked = await asyncio.to_thread(install_by_hard_link, cached_file, target)
            if not is_linked:
                await asyncio.to_thread(install, cached_file, target)
            host.source.forget(self.artifact)
        else:
            # The cached file stays for repairs. As a hard link, it would share any later damage to the binary.
            await asyncio.to_thread(install, cached_file, target)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        # The directory of the version goes with its last binary.
        remove_binary = RestoreFile(str(self.path), created=(str(self.path.parent),))
        return remove_binary, RestoreFile(str(ARTIFACTS / self.artifact.sha256))


def install_by_hard_link(source: Path, target: Path) -> bool:
    """Atomically make `target` an executable hard link to `source`, which avoids writing the data again.

    Return False if the link cannot be created, as happens across file systems.
    """
    files.make_directory(target.parent)
    temporary = target.with_name(f".{target.name}.tmp")
    temporary.unlink(missing_ok=True)
    try:
        os.link(source, temporary)
    except OSError:
        return False
    try:
        with temporary.open("rb") as file:
            os.fchmod(file.fileno(), 0o755)
            os.fsync(file.fileno())
        os.replace(temporary, target)
    finally:
        temporary.unlink(missing_ok=True)  # a rename leaves it if both names are the same file
    files.sync_directory(target.parent)
    return True


def install(source: Path, target: Path) -> None:
    """Copy the file atomically and durably, in chunks. A running process keeps its old binary."""
    files.make_directory(target.parent)
    temporary = target.with_name(f".{target.name}.tmp")
    try:
        with source.open("rb") as reader, files.open_large(temporary) as writer:
            shutil.copyfileobj(reader, writer, _COPY_CHUNK_BYTES)
            os.fchmod(writer.fileno(), 0o755)
            writer.flush()
            os.fsync(writer.fileno())
        os.replace(temporary, target)
    except BaseException:  # do not leave a partial file on a full disk
        temporary.unlink(missing_ok=True)
        raise
    files.sync_directory(target.parent)
