"""Test relaying logs from a real agent through a real coordinator, to fast, slow and disconnecting readers."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from kubefort.errors import KubefortError
from kubefort.model import document
from kubefort.model.hosts.log import LogLine, LogQuery
from kubefort.model.hosts.spec import NodeSpec
from kubefort.system import files
from kubefort.system.retry import within
from kubefort.v1 import control_pb2, fleet_pb2
from kubefort.v1.fleet_pb2_grpc import FleetServiceStub
from kubefort_agent.core import runmodes
from kubefort_agent.system.log_lines import Lines
from kubefort_coordinator.lifecycle.hosts.host_health import not_converged

from tests.explore.simulation import ADDRESS
from tests.support.coordinator.loopback import LONG, Loopback
from tests.support.coordinator.records import node


@contextlib.asynccontextmanager
async def log(
    loopback: Loopback, component: str, host: str = "cp-1", **query: Any
) -> AsyncIterator[AsyncIterator[Lines]]:
    async with loopback.control() as stub:
        asked = document.encode(LogQuery(component, **query))
        call = stub.ReadLog(control_pb2.ReadLogRequest(host=host, query=asked), timeout=LONG)
        yield (document.decode(answer.lines, Lines, "lines") async for answer in call)
        call.cancel()


def pod_log(root: Path, component: str, start: int = 0) -> Path:
    return root / f"var/log/pods/kube-system_{component}-cp-1_0123/{component}/{start}.log"


def cri(second: int, text: str) -> str:
    return f"2026-01-31T12:00:{second:02}.000000001Z stderr F {text}\n"


async def test_logs_are_read_from_disk_and_followed_across_restarts(loopback: Loopback, agent: Path) -> None:
    file = pod_log(agent, "etcd")
    files.write(file, cri(1, "one") + cri(2, "two"))
    async with log(loopback, "etcd", tail=1, follow=True) as chunks:
        assert [line.text for line in await anext(chunks)] == ["two"]
        with file.open("a") as more:
            more.write(cri(3, "three"))
        assert [line.text for line in await anext(chunks)] == ["three"]
        files.write(pod_log(agent, "etcd", 1), cri(4, "restarted"))
        assert [line.text for line in await anext(chunks)] == ["restarted"]
    async with log(loopback, "etcd") as chunks:
        assert [line.text async for chunk in chunks for line in chunk] == ["one", "two", "three", "restarted"]
    async with log(loopback, "etcd", previous=True) as chunks:
        assert [line.text async for chunk in chunks for line in chunk] == ["one", "two", "three"]


class Endless:
    """A component with an endless log. `sent` counts the chunks that were requested."""

    def __init__(self) -> None:
        self.sent = 0
        self.closed = asyncio.Event()

    async def log(self, spec: NodeSpec, query: LogQuery, root: Path) -> AsyncIterator[Lines]:
        try:
            while True:
                self.sent += 1
                yield (LogLine(float(self.sent), "x" * 65_000),)
        finally:
            self.closed.set()


async def test_stalled_reader_blocks_only_its_own_log(
    loopback: Loopback, agent: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    endless, coordinator = Endless(), loopback.coordinator
    monkeypatch.setattr(runmodes, "log", endless.log)
    async with log(loopback, "etcd", follow=True) as chunks:
        assert len((await anext(chunks))[0].text) == 65_000
        before = -1
        while endless.sent != before:  # with no reader, the buffers eventually fill up
            before = endless.sent
            assert before < 4000  # gRPC's windows grow with a busy machine's delays; 408 were seen
            for number in range(5):
                coordinator.publisher.update_host("cp-1", labels={"round": f"{before}-{number}"})
                await loopback.until(lambda: not_converged(coordinator, "cp-1") is None)
        assert not endless.closed.is_set()
        for _ in range(before + 100):
            await anext(chunks)
        assert endless.sent > before + 100
    await within(LONG, endless.closed.wait())
    assert coordinator.questions.logs._requests == {}


async def test_reader_disconnect_closes_an_idle_log(
    loopback: Loopback, agent: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, closed = asyncio.Event(), asyncio.Event()

    async def silent(spec: NodeSpec, query: LogQuery, root: Path) -> AsyncIterator[Lines]:
        begun.set()
        try:
            await asyncio.sleep(3600)
            yield ()
        finally:
            closed.set()

    monkeypatch.setattr(runmodes, "log", silent)
    async with log(loopback, "kubelet", follow=True) as chunks:
        reading = asyncio.ensure_future(anext(chunks))
        await within(LONG, begun.wait())
    await asyncio.wait({reading})
    await within(LONG, closed.wait())


async def test_agent_error_is_passed_to_the_reader(
    loopback: Loopback, agent: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def broken(spec: NodeSpec, query: LogQuery, root: Path) -> AsyncIterator[Lines]:
        yield (LogLine(1.0, "a line"),)
        raise KubefortError("Docker refused", "check Docker")

    monkeypatch.setattr(runmodes, "log", broken)
    async with log(loopback, "etcd") as chunks:
        assert await anext(chunks) == (LogLine(1.0, "a line"),)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await anext(chunks)
    message, hint = str(caught.value.details()).split("\n")
    assert message.endswith('"Docker refused; check Docker"')
    assert "Docker" not in hint, "a host does not choose the command to run"


async def test_agent_disconnect_during_log_is_reported(loopback):
    host = await node(loopback)
    lines = (LogLine(1.0, "a line"),)
    async with host.stub() as fleet:
        stream = fleet.Connect()
        await stream.write(fleet_pb2.ConnectRequest(hello=fleet_pb2.Hello(protocol=1, time=time.time())))
        await stream.read()
        async with log(loopback, "kubelet", host.name) as chunks:
            while not (order := await stream.read()).HasField("log"):
                pass
            async with host.stub() as stub:
                upload = stub.SendLog()
                await upload.write(fleet_pb2.SendLogRequest(id=order.log.id))
                await upload.write(fleet_pb2.SendLogRequest(lines=document.encode(lines)))
                assert await anext(chunks) == lines
            with pytest.raises(grpc.aio.AioRpcError, match=f"{host.name} disconnected"):
                await anext(chunks)


def test_invalid_log_request_is_refused_immediately(cluster):
    cluster.stop_agent("cp1")
    began = cluster.now
    for component, host, words in (
        ("etcd", "cp9", "there is no host cp9"),
        ("coredns", "cp1", "cp1 does not run coredns"),
        ("kubelet", "cp1", "cp1 is not connected"),
    ):
        with pytest.raises(KubefortError, match=words):
            cluster.call("ReadLog", host=host, query=LogQuery(component))
    assert cluster.now == began


def test_host_cannot_answer_log_request_for_another_host(cluster):
    lines = (LogLine(1.0, "a line"),)

    async def upload(id):
        yield fleet_pb2.SendLogRequest(id=id)
        yield fleet_pb2.SendLogRequest(lines=document.encode(lines))
        yield fleet_pb2.SendLogRequest(done=True)

    async def answer_after_w1(agent, stub, order):
        other = FleetServiceStub(cluster.simulation.channel(cluster.host("w1").certificate, [ADDRESS]))
        with pytest.raises(grpc.aio.AioRpcError, match="no longer pending"):
            await other.SendLog(upload(order.id))
        await stub.SendLog(upload(order.id))

    cluster.host("cp1").answers["log"] = answer_after_w1
    (chunk,) = cluster.call("ReadLog", host="cp1", query=LogQuery("etcd"))
    assert document.decode(chunk.lines, Lines, "lines") == lines
