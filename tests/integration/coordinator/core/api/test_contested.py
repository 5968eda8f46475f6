"""Two live users of a host's key are an error, and one agent that comes back is not."""

import contextlib
import time
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from kubefort.diagnosis.cluster import diagnose
from kubefort.model import document
from kubefort.model.hosts.status import NodeStatus
from kubefort.model.operations.operation import RestartArguments
from kubefort.model.settings.cluster import HostEntry
from kubefort.pki import identity
from kubefort.pki.identity import Identity
from kubefort.v1 import control_pb2
from kubefort.v1 import fleet_pb2 as wire
from kubefort_coordinator.core.api import contested
from kubefort_coordinator.core.api.transport.limits import Limits
from kubefort_coordinator.core.state.records.documents import FleetCARecord

from tests.support.coordinator.operators import status_of
from tests.support.coordinator.records import node, seen
from tests.support.coordinator.running import Running
from tests.support.coordinator.world import LONG, Host, World


def copy_of(host: Host) -> Host:
    host.world.hosts.append(copy := Host(host.world, host.name, identity=host.identity))
    return copy


def is_contested(world: World) -> bool:
    return bool(world.coordinator.records.require_host("w-1").contested)


@contextlib.asynccontextmanager
async def silent(host: Host, streams: int = 1) -> AsyncIterator[Any]:
    """Open streams that answer nothing, like those of a host that has lost power. Yield the last one."""
    async with host.stub() as stub:
        calls = [stub.Connect(timeout=LONG) for _ in range(streams)]
        for call in calls:
            await call.write(wire.ConnectRequest(hello=wire.Hello(protocol=1, time=time.time())))
            await call.read()
        yield calls[-1]


async def renew(host: Host) -> Identity:
    assert host.identity is not None
    key = identity.new_key()
    async with host.stub() as stub:
        answer = await stub.RenewIdentity(wire.RenewIdentityRequest(csr=identity.new_csr(key, "")), timeout=LONG)
    return Identity(key, answer.certificate, host.identity.ca)


def begin_rotation(world: World) -> None:
    keys = frozenset(world.coordinator.records.require_host("w-1").key_hashes)
    world.coordinator.records.put_fleet_ca(FleetCARecord(old_keys=keys))


async def test_second_agent_is_an_error_until_the_host_is_revoked(running: Running) -> None:
    world = running.world
    await running.bootstrap((HostEntry("cp-1", "control-plane"), HostEntry("w-1", "worker")))
    host = world.host_named("w-1")
    host.reports = False
    copy_of(host).start()
    await world.until(lambda: is_contested(world))
    restart = await running.start("restart", RestartArguments("kubelet", hosts=("w-1",)))
    async with world.control() as stub:
        async for answer in stub.WatchOperation(control_pb2.WatchOperationRequest(id=restart.id), timeout=LONG):
            if b"kfctl node revoke w-1" in answer.operation:
                break
        else:
            pytest.fail("the restart ended on the word of the thief")

    await world.stop()
    await world.start()
    (found,) = (each for each in diagnose(await seen(world)) if each.host == "w-1")
    assert (found.reason, found.severity) == ("IdentityContested", "error")
    assert (found.fixes[0].arguments, found.fixes[0].destructive) == (("kfctl", "node", "revoke", "w-1"), True)

    async with world.control() as stub:
        await stub.RevokeHost(control_pb2.RevokeHostRequest(name="w-1"))
    host.reports = True
    await host.enrol(await world.token("worker", host="w-1"))
    await world.until(lambda: world.coordinator.sessions.session("w-1").status is not None)
    assert not is_contested(world)  # although the thief still tries


async def test_silent_thief_is_noticed(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(contested, "TICK_S", 0.001)
    host = await node(world)
    async with silent(host):
        host.start()
        await world.until(lambda: is_contested(world))


@pytest.mark.parametrize("what", ["streams", "connections"])
async def test_thief_who_fills_the_hosts_quota_is_noticed(
    world: World, monkeypatch: pytest.MonkeyPatch, what: str
) -> None:
    monkeypatch.setattr(contested, "TICK_S", LONG)
    host = await node(world)
    async with contextlib.AsyncExitStack() as stack:
        await stack.enter_async_context(silent(host, contested.MAX_STREAMS if what == "streams" else 1))
        for _ in range(Limits().host.connections - 1 if what == "connections" else 0):
            stub = await stack.enter_async_context(host.stub())
            await stub.ReportHealth(wire.ReportHealthRequest(started=True))
        assert not is_contested(world)
        host.start()
        await world.until(lambda: is_contested(world) and (what != "streams" or bool(host.specs)))


async def test_new_key_outside_a_rotation_is_refused(world: World) -> None:
    host = await node(world)
    keys = world.coordinator.records.require_host("w-1").key_hashes
    assert await status_of(renew(host)) is grpc.StatusCode.INVALID_ARGUMENT
    assert world.coordinator.records.require_host("w-1").key_hashes == keys
    assert is_contested(world)


@pytest.mark.parametrize("agent_renewed", [False, True])
async def test_thief_who_renews_during_a_rotation_is_noticed(world: World, agent_renewed: bool) -> None:
    host = await node(world)
    thief = copy_of(host)
    begin_rotation(world)
    if agent_renewed:
        host.identity = await renew(host)
    thief.identity = await renew(thief)
    async with silent(thief):
        assert not is_contested(world)
        host.start()
        await world.until(lambda: is_contested(world))


async def test_crashes_during_a_renewal_are_no_alarm(world: World) -> None:
    host = await node(world)
    begin_rotation(world)
    for _ in range(2):
        await renew(host)  # the agent dies before it has saved the key
    async with silent(host):  # and loses power after it has saved the third
        host.identity = await renew(host)
        host.start()
        await world.until(lambda: world.coordinator.sessions.session("w-1").status is not None)
    assert not is_contested(world)


async def test_dead_stream_only_delays_the_status_of_the_new_one(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(contested, "TICK_S", LONG)
    host, session = await node(world), world.coordinator.sessions.session("w-1")
    async with silent(host) as old:
        host.start()
        await world.until(lambda: bool(host.specs))
        late = NodeStatus(1, True, host.facts, version="late")  # it was still in the network
        await old.write(wire.ConnectRequest(status=document.encode(late)))
        await seen(world)
        assert session.reports == 0
    await world.until(lambda: session.status is not None)
    assert session.status is not None
    assert (session.status.version, is_contested(world)) == ("", False)
