"""Remove secrets from what the coordinator sends to anyone but an admin: viewers, operators and hosts.

Replacing a known value would confirm a guess to a caller who gets it echoed, and a gap in a familiar sentence reveals
the word. So there are two steps, and the first does not depend on any secret:

1. Leave out what can quote a secret, whatever it contains: private settings, diffs, log lines, quotations (see
   kubefort.model.text.quoted), and the messages of an operation that needs an admin.
2. Search the remaining messages for the stored secrets that cannot be guessed. Text that only a control-plane host can
   write is also searched for short ones. Names, labels, titles and the errors of a request are never searched.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import msgspec
from kubefort.errors import Unavailable
from kubefort.model import document
from kubefort.model.hosts import reasons
from kubefort.model.hosts.log import LogLine
from kubefort.model.hosts.status import Check, Event
from kubefort.model.operations.operation import OperationState, Plan
from kubefort.model.reports import health
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.model.settings.cluster import CONTROL_PLANE, WORKER
from kubefort.model.text import QUOTATION
from kubefort.redaction import sources
from kubefort.redaction.known import KnownValues, is_guessable, is_words
from kubefort.redaction.settings import HIDDEN, URL_SECRET, public_settings
from msgspec.structs import replace

from kubefort_coordinator.core.api.permissions import role_for_operation
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.phases.hosts import Preflight, WaitForHosts
from kubefort_coordinator.core.util import background

ADMINS_ONLY = "(only an admin can see the details)"
_PRIVATE_WAIT = "a condition that only an admin can see"

_QUOTING_EVENTS = ("OperationFailed", "OperationPaused", "Reverting", "Failed", "ComponentExited", "SpecRefused")
_NAMING_EVENTS = (*reasons.APPLIED, "SnapshotSaved", "SnapshotDeleted")
_DOCUMENTS = ("overview", "operation", "event", "entries")


def has_messages(response: Any) -> bool:
    """Return whether a response has text that is searched for known values."""
    return any(hasattr(response, field) for field in (*_DOCUMENTS, "plan", "lines"))


def without_quotations(text: str) -> str:
    """Return text without its quotations, and without credentials in URLs."""
    return URL_SECRET.sub(HIDDEN, QUOTATION.sub(rf"\g<source>: {HIDDEN}", text))


@dataclass(frozen=True)
class _Secrets:
    """The values of the stored secrets, and functions that hide some of them in a text."""

    values: frozenset[bytes]
    unguessable: Callable[[str], str]
    not_words: Callable[[str], str]

    @classmethod
    def of(cls, values: frozenset[bytes]) -> _Secrets:
        def hide(chosen: list[bytes]) -> Callable[[str], str]:
            return functools.lru_cache(256)(KnownValues(chosen, parts=False).text)

        unusual = [each for each in values if len(each) >= 8 and not is_words(each.decode("latin-1"))]
        return cls(values, hide([each for each in unusual if not is_guessable(each)]), hide(unusual))

    @functools.cached_property
    def everything(self) -> KnownValues:
        return KnownValues(self.values)


class Redactor:
    """Redacts responses. Await `refresh` first."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._records = coordinator.records
        self._sources: object = None
        self._secrets = _Secrets.of(frozenset())
        self._collecting: asyncio.Task[None] | None = None
        self._lock = asyncio.Lock()

    async def refresh(self) -> None:
        """Collect the secrets again if an admin may have added one. Earlier ones stay: old messages can quote them."""
        records = self._records
        record = records.cluster()
        private = {
            operation.state.id: operation.arguments
            for operation in records.operations()
            if self._is_private(operation.state)
        }
        current = record and record.cluster, list(private), sources.coordinator_stamp(self._coordinator.directory)
        if self._collecting is None or current != self._sources:
            data = [msgspec.to_builtins(record), *private.values()]
            self._sources, self._collecting = current, background.start(self._collect(data))
        await asyncio.shield(self._collecting)  # a caller that hangs up must not cause the work again

    async def _collect(self, data: object) -> None:
        def extended(old: _Secrets) -> _Secrets:
            values = old.values.union(sources.in_settings(data), sources.of_coordinator(self._coordinator.directory))
            return old if values == old.values else _Secrets.of(values)

        async with self._lock:
            try:
                self._secrets = await asyncio.to_thread(extended, self._secrets)
            except OSError as error:
                self._sources = None
                raise Unavailable(
                    f"cannot read the coordinator's secrets, to hide them: {error.strerror}",
                    "run `journalctl -k` on the coordinator's host to look for disk errors",
                ) from error

    async def for_support(self, response: Any) -> Any:
        """Hide every known value from an admin, in place. kfctl needs the settings and the host names as they are."""
        known = await asyncio.to_thread(lambda: self._secrets.everything)
        for field in _DOCUMENTS:
            if body := getattr(response, field, b""):
                data = msgspec.json.decode(body)
                kept = {"cluster": data.pop("cluster")} if field == "overview" and "cluster" in data else None
                hidden = known.data(data)
                for key in ("hosts", "otherHosts") if field == "overview" else ():
                    for host, original in zip(hidden.get(key, ()), data.get(key, ()), strict=True):
                        host["name"] = original["name"]
                setattr(response, field, msgspec.json.encode(hidden | kept if kept else hidden))
        return response

    def response(self, response: Any, host: str = "") -> Any:
        """Redact a response in place, and return it. `host` is the caller's name if it is a host."""
        documents: tuple[tuple[str, Any, Any], ...] = (
            ("overview", Overview, self._overview),
            ("operation", OperationState, lambda state: self._operation(state, host)),
            ("plan", Plan, self._plan),
            ("event", Event, self._event),
        )
        for field, kind, redact in documents:
            if data := getattr(response, field, b""):
                setattr(response, field, document.encode(redact(document.decode(data, kind, field))))
        if data := getattr(response, "lines", b""):
            lines = document.decode(data, list[LogLine], "the log")
            response.lines = document.encode([replace(e, text=self._secrets.unguessable(e.text)) for e in lines])
        if hasattr(response, "tokens"):
            return type(response)(tokens=[token for token in response.tokens if token.role == WORKER])
        return response

    def _text(self, text: str) -> str:
        return text and self._secrets.unguessable(without_quotations(text))

    def _is_private(self, state: OperationState) -> bool:
        record = self._records.operation(state.id)
        return record is not None and role_for_operation(state.kind, record.arguments, self._records) == "admin"

    def _overview(self, overview: Overview) -> Overview:
        return replace(
            overview,
            redacted=True,
            cluster=overview.cluster and public_settings(overview.cluster),
            hosts=tuple(map(self._host, overview.hosts)),
            other_hosts=tuple(map(self._host, overview.other_hosts)),
            operations=tuple(map(self._operation, overview.operations)),
            service_problems=tuple(map(self._problem, overview.service_problems)),
            health=overview.health
            and replace(overview.health, problems=tuple(map(self._problem, overview.health.problems))),
        )

    def _problem(self, problem: health.Finding) -> health.Finding:
        fixes = tuple(replace(fix, description=self._text(fix.description)) for fix in problem.fixes)
        return replace(problem, message=self._text(problem.message), detail=self._text(problem.detail), fixes=fixes)

    def _host(self, host: HostOverview) -> HostOverview:
        if (power := host.power) is not None:
            reading = replace(power.reading, message=self._text(power.reading.message))
            refusal = power.refusal and replace(power.refusal, message=self._text(power.refusal.message))
            host = replace(host, power=replace(power, reading=reading, refusal=refusal))
        if (status := host.status) is None:
            return host
        hide = self._secrets.not_words if host.role == CONTROL_PLANE else self._secrets.unguessable

        def text(message: str) -> str:
            return message and hide(without_quotations(message))

        def checks(found: tuple[Check, ...]) -> tuple[Check, ...]:
            return tuple(
                replace(each, message=text(each.message), hint=text(each.hint), parameter=text(each.parameter))
                for each in found
            )

        pending = (replace(each, message=f"{each.resource or 'host'}: {each.reason}") for each in status.pending)
        status = replace(
            status,
            conditions=tuple(
                replace(condition, message=text(condition.message), log=()) for condition in status.conditions
            ),
            pending=tuple(dict.fromkeys(pending)),
            preflight=status.preflight and checks(status.preflight),
            warnings=checks(status.warnings),
            checks=status.checks and checks(status.checks),
            kubelet=None,
        )
        return replace(host, status=status)

    def _operation(self, state: OperationState, host: str = "") -> OperationState:
        """Redact an operation. The messages of one that needs an admin can quote its arguments.

        A host reads the messages of its join, those of the checks before a cluster is created, and its own words.
        """
        private = state.kind != "join" if host else self._is_private(state)
        public_phases = (Preflight.name, WaitForHosts.name) if host else ()

        def text(message: str, phase: str = "", hidden: str = ADMINS_ONLY) -> str:
            if not message:
                return ""
            own = [each for each in QUOTATION.finditer(message) if each["source"] == host and each["end"]]
            if private and phase not in public_phases:
                return "; ".join(each[0] for each in own) or hidden
            parts = list[str]()
            done = 0
            for each in own:
                parts += self._text(message[done : each.start()]), each[0]
                done = each.end()
            return "".join((*parts, self._text(message[done:])))

        phases = (
            replace(
                phase,
                waiting_for=text(phase.waiting_for, phase.name, _PRIVATE_WAIT),
                warnings=text(phase.warnings, phase.name),
            )
            if phase.waiting_for or phase.warnings
            else phase
            for phase in state.phases
        )
        return replace(
            state,
            phases=tuple(phases),
            error=text(state.error, next((phase.name for phase in state.phases if phase.status == "failed"), "")),
            hint=self._text(state.hint),
            warnings=tuple(dict.fromkeys(map(text, state.warnings))),
            losses=tuple(replace(loss, message=text(loss.message)) for loss in state.losses),
        )

    def _plan(self, plan: Plan) -> Plan:
        operations = tuple(map(self._operation, plan.operations))
        texts = (plan.differences, plan.warnings, plan.removals, plan.kept)
        differences, warnings, removals, kept = (tuple(map(self._text, text)) for text in texts)
        return Plan(operations, differences, warnings, removals, kept, plan.etcd_steps)

    def _event(self, event: Event) -> Event:
        if event.reason in _QUOTING_EVENTS:
            return replace(event, message=ADMINS_ONLY, diff=())
        return replace(
            event, message=event.message if event.reason in _NAMING_EVENTS else self._text(event.message), diff=()
        )
