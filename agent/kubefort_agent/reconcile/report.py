"""What the reconciler has to say: the status, always the newest, and events, in order."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Literal

import msgspec
from kubefort import __version__
from kubefort.model import reasons
from kubefort.model.crash_signatures import explain
from kubefort.model.spec import NodeSpec
from kubefort.model.status import CertificateState, Check, Condition, Event, NodeStatus, Pending
from kubefort.system import log

from kubefort_agent.host import facts
from kubefort_agent.reconcile.converge import Outcome

MAX_EVENTS = 500
MAX_LINES = 400
SLOW_S = 60.0
REPORT_INTERVAL_S = 3600.0
"""The same reason is told again after so long."""

_log = log.get("report")


def is_paused(spec: NodeSpec) -> bool:
    """Whether the operator wants hands off this host now."""
    return spec.paused_until > time.time()


class Report:
    """`changed` is set whenever there is something new to send. Events wait here while nobody listens."""

    def __init__(self, host_name: str, root: Path = Path("/")) -> None:
        self.host_name = host_name
        self.changed = asyncio.Event()
        self.events: deque[Event] = deque(maxlen=MAX_EVENTS)
        self._root = root
        self._spec: NodeSpec | None = None
        self._outcome = Outcome()
        self._checks: tuple[Check, ...] | None = None
        self._conditions: tuple[Condition, ...] = ()
        self._vip: dict[str, object] = {}
        self._certificates: tuple[CertificateState, ...] = ()
        self._warnings: dict[str, tuple[Check, ...]] = {}
        self._told: Pending | None = None
        self._crashes: dict[str, tuple[str, float]] = {}
        self._doing: dict[str, Pending] = {}
        self._looking = Outcome()

    def begin(self, spec: NodeSpec) -> None:
        """A pass for a spec that was not looked at before: nothing that was said for another one counts any more."""
        if self._spec is not None and self._spec.generation == spec.generation:
            return
        self._spec, self._checks = spec, None
        comparing = Pending("", reasons.COMPARING, f"comparing the host with generation {spec.generation}")
        self._outcome = self._looking = Outcome(pending=[comparing])
        self.changed.set()

    @contextlib.asynccontextmanager
    async def in_progress(self, resource: str, soon: float = 2.0) -> AsyncIterator[None]:
        """Report that a resource is being applied, if that takes longer than `soon` seconds."""
        timer = asyncio.get_running_loop().call_later(soon, self._tell_doing, resource)
        try:
            yield
        finally:
            timer.cancel()
            if resource in self._doing:
                del self._doing[resource]
                self.changed.set()

    def _tell_doing(self, resource: str) -> None:
        self._doing[resource] = Pending(resource, reasons.APPLYING, f"applying {resource}")
        self.changed.set()

    def record_outcome(self, spec: NodeSpec, outcome: Outcome, checks: tuple[Check, ...] | None) -> None:
        """The outcome of a pass for a spec."""
        old = self._summary()
        self._spec, self._outcome, self._checks = spec, outcome, checks
        if self._summary() != old:
            self.changed.set()
        if outcome.error and outcome.error != self._told:
            self.event("Failed", outcome.error.message[:2000], kind="Warning")
        self._told = outcome.error

    def conditions(self, conditions: Sequence[Condition]) -> None:
        """What the probes found; what is not ok is so since it was first found so."""
        since = {condition.name: condition.since for condition in self._conditions if not condition.ok}
        found = tuple(
            each if each.ok else msgspec.structs.replace(each, since=since.get(each.name) or time.time())
            for each in conditions
        )
        for condition in found:
            self._crashed(condition)
        if found != self._conditions:
            self._conditions = found
            self.changed.set()

    def _crashed(self, condition: Condition) -> None:
        """An event for each new reason why a component ends; one that ends again and again gives the same one. Without
        a reason that we know, it may only be slow to start."""
        cause, now = explain(condition.name, condition.log), time.monotonic()
        if not condition.log or (cause is None and time.time() - condition.since < SLOW_S):
            return
        known = cause.summary if cause else ""
        told = self._crashes.get(condition.name)
        if told is None or told[0] != known or now - told[1] > REPORT_INTERVAL_S:
            self._crashes[condition.name] = (known, now)
            self.event(
                "ComponentExited",
                f"{condition.name} has ended: {known or condition.log[-1]}",
                diff=condition.log,
                kind="Warning",
            )

    def vip(self, status: dict[str, object]) -> None:
        """What kubefort-vip says of itself."""
        self._vip = status

    def certificates(self, certificates: tuple[CertificateState, ...]) -> None:
        """What certificates there are, and what is served."""
        if certificates != self._certificates:
            self._certificates = certificates
            self.changed.set()

    def warn(self, about: str, warnings: tuple[Check, ...]) -> None:
        """All that is not wrong yet about something; a new kind of it is news."""
        if {each.name for each in warnings} != {each.name for each in self._warnings.get(about, ())}:
            self.changed.set()
        self._warnings[about] = warnings

    def applied(self, key: str, diff: tuple[str, ...], *, drift: bool, touched: float = 0.0) -> None:
        """What was put right; `touched`: when somebody changed it, where the kernel told."""
        if drift:
            when = time.strftime(", changed at %H:%M:%S", time.localtime(touched)) if touched else ""
            self.event("DriftRepaired", f"{key}: put back{when}", diff=diff, kind="Warning")
        else:
            self.event("Applied", f"{key}: applied", diff=diff)

    def event(
        self, reason: str, message: str, *, diff: tuple[str, ...] = (), kind: Literal["Normal", "Warning"] = "Normal"
    ) -> None:
        _log.info(reason, message=message, diff=list(diff[:10]))
        self.events.append(Event(time.time(), self.host_name, reason, message, kind, diff[:MAX_LINES]))
        self.changed.set()

    @property
    def converged(self) -> bool:
        return self._spec is not None and self._outcome.in_sync and not self._doing

    def status(self) -> NodeStatus:
        """The status as of now."""
        spec, outcome = self._spec, self._outcome
        left = () if self._doing and outcome is self._looking else outcome.pending
        # The error first: who waits is shown the first few lines, and "is missing" says less than why.
        pending = (*((outcome.error,) if outcome.error else ()), *self._doing.values(), *left)
        return NodeStatus(
            observed_generation=spec.generation if spec else 0,
            converged=self.converged,
            facts=facts.report(self._root, spec.node.address if spec else ""),
            conditions=self._conditions,
            pending=pending[:MAX_LINES],
            preflight=self._checks,
            version=__version__,
            vip=self._vip,
            certificates=self._certificates,
            warnings=tuple(each for warnings in self._warnings.values() for each in warnings),
        )

    def summary(self) -> str:
        """For people who look at the service."""
        if self._spec is None:
            return "waiting for a first spec"
        what = f"generation {self._spec.generation}, stage {self._spec.stage}"
        if is_paused(self._spec):
            until = time.strftime("%Y-%m-%d %H:%M", time.localtime(self._spec.paused_until))
            return f"{what}: paused until {until}, differences that are left: {len(self._outcome.pending)}"
        if self._doing:
            return f"{what}: {', '.join(each.message for each in self._doing.values())}"[:200]
        if not self._outcome.in_sync:
            return f"{what}: {(self._outcome.error or self._outcome.pending[0]).message.splitlines()[0]}"[:200]
        bad = [condition.name for condition in self._conditions if not condition.ok]
        return f"{what}: not well: {', '.join(bad)}" if bad else f"{what}: in sync"

    def _summary(self) -> object:
        generation = self._spec.generation if self._spec else 0
        return generation, self._outcome.pending, self._outcome.error, self._checks, self.converged
