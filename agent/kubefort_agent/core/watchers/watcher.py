"""The contract of whatever runs next to the reconciler. kubefort_agent.features.registry lists the watchers."""

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import Unavailable
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.system.supervisor import Watcher

from kubefort_agent.core.components.probes import Probe
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.system import Host
from kubefort_agent.system.loop_thread import LoopThread

FindingsUpdate = Iterable[Check] | None
"""A watcher's findings, which replace those of its last check. None keeps them."""


@dataclass(frozen=True)
class Scope:
    """What a feature may use of the agent. `clock` returns monotonic seconds. For `is_booting`, see BootPhase."""

    host: Host
    report: StatusReporter
    spec: Callable[[], NodeSpec | None]
    probes: Callable[[NodeSpec], Sequence[Probe]] = lambda _: ()
    clock: Callable[[], float] = time.monotonic
    is_booting: Callable[[], bool] = lambda: False

    def require_spec(self) -> NodeSpec:
        """Return the spec. Raises Unavailable if the host has none."""
        spec = self.spec()
        if spec is None:
            raise Unavailable(f"{self.report.host_name} has not received its spec yet", "try again in a moment")
        return spec


class HostWatcher(Watcher):
    """A watcher of the agent. `check` runs in a thread of its own, so it may block. No other method may.

    The findings of a watcher that fails stay, because nothing has shown that they are over.

    Attributes:
        follows_changes: Whether a check is due at once when the reconciler has changed the host.
        follows_spec: Whether a check is due at once when a new spec arrives.
        waits_at_boot: Whether the first check waits until Kubernetes has started, because no pod needs it.
    """

    follows_changes: ClassVar[bool] = False
    follows_spec: ClassVar[bool] = False
    waits_at_boot: ClassVar[bool] = False

    def __init__(self, scope: Scope) -> None:
        self._host = scope.host
        self._report = scope.report
        self._spec = scope.spec
        self._clock = scope.clock
        self._spec_without_work: NodeSpec | None = None
        self.thread = LoopThread(self.name)

    def is_needed(self, spec: NodeSpec) -> bool:
        """Return whether a host with this spec has anything to watch. If not, there is one check for each spec."""
        return True

    def is_dormant(self) -> bool:
        """Return whether the last check had a spec that does not need this watcher."""
        return self._spec_without_work is not None

    async def idle(self) -> None:
        while self.is_dormant() and self._spec() is self._spec_without_work:
            self.due.clear()
            await self.due.wait()

    async def check(self) -> FindingsUpdate:
        """Check once, and return the findings. Give other results to `report.publish`, and reset them in `forget`."""
        raise NotImplementedError

    async def check_and_report(self) -> None:
        """Check once in the caller's thread, and put the findings into the status."""
        spec = self._spec()
        # This is asked here, because an error in `idle` would end the agent.
        self._spec_without_work = None if spec is None or self.is_needed(spec) else spec
        self._host.clear_caches()
        findings = await self.check()
        if findings is not None:
            self._report.warn(self.name, tuple(findings))

    def _spec_to_heal(self) -> NodeSpec | None:
        """Return the spec, or None while a disk may be missing: what is in its place is not damaged state."""
        return None if self._report.waits_for_disk else self._spec()
