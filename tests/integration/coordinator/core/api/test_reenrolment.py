"""A host whose client certificate expired or was revoked can re-enrol with a token. No other host can replace it."""

import datetime

import grpc.aio
import msgspec
import pytest
from kubefort.errors import Refused
from kubefort.pki import identity
from kubefort.pki.identity import Identity
from kubefort.v1 import control_pb2, fleet_pb2
from kubefort_coordinator.core.api import enrolment
from kubefort_coordinator.core.state.records.documents import HostRecord

from tests.support.coordinator.records import node, seen
from tests.support.coordinator.world import Host, World

SECRET = fleet_pb2.FetchSecretRequest(name="pki/ca.crt")


def expire_certificate(world: World, host: Host) -> None:
    """Expire the host's client certificate, also in the coordinator state."""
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


def persistent_fields(record: HostRecord) -> HostRecord:
    facts = msgspec.structs.replace(record.facts, time=0.0)
    return msgspec.structs.replace(record, facts=facts, key_hashes=(), certificate_not_after=0.0)


async def test_host_with_an_expired_certificate_reenrols_with_a_new_key(world: World) -> None:
    host = await node(world)
    expire_certificate(world, host)
    async with host.stub() as stub:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await stub.FetchSecret(SECRET, timeout=5)
    assert caught.value.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
    assert (await seen(world)).hosts[0].identity == "expired"
    before = world.coordinator.records.require_host("w-1")
    answer = await host.enrol(await world.token("worker", host="w-1"))
    assert (answer.member, answer.operation_id) == (True, "")
    after = world.coordinator.records.require_host("w-1")
    assert persistent_fields(after) == persistent_fields(before)
    assert not set(after.key_hashes) & set(before.key_hashes)
    assert (await seen(world)).hosts[0].identity == "valid"
    async with host.stub() as stub:
        assert (await stub.FetchSecret(SECRET)).content
    event = world.coordinator.records.events()[-1][1]
    assert (event.reason, event.kind) == ("HostReadmitted", "Warning")
    assert "127.0.0.1" in event.message


async def test_reenrolment_is_refused_with_a_token_for_another_role(world: World) -> None:
    host = await node(world)
    with pytest.raises(grpc.aio.AioRpcError, match="w-1 is already enrolled as a worker") as caught:
        await host.enrol(await world.token("control-plane", host="w-1"))
    assert "`kfctl node readmit w-1`" in identity.as_error(caught.value).hint


async def test_token_cannot_replace_a_connected_host(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(enrolment, "DISCONNECT_TIMEOUT_S", 0.2)
    host = await node(world)
    host.start()
    await world.until(lambda: bool(host.specs))
    thief, token = Host(world, "w-1", address=host.address), await world.token("worker", host="w-1")
    with pytest.raises(grpc.aio.AioRpcError, match=r"w-1.* still connected") as caught:
        await thief.enrol(token)
    assert "kfctl node revoke w-1" in identity.as_error(caught.value).hint
    async with host.stub() as stub:
        assert (await stub.FetchSecret(SECRET)).content


async def test_reenrolment_waits_for_the_old_connection_to_close(world: World) -> None:
    host = await node(world)
    host.start()
    await world.until(lambda: bool(host.specs))
    token, again = await world.token("worker", host="w-1"), Host(world, "w-1", address=host.address)
    assert host.task is not None
    world.coordinator.changed.notify()
    host.task.cancel()
    assert (await again.enrol(token)).member


async def test_revoked_host_is_disconnected_immediately_and_can_reenrol(world: World) -> None:
    host = await node(world)
    host.start()
    await world.until(lambda: world.coordinator.sessions.session("w-1").connections == 1)
    async with world.control() as stub:
        with pytest.raises(grpc.aio.AioRpcError, match="w-9"):
            await stub.RevokeHost(control_pb2.RevokeHostRequest(name="w-9"))
        await stub.RevokeHost(control_pb2.RevokeHostRequest(name="w-1"))
    await world.until(lambda: world.coordinator.sessions.session("w-1").connections == 0)
    error = await refusal(host)
    assert "replaced or revoked" in error.message
    assert "`kfctl node readmit " in error.hint
    assert (await seen(world)).hosts[0].identity == "revoked"
    assert (await host.enrol(await world.token("worker", host="w-1"))).member
    await world.until(lambda: world.coordinator.sessions.session("w-1").connections == 1)


@pytest.mark.parametrize("name", ["w-1", "renamed"])
@pytest.mark.parametrize(("is_connected", "flags"), [(False, "--force --no-drain"), (True, "--no-drain")])
async def test_reinstalled_host_gets_a_removal_command_that_works(
    world: World, name: str, is_connected: bool, flags: str
) -> None:
    host = await node(world)
    if is_connected:
        host.start()
        await world.until(lambda: bool(host.specs))
    reinstalled = Host(world, name, address=host.address, machine_id="new")
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await reinstalled.enrol(await world.token("worker"))
    assert f"`kfctl node remove w-1 {flags}`" in identity.as_error(caught.value).hint
