"""Remove secrets from what the coordinator sends to an operator who is not an admin.

Settings that can hold a credential, diffs and log lines are left out. Messages stay, without the values of those
settings.
"""

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from typing import Any

import msgspec
from kubefort.model import document, health
from kubefort.model.cluster import WORKER
from kubefort.model.operation import OperationState, Plan
from kubefort.model.overview import Overview
from kubefort.model.status import Check, Event, NodeStatus
from kubefort.redaction import sources
from kubefort.redaction.known import KnownValues
from kubefort.redaction.settings import HARMLESS, HIDDEN, URL_SECRET, public_settings, secret_values
from msgspec.structs import replace

from kubefort_coordinator.agents.sessions import AgentSessions
from kubefort_coordinator.api.permissions import role_for_operation
from kubefort_coordinator.state.records import Records

_ADMINS_ONLY = "(only an admin can see the details)"

_WITH_OPERATION_ERROR = ("OperationFailed", "OperationPaused")
_DOCUMENTS = ("overview", "operation", "event", "entries")


async def known_values(records: Records, directory: Path) -> KnownValues:
    """Return the values of all secrets that the coordinator has. `directory` is its state directory."""
    stored = records.store.get("cluster", "cluster") or b"{}"
    data = [msgspec.json.decode(stored), *(each.arguments for each in records.operations())]
    return await asyncio.to_thread(
        lambda: KnownValues([*sources.in_settings(data), *sources.of_coordinator(directory)])
    )


def without(known: KnownValues, response: Any) -> Any:
    """Hide known values in the documents of a response, in place. kfctl needs the settings as they are."""
    for field in _DOCUMENTS:
        if body := getattr(response, field, b""):
            data = msgspec.json.decode(body)
            kept = {"cluster": data.pop("cluster")} if field == "overview" and "cluster" in data else None
            hidden = known.data(data)
            for key in ("hosts", "otherHosts") if field == "overview" else ():  # kfctl asks for logs by these names
                for host, original in zip(hidden.get(key, ()), data.get(key, ()), strict=True):
                    host["name"] = original["name"]
            setattr(response, field, msgspec.json.encode(hidden | kept if kept else hidden))
    return response


class Redactor:
    """Redacts responses and error messages."""

    def __init__(self, records: Records, sessions: AgentSessions) -> None:
        self._records, self._sessions = records, sessions
        self._sources: object = None
        self._secrets: list[str] = []

    def response(self, response: Any) -> Any:
        """Redact a response of ControlService in place, and return it."""
        self._refresh()
        documents: tuple[tuple[str, Any, Any], ...] = (
            ("overview", Overview, self._overview),
            ("operation", OperationState, self._operation),
            ("plan", Plan, self._plan),
            ("event", Event, self._event),
        )
        for field, kind, redact in documents:
            if data := getattr(response, field, b""):
                setattr(response, field, document.encode(redact(document.decode(data, kind, field))))
        if hasattr(response, "tokens"):
            return type(response)(tokens=[each for each in response.tokens if each.role == WORKER])
        return response

    def message(self, text: str) -> str:
        """Return `text` without the values of secret settings."""
        self._refresh()
        return self._text(text)

    def _refresh(self) -> None:
        """Collect the secret values. Operations hold those that are being rolled out, and recent earlier ones."""
        cluster, operations = self._records.store.get("cluster", "cluster") or b"{}", self._records.operations()
        if (current := (cluster, [each.state.id for each in operations])) != self._sources:
            data = [msgspec.json.decode(cluster), *(each.arguments for each in operations)]
            self._sources, self._secrets = current, sorted({*secret_values(data)} - HARMLESS, key=len, reverse=True)

    def _text(self, text: str) -> str:
        for secret in self._secrets if text else ():
            text = text.replace(secret, HIDDEN)
        return URL_SECRET.sub(HIDDEN, text)

    def _without_quotes(self, text: str) -> str:
        """Remove the current diffs and last log lines of the hosts that `text` names. A waiting phase quotes them."""
        for name in {*re.findall(r"[\w.-]+", text)}:
            if self._records.host(name) and (status := self._sessions.session(name).status):
                lines = {each.message for each in status.pending} | {c.log[-1] for c in status.conditions if c.log}
                for line in sorted(filter(str.strip, lines), key=len, reverse=True):
                    text = text.replace(line, HIDDEN, 1)
        return text

    def _overview(self, overview: Overview) -> Overview:
        return replace(
            overview,
            redacted=True,
            cluster=overview.cluster and public_settings(overview.cluster),
            hosts=tuple(replace(each, status=each.status and self._status(each.status)) for each in overview.hosts),
            other_hosts=tuple(replace(e, status=e.status and self._status(e.status)) for e in overview.other_hosts),
            operations=tuple(map(self._operation, overview.operations)),
            health=overview.health
            and replace(overview.health, problems=tuple(map(self._problem, overview.health.problems))),
        )

    def _problem(self, problem: health.Problem) -> health.Problem:
        detail = _ADMINS_ONLY if problem.reason == health.ADDON_CRASH_LOOP else self._text(problem.detail)
        return replace(problem, message=self._text(problem.message), detail=detail, command=self._text(problem.command))

    def _status(self, status: NodeStatus) -> NodeStatus:
        pending = (replace(each, message=f"{each.resource or 'host'}: {each.reason}") for each in status.pending)
        return replace(
            status,
            conditions=tuple(replace(each, message=self._text(each.message), log=()) for each in status.conditions),
            pending=tuple(dict.fromkeys(pending)),
            preflight=status.preflight and tuple(map(self._check, status.preflight)),
            warnings=tuple(map(self._check, status.warnings)),
            checks=status.checks and tuple(map(self._check, status.checks)),
            kubelet=None,
        )

    def _check(self, check: Check) -> Check:
        return replace(check, message=self._text(check.message), hint=self._text(check.hint))

    def _operation(self, state: OperationState) -> OperationState:
        """Redact an operation. The messages of one that needs admin can quote its arguments or a component's log."""
        record = self._records.operation(state.id)
        private = record is not None and role_for_operation(state.kind, record.arguments, self._records) == "admin"

        def text(message: str) -> str:
            return _ADMINS_ONLY if private and message else self._text(self._without_quotes(message))

        phases = (
            replace(
                each, title=self._text(each.title), waiting_for=text(each.waiting_for), warnings=text(each.warnings)
            )
            for each in state.phases
        )
        return replace(
            state,
            title=self._text(state.title),
            phases=tuple(phases),
            error=text(state.error),
            hint=self._text(state.hint),
            warnings=tuple(dict.fromkeys(map(text, state.warnings))),
        )

    def _plan(self, plan: Plan) -> Plan:
        operations = tuple(map(self._operation, plan.operations))
        return Plan(operations, tuple(map(self._text, plan.differences)), tuple(map(self._text, plan.warnings)))

    def _event(self, event: Event) -> Event:
        message = _ADMINS_ONLY if event.reason in _WITH_OPERATION_ERROR else event.message
        for line in event.diff[-1:]:  # the event for a component that exited quotes its last log line
            message = message.replace(line, HIDDEN) if line.strip() else message
        return replace(event, message=self._text(message), diff=())
