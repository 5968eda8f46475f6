"""Hosts that are reset, go offline, or return without their data."""

import asyncio
import time
from collections.abc import AsyncIterator
from unittest import mock

import grpc.aio
import msgspec
import pytest
from kubefort.model import document
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Condition
from kubefort.model.operations.operation import ResetArguments
from kubefort.model.settings.cluster import HostEntry
from kubefort.pki import identity
from kubefort.v1 import fleet_pb2
from kubefort_coordinator.core.api.authorization import CALLER, Caller
from kubefort_coordinator.core.api.fleet import Fleet
from kubefort_coordinator.core.api.transport.metering import CONNECTION

from tests.support.coordinator.running import ENTRIES, Running, arguments, events


async def test_reset_removes_a_host_and_revokes_its_certificate(running: Running) -> None:
    await running.bootstrap()
    world = running.world
    running.fakes.etcd.sick.add("https://192.0.2.2:2379")
    refused = await running.end((await running.start("reset", ResetArguments("cp-3"))).id)
    assert refused.status == "failed"
    assert "only 1 of 2 etcd members would be healthy" in refused.error
    assert "kfctl doctor" in refused.hint
    running.fakes.etcd.sick.clear()
    refused = await running.end((await running.start("reset", ResetArguments("cp-3"))).id)
    assert "2 members, with no fault tolerance" in refused.error
    assert "kfctl node remove cp-3 --force --no-drain" in refused.hint
    state = await running.start("reset", ResetArguments("cp-3", force=True))
    assert (state.id, refused.id) == ("reset-3", "reset-2")
    assert (await running.end(state.id)).status == "succeeded"
    assert running.fakes.etcd.log[-1] == "remove https://192.0.2.3:2380"
    assert running.fakes.kubernetes.deleted == ["cp-3"]
    host = world.hosts[2]
    assert host.specs[-1].stage == "absent"
    async with host.stub() as stub:
        with pytest.raises(grpc.aio.AioRpcError, match="unknown"):
            await stub.FetchSecret(fleet_pb2.FetchSecretRequest(name="pki/ca.crt"))
    assert {peer.name for peer in world.coordinator.publisher.spec("cp-1").peers} == {"cp-2"}
    await world.hosts[2].enrol(await world.token("control-plane"))
    join = world.coordinator.records.operation_of("cp-3")
    assert join is not None
    assert (await running.end(join.state.id)).status == "succeeded"


async def test_resetting_the_last_host_allows_a_new_cluster(running: Running) -> None:
    hosts = (HostEntry("cp-1", "control-plane"),)
    await running.bootstrap(hosts)
    coordinator = running.world.coordinator
    old = coordinator.pki.cluster_ca("kubernetes").certificate
    assert (await running.end((await running.start("reset", ResetArguments("cp-1"))).id)).status == "succeeded"
    assert coordinator.records.cluster() is None
    assert (running.world.directory / "state/retired-1/cluster/ca.crt").read_text() == old
    running.fakes.etcd.members_.clear()
    state = await running.start("bootstrap", arguments(hosts))
    await running.world.hosts[0].enrol(await running.world.token("control-plane"))
    assert (await running.end(state.id)).status == "succeeded"
    assert coordinator.pki.cluster_ca("kubernetes").certificate != old


async def test_invalid_cluster_settings_are_refused(running: Running) -> None:
    for wrong, words in (
        ({"service_subnets": ("10.244.0.0/20",)}, "overlap"),
        ({"kubernetes_version": "v1.35.6"}, "no bundle for v1.35.6"),
    ):
        with pytest.raises(grpc.aio.AioRpcError, match=words):
            await running.start("bootstrap", arguments(ENTRIES, **wrong))
    assert running.world.coordinator.records.operations() == []


async def test_resetting_the_endpoint_host_is_refused(running: Running) -> None:
    await running.bootstrap(ENTRIES[:2])
    with pytest.raises(grpc.aio.AioRpcError, match=r"192\.0\.2\.1.*endpoint"):
        await running.start("reset", ResetArguments("cp-1"))


async def test_host_that_lost_its_data_replaces_its_old_etcd_member(running: Running) -> None:
    await running.bootstrap()
    world, etcd = running.world, running.fakes.etcd
    host, generation = world.hosts[2], world.coordinator.publisher.spec("cp-3").generation
    etcd.sick.add("https://192.0.2.3:2379")
    etcd.log.clear()
    answer = await host.enrol(await world.token("control-plane", host="cp-3"), bare=True)
    assert (await running.end(answer.operation_id)).status == "succeeded"
    assert etcd.log == [f"{what} https://192.0.2.3:2380" for what in ("remove", "add", "promote")]
    spec = world.coordinator.publisher.spec("cp-3")
    assert (spec.stage, spec.generation > generation) == ("node", True)
    assert spec.etcd is not None
    assert spec.etcd.initial_cluster_state == "existing"
    assert {each.host for each in await events(running) if each.reason == "HostLost"} == {"cp-3"}


async def test_stale_member_is_kept_if_etcd_has_no_quorum(running: Running) -> None:
    await running.bootstrap()
    for address in ("192.0.2.2", "192.0.2.3"):
        running.fakes.etcd.sick.add(f"https://{address}:2379")
    running.fakes.etcd.log.clear()
    answer = await running.world.hosts[2].enrol(await running.world.token("control-plane", host="cp-3"), bare=True)
    ended = await running.end(answer.operation_id)
    assert ended.status == "failed"
    assert "stale etcd member" in ended.error
    assert "etcd has no quorum: 1 of 3" in ended.error
    assert running.fakes.etcd.log == []


async def test_host_that_lost_only_its_client_certificate_does_not_rejoin(running: Running) -> None:
    await running.bootstrap()
    running.fakes.etcd.log.clear()
    answer = await running.world.hosts[2].enrol(await running.world.token("control-plane", host="cp-3"))
    assert answer.operation_id == ""
    assert running.world.coordinator.publisher.spec("cp-3").stage == "node"


async def test_host_that_was_reset_while_offline_gets_a_newer_generation(running: Running) -> None:
    await running.bootstrap(ENTRIES[:1])
    host = running.world.host("w-1")
    await host.enrol(await running.world.token("worker"))
    async with host.stub() as stub:
        call = stub.Connect()
        hello = fleet_pb2.Hello(protocol=1, time=time.time(), generation=57)  # from before the reset
        await call.write(fleet_pb2.ConnectRequest(hello=hello))
        assert (await call.read()).routes
        answer = await call.read()
        call.cancel()
    spec = document.decode(answer.spec, NodeSpec, "spec")
    assert (spec.stage, spec.generation) == ("enrolled", 58)


async def test_join_is_refused_if_the_only_etcd_data_is_lost(running: Running) -> None:
    await running.bootstrap((HostEntry("cp-1", "control-plane"),))
    token = await running.world.token("control-plane", host="cp-1")
    with pytest.raises(grpc.aio.AioRpcError, match="kfctl node remove cp-1 --force --no-drain"):
        await running.world.hosts[0].enrol(token, bare=True)
    record = running.world.coordinator.records.token(token[:6])
    assert record is not None
    assert record.uses_left == 1


async def test_reset_that_removes_fault_tolerance_is_refused_up_front(running: Running) -> None:
    await running.bootstrap()
    host, coordinator = running.world.hosts[2], running.world.coordinator
    status = coordinator.sessions.session("cp-3").status
    assert status is not None
    coordinator.sessions.status("cp-3", msgspec.structs.replace(status, conditions=(Condition("etcd", True),)))
    with pytest.raises(grpc.aio.AioRpcError, match="kfctl node remove cp-3 --force --no-drain"):
        await running.start("reset", ResetArguments("cp-3"), dry_run=True)
    assert [each.state.kind for each in coordinator.records.operations()] == ["bootstrap"]
    assert host.specs[-1].stage == "node"


async def test_reset_waits_for_an_offline_host_unless_forced(running: Running) -> None:
    await running.bootstrap()
    task = running.world.hosts[3].task
    assert task is not None
    task.cancel()
    runner = running.world.server.runner
    id = (await running.start("reset", ResetArguments("w-1"))).id
    await running.world.until(lambda: "kfctl node remove --force --no-drain" in runner.state(id).phases[1].waiting_for)
    forced = await running.end((await running.start("reset", ResetArguments("w-1", force=True))).id)
    assert forced.status == "succeeded"
    assert runner.state(id).status == "aborted"
    assert running.fakes.kubernetes.deleted == ["w-1"]


async def test_stream_cancelled_during_cleanup_releases_its_connection(running: Running) -> None:
    await running.bootstrap(ENTRIES[:1])
    world, (host,) = running.world, running.world.hosts
    assert host.identity is not None
    CALLER.set(Caller(identity.AGENTS, "cp-1", "", identity.certificate_hash(host.identity.certificate)))
    CONNECTION.set(mock.Mock(closed=False))
    session = world.coordinator.sessions.session("cp-1")
    before = session.connections

    async def messages() -> AsyncIterator[fleet_pb2.ConnectRequest]:
        yield fleet_pb2.ConnectRequest(hello=fleet_pb2.Hello(protocol=1, time=time.time()))
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.1)

    async def talk() -> None:
        async for _ in Fleet(world.coordinator, world.server.runner).Connect(messages(), None):
            pass

    stream = asyncio.create_task(talk())
    await world.until(lambda: session.connections == before + 1)
    for _ in range(2):
        await asyncio.sleep(0.02)
        stream.cancel()
    await asyncio.wait({stream})
    assert session.connections == before
