"""Test how hosts continue with a coordinator that was restored from a backup."""

import asyncio

import grpc.aio
import pytest
from kfctl.api import credentials
from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model import document
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.operations.etcd_operation import SnapshotArguments
from kubefort.model.operations.operation import ConfirmRestoreArguments, ForceSyncArguments
from kubefort.model.settings.cluster import Proxy
from kubefort.pki import identity
from kubefort.v1 import fleet_pb2
from kubefort.v1.fleet_pb2_grpc import FleetServiceStub
from kubefort_coordinator.core.api.authorization import Caller, authorise, awaits_confirmation
from kubefort_coordinator.core.pki import operators
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings
from kubefort_coordinator.lifecycle.backups.backup import take_over
from kubefort_coordinator.lifecycle.backups.records import LEFT_OUT
from kubefort_coordinator.lifecycle.hosts.host_health import not_converged
from msgspec.structs import replace

from tests.explore import callers
from tests.explore.restores import back_up, confirm, coordinator_stopped, lose_and_restore
from tests.explore.simulation import ADDRESS


def test_hosts_follow_restored_coordinator_and_keep_newer_state(simulate):
    cluster = simulate(3, 2)
    planes, worker = cluster.hosts[:3], cluster.host("w1")
    back_up(cluster)
    assert cluster.run("etcd-snapshot", SnapshotArguments("later")).error == ""
    restarts = {"etcd": "2026-01-31T12:00:00Z"}
    cluster.coordinator.publisher.update_host("w1", ignored_checks=("Mem",))
    cluster.coordinator.publisher.update_host("cp1", restarts=restarts)
    cluster.wait(10)
    (copy,) = planes[0].spec.snapshots

    lose_and_restore(cluster)
    assert all(host.spec.term > 0 for host in planes)
    assert [not_converged(cluster.coordinator, host.name) for host in planes] == [None] * 3
    assert [host.spec.snapshots for host in planes] == [(copy,)] * 3
    assert planes[0].spec.restarts == restarts, "otherwise all etcd members would restart at once"

    assert cluster.coordinator.terms.diverged_fields("w1") == ["ignored_checks"]
    assert worker.spec.ignored_checks == ("Mem",)
    assert any("kfctl restore --sync w1" in event.message for event in cluster.events())
    with pytest.raises(Refused, match="kfctl restore"):
        cluster.start("force-sync", ForceSyncArguments("w1"))
    confirm(cluster)
    (warning,) = cluster.start("force-sync", ForceSyncArguments("w1"), dry_run=True).warnings
    assert "ignored_checks" in warning
    assert cluster.run("force-sync", ForceSyncArguments("w1")).error == ""
    assert worker.spec.ignored_checks == ()


def test_restore_deletes_tokens_lists_access_and_starts_nothing_until_confirmed(cluster):
    def reasons():
        return [finding.reason for finding in callers.overview(cluster).findings]

    cluster.call("CreateToken", role="worker", uses=1)
    cluster.add_operator("mallory", "admin")
    back_up(cluster)
    cluster.coordinator.records.delete_operator("mallory")
    lose_and_restore(cluster)
    assert cluster.coordinator.records.tokens() == []
    cluster.start_controller("scheduler")
    cluster.wait(3600)
    assert (cluster.operation().kind, "RestoreNotConfirmed" in reasons()) == ("bootstrap", True)
    listed = " ".join(cluster.start("confirm-restore", ConfirmRestoreArguments(), dry_run=True).warnings)
    assert all(name in listed for name in ("mallory (admin)", "cp1", "w1"))

    assert confirm(cluster).error == ""
    cluster.wait(60)
    assert (cluster.operation().kind, "RestoreNotConfirmed" in reasons()) == ("etcd-snapshot", False)
    assert confirm(cluster).id == "", "nothing is left to change"


def test_only_the_local_root_acts_until_the_restore_is_confirmed(cluster):
    mallory, former_root = cluster.add_operator("mallory", "admin"), cluster.add_operator("root@lost", "admin")
    operators.add_local_admin(cluster.coordinator.records, "root@lost", credentials.read(former_root).identity.key_hash)
    back_up(cluster)
    cluster.stop_agent("w1")
    lose_and_restore(cluster)
    for who in (mallory, former_root):
        with pytest.raises(Refused):
            cluster.call("CreateToken", who, role="control-plane")
        with pytest.raises(Refused):
            cluster.call("StartOperation", who, kind="confirm-restore", arguments=b"{}")
        assert cluster.call("GetOverview", who).overview
    assert confirm(cluster).error == ""
    assert cluster.call("CreateToken", mallory, role="control-plane").token
    assert [host.name for host in cluster.coordinator.records.hosts() if LEFT_OUT.of(host)] == ["w1"]


def test_only_the_restoring_host_gets_secrets_until_the_restore_is_confirmed(simulate):
    def is_served(host, rpc, **fields):
        try:
            cluster.call(rpc, host, **fields)
        except KubefortError:
            return False
        return True

    def served(name):
        host = cluster.host(name)
        csr = identity.new_csr(host.key, name)
        return [
            is_served(host, "FetchSecret", name="pki/ca.key"),
            is_served(host, "SignCertificate", name="apiserver", csr=csr),
            is_served(host, "RenewIdentity", csr=csr),
            is_served(host, "FetchArtifact", sha256=host.spec.artifacts[0].sha256),
        ]

    cluster = simulate(3, 2)
    mallory = credentials.read(cluster.add_operator("mallory", "admin")).identity
    back_up(cluster)
    cluster.stop_agent("cp3")
    cluster.coordinator.publisher.update_host("cp3", key_hashes=())
    lose_and_restore(cluster)
    records = cluster.coordinator.records
    records.put_settings(CoordinatorSettings(cluster.host("cp2").address))
    assert [served(name) for name in ("cp2", "cp3")] == [[True] * 4, [False] * 4]
    assert awaits_confirmation(Caller(identity.AGENTS, "cp2", "192.0.2.77"), records), "its key, used elsewhere"
    with pytest.raises(Unavailable):
        authorise("/kubefort.v1.FleetService/RenewIdentity", mallory.certificate, "192.0.2.77", records)
    assert confirm(cluster).error == ""
    assert served("cp3") == [True] * 4


def test_a_spec_reveals_no_credential_until_the_restore_is_confirmed(cluster):
    back_up(cluster)
    lose_and_restore(cluster)
    host, coordinator = cluster.host("w1"), cluster.coordinator
    assert host.spec.term > 0
    proxy = Proxy(http_proxy="http://user:password@proxy.example:3128")
    coordinator.publisher.update_cluster(cluster=replace(coordinator.records.require_cluster().cluster, proxy=proxy))
    cluster.wait(60)
    assert host.spec.cluster.proxy is None
    assert confirm(cluster).error == ""
    assert host.spec.cluster.proxy == proxy


def test_offline_host_receives_changes_made_after_restore(cluster):
    cluster.stop_agent("w1")
    with coordinator_stopped(cluster) as state:
        take_over(state, ADDRESS)
    cluster.coordinator.publisher.update_host("w1", ignored_checks=("Mem",))
    cluster.start_agent("w1")
    assert cluster.host("w1").spec.ignored_checks == ("Mem",)


async def connect_with_undecodable_spec(cluster, answers, *, term, generation):
    """Connect as w1, and collect the coordinator's answers."""

    async def messages():
        spec = b'{"fieldOfANewerVersion": true}'
        hello = fleet_pb2.Hello(protocol=1, time=cluster.now, term=term, generation=generation, spec=spec)
        yield fleet_pb2.ConnectRequest(hello=hello)
        await asyncio.Event().wait()

    stub = FleetServiceStub(cluster.simulation.channel(cluster.host("w1").certificate, [ADDRESS]))
    async for answer in stub.Connect(messages()):
        answers.append(answer)


def test_superseded_coordinator_is_fenced_even_if_it_cannot_decode_the_spec(cluster):
    answers = []
    cluster.stop_agent("w1")
    with pytest.raises(grpc.aio.AioRpcError, match="restored from a backup"):
        cluster.do(connect_with_undecodable_spec(cluster, answers, term=1, generation=1))
    assert answers == []
    assert "CoordinatorReplaced" in [event.reason for event in cluster.events()]


def test_restored_coordinator_withholds_its_spec_if_it_cannot_decode_a_newer_one(cluster):
    answers = []
    cluster.stop_agent("w1")
    with coordinator_stopped(cluster) as state:
        take_over(state, ADDRESS)
    cluster.simulation.loop.create_task(connect_with_undecodable_spec(cluster, answers, term=0, generation=500))
    cluster.wait()
    assert (cluster.coordinator.terms.diverged_fields("w1"), answers) == (["spec"], [])
    cluster.start("force-sync", ForceSyncArguments("w1"))
    routes, spec = answers
    assert routes.routes
    assert document.decode(spec.spec, NodeSpec, "spec").generation == 501
