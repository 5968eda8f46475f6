"""Enrolment and access rules. The checks that TLS makes have a coordinator on loopback."""

import asyncio

import grpc.aio
import msgspec
import pytest
from kfctl.api import credentials
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model.settings.cluster import Cluster, HostEntry, Taint, VirtualIP
from kubefort.pki import identity
from kubefort.pki.ca import CertificateAuthority
from kubefort.pki.identity import Identity
from kubefort.system.paths import ENROLMENT_PORT
from kubefort.v1 import control_pb2, fleet_pb2
from kubefort.v1.control_pb2_grpc import ControlServiceStub
from kubefort.v1.fleet_pb2_grpc import EnrolmentServiceStub
from kubefort_coordinator.lifecycle.hosts.host_health import not_converged

from tests.explore.callers import enrol, enrolment_request, machine, token
from tests.explore.simulation import ADDRESS
from tests.support.coordinator.records import CLUSTER

MEMBERS = ["cp1", "w1", "w2"]


def names(cluster):
    return sorted(host.name for host in cluster.coordinator.records.hosts())


def enrol_together(cluster, hosts, shared_token):
    """Return the response or the error for each host."""
    stub = EnrolmentServiceStub(cluster.simulation.channel("", [ADDRESS], ENROLMENT_PORT))
    requests = [fleet_pb2.EnrolRequest(**enrolment_request(host, shared_token, identity.new_key())) for host in hosts]
    return cluster.do(lambda: asyncio.gather(*map(stub.Enrol, requests), return_exceptions=True))


async def test_wrong_ca_cert_hash_is_refused_before_the_token_is_sent(loopback):
    with pytest.raises(Refused, match="CA certificate hash"):
        await loopback.host("cp1").enrol("aaaaaa.bbbbbbbbbbbbbbbb", pin="sha256:" + "0" * 64)


async def test_certificate_from_a_foreign_ca_cannot_connect(loopback):
    key = identity.new_key()
    foreign = CertificateAuthority.from_key(identity.new_key(), "kubernetes")
    certificate = foreign.sign(identity.new_csr(key, "admin"), "admin", (identity.OPERATORS,))
    async with loopback.control(Identity(key, certificate, loopback.operator.ca)) as stub:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await stub.GetOverview(control_pb2.GetOverviewRequest(), timeout=3)
    assert caught.value.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)


def test_invalid_token_is_refused_with_a_hint(cluster):
    records = cluster.coordinator.records
    expired, used_up = token(cluster), token(cluster)
    records.put_token(msgspec.structs.replace(records.token(expired[:6]), expires=cluster.now - 1))
    records.put_token(msgspec.structs.replace(records.token(used_up[:6]), uses_left=0))
    for invalid, kind, words in (
        ("nonsense", InvalidInput, "malformed"),
        ("aaaaaa.bbbbbbbbbbbbbbbb", Refused, "invalid"),
        (expired, Refused, "this token expired at "),
        (used_up, Refused, "no uses left"),
    ):
        with pytest.raises(kind, match=words) as caught:
            enrol(cluster, machine("w3"), invalid)
        assert "`kfctl token create`" in caught.value.hint
    assert names(cluster) == MEMBERS


def test_token_role_must_match_the_cluster_file(cluster):
    cluster.coordinator.publisher.update_cluster(expected=(HostEntry("w3", "worker"),))
    with pytest.raises(KubefortError) as caught:
        enrol(cluster, machine("w3"), token(cluster, "control-plane"))
    assert all(fact in caught.value.message for fact in ("w3", "worker", "cluster.yaml", "control-plane"))
    assert "`kfctl token create --role worker`" in caught.value.hint


def test_dual_stack_cluster_requires_an_address_in_each_family(simulate):
    cluster = simulate(0, 0)
    settings = Cluster("v1.36.2", pod_subnets=("10.244.0.0/16", "fd00:1::/56"), vip=VirtualIP("fd00::99"))
    cluster.coordinator.records.put_cluster(msgspec.structs.replace(CLUSTER, cluster=settings))
    own_token = token(cluster)
    with pytest.raises(Refused, match="w1 has no IPv6 address") as caught:
        enrol(cluster, machine("w1", addresses=("192.0.2.9", "fd00::99")), own_token)
    assert "ip address add" in caught.value.hint
    enrol(cluster, machine("w1", addresses=("192.0.2.9", "fd00::99", "fd00::1")), own_token)
    assert cluster.coordinator.publisher.spec("w1").node.second_address == "fd00::1"


def test_only_one_of_two_concurrent_hosts_gets_a_name(cluster):
    answers = enrol_together(cluster, [machine("w3"), machine("w3")], token(cluster, uses=2))
    (admitted,) = (answer for answer in answers if not isinstance(answer, Exception))
    record = cluster.coordinator.records.require_host("w3")
    assert record.key_hashes == (identity.certificate_hash(admitted.certificate),)


def test_single_use_token_admits_one_of_several_concurrent_hosts(cluster):
    answers = enrol_together(cluster, [machine(f"w{number}", number) for number in range(4, 8)], token(cluster))
    refusals = [answer.details() for answer in answers if isinstance(answer, grpc.aio.AioRpcError)]
    assert ["no uses left" in refusal for refusal in refusals] == [True] * 3
    assert len(names(cluster)) == len(MEMBERS) + 1


def test_token_is_used_up_by_the_first_host(cluster):
    single = token(cluster)
    join = cluster.operation(enrol(cluster, machine("w3"), single).operation_id)
    assert (join.kind, join.requested_by) == ("join", "host/w3")
    with pytest.raises(Refused, match="no uses left"):
        enrol(cluster, machine("w4", 10), single)
    assert names(cluster) == [*MEMBERS, "w3"]


def test_invalid_host_is_refused_without_using_up_the_token(cluster):
    single = token(cluster)
    for host, words in (
        (machine("Big"), "node name"),
        (machine("w3", time=cluster.now + 40), r"\d\d s ahead"),
        (machine("w3", time=cluster.now - 31536000), "behind"),
        (machine("w3", machine_id="machine-2"), "same machine-id as w1"),
        (machine("w1"), "another host named w1"),
        (machine("w3", address="192.0.2.2"), "address 192.0.2.2 .* w1"),
    ):
        with pytest.raises(KubefortError, match=words):
            enrol(cluster, host, single)
        assert cluster.coordinator.records.token(single[:6]).uses_left == 1


def test_enrolling_again_replaces_the_client_certificate(cluster):
    host = machine("w3")
    enrol(cluster, host, token(cluster))
    old = host.certificate
    enrol(cluster, host, token(cluster, host="w3"))
    cluster.call("RenewIdentity", host, csr=identity.new_csr(host.key, "root@anything"))
    host.certificate = old
    with pytest.raises(Refused, match="replaced or revoked"):
        cluster.call("FetchSecret", host, name="pki/ca.crt")


def test_agents_and_operators_cannot_call_each_others_rpcs(cluster):
    with pytest.raises(Refused, match="may not call GetOverview"):
        cluster.call("GetOverview", cluster.host("w1"))
    with pytest.raises(Refused, match="may not call FetchSecret"):
        cluster.call("FetchSecret", name="pki/ca.key")


def test_revoking_an_operator_also_revokes_renewed_certificates(simulate):
    cluster = simulate(0, 0)
    admin = credentials.read(cluster.admin_config).identity
    renewed = cluster.call("RenewIdentity", csr=identity.new_csr(admin.key, "root@anything")).certificate
    assert Identity("", renewed, "").common_name == "admin"
    listed = cluster.call("ListOperators").operators
    assert [(operator.name, operator.keys, operator.caller) for operator in listed] == [("admin", 1, True)]
    with pytest.raises(KubefortError, match="operator missing not found"):
        cluster.call("RevokeOperator", name="missing")

    async def revoke_while_watching():
        stub = ControlServiceStub(cluster.simulation.channel(renewed, [ADDRESS]))
        watching = stub.WatchEvents(control_pb2.WatchEventsRequest(follow=True))
        cluster.coordinator.events.record("", "Seen", "by an operator")
        assert b"Seen" in (await anext(watching)).event
        await stub.RevokeOperator(control_pb2.RevokeOperatorRequest(name="admin", force=True))
        with pytest.raises(grpc.aio.AioRpcError, match="unknown"):
            await anext(watching)

    cluster.do(revoke_while_watching)
    with pytest.raises(Refused) as caught:
        cluster.call("ListOperators")
    assert "kfctl init" in caught.value.hint


def test_worker_gets_only_its_own_certificate_and_no_keys(cluster):
    joining, worker = machine("w3"), cluster.host("w1")
    enrol(cluster, joining, token(cluster))
    csr = identity.new_csr(identity.new_key(), "system:admin")
    with pytest.raises(Refused, match="has not joined"):
        cluster.call("SignCertificate", joining, name="kubelet", csr=csr)
    signed = cluster.call("SignCertificate", worker, name="kubelet", csr=csr)
    assert Identity("", signed.certificate, "").common_name == "system:node:w1"
    for name in ("pki/ca.key", "pki/sa.key", "vip-key-1"):
        with pytest.raises(Refused, match="may not fetch"):
            cluster.call("FetchSecret", worker, name=name)
    with pytest.raises(Refused, match="no certificate named"):
        cluster.call("SignCertificate", worker, name="admin.conf", csr=csr)


def test_an_agent_gets_its_spec_and_every_later_one(cluster):
    host = cluster.join("w3")
    cluster.finish("join")
    cluster.coordinator.publisher.update_host("w3", labels={"a": "b"})
    cluster.wait()
    assert host.specs[-1].node.labels == {"a": "b"}
    generations = [spec.generation for spec in host.specs]
    assert generations == sorted(set(generations))
    assert not_converged(cluster.coordinator, "w3") is None


def test_retry_after_a_lost_response_reuses_the_token(cluster):
    host, single = machine("w3"), token(cluster)
    first = enrol(cluster, host, single)
    assert enrol(cluster, host, single, key=host.key).operation_id == first.operation_id != ""


def test_every_host_of_a_token_gets_its_labels_and_taints(cluster):
    tokens, taints = cluster.coordinator.tokens, (Taint("dedicated", "NoSchedule", "batch"),)
    shared = tokens.create("worker", uses=2, labels={"pool": "batch"}, taints=taints)
    for host in (machine("w3", 9), machine("w4", 10)):
        enrol(cluster, host, shared)
        record = cluster.coordinator.records.require_host(host.name)
        assert (record.labels, record.taints) == ({"pool": "batch"}, taints)
    with pytest.raises(InvalidInput):
        tokens.create("worker", labels={"not a key": ""})
