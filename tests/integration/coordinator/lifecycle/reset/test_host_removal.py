"""Hosts that are reset, go offline, or return without their data."""

import asyncio
import time
from unittest import mock

import pytest
from kubefort.errors import KubefortError, Refused
from kubefort.model.operations.operation import ResetArguments
from kubefort.pki import identity
from kubefort.v1 import fleet_pb2
from kubefort_coordinator.core.api.authorization import CALLER, Caller
from kubefort_coordinator.core.api.fleet import Fleet
from kubefort_coordinator.core.api.transport.metering import CONNECTION
from msgspec.structs import replace

from tests.explore.rollouts import (
    bootstrap,
    wait_for,
)
from tests.explore.templates import bootstrap_arguments, entries


def reinstall(cluster, name):
    """Replace a control-plane host with an empty machine of the same name and address, and enrol that."""
    old = cluster.host(name)
    cluster.power_off(name, cleanly=True)
    cluster.hosts.remove(old)
    cluster.simulation.tap.before["Enrol"] = lambda request: setattr(request, "bare", True)
    return cluster.join(name, token=token_for(cluster, name), address=old.address)


def token_for(cluster, name):
    return cluster.call("CreateToken", role="control-plane", uses=1, host=name).token


def test_reset_removes_a_host_and_revokes_its_certificate(simulate):
    cluster = simulate(3, 0)
    cluster.host("cp2").member.errors = ("corrupt",)
    for host in cluster.hosts:  # only etcd itself tells about its members
        host.edit_status = lambda _, status: replace(status, conditions=())
    refused = cluster.run("reset", ResetArguments("cp3"))
    assert refused.status == "failed"
    assert "only 1 of 2 etcd members would be healthy" in refused.error
    assert "kfctl doctor" in refused.hint
    cluster.host("cp2").member.errors = ()
    refused = cluster.run("reset", ResetArguments("cp3"))
    assert "2 members, with no fault tolerance" in refused.error
    assert "kfctl node remove cp3 --force --no-drain" in refused.hint

    state = cluster.run("reset", ResetArguments("cp3", force=True))
    assert (state.id, refused.id, state.status) == ("reset-3", "reset-2", "succeeded")
    assert cluster.etcd.log[-1] == "remove cp3"
    assert [node["metadata"]["name"] for node in cluster.api.all("nodes")] == ["cp1", "cp2"]
    host = cluster.host("cp3")
    assert host.spec.stage == "absent"
    with pytest.raises(Refused, match="unknown"):
        cluster.call("FetchSecret", host, name="pki/ca.crt")
    assert {peer.name for peer in cluster.host("cp1").spec.peers} == {"cp2"}
    cluster.join("cp3", "control-plane")
    assert cluster.finish("join").status == "succeeded"


def test_resetting_the_last_host_allows_a_new_cluster(simulate):
    cluster = simulate(1, 0)
    coordinator = cluster.coordinator
    old = coordinator.pki.cluster_ca("kubernetes").certificate
    assert cluster.run("reset", ResetArguments("cp1")).status == "succeeded"
    assert coordinator.records.cluster() is None
    assert (coordinator.directory / "retired-1/cluster/ca.crt").read_text() == old
    assert bootstrap(cluster, entries(1, 0)).status == "succeeded"
    assert coordinator.pki.cluster_ca("kubernetes").certificate != old


def test_invalid_cluster_settings_are_refused(simulate):
    cluster = simulate(0, 0)
    for wrong, words in (
        ({"service_subnets": ("10.244.0.0/20",)}, "overlap"),
        ({"kubernetes_version": "v1.35.5"}, "no bundle for v1.35.5"),
    ):
        with pytest.raises(KubefortError, match=words):
            cluster.start("bootstrap", bootstrap_arguments(entries(3, 1), **wrong))
    assert cluster.operations == []


def test_resetting_the_endpoint_host_is_refused(simulate):
    with pytest.raises(Refused, match=r"192\.0\.2\.1.*endpoint"):
        simulate(4, 0, vip=None).start("reset", ResetArguments("cp1"))


def test_host_that_lost_its_data_replaces_its_old_etcd_member(simulate):
    cluster = simulate(3, 0)
    generation = cluster.host("cp3").spec.generation
    host = reinstall(cluster, "cp3")
    assert cluster.finish("join").status == "succeeded"
    assert cluster.etcd.log == ["remove cp3", "add https://192.0.2.3:2380", "promote cp3"]
    assert (host.spec.stage, host.spec.etcd.initial_cluster_state) == ("node", "existing")
    assert host.spec.generation > generation
    assert {each.host for each in cluster.events() if each.reason == "HostLost"} == {"cp3"}


def test_stale_member_is_kept_if_etcd_has_no_quorum(simulate):
    cluster = simulate(3, 0)
    cluster.host("cp2").member.errors = ("corrupt",)
    reinstall(cluster, "cp3")
    ended = cluster.finish("join")
    assert ended.status == "failed"
    assert "stale etcd member" in ended.error
    assert "etcd has no quorum: 1 of 3" in ended.error
    assert cluster.etcd.log == []


def test_host_that_lost_only_its_client_certificate_does_not_rejoin(simulate):
    cluster = simulate(3, 0)
    cluster.stop_agent("cp3")
    assert cluster.simulation.enrol(cluster.host("cp3"), token_for(cluster, "cp3")).operation_id == ""
    assert cluster.coordinator.publisher.spec("cp3").stage == "node"


def test_host_that_was_reset_while_offline_gets_a_newer_generation(cluster):
    before_the_reset = replace(cluster.host("w1").spec, generation=57, stage="absent")
    host = cluster.join("w3", spec=before_the_reset, is_stuck=True)
    assert (host.specs[0].stage, host.specs[0].generation) == ("enrolled", 58)


def test_join_is_refused_if_the_only_etcd_data_is_lost(simulate):
    cluster = simulate(1, 0)
    with pytest.raises(Refused, match="kfctl node remove cp1 --force --no-drain"):
        reinstall(cluster, "cp1")
    assert [token.uses_left for token in cluster.coordinator.records.tokens() if token.host == "cp1"] == [1]


def test_reset_that_removes_fault_tolerance_is_refused_up_front(simulate):
    cluster = simulate(3, 0)
    with pytest.raises(Refused, match="kfctl node remove cp3 --force --no-drain"):
        cluster.start("reset", ResetArguments("cp3"), dry_run=True)
    assert [each.kind for each in cluster.operations] == ["bootstrap"]
    assert cluster.host("cp3").spec.stage == "node"


def test_reset_waits_for_an_offline_host_unless_forced(cluster):
    cluster.stop_agent("w1")
    id = cluster.start("reset", ResetArguments("w1")).id
    wait_for(cluster, "kfctl node remove --force --no-drain")
    assert cluster.operation().phases[1].waiting_for
    assert cluster.run("reset", ResetArguments("w1", force=True)).status == "succeeded"
    assert cluster.operation(id).status == "aborted"
    assert [write.name for write in cluster.writes if str(write).startswith("DELETE nodes")] == ["w1"]


def test_stream_cancelled_during_cleanup_releases_its_connection(cluster):
    async def messages():
        yield fleet_pb2.ConnectRequest(hello=fleet_pb2.Hello(protocol=1, time=time.time()))
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.1)

    async def talk():
        CALLER.set(Caller(identity.AGENTS, "w1", "", identity.certificate_hash(cluster.host("w1").certificate)))
        CONNECTION.set(mock.Mock(closed=False))
        async for _ in Fleet(cluster.coordinator, cluster.runner).Connect(messages(), None):
            pass

    async def cancel_twice():
        stream = asyncio.create_task(talk())
        await asyncio.sleep(0.02)
        assert session.connections == 1
        for _ in range(2):
            await asyncio.sleep(0.02)
            stream.cancel()
        await asyncio.wait({stream})

    cluster.stop_agent("w1")
    session = cluster.coordinator.sessions.session("w1")
    cluster.do(cancel_twice)
    assert session.connections == 0
