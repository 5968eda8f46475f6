"""A test of an etcd restore, before anything is stopped for the real one."""

import asyncio
import shutil
from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import KubefortError, Unavailable
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import Artifact
from kubefort.system import etcdutl, file_status, files
from kubefort.system.paths import ARTIFACTS, ETCD_DATA, STATE

from kubefort_agent.core.resources import old_etcd_data
from kubefort_agent.core.resources.base import Resource, ResourceError
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RemoveDirectory, RestoreFile
from kubefort_agent.system import Host

PASSED = STATE / "restore-check"
MEMBER = ETCD_DATA / "member"
SCRATCH = ETCD_DATA / f"{old_etcd_data.SCRATCH}-check"
_PLACEHOLDER_NAME = "check"
"""The member name and the cluster token of the restored data, with which no etcd ever starts."""


def passed(root: Path) -> str:
    """Return the token of the restore check that has passed on the host with this root directory, or ""."""
    try:
        return (root / PASSED.relative_to("/")).read_text()
    except FileNotFoundError:
        return ""


@dataclass(frozen=True)
class RestoreVerification(Resource):
    """Restores the snapshot `artifact`, or the member's own data if it is None, on etcd's disk and discards the result.

    The decrypted snapshot stays on the host for the real restore, until this resource leaves the spec.
    """

    token: str
    artifact: Artifact | None
    tool: Path

    @property
    def key(self) -> str:
        return f"restore-check {self.token}"

    async def diff(self, host: Host) -> tuple[str, ...]:
        source = f"snapshot {self.artifact.name}" if self.artifact else MEMBER
        return () if passed(host.root) == self.token else (f"{source}: has not passed a test restore yet",)

    async def apply(self, host: Host) -> None:
        try:
            await self._restore(host)
        except Unavailable:  # the download continues with the next pass
            raise
        except (KubefortError, OSError) as error:
            raise ResourceError(reasons.RESTORE_CHECK_FAILED, str(error)) from error
        files.write(host.path(PASSED), self.token, 0o600)

    async def _restore(self, host: Host) -> None:
        if self.artifact:
            source = await host.source.artifact(self.artifact)
        else:
            source = host.path(MEMBER / "snap/db")
        if not file_status.exists(source):
            raise KubefortError(f"the host has no etcd data: {MEMBER}/snap/db does not exist")
        tool = host.path(self.tool)
        scratch = host.path(SCRATCH)
        await asyncio.to_thread(shutil.rmtree, scratch, ignore_errors=True)
        try:
            await etcdutl.restore(
                tool,
                source,
                scratch,
                name=_PLACEHOLDER_NAME,
                peer_url="http://localhost:2380",
                token=_PLACEHOLDER_NAME,
                copied=not self.artifact,
            )
            restored = await etcdutl.content(tool, scratch / "member/snap/db")
            if not restored.keys:
                raise KubefortError("the etcd data contains no keys")
        finally:
            await asyncio.to_thread(shutil.rmtree, scratch, ignore_errors=True)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        steps: list[Undo] = [RestoreFile(str(PASSED)), RemoveDirectory(str(SCRATCH), recursive=True)]
        if self.artifact:
            download = ARTIFACTS / self.artifact.sha256
            steps += [RestoreFile(str(download)), RestoreFile(f"{download}.part")]
        return tuple(steps)
