"""Enrolment and access rules, over real TLS."""

import asyncio
from typing import Any

import grpc
import grpc.aio
import msgspec
import pytest
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model import document
from kubefort.model.settings.cluster import Cluster, HostEntry, Taint, VirtualIP
from kubefort.pki import identity
from kubefort.pki.ca import CertificateAuthority
from kubefort.pki.identity import Identity
from kubefort.v1 import control_pb2, fleet_pb2
from kubefort.v1.fleet_pb2_grpc import FleetServiceStub
from kubefort_coordinator.core.checks.host_health import not_converged

from tests.support.coordinator.records import CLUSTER
from tests.support.coordinator.world import Host, World


async def test_wrong_ca_cert_hash_is_refused_before_the_token_is_sent(world: World) -> None:
    with pytest.raises(Refused, match="CA certificate hash"):
        await world.host("cp-1").enrol("aaaaaa.bbbbbbbbbbbbbbbb", pin="sha256:" + "0" * 64)


async def refusal(host: Host, token: str, **settings: Any) -> KubefortError:
    """Return the error that a host gets from a failed enrolment."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await host.enrol(token, **settings)
    return identity.as_error(caught.value)


@pytest.mark.parametrize(
    ("token", "kind", "words"),
    [
        ("nonsense", InvalidInput, "malformed"),
        ("aaaaaa.bbbbbbbbbbbbbbbb", Refused, "invalid"),
        ("EXPIRED", Refused, "this token expired at "),
        ("USED-UP", Refused, "no uses left"),
    ],
)
async def test_invalid_token_is_refused_with_a_hint(
    world: World, token: str, kind: type[KubefortError], words: str
) -> None:
    records = world.coordinator.records
    records.put_cluster(CLUSTER)
    if token in ("EXPIRED", "USED-UP"):
        changes = {"expires": world.coordinator.clock() - 1} if token == "EXPIRED" else {"uses_left": 0}
        token = await world.token("worker")
        record = records.token(token[:6])
        assert record is not None
        records.put_token(msgspec.structs.replace(record, **changes))
    error = await refusal(world.host("w-1"), token)
    assert type(error) is kind
    assert words in error.message
    assert "`kfctl token create`" in error.hint
    assert records.hosts() == []


async def test_token_role_must_match_the_cluster_file(world: World) -> None:
    expected = (HostEntry("cp-1", "control-plane"), HostEntry("w-1", "worker"))
    world.coordinator.records.put_cluster(msgspec.structs.replace(CLUSTER, expected=expected))
    error = await refusal(world.host("w-1"), await world.token("control-plane"))
    assert all(fact in error.message for fact in ("w-1", "worker", "cluster.yaml", "control-plane"))
    assert "`kfctl token create --role worker`" in error.hint


async def test_dual_stack_cluster_requires_an_address_in_each_family(world: World) -> None:
    cluster = Cluster("v1.36.2", pod_subnets=("10.244.0.0/16", "fd00:1::/56"), vip=VirtualIP("fd00::99"))
    world.coordinator.records.put_cluster(msgspec.structs.replace(CLUSTER, cluster=cluster))
    host, token = world.host("w-1"), await world.token("worker")
    host.addresses = (host.address, "fd00::99")
    error = await refusal(host, token)
    assert "w-1 has no IPv6 address" in error.message
    assert "ip address add" in error.hint
    host.addresses = (host.address, "fd00::99", "fd00::1")
    await host.enrol(token)
    assert world.coordinator.publisher.spec("w-1").node.second_address == "fd00::1"


async def test_only_one_of_two_concurrent_hosts_gets_a_name(world: World) -> None:
    world.coordinator.records.put_cluster(CLUSTER)
    token = await world.token("worker", uses=2)
    hosts = world.host("w-1"), Host(world, "w-1", address="192.0.2.1")
    await asyncio.gather(*(host.enrol(token) for host in hosts), return_exceptions=True)
    (admitted,) = (host.identity for host in hosts if host.identity is not None)
    (record,) = world.coordinator.records.hosts()
    assert record.key_hashes == (identity.certificate_hash(admitted.certificate),)


async def test_single_use_token_admits_one_of_several_concurrent_hosts(world: World) -> None:
    world.coordinator.records.put_cluster(CLUSTER)
    token = await world.token("worker")
    hosts = [world.host(f"w-{number}") for number in range(4)]
    answers = await asyncio.gather(*(host.enrol(token) for host in hosts), return_exceptions=True)
    refused = [identity.as_error(each).message for each in answers if isinstance(each, grpc.aio.AioRpcError)]
    assert ["no uses left" in str(message) for message in refused] == [True] * 3
    assert len(world.coordinator.records.hosts()) == 1


async def test_token_is_used_up_by_the_first_host(world: World) -> None:
    world.coordinator.records.put_cluster(CLUSTER)
    token = await world.token("worker")
    assert (await world.host("w-1").enrol(token)).operation_id == "join-1"
    assert world.coordinator.records.require_operation("join-1").state.requested_by == "host/w-1"
    with pytest.raises(grpc.aio.AioRpcError, match="no uses left"):
        await world.host("w-2").enrol(token)
    assert [host.name for host in world.coordinator.records.hosts()] == ["w-1"]


@pytest.mark.parametrize(
    ("settings", "offset", "words"),
    [
        ({"name": "Big"}, 0.0, "node name"),
        ({}, 40.0, r"\d\d s ahead"),
        ({}, -31536000.0, "behind"),
        ({"machine_id": "machine-w-1"}, 0.0, "same machine-id as w-1"),
        ({"name": "w-1", "machine_id": "other"}, 0.0, "another host named w-1"),
        ({"address": "192.0.2.1"}, 0.0, "address 192.0.2.1 .* w-1"),
    ],
)
async def test_invalid_host_is_refused_without_using_up_the_token(
    world: World, settings: dict[str, str], offset: float, words: str
) -> None:
    world.coordinator.records.put_cluster(CLUSTER)
    await world.host("w-1").enrol(await world.token("worker"))
    token = await world.token("worker")
    with pytest.raises(grpc.aio.AioRpcError, match=words):
        await world.host("w-2", **settings).enrol(token, offset=offset)
    record = world.coordinator.records.token(token[:6])
    assert record is not None
    assert record.uses_left == 1


async def test_enrolling_again_replaces_the_client_certificate(world: World) -> None:
    world.coordinator.records.put_cluster(CLUSTER)
    host = world.host("w-1")
    await host.enrol(await world.token("worker"))
    old = host.identity
    await host.enrol(await world.token("worker", host="w-1"))
    assert host.identity is not None
    async with host.stub() as stub:
        await stub.RenewIdentity(
            fleet_pb2.RenewIdentityRequest(csr=identity.new_csr(host.identity.key, "root@anything"))
        )
    host.identity = old
    async with host.stub() as stub:
        with pytest.raises(grpc.aio.AioRpcError, match="replaced or revoked"):
            await stub.FetchSecret(fleet_pb2.FetchSecretRequest(name="pki/ca.crt"))


async def test_agents_and_operators_cannot_call_each_others_rpcs(world: World) -> None:
    world.coordinator.records.put_cluster(CLUSTER)
    host = world.host("w-1")
    await host.enrol(await world.token("worker"))
    async with world.control(host.identity) as stub:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await stub.GetOverview(control_pb2.GetOverviewRequest())
    assert caught.value.code() is grpc.StatusCode.PERMISSION_DENIED
    host.identity = world.operator
    async with host.stub() as fleet:
        with pytest.raises(grpc.aio.AioRpcError, match="may not call FetchSecret"):
            await fleet.FetchSecret(fleet_pb2.FetchSecretRequest(name="pki/ca.key"))


async def test_revoking_an_operator_also_revokes_renewed_certificates(world: World) -> None:
    request = identity.new_csr(world.operator.key, "root@anything")
    async with identity.channel(world.fleet_address, world.operator) as channel:
        answer = await FleetServiceStub(channel).RenewIdentity(fleet_pb2.RenewIdentityRequest(csr=request))
    assert Identity("", answer.certificate, "").common_name == "admin"
    async with world.control() as stub:
        listed = (await stub.ListOperators(control_pb2.ListOperatorsRequest())).operators
        assert [(each.name, each.keys, each.caller) for each in listed] == [("admin", 1, True)]
        with pytest.raises(grpc.aio.AioRpcError, match="operator missing not found"):
            await stub.RevokeOperator(control_pb2.RevokeOperatorRequest(name="missing"))
        watching = stub.WatchEvents(control_pb2.WatchEventsRequest(follow=True))
        world.coordinator.events.record("", "Seen", "by an operator")
        assert b"Seen" in (await watching.read()).event
        await stub.RevokeOperator(control_pb2.RevokeOperatorRequest(name="admin", force=True))
        with pytest.raises(grpc.aio.AioRpcError, match="unknown"):
            await watching.read()
        with pytest.raises(grpc.aio.AioRpcError, match="kfctl init"):
            await stub.ListOperators(control_pb2.ListOperatorsRequest())


async def test_certificate_from_a_foreign_ca_cannot_connect(world: World) -> None:
    key = identity.new_key()
    foreign = CertificateAuthority.from_key(identity.new_key(), "kubernetes")
    certificate = foreign.sign(identity.new_csr(key, "admin"), "admin", (identity.OPERATORS,))
    async with world.control(Identity(key, certificate, world.operator.ca)) as stub:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await stub.GetOverview(control_pb2.GetOverviewRequest(), timeout=3)
    assert caught.value.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)


async def test_worker_gets_only_its_own_certificate_and_no_keys(world: World) -> None:
    world.coordinator.records.put_cluster(CLUSTER)
    world.coordinator.pki.ensure_cluster_keys("ECDSA-P256")
    host = world.host("w-1")
    await host.enrol(await world.token("worker"))
    request = identity.new_csr(identity.new_key(), "system:admin")
    async with host.stub() as stub:
        with pytest.raises(grpc.aio.AioRpcError, match="has not joined"):
            await stub.SignCertificate(fleet_pb2.SignCertificateRequest(name="kubelet", csr=request))
        world.coordinator.publisher.advance_stage("w-1", "node")
        signed = await stub.SignCertificate(fleet_pb2.SignCertificateRequest(name="kubelet", csr=request))
        assert Identity("", signed.certificate, "").common_name == "system:node:w-1"
        for name in ("pki/ca.key", "pki/sa.key", "vip-key-1"):
            with pytest.raises(grpc.aio.AioRpcError, match="may not fetch"):
                await stub.FetchSecret(fleet_pb2.FetchSecretRequest(name=name))
        with pytest.raises(grpc.aio.AioRpcError, match="no certificate named"):
            await stub.SignCertificate(fleet_pb2.SignCertificateRequest(name="admin.conf", csr=request))


async def test_an_agent_gets_its_spec_and_every_later_one(world: World) -> None:
    world.coordinator.records.put_cluster(CLUSTER)
    host = world.host("w-1")
    await host.enrol(await world.token("worker"))
    host.start()
    await world.until(lambda: bool(host.specs))
    world.coordinator.publisher.update_host("w-1", labels={"a": "b"})
    await world.until(lambda: host.specs[-1].node.labels == {"a": "b"})
    generations = [spec.generation for spec in host.specs]
    assert generations == sorted(set(generations))
    await world.until(lambda: not not_converged(world.coordinator, "w-1"))


async def test_retry_after_a_lost_response_reuses_the_token(world: World) -> None:
    world.coordinator.records.put_cluster(CLUSTER)
    token = await world.token("worker")
    host = world.host("w-1")
    await host.enrol(token)
    assert host.identity is not None
    ca = host.identity.ca
    async with identity.enrolment_channel(world.enrolment_address, ca) as channel:
        from kubefort.v1.fleet_pb2_grpc import EnrolmentServiceStub

        answer = await EnrolmentServiceStub(channel).Enrol(
            fleet_pb2.EnrolRequest(
                token=token,
                csr=identity.new_csr(host.identity.key, ""),
                facts=document.encode(msgspec.structs.replace(host.facts)),
                time=world.coordinator.clock(),
            )
        )
    assert answer.operation_id == "join-1"


async def test_every_host_of_a_token_gets_its_labels_and_taints(world: World) -> None:
    records, taints = world.coordinator.records, (Taint("dedicated", "NoSchedule", "batch"),)
    records.put_cluster(CLUSTER)
    token = world.coordinator.tokens.create("worker", uses=2, labels={"pool": "batch"}, taints=taints)
    for name in ("w-1", "w-2"):
        await world.host(name).enrol(token)
        assert (records.require_host(name).labels, records.require_host(name).taints) == ({"pool": "batch"}, taints)
    with pytest.raises(InvalidInput):
        world.coordinator.tokens.create("worker", labels={"not a key": ""})
