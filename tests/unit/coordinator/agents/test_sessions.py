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
from kubefort_coordinator.agents.sessions import Observer, answers_at
from kubefort_coordinator.util.notifier import Changed


def test_a_status_that_says_the_same_again_wakes_nobody() -> None:
    changed = Changed()
    moments = itertools.count(1.0)
    observer = Observer(changed, lambda: next(moments))
    status = NodeStatus(observed_generation=3, converged=True, facts=Facts("w1", "id", "10.0.0.1", time=1.0))
    observer.status("w1", status)
    count, seen = changed.count, observer.sight("w1").seen
    observer.status("w1", msgspec.structs.replace(status, facts=msgspec.structs.replace(status.facts, time=11.0)))
    assert changed.count == count
    assert observer.sight("w1").seen > seen, "it is a sign of life all the same"
    observer.status("w1", msgspec.structs.replace(status, converged=False))
    assert changed.count == count + 1


def test_a_host_that_has_a_newer_spec_than_ours_did_not_take_ours_up() -> None:
    facts, observer = Facts("w1", "id", "10.0.0.1"), Observer(Changed())
    spec = NodeSpec(3, Cluster("v1.36.2"), Node("w1", "10.0.0.1", "worker"), "node")
    observer.status("w1", NodeStatus(3, True, facts))
    assert observer.unsettled("w1", spec.generation) == ""
    observer.status("w1", NodeStatus(57, True, facts))
    assert observer.unsettled("w1", spec.generation) == "w1 to take up generation 3: it has 57, a newer one"


def test_a_host_that_was_forgotten_and_came_back_is_connected() -> None:
    observer = Observer(Changed())
    first = observer.connected("w1")
    observer.forget("w1")
    second = observer.connected("w1")
    observer.disconnected("w1", first)
    assert observer.sight("w1").connections == 1
    observer.disconnected("w1", second)
    assert observer.sight("w1").connections == 0


async def test_a_machine_that_takes_or_refuses_a_connection_is_there(monkeypatch: pytest.MonkeyPatch) -> None:
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    monkeypatch.setattr(observing, "KUBELET_PORT", server.sockets[0].getsockname()[1])
    assert await answers_at("127.0.0.1")
    server.close()
    await server.wait_closed()
    assert await answers_at("127.0.0.1")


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
        assert not await answers_at("127.0.0.1")
