"""A host whose client certificate expired or was revoked can re-enrol with a token. No other host can replace it."""

import datetime

import grpc.aio
import msgspec
import pytest
from kubefort.errors import KubefortError, Refused
from kubefort.pki import identity
from kubefort.pki.identity import Identity
from kubefort.v1 import fleet_pb2

from tests.explore.callers import enrol, machine, overview, token
from tests.explore.host import RECONNECT_S
from tests.support.coordinator.records import node, seen

SECRET = fleet_pb2.FetchSecretRequest(name="pki/ca.crt")


def persistent_fields(record):
    facts = msgspec.structs.replace(record.facts, time=0.0)
    return msgspec.structs.replace(record, facts=facts, key_hashes=(), certificate_not_after=0.0)


async def test_host_with_an_expired_certificate_reenrols_with_a_new_key(loopback):
    host, coordinator = await node(loopback), loopback.coordinator
    request, past = identity.new_csr(host.identity.key, ""), datetime.timedelta(minutes=-1)
    expired = coordinator.pki.fleet_ca.sign(request, host.name, (identity.AGENTS,), lifetime=past)
    host.identity = Identity(host.identity.key, expired, host.identity.ca)
    coordinator.publisher.update_host(host.name, certificate_not_after=identity.not_after(expired))
    async with host.stub() as stub:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await stub.FetchSecret(SECRET, timeout=5)
    assert caught.value.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
    assert (await seen(loopback)).hosts[0].identity == "expired"

    before = coordinator.records.require_host(host.name)
    answer = await host.enrol(await loopback.token("worker", host=host.name))
    assert (answer.member, answer.operation_id) == (True, "")
    after = coordinator.records.require_host(host.name)
    assert persistent_fields(after) == persistent_fields(before)
    assert not set(after.key_hashes) & set(before.key_hashes)
    assert (await seen(loopback)).hosts[0].identity == "valid"
    async with host.stub() as stub:
        assert (await stub.FetchSecret(SECRET)).content
    event = coordinator.records.events()[-1][1]
    assert (event.reason, event.kind) == ("HostReadmitted", "Warning")
    assert "127.0.0.1" in event.message


def test_reenrolment_is_refused_with_a_token_for_another_role(cluster):
    cluster.stop_agent("w1")
    cluster.coordinator.publisher.update_cluster(expected=())  # otherwise the role in cluster.yaml is compared first
    with pytest.raises(KubefortError, match="w1 is already enrolled as a worker") as caught:
        enrol(cluster, cluster.host("w1"), token(cluster, "control-plane", host="w1"))
    assert "`kfctl node readmit w1`" in caught.value.hint


def test_token_cannot_replace_a_connected_host(cluster):
    with pytest.raises(Refused, match=r"w1.* still connected") as caught:
        enrol(cluster, machine("w1", 2), token(cluster, host="w1"))
    assert "kfctl node revoke w1" in caught.value.hint
    assert cluster.call("FetchSecret", cluster.host("w1"), name=SECRET.name).content


def test_reenrolment_waits_for_the_old_connection_to_close(cluster):
    began = cluster.now
    cluster.later(20, lambda: cluster.stop_agent("w1"))
    assert enrol(cluster, machine("w1", 2), token(cluster, host="w1")).member
    assert cluster.now == began + 20


def test_revoked_host_is_disconnected_immediately_and_can_reenrol(cluster):
    host, session = cluster.host("w1"), cluster.coordinator.sessions.session("w1")
    with pytest.raises(KubefortError, match="w9"):
        cluster.call("RevokeHost", name="w9")
    assert session.connections == 1
    cluster.call("RevokeHost", name="w1")
    assert session.connections == 0
    with pytest.raises(Refused, match="replaced or revoked") as caught:
        cluster.call("FetchSecret", host, name=SECRET.name)
    assert "`kfctl node readmit " in caught.value.hint
    assert [host.name for host in overview(cluster).hosts if host.identity == "revoked"] == ["w1"]
    assert enrol(cluster, host, token(cluster, host="w1")).member
    cluster.wait(2 * RECONNECT_S)
    assert session.connections == 1


@pytest.mark.parametrize(("is_connected", "flags"), [(False, "--force --no-drain"), (True, "--no-drain")])
def test_reinstalled_host_gets_a_removal_command_that_works(cluster, is_connected, flags):
    if not is_connected:
        cluster.stop_agent("w1")
    for name in ("w1", "renamed"):
        with pytest.raises(Refused) as caught:
            enrol(cluster, machine(name, 2, machine_id="new"), token(cluster))
        assert f"`kfctl node remove w1 {flags}`" in caught.value.hint
