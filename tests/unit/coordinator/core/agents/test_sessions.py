"""Test agent sessions: stored statuses, change notifications and reachability."""

import asyncio
import contextlib
import itertools
import socket

import msgspec
import pytest
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.hosts.status import Facts, NodeStatus
from kubefort.model.settings.cluster import Cluster
from kubefort.system import reachability
from kubefort.system.reachability import is_reachable
from kubefort_coordinator.core.agents.sessions import AgentSessions
from kubefort_coordinator.core.util.notifier import Notifier


def test_unchanged_status_does_not_notify() -> None:
    changed = Notifier()
    moments = itertools.count(1.0)
    sessions = AgentSessions(changed, lambda: next(moments))
    status = NodeStatus(observed_generation=3, converged=True, facts=Facts("w1", "id", "10.0.0.1", time=1.0))
    sessions.status("w1", status)
    count, seen = changed.count, sessions.session("w1").last_seen
    sessions.status("w1", msgspec.structs.replace(status, facts=msgspec.structs.replace(status.facts, time=11.0)))
    assert changed.count == count
    assert sessions.session("w1").last_seen > seen, "an unchanged status still updates last_seen"
    sessions.status("w1", msgspec.structs.replace(status, converged=False))
    assert changed.count == count + 1


def test_host_with_newer_generation_is_not_converged() -> None:
    facts, sessions = Facts("w1", "id", "10.0.0.1"), AgentSessions(Notifier())
    spec = NodeSpec(3, Cluster("v1.36.2"), Node("w1", "10.0.0.1", "worker"), "node")
    sessions.status("w1", NodeStatus(3, True, facts))
    assert sessions.not_converged("w1", spec.generation) is None
    sessions.status("w1", NodeStatus(57, True, facts))
    assert all(fact in (sessions.not_converged("w1", spec.generation) or "") for fact in ("w1", "generation 3", "57"))


def test_old_disconnect_does_not_affect_rejoined_host() -> None:
    sessions = AgentSessions(Notifier())
    first = sessions.connected("w1")
    sessions.forget("w1")
    second = sessions.connected("w1")
    sessions.disconnected("w1", first)
    assert sessions.session("w1").connections == 1
    sessions.disconnected("w1", second)
    assert sessions.session("w1").connections == 0


async def test_host_that_accepts_or_refuses_connection_is_reachable(monkeypatch: pytest.MonkeyPatch) -> None:
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    monkeypatch.setattr(reachability, "KUBELET_PORT", server.sockets[0].getsockname()[1])
    assert await is_reachable("127.0.0.1")
    server.close()
    await server.wait_closed()
    assert await is_reachable("127.0.0.1")


async def test_host_that_drops_packets_is_unreachable(monkeypatch: pytest.MonkeyPatch) -> None:
    full = socket.socket()
    full.bind(("127.0.0.1", 0))
    full.listen(0)
    monkeypatch.setattr(reachability, "KUBELET_PORT", full.getsockname()[1])
    with full, contextlib.ExitStack() as waiting:
        for _ in range(3):  # overflow the backlog, so that the next SYN is dropped
            client = waiting.enter_context(socket.socket())
            client.setblocking(False)
            client.connect_ex(full.getsockname())
        assert not await is_reachable("127.0.0.1")


def test_a_new_leader_does_not_wait_for_the_agent_of_a_dead_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kubefort_coordinator.core.agents.sessions.PLANNED_RECONNECT_S", 3600.0)
    sessions = AgentSessions(Notifier())
    sessions.expect_reconnect()
    sessions.found_dead("cp1")
    assert (sessions.is_reconnecting("cp1"), sessions.is_reconnecting("cp2")) == (False, True)
    sessions.expect_reconnect()
    assert sessions.is_reconnecting("cp1"), "it may have returned since"
