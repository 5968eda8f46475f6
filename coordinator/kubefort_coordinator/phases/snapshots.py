"""Phases that copy etcd's data, and see whether a copy is good."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from kubefort.errors import KubefortError
from kubefort.system.retry import within

from kubefort_coordinator.cluster import snapshots, snapshots_s3
from kubefort_coordinator.cluster.host_health import OFFLINE_AFTER_S, not_converged
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.phase import DONE, Done, Outcome, Phase, Wait

TIMEOUT_S = 60.0
"""How long the next host waits for its copy while one has not got it."""


@dataclass(frozen=True)
class SaveSnapshot(Phase):
    """Copy etcd's data, and restore the copy in a test: only then it counts."""

    snapshot: str = ""
    file: str = ""
    name: ClassVar[str] = "save-snapshot"
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Copy {self.file or 'the data of etcd'}, and restore the copy in a test"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if not self.snapshot or all(each.name != self.snapshot for each in coordinator.records.snapshots()):
            if self.file:
                await snapshots.add(coordinator, Path(self.file), self.snapshot)
            else:
                await snapshots.create(coordinator, self.snapshot)
        return DONE


@dataclass(frozen=True)
class CopySnapshots(Phase):
    """Every control-plane host keeps the copies as well, encrypted.

    One host after another: a host that writes much delays its etcd, and a majority must never be slow.
    """

    name: ClassVar[str] = "copy-snapshots"

    @property
    def title(self) -> str:
        return "Bring the copies to the control-plane hosts"

    async def run(self, coordinator: Coordinator) -> Outcome:
        late = []
        for host in coordinator.hosts.control_planes():
            wanted = snapshots.for_host(coordinator, host)
            if host.snapshots != wanted:
                coordinator.timers.reset("snapshot-copy", host.name)
                coordinator.publisher.update_host(host.name, snapshots=wanted)
            wait = not_converged(coordinator, host.name)
            there = coordinator.sessions.disconnected_for(host.name) <= OFFLINE_AFTER_S
            if wait and there and coordinator.timers.elapsed("snapshot-copy", host.name) < TIMEOUT_S:
                return Wait(wait, 1.0)
            late += [f"{host.name} may not have them yet: {wait}"] if wait else []
        return Done("\n".join(late))


def replication_phases(coordinator: Coordinator) -> tuple[Phase, ...]:
    """The phases that bring copies to wherever else they are kept."""
    s3 = coordinator.records.require_cluster().cluster.etcd_snapshots.s3
    return (CopySnapshots(), *((UploadSnapshots(),) if s3 else ()))


@dataclass(frozen=True)
class UploadSnapshots(Phase):
    """A store that fails is told of, and stops neither further copies nor an upgrade; the next time makes up for it."""

    name: ClassVar[str] = "upload-snapshots"
    deadline: ClassVar[float] = 3600.0

    @property
    def title(self) -> str:
        return "Bring the copies to the S3 store"

    async def run(self, coordinator: Coordinator) -> Outcome:
        try:
            await within(self.deadline / 2, snapshots_s3.upload(coordinator))
        except KubefortError as error:
            why = f"{error.message}; {error.hint}"
        except TimeoutError:
            why = f"it took longer than {self.deadline / 2:.0f} s"
        else:
            return DONE
        message = f"the S3 store is not up to date: {why}"
        coordinator.events.record("", "SnapshotUploadFailed", message, warning=True)
        return Done(message)


@dataclass(frozen=True)
class FetchSnapshot(Phase):
    """A copy comes back from the S3 store."""

    snapshot: str = ""
    name: ClassVar[str] = "fetch-snapshot"
    deadline: ClassVar[float] = 3600.0
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Fetch {self.snapshot or 'the newest copy'} from the S3 store, and restore it in a test"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = await snapshots_s3.fetch(coordinator, self.snapshot)
        return DONE if self.snapshot else Done(f"the newest copy is {record.name}")


@dataclass(frozen=True)
class DeleteSnapshot(Phase):
    """Delete a snapshot everywhere. The local copies go first, so a store that is down does not keep a disk full."""

    snapshot: str = ""
    name: ClassVar[str] = "delete-snapshot"
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Delete {self.snapshot} from the coordinator, the control-plane hosts and the S3 store"

    async def run(self, coordinator: Coordinator) -> Outcome:
        found = snapshots.delete(coordinator, self.snapshot)
        if coordinator.records.require_cluster().cluster.etcd_snapshots.s3 is not None:
            found |= await snapshots_s3.delete(coordinator, self.snapshot)
        if not found:
            return Done(f"no snapshot named {self.snapshot} was found; see `kfctl etcd snapshot list`")
        coordinator.events.record("", "SnapshotDeleted", f"the snapshot {self.snapshot} was deleted on request")
        return DONE


@dataclass(frozen=True)
class VerifySnapshot(Phase):
    """Restore a copy in a test."""

    snapshot: str = ""
    name: ClassVar[str] = "verify-snapshot"
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Restore {self.snapshot} in a test"

    async def run(self, coordinator: Coordinator) -> Outcome:
        await snapshots.verify(coordinator, coordinator.records.require_snapshot(self.snapshot))
        return DONE
