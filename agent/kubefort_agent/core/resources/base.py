"""The base class of all resources."""

from abc import ABC, abstractmethod
from pathlib import Path
from typing import ClassVar

from kubefort.errors import KubefortError
from kubefort.model.hosts import reasons

from kubefort_agent.core.resources.undo_files import UndoStep
from kubefort_agent.system import Host

WATCHED_INTERVAL_S = 45.0
"""The `check_interval_s` of a resource whose changes the kernel reports. The next pass follows within 15 s."""


class ResourceError(KubefortError):
    """A failure that the coordinator acts on. `reason`, from model.hosts.reasons, goes into NodeStatus.pending."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason


class Resource(ABC):
    """The desired state of one part of a host. Subclasses are frozen dataclasses, so equal fields mean equal state.

        diff ──empty──▶ in sync
          └──lines────▶ undo (once, saved to disk before the first apply) ─▶ apply ─▶ diff again

    Attributes:
        key: Identifies the resource on its host. Unique, and the same in every generation.
        check_interval_s: Seconds between drift checks. Short if the check is cheap.
        expires: Time alone makes the resource differ. Applying it is drift repair only if a watched file changed.
        watched: Files whose change triggers an early drift check. DIRECTORY/* matches all entries of a directory.
        replaces: Keys of the resources that this one replaces. They are undone just before it is applied.
        late: If the resource is no longer desired, undo it only after all desired resources are in sync.
        background: Nothing on the host needs it, so the host reports that it has converged, and applies it afterwards.
    """

    check_interval_s: ClassVar[float] = 5.0
    expires: ClassVar[bool] = False
    replaces: tuple[str, ...] = ()
    late: bool = False
    background: bool = False

    @property
    @abstractmethod
    def key(self) -> str: ...

    @property
    def watched(self) -> tuple[Path, ...]:
        return ()

    @abstractmethod
    async def diff(self, host: Host) -> tuple[str, ...]:
        """Return lines that describe how the host differs, or an empty tuple if it is in sync. Changes nothing."""

    def diff_reason(self, host: Host) -> str:
        """Return the reason to report with the first line of a non-empty diff (see kubefort.model.hosts.reasons)."""
        return reasons.OUT_OF_SYNC

    @abstractmethod
    async def apply(self, host: Host) -> None:
        """Bring the host to the desired state. Safe to interrupt and repeat. Raises KubefortError or OSError."""

    async def stop(self, host: Host) -> None:
        """Stop the resource's process until the next apply. Raises KubefortError if it does not stop."""
        raise AssertionError(f"{self.key} has no process to stop")

    async def undo(self, host: Host) -> tuple[UndoStep, ...]:
        """Return the steps that remove the resource and restore the previous state. Called before the first apply."""
        return ()
