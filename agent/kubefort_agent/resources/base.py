"""What a resource is."""

from __future__ import annotations

from abc import ABC, abstractmethod
from pathlib import Path
from typing import ClassVar

from kubefort.errors import KubefortError
from kubefort.model import reasons

from kubefort_agent.host import Host
from kubefort_agent.resources.undo import Undo


class ResourceError(KubefortError):
    """A failure that the coordinator acts on. `reason` (see kubefort.model.reasons) goes into NodeStatus.pending."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason


class Resource(ABC):
    """One thing of a host in its expected state. Frozen dataclasses; equal arguments mean equal expectations.

        diff ──empty──▶ in sync
          └──lines────▶ undo (once, kept on disk before the first apply) ─▶ apply ─▶ diff again

    key       names it on its host, unique, the same in every generation
    every     seconds between two looks for drift: small where a look costs little
    watched   files whose change is a sign of drift, after which it is looked at soon; FOLDER/*: all in a folder
    replaces  keys of resources in whose place this one comes: they are undone right before it is applied
    late      when it is not wanted any more, it is undone only after everything wanted is there
    """

    check_interval_s: ClassVar[float] = 5.0
    replaces: tuple[str, ...] = ()
    late: bool = False

    @property
    @abstractmethod
    def key(self) -> str: ...

    @property
    def watched(self) -> tuple[Path, ...]:
        return ()

    @abstractmethod
    async def diff(self, host: Host) -> tuple[str, ...]:
        """How the host differs, in lines a person can read; empty: in sync. Changes nothing."""

    def diff_reason(self, host: Host) -> str:
        """Return the reason to report with the first line of a non-empty diff (see kubefort.model.reasons)."""
        return reasons.OUT_OF_SYNC

    @abstractmethod
    async def apply(self, host: Host) -> None:
        """Put it right. May be cut off anywhere and run again. Raises KubefortError or OSError."""

    async def stop(self, host: Host) -> None:
        """End the program that it runs, until it is applied again. Raises KubefortError where that does not end."""
        raise AssertionError(f"{self.key} runs no program")

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        """What takes it away again and brings back what was there; asked before the first apply."""
        return ()
