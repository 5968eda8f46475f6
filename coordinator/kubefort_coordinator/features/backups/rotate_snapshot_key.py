"""The operation that replaces the key with which etcd snapshots are encrypted."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from kubefort.model.operation import RotateSnapshotKeyArguments

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.operation import OperationType
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase


@dataclass(frozen=True)
class CreateSnapshotKey(Phase):
    """Add a key. If a crash repeats this phase, it adds another one, which does no harm."""

    name: ClassVar[str] = "create-snapshot-key"

    @property
    def title(self) -> str:
        return "Create the key for future etcd snapshots"

    async def run(self, coordinator: Coordinator) -> Outcome:
        coordinator.pki.rotate_snapshot_key()
        coordinator.events.record("", "KeysRotated", "rotated the key that encrypts etcd snapshots")
        return DONE


OPERATION_TYPE = OperationType(
    name="rotate-snapshot-key",
    arguments=RotateSnapshotKeyArguments,
    title=lambda arguments: "Rotate the snapshot key",
    phases=lambda arguments, coordinator: (CreateSnapshotKey(),),
    warnings=lambda arguments, coordinator: (
        "no existing backup can decrypt future snapshots; run `kfctl backup FILE` right afterwards",
    ),
)
