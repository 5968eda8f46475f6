"""The observer: what agents said last, and who is woken by it."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import socket

import msgspec
import pytest
from kubefort.model.cluster import Cluster
from kubefort.model.spec import Node, NodeSpec
from kubefort.model.status import Facts, NodeStatus
from kubefort_coordinator.agents import sessions as observing
from kubefort_coordinator.agents.sessions import AgentSessions, is_reachable
from kubefort_coordinator.util.notifier import Notifier


def test_a_status_that_says_the_same_again_wakes_nobody() -> None:
    changed = Notifier()
    moments = itertools.count(1.0)
    sessions = AgentSessions(changed, lambda: next(moments))
    status = NodeStatus(observed_generation=3, converged=True, facts=Facts("w1", "id", "10.0.0.1", time=1.0))
    sessions.status("w1", status)
    count, seen = changed.count, sessions.session("w1").last_seen
    sessions.status("w1", msgspec.structs.replace(status, facts=msgspec.structs.replace(status.facts, time=11.0)))
    assert changed.count == count
    assert sessions.session("w1").last_seen > seen, "it is a sign of life all the same"
    sessions.status("w1", msgspec.structs.replace(status, converged=False))
    assert changed.count == count + 1


def test_a_host_that_has_a_newer_spec_than_ours_did_not_take_ours_up() -> None:
    facts, sessions = Facts("w1", "id", "10.0.0.1"), AgentSessions(Notifier())
    spec = NodeSpec(3, Cluster("v1.36.2"), Node("w1", "10.0.0.1", "worker"), "node")
    sessions.status("w1", NodeStatus(3, True, facts))
    assert sessions.not_converged("w1", spec.generation) == ""
    sessions.status("w1", NodeStatus(57, True, facts))
    assert sessions.not_converged("w1", spec.generation) == "w1 to take up generation 3: it has 57, a newer one"


def test_a_host_that_was_forgotten_and_came_back_is_connected() -> None:
    sessions = AgentSessions(Notifier())
    first = sessions.connected("w1")
    sessions.forget("w1")
    second = sessions.connected("w1")
    sessions.disconnected("w1", first)
    assert sessions.session("w1").connections == 1
    sessions.disconnected("w1", second)
    assert sessions.session("w1").connections == 0


async def test_a_machine_that_takes_or_refuses_a_connection_is_there(monkeypatch: pytest.MonkeyPatch) -> None:
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    monkeypatch.setattr(observing, "KUBELET_PORT", server.sockets[0].getsockname()[1])
    assert await is_reachable("127.0.0.1")
    server.close()
    await server.wait_closed()
    assert await is_reachable("127.0.0.1")


async def test_an_address_from_which_nothing_comes_back_is_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    full = socket.socket()
    full.bind(("127.0.0.1", 0))
    full.listen(0)
    monkeypatch.setattr(observing, "KUBELET_PORT", full.getsockname()[1])
    with full, contextlib.ExitStack() as waiting:
        for _ in range(3):  # more than it queues: the next one's first packet is dropped
            client = waiting.enter_context(socket.socket())
            client.setblocking(False)
            client.connect_ex(full.getsockname())
        assert not await is_reachable("127.0.0.1")
