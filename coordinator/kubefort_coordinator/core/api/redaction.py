"""Remove secrets from what the coordinator sends to anyone but an admin: viewers, operators and hosts.

Replacing a known value would confirm a guess to a caller who gets it echoed, and a gap in a familiar sentence reveals
the word. So there are two steps, and the first does not depend on any secret:

1. Leave out what can quote a secret, whatever it contains: private settings, diffs, log lines, quotations (see
   kubefort.model.text.quoted), and the messages of an operation that needs an admin.
2. Search the remaining messages for the stored secrets that cannot be guessed. Text that only a control-plane host can
   write is also searched for short ones. Names, labels, titles and the errors of a request are never searched.
"""

import asyncio
import functools
import re
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
from kubefort.errors import Unavailable
from kubefort.model import document
from kubefort.model.hosts import reasons
from kubefort.model.hosts.log import LogLine
from kubefort.model.hosts.status import Check, Event, NodeStatus
from kubefort.model.operations.operation import OperationState, Plan
from kubefort.model.operations.phases import PREFLIGHT, WAIT_FOR_HOSTS
from kubefort.model.reports import health
from kubefort.model.reports.fixes import Fix
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.model.settings.cluster import CONTROL_PLANE, WORKER
from kubefort.model.text import QUOTATION
from kubefort.redaction import sources
from kubefort.redaction.known import KnownValues, is_guessable, is_words
from kubefort.redaction.settings import HIDDEN, URL_SECRET, public_settings
from msgspec.structs import replace

from kubefort_coordinator.core.api.permissions import role_for_operation
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util import background

ADMINS_ONLY = "(only an admin can see the details)"
_PRIVATE_WAIT = "a condition that only an admin can see"

_QUOTING_EVENTS = ("OperationFailed", "OperationPaused", "Reverting", "Failed", "ComponentExited", "SpecRefused")
"""Events whose message can quote anything, and is left out."""
_NAMING_EVENTS = (*reasons.APPLIED, "SnapshotSaved", "SnapshotDeleted")
"""Events whose message only names things, and is not searched."""
_DOCUMENTS = ("overview", "operation", "event", "entries")
"""The fields of responses that hold a JSON document."""
_MIN_SECRET_BYTES = 8


def has_messages(response: Any) -> bool:
    """Return whether a response has text that is searched for known values."""
    return any(hasattr(response, field) for field in (*_DOCUMENTS, "plan", "lines"))


def without_quotations(text: str) -> str:
    """Return text without its quotations, and without credentials in URLs."""
    return URL_SECRET.sub(HIDDEN, QUOTATION.sub(rf"\g<source>: {HIDDEN}", text))


@dataclass(frozen=True)
class _Secrets:
    """The values of the stored secrets, and functions that hide some of them in a text.

    Attributes:
        hide_unguessable: Hides the values that no caller can guess. It is safe for any text.
        hide_non_words: Also hides guessable values, unless they look like names. Only for a control-plane host's text.
    """

    values: frozenset[bytes]
    hide_unguessable: Callable[[str], str]
    hide_non_words: Callable[[str], str]

    @classmethod
    def of(cls, values: frozenset[bytes]) -> _Secrets:
        non_words = [
            value for value in values if len(value) >= _MIN_SECRET_BYTES and not is_words(value.decode("latin-1"))
        ]
        unguessable = [value for value in non_words if not is_guessable(value)]
        return cls(values, hide_unguessable=_hider_of(unguessable), hide_non_words=_hider_of(non_words))

    @functools.cached_property
    def all_values(self) -> KnownValues:
        return KnownValues(self.values)


def _hider_of(values: list[bytes]) -> Callable[[str], str]:
    """Return a function that hides these values in a text, and caches its results."""
    return functools.lru_cache(256)(KnownValues(values, parts=False).text)


class Redactor:
    """Redacts responses. Await `refresh` first."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._records = coordinator.records
        self._collected_from: object = None  # the state of the secrets' sources at the last collection
        self._secrets = _Secrets.of(frozenset())
        self._collecting: asyncio.Task[None] | None = None
        self._lock = asyncio.Lock()

    async def refresh(self) -> None:
        """Collect the secrets again if an admin may have added one. Earlier ones stay: old messages can quote them."""
        record = self._records.cluster()
        settings = record.cluster if record else None
        admin_arguments = {
            operation.state.id: operation.arguments
            for operation in self._records.operations()
            if self._needs_admin(operation.state.id)
        }
        state_of_sources = (settings, list(admin_arguments), sources.coordinator_stamp(self._coordinator.directory))
        if self._collecting is None or state_of_sources != self._collected_from:
            data = [msgspec.to_builtins(record), *admin_arguments.values()]
            self._collecting = background.start(self._collect(data))
            self._collected_from = state_of_sources
        await asyncio.shield(self._collecting)  # a caller that hangs up must not cause the work again

    async def _collect(self, data: object) -> None:
        """Add the secrets in `data` and in the coordinator's files. Raises Unavailable if a file cannot be read."""

        def with_new_values(old: _Secrets) -> _Secrets:
            values = old.values.union(sources.in_settings(data), sources.of_coordinator(self._coordinator.directory))
            return old if values == old.values else _Secrets.of(values)

        async with self._lock:
            try:
                self._secrets = await asyncio.to_thread(with_new_values, self._secrets)
            except OSError as error:
                self._collected_from = None  # so that the next `refresh` tries again
                raise Unavailable(
                    f"cannot read the coordinator's secrets, to hide them: {error.strerror}",
                    "run `journalctl -k` on the coordinator's host to look for disk errors",
                ) from error

    async def for_support(self, response: Any) -> Any:
        """Hide every known value in an admin's response, in place, for a support bundle. Return the response."""
        secrets = await asyncio.to_thread(lambda: self._secrets.all_values)
        for field in _DOCUMENTS:
            if encoded := getattr(response, field, b""):
                data = msgspec.json.decode(encoded)
                redacted = _overview_for_support(data, secrets) if field == "overview" else secrets.data(data)
                setattr(response, field, msgspec.json.encode(redacted))
        return response

    def response(self, response: Any, calling_host: str | None = None) -> Any:
        """Redact a response in place, and return it. `calling_host` is None if the caller is an operator."""
        documents: tuple[tuple[str, Any, Any], ...] = (
            ("overview", Overview, self._redact_overview),
            ("operation", OperationState, lambda state: self._redact_operation(state, calling_host)),
            ("plan", Plan, self._redact_plan),
            ("event", Event, self._redact_event),
        )
        for field, document_type, redact in documents:
            if encoded := getattr(response, field, b""):
                redacted = redact(document.decode(encoded, document_type, field))
                setattr(response, field, document.encode(redacted))
        if encoded := getattr(response, "lines", b""):
            lines = document.decode(encoded, list[LogLine], "the log")
            redacted_lines = [replace(line, text=self._secrets.hide_unguessable(line.text)) for line in lines]
            response.lines = document.encode(redacted_lines)
        if hasattr(response, "tokens"):  # only an admin sees the join tokens for control-plane hosts
            worker_tokens = [token for token in response.tokens if token.role == WORKER]
            return type(response)(tokens=worker_tokens)
        return response

    def _redact_text(self, text: str) -> str:
        if not text:
            return text
        return self._secrets.hide_unguessable(without_quotations(text))

    def _redact_control_plane_text(self, text: str) -> str:
        if not text:
            return text
        return self._secrets.hide_non_words(without_quotations(text))

    def _needs_admin(self, id: str) -> bool:
        record = self._records.operation(id)
        return record is not None and role_for_operation(record.state.kind, record.arguments, self._records) == "admin"

    def _redact_overview(self, overview: Overview) -> Overview:
        control_planes = {host.name for host in overview.known_hosts if host.role == CONTROL_PLANE}

        def redact(problems: Sequence[health.Finding]) -> tuple[health.Finding, ...]:
            return tuple(self._redact_finding(finding, control_planes) for finding in problems)

        cluster_health = overview.health
        if cluster_health is not None:
            cluster_health = replace(cluster_health, problems=redact(cluster_health.problems))
        return replace(
            overview,
            redacted=True,
            cluster=public_settings(overview.cluster) if overview.cluster else None,
            hosts=tuple(map(self._redact_host, overview.hosts)),
            other_hosts=tuple(map(self._redact_host, overview.other_hosts)),
            operations=tuple(map(self._redact_operation, overview.operations)),
            service_problems=redact(overview.service_problems),
            health=cluster_health,
            findings=None if overview.findings is None else redact(overview.findings),
        )

    def _redact_finding(self, finding: health.Finding, control_planes: Container[str]) -> health.Finding:
        # A finding with a variant repeats the status of its first host, or of hosts with the same role.
        is_from_control_plane = bool(finding.variant and finding.hosts) and finding.hosts[0] in control_planes
        redact = self._redact_control_plane_text if is_from_control_plane else self._redact_text
        is_private = bool(finding.operation) and self._needs_admin(finding.operation)
        return replace(
            finding,
            message=redact(finding.message),
            detail=ADMINS_ONLY if is_private else redact(finding.detail),
            fixes=tuple(map(self._redact_fix, finding.fixes)),
            variant="",
        )

    def _redact_fix(self, fix: Fix) -> Fix:
        arguments = tuple(map(self._secrets.hide_unguessable, fix.arguments))  # one can be a host's Check.parameter
        return replace(fix, arguments=arguments, description=self._redact_text(fix.description))

    def _redact_host(self, host: HostOverview) -> HostOverview:
        if host.power is not None:
            reading = replace(host.power.reading, message=self._redact_text(host.power.reading.message))
            refusal = host.power.refusal
            if refusal is not None:
                refusal = replace(refusal, message=self._redact_text(refusal.message))
            host = replace(host, power=replace(host.power, reading=reading, refusal=refusal))
        if host.status is not None:
            redact = self._redact_control_plane_text if host.role == CONTROL_PLANE else self._redact_text
            host = replace(host, status=_redact_status(host.status, redact))
        return host

    def _redact_operation(self, state: OperationState, calling_host: str | None = None) -> OperationState:
        """Redact an operation for an operator, or for `calling_host`.

        The messages of an operation that needs an admin can quote its arguments, so an operator does not get them. A
        host gets the messages of its join, those of the checks before a cluster is created, and quotations of itself.
        """
        if calling_host is None:
            is_private = self._needs_admin(state.id)
            public_phases: tuple[str, ...] = ()
        else:
            is_private = state.kind != "join"
            public_phases = (PREFLIGHT, WAIT_FOR_HOSTS)

        def redact(message: str, phase_name: str | None = None, placeholder: str = ADMINS_ONLY) -> str:
            """Reduce a private message to what quotes the calling host, or to `placeholder`. Redact any other."""
            if not message:
                return message
            if is_private and phase_name not in public_phases:
                quotations = [match.group() for match in _quotations_of(calling_host, message)]
                return "; ".join(quotations) or placeholder
            return self._redact_around_quotations(message, calling_host)

        phases = list(state.phases)
        for index, phase in enumerate(state.phases):
            if phase.waiting_for or phase.warnings:
                waiting_for = redact(phase.waiting_for, phase.name, placeholder=_PRIVATE_WAIT)
                phases[index] = replace(phase, waiting_for=waiting_for, warnings=redact(phase.warnings, phase.name))
        failed_phase = next((phase.name for phase in state.phases if phase.status == "failed"), None)
        distinct_warnings = dict.fromkeys(map(redact, state.warnings))
        return replace(
            state,
            phases=tuple(phases),
            error=redact(state.error, failed_phase),
            hint=self._redact_text(state.hint),
            warnings=tuple(distinct_warnings),
            losses=tuple(replace(loss, message=redact(loss.message)) for loss in state.losses),
        )

    def _redact_around_quotations(self, message: str, calling_host: str | None) -> str:
        """Redact a message, but keep its quotations of the calling host, which wrote them itself."""
        parts: list[str] = []
        position = 0
        for quotation in _quotations_of(calling_host, message):
            parts.append(self._redact_text(message[position : quotation.start()]))
            parts.append(quotation.group())
            position = quotation.end()
        parts.append(self._redact_text(message[position:]))
        return "".join(parts)

    def _redact_plan(self, plan: Plan) -> Plan:
        return Plan(
            operations=tuple(map(self._redact_operation, plan.operations)),
            differences=tuple(map(self._redact_text, plan.differences)),
            warnings=tuple(map(self._redact_text, plan.warnings)),
            removals=tuple(map(self._redact_text, plan.removals)),
            kept=tuple(map(self._redact_text, plan.kept)),
            etcd_steps=plan.etcd_steps,
            changes=plan.changes,  # only a viewer's plan has any, and they hide the private values
            unchecked=tuple(map(self._redact_text, plan.unchecked)),
            unknown=plan.unknown,
        )

    def _redact_event(self, event: Event) -> Event:
        if event.reason in _QUOTING_EVENTS:
            message = ADMINS_ONLY
        elif event.reason in _NAMING_EVENTS:
            message = event.message
        else:
            message = self._redact_text(event.message)
        return replace(event, message=message, diff=())


def _quotations_of(host: str | None, message: str) -> list[re.Match[str]]:
    """Return the complete quotations of a host in a message. Without a host, there are none."""
    return [match for match in QUOTATION.finditer(message) if match["source"] == host and match["end"]]


def _redact_status(status: NodeStatus, redact: Callable[[str], str]) -> NodeStatus:
    """Return a status without logs, diffs and kubelet settings, and with `redact` applied to its other messages."""

    def redact_checks(checks: tuple[Check, ...]) -> tuple[Check, ...]:
        return tuple(
            replace(check, message=redact(check.message), hint=redact(check.hint), parameter=redact(check.parameter))
            for check in checks
        )

    conditions = [replace(condition, message=redact(condition.message), log=()) for condition in status.conditions]
    # The message of a pending resource can be a diff. Without their messages, several entries can be equal.
    pending = [replace(entry, message=f"{entry.resource or 'host'}: {entry.reason}") for entry in status.pending]
    return replace(
        status,
        conditions=tuple(conditions),
        pending=tuple(dict.fromkeys(pending)),
        preflight=None if status.preflight is None else redact_checks(status.preflight),
        warnings=redact_checks(status.warnings),
        checks=None if status.checks is None else redact_checks(status.checks),
        kubelet=None,
    )


def _overview_for_support(overview: dict[str, Any], secrets: KnownValues) -> Any:
    """Hide the secrets in an overview's JSON data. kfctl needs the settings and the host names as they are."""
    redacted = secrets.data({key: value for key, value in overview.items() if key != "cluster"})
    for key in ("hosts", "otherHosts"):
        for redacted_host, host in zip(redacted.get(key, ()), overview.get(key, ()), strict=True):
            redacted_host["name"] = host["name"]
    for redacted_finding, finding in zip(redacted.get("findings", ()), overview.get("findings", ()), strict=True):
        redacted_finding["hosts"] = finding.get("hosts", [])
    if "cluster" in overview:
        redacted["cluster"] = overview["cluster"]
    return redacted
