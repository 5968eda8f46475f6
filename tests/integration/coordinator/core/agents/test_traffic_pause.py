"""Test pausing etcd traffic during a leader transfer, with a real agent and coordinator but no packet filter."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest
from kubefort.system.retry import within
from kubefort_agent.system.network import loopback_delay
from kubefort_coordinator.core.agents import traffic_pause

from tests.explore.orders import no_answer
from tests.support.coordinator.loopback import LONG, Loopback


@pytest.mark.usefixtures("agent")
async def test_agent_pauses_traffic_for_the_whole_leader_transfer(
    loopback: Loopback, monkeypatch: pytest.MonkeyPatch
) -> None:
    done: asyncio.Queue[str] = asyncio.Queue()

    @contextlib.asynccontextmanager
    async def held(port: int) -> AsyncIterator[None]:
        done.put_nowait(f"hold {port}")
        yield
        done.put_nowait("let go")

    monkeypatch.setattr(loopback_delay, "held", held)
    monkeypatch.setattr(traffic_pause, "RESPONSE_TIMEOUT_S", LONG)
    async with loopback.coordinator.questions.holds.pause(["cp-1"]):
        done.put_nowait("hand over")
    assert [await within(LONG, done.get()) for _ in range(3)] == ["hold 2379", "hand over", "let go"]


def test_pause_proceeds_without_unresponsive_host(cluster):
    holds, began = cluster.coordinator.questions.holds, cluster.now
    cluster.host("cp1").answers["hold"] = no_answer

    async def pause():
        async with holds.pause(["cp1"]):
            return holds.pending("cp1")

    assert len(cluster.do(pause)) == 1
    assert holds.pending("cp1") == []
    assert traffic_pause.RESPONSE_TIMEOUT_S <= cluster.now - began < 1
