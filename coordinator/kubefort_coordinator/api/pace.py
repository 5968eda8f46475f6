"""The part of an agent's stream that keeps it cheap at rest, and that notices when the agent has stopped."""

from __future__ import annotations

from collections.abc import Iterator

from kubefort.v1 import fleet_pb2 as wire

from kubefort_coordinator.agents.pacing import silence_limit
from kubefort_coordinator.api.transport.metering import CONNECTION
from kubefort_coordinator.context import Coordinator


def begin(coordinator: Coordinator, host: str, ping_s: float) -> wire.ConnectResponse | None:
    """Watch the caller's connection, and return the first message for an agent that supports Pace.

    `ping_s` is from the agent's hello.
    """
    session = coordinator.sessions.session(host)
    session.paced, session.asked = bool(ping_s and coordinator.pacing.of(host).report_s), 0
    heard = (lambda: session.heard(coordinator.clock())) if session.paced else None
    if (connection := CONNECTION.get(None)) is not None:
        connection.expect(silence_limit(ping_s), heard)
    return _message(coordinator, host) if ping_s else None


def request(coordinator: Coordinator, host: str) -> Iterator[tuple[str, wire.ConnectResponse]]:
    """Yield the ID and the message of the latest request for the host's status, if there is one."""
    session = coordinator.sessions.session(host)
    if session.paced and session.asked:
        yield f"status {session.asked}", _message(coordinator, host)


def _message(coordinator: Coordinator, host: str) -> wire.ConnectResponse:
    pace = coordinator.pacing.of(host)
    return wire.ConnectResponse(pace=wire.Pace(ping_s=pace.ping_s, report_s=pace.report_s, spread_s=pace.spread_s))
