"""A host whose identity ended (a year switched off) or was revoked comes back with a token, and nobody else as it."""

from __future__ import annotations

import datetime

import grpc.aio
import msgspec
import pytest
from kubefort.errors import Refused
from kubefort.pki import identity
from kubefort.pki.identity import Identity
from kubefort.v1 import control_pb2, fleet_pb2
from kubefort_coordinator.api import enrolment
from kubefort_coordinator.state.records import HostRecord

from tests.support.coordinator.records import node, seen
from tests.support.coordinator.world import Host, World

SECRET = fleet_pb2.FetchSecretRequest(name="pki/ca.crt")


def a_year_later(world: World, host: Host) -> None:
    """The host's certificate is over, and the coordinator knows."""
    assert host.identity is not None
    request = identity.new_csr(host.identity.key, "")
    minute = datetime.timedelta(minutes=-1)
    ended = world.coordinator.pki.fleet_ca.sign(request, host.name, (identity.AGENTS,), lifetime=minute)
    host.identity = Identity(host.identity.key, ended, host.identity.ca)
    world.coordinator.publisher.update_host(host.name, certificate_not_after=identity.not_after(ended))


async def refusal(host: Host) -> Refused:
    async with host.stub() as stub:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await stub.FetchSecret(SECRET)
    error = identity.as_error(caught.value)
    assert isinstance(error, Refused)
    return error


def lasting(record: HostRecord) -> HostRecord:
    facts = msgspec.structs.replace(record.facts, time=0.0)
    return msgspec.structs.replace(record, facts=facts, key_hashes=(), certificate_not_after=0.0)


async def test_after_a_year_switched_off_a_token_admits_the_same_host_with_another_key(world: World) -> None:
    host = await node(world)
    a_year_later(world, host)
    async with host.stub() as stub:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await stub.FetchSecret(SECRET, timeout=5)
    assert caught.value.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
    assert (await seen(world)).hosts[0].identity == "expired"
    before = world.coordinator.records.require_host("w-1")
    answer = await host.enrol(await world.token("worker"))
    assert (answer.member, answer.operation_id) == (True, "")
    after = world.coordinator.records.require_host("w-1")
    assert lasting(after) == lasting(before)
    assert not set(after.key_hashes) & set(before.key_hashes)
    assert (await seen(world)).hosts[0].identity == "valid"
    async with host.stub() as stub:
        assert (await stub.FetchSecret(SECRET)).content
    event = world.coordinator.records.events()[-1][1]
    assert (event.reason, event.kind) == ("HostReadmitted", "Warning")
    assert "127.0.0.1" in event.message


async def test_a_token_of_another_role_does_not_admit_it(world: World) -> None:
    host = await node(world)
    with pytest.raises(grpc.aio.AioRpcError, match="w-1 is a worker already") as caught:
        await host.enrol(await world.token("control-plane"))
    assert "`kfctl token create --role worker`" in identity.as_error(caught.value).hint


async def test_a_token_does_not_take_the_place_of_a_host_that_is_there(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(enrolment, "GONE_S", 0.2)
    host = await node(world)
    host.start()
    await world.until(lambda: bool(host.specs))
    thief, token = Host(world, "w-1", address=host.address), await world.token("worker")
    with pytest.raises(grpc.aio.AioRpcError, match="w-1 is connected") as caught:
        await thief.enrol(token)
    assert "kfctl node revoke w-1" in identity.as_error(caught.value).hint
    async with host.stub() as stub:
        assert (await stub.FetchSecret(SECRET)).content


async def test_a_host_that_stops_its_agent_just_now_is_waited_for(world: World) -> None:
    host = await node(world)
    host.start()
    await world.until(lambda: bool(host.specs))
    token, again = await world.token("worker"), Host(world, "w-1", address=host.address)
    assert host.task is not None
    world.coordinator.changed.notify()
    host.task.cancel()
    assert (await again.enrol(token)).member


async def test_a_revoked_host_loses_its_stream_at_once_and_comes_back_with_a_token(world: World) -> None:
    host = await node(world)
    host.start()
    await world.until(lambda: world.coordinator.sessions.session("w-1").connections == 1)
    async with world.control() as stub:
        with pytest.raises(grpc.aio.AioRpcError, match="there is no host nobody"):
            await stub.RevokeHost(control_pb2.RevokeHostRequest(name="nobody"))
        await stub.RevokeHost(control_pb2.RevokeHostRequest(name="w-1"))
    await world.until(lambda: world.coordinator.sessions.session("w-1").connections == 0)
    error = await refusal(host)
    assert "replaced or revoked" in error.message
    assert "`kfctl node readmit " in error.hint
    assert (await seen(world)).hosts[0].identity == "revoked"
    assert (await host.enrol(await world.token("worker"))).member
    await world.until(lambda: world.coordinator.sessions.session("w-1").connections == 1)
