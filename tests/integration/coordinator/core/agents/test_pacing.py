"""What the agents of a large fleet cost at rest and when they all connect, with the real link and listener."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from kubefort.pki.identity import Identity
from kubefort.v1 import fleet_pb2 as wire
from kubefort_agent.core.link import stream as link
from kubefort_coordinator.core.agents import pacing, sessions
from kubefort_coordinator.core.api import fleet as service
from kubefort_coordinator.core.api.transport.limits import Limits
from kubefort_coordinator.core.api.transport.listener import FairListener
from kubefort_coordinator.lifecycle.restore import etcd as restore

from tests.support.coordinator.loopback import LONG, Loopback
from tests.support.fleet import cluster
from tests.support.fleet.agents import SimulatedFleet
from tests.support.hostile.http2 import connect, framed, tls

WORKER, PLANE = "w-0001", "cp-1"


class Large(Loopback):
    identities: dict[str, Identity]


@pytest.fixture
async def loopback(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Large]:
    """A coordinator that paces its one worker as one of 5,000."""
    large = pacing.pace_for(5000)
    monkeypatch.setattr(pacing, "pace_for", lambda workers: large if workers else pacing.AgentPace())
    async with Large(tmp_path) as loopback, asyncio.timeout(LONG):
        loopback.identities = cluster.populate(loopback.coordinator, tmp_path / "bundles", 4)
        yield loopback


@pytest.mark.parametrize("workers", [251, 500, 5000])
def test_messages_per_second_do_not_grow_with_the_fleet(workers: int) -> None:
    found = pacing.pace_for(workers)
    assert workers / found.ping_s < 85
    assert workers / found.report_s < 17
    assert workers / found.spread_s < 151
    assert pacing.silence_limit(found.ping_s) <= 65
    assert pacing.pace_for(250) == pacing.AgentPace()


async def test_worker_reports_only_changes_and_on_request(
    loopback: Large, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link, "STATUS_INTERVAL_S", 0.02)
    coordinator, reports, pings = loopback.coordinator, list[str](), dict[str, float]()
    store, begin = coordinator.sessions.status, service.begin_pacing

    def count(host: str, status: Any) -> None:
        reports.append(host)
        store(host, status)

    def note(_: object, host: str, ping_s: float) -> Any:
        pings[host] = ping_s
        return begin(coordinator, host, ping_s)

    async def quiet() -> None:
        """Wait until the worker stays silent for ten reports of the control-plane host."""
        while reports[-10:] != [PLANE] * 10:
            await asyncio.sleep(0.02)

    monkeypatch.setattr(coordinator.sessions, "status", count)
    monkeypatch.setattr(service, "begin_pacing", note)
    chosen = {name: loopback.identities[name] for name in (PLANE, WORKER)}
    fleet = SimulatedFleet(tmp_path / "hosts", loopback.fleet_address, chosen, cluster.OLD)
    agents, session = asyncio.create_task(fleet.run()), coordinator.sessions.session(WORKER)
    try:
        await loopback.until(lambda: bool(session.connections and session.status and session.status.healthy))
        await quiet()
        assert pings == {PLANE: 10, WORKER: 60}
        reports.clear()
        await restore.check_liveness(coordinator)
        await quiet()
        assert reports.count(WORKER) == 1

        # Any message now counts as a repetition of the status, and leaves the clock skew as it is.
        monkeypatch.setattr(sessions, "DEFAULT_PING_S", 0.0)
        seen = session.last_seen
        fleet.hosts[1].reconciler.report.event("Test", "an event")
        await loopback.until(lambda: session.last_seen > seen)
        assert session.status is not None
        assert session.status.facts.time == pytest.approx(session.last_seen, abs=1.0)
        assert reports.count(WORKER) == 1
    finally:
        agents.cancel()
        await asyncio.wait({agents})


async def test_silent_agent_is_disconnected_but_one_that_sends_is_not(
    loopback: Large, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "silence_limit", lambda ping_s: 1.0)
    hello = framed(wire.ConnectRequest(hello=wire.Hello(protocol=1)).SerializeToString())
    async with (
        connect("127.0.0.1", loopback.fleet_port, "127.0.0.2", tls(loopback.identities[PLANE])) as alive,
        connect("127.0.0.1", loopback.fleet_port, "127.0.0.3", tls(loopback.identities[WORKER])) as frozen,
    ):
        stream = alive.open("FleetService/Connect")
        await alive.send(stream, hello)
        await frozen.send(frozen.open("FleetService/Connect"), hello)
        while not frozen.closed:
            await alive.send(stream, framed(b""))
            await asyncio.sleep(0.1)
        await loopback.until(lambda: not loopback.coordinator.sessions.session(WORKER).connections)
        assert loopback.coordinator.sessions.session(PLANE).connections == 1


async def test_worker_is_not_offline_while_it_may_wait_to_reconnect(loopback: Large) -> None:
    found = loopback.coordinator.sessions
    for name in (PLANE, WORKER):
        found.disconnected(name, found.connected(name))
        found.session(name).disconnected_at -= 30
    assert 0 < found.disconnected_for(WORKER) < 1
    assert found.disconnected_for(PLANE) >= 30
    assert (found.is_overdue(WORKER), found.is_overdue(PLANE)) == (False, True)
    found.session(WORKER).disconnected_at -= 60
    assert found.is_overdue(WORKER)


async def test_changes_of_workers_wake_the_waiters_together(loopback: Large) -> None:
    changed = loopback.coordinator.changed
    seen = changed.count
    for _ in range(100):
        loopback.coordinator.sessions.connected(WORKER)
    await changed.wait(seen)
    assert changed.count == seen + 1


async def test_pacing_follows_the_host_records(loopback: Large) -> None:
    known, address = loopback.coordinator.pacing, loopback.coordinator.records.require_host(WORKER).address
    assert known.is_worker_address(address)
    assert not known.is_worker_address(loopback.coordinator.records.require_host(PLANE).address)
    loopback.coordinator.records.delete_host(WORKER)
    assert not known.is_worker_address(address)
    assert known.workers() == pacing.AgentPace()


async def test_operator_is_admitted_before_waiting_workers(tmp_path: Path) -> None:
    with contextlib.ExitStack() as held:
        behind = held.enter_context(socket.create_server(str(tmp_path / "grpc"), family=socket.AF_UNIX))
        listening = socket.create_server(("127.0.0.1", 0))
        listener = FairListener(listening, behind.getsockname(), Limits(), lambda address: address != "127.0.0.1")
        held.callback(listener.close)
        for source in (*(f"127.0.1.{number}" for number in range(1, 101)), "127.0.0.1"):
            client = socket.create_connection(listening.getsockname(), source_address=(source, 0))
            held.enter_context(client).send(b"\x16")
        listener.start()
        while len(listener.connections) < 64:
            await asyncio.sleep(0.01)
        assert [each.address for each in listener.connections.values()].index("127.0.0.1") < 8
