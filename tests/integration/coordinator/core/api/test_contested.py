"""Two live users of a host's key are an error, and one agent that comes back is not."""

import contextlib
import time

import grpc.aio
import pytest
from kubefort.errors import InvalidInput
from kubefort.model.hosts.status import NodeStatus
from kubefort.model.operations.operation import RestartArguments
from kubefort.pki import identity
from kubefort.v1 import fleet_pb2 as wire
from kubefort_coordinator.core.agents.pacing import silence_limit
from kubefort_coordinator.core.api import contested
from kubefort_coordinator.core.api.transport.limits import Limits
from kubefort_coordinator.core.state.records.documents import FleetCARecord

from tests.explore.callers import Stream, copy_of, enrol, overview, start_agent, token
from tests.support.coordinator.loopback import LONG
from tests.support.coordinator.records import node

DEAD_S = silence_limit(0.0) + contested.MARGIN_S
"""A connection that is still open after this long is alive."""


def is_contested(served, name="w1"):
    return bool(served.coordinator.records.require_host(name).contested)


def renew(cluster, host):
    """Return a new key and its certificate."""
    key = identity.new_key()
    return key, cluster.call("RenewIdentity", host, csr=identity.new_csr(key, "")).certificate


def begin_rotation(cluster):
    keys = frozenset(cluster.coordinator.records.require_host("w1").key_hashes)
    cluster.coordinator.records.put_fleet_ca(FleetCARecord(old_keys=keys))


def test_second_agent_is_an_error_until_the_host_is_revoked(cluster):
    host = cluster.host("w1")
    start_agent(cluster, copy_of(cluster, host))
    assert is_contested(cluster)
    cluster.start("restart", RestartArguments("kubelet", hosts=("w1",)))
    cluster.wait(30)
    restart = cluster.operation("restart")
    assert restart.status == "running", "the restart ended on the word of the thief"
    assert any("kfctl node revoke w1" in phase.waiting_for for phase in restart.phases)

    cluster.crash_coordinator()
    (finding,) = (finding for finding in overview(cluster).findings if finding.host == "w1")
    assert (finding.reason, finding.severity) == ("IdentityContested", "error")
    assert (finding.fixes[0].arguments, finding.fixes[0].destructive) == (("kfctl", "node", "revoke", "w1"), True)

    cluster.call("RevokeHost", name="w1")
    enrol(cluster, host, token(cluster, host="w1"))
    cluster.wait(2 * DEAD_S)
    assert cluster.coordinator.sessions.session("w1").status is not None
    assert not is_contested(cluster)  # although the thief still tries


def test_silent_thief_is_noticed(cluster):
    cluster.exact = True
    cluster.stop_agent("w1")
    Stream(cluster, cluster.host("w1"))
    cluster.start_agent("w1")
    cluster.wait(DEAD_S - 1)
    assert not is_contested(cluster)
    cluster.wait(2)
    assert is_contested(cluster)


@contextlib.asynccontextmanager
async def silent(host, streams=1):
    """Open streams on one connection that answer nothing. Yield the first message of the last one."""
    async with host.stub() as stub:
        calls = [stub.Connect(timeout=LONG) for _ in range(streams)]
        for call in calls:
            await call.write(wire.ConnectRequest(hello=wire.Hello(protocol=1, time=time.time())))
            first = await call.read()
        yield first


async def test_thief_who_fills_the_hosts_quota_of_streams_is_noticed(loopback):
    host = await node(loopback)
    async with silent(host, contested.MAX_STREAMS):
        assert not is_contested(loopback, host.name)
        async with silent(host) as first:
            assert first.routes, "the newcomer may be the real agent, so it is served"
            assert is_contested(loopback, host.name)


async def test_thief_who_fills_the_hosts_quota_of_connections_is_noticed(loopback):
    host = await node(loopback)
    async with contextlib.AsyncExitStack() as stack:
        await stack.enter_async_context(silent(host))
        for _ in range(Limits().host.connections - 1):
            stub = await stack.enter_async_context(host.stub())
            await stub.ReportHealth(wire.ReportHealthRequest(started=True))
        assert not is_contested(loopback, host.name)
        hello = wire.ConnectRequest(hello=wire.Hello(protocol=1, time=time.time()))
        async with host.stub() as stub:
            with pytest.raises(grpc.aio.AioRpcError):
                await stub.Connect(iter([hello]), timeout=LONG).read()
        assert is_contested(loopback, host.name)


def test_new_key_outside_a_rotation_is_refused(cluster):
    keys = cluster.coordinator.records.require_host("w1").key_hashes
    with pytest.raises(InvalidInput):
        renew(cluster, cluster.host("w1"))
    assert cluster.coordinator.records.require_host("w1").key_hashes == keys
    assert is_contested(cluster)


@pytest.mark.parametrize("agent_renewed", [False, True])
async def test_thief_who_renews_during_a_rotation_is_noticed(loopback, agent_renewed):
    """The transport notices this, because the authorization refuses the agent's key."""
    host = await node(loopback)
    original, records = host.identity, loopback.coordinator.records
    records.put_fleet_ca(FleetCARecord(old_keys=frozenset(records.require_host(host.name).key_hashes)))

    async def renewed():
        key = identity.new_key()
        async with host.stub() as stub:
            answer = await stub.RenewIdentity(wire.RenewIdentityRequest(csr=identity.new_csr(key, "")), timeout=LONG)
        return identity.Identity(key, answer.certificate, original.ca)

    agents_identity = await renewed() if agent_renewed else original
    host.identity = await renewed()
    async with silent(host):
        assert not is_contested(loopback, host.name)
        host.identity = agents_identity
        hello = wire.ConnectRequest(hello=wire.Hello(protocol=1, time=time.time()))
        async with host.stub() as stub:
            with pytest.raises(grpc.aio.AioRpcError):
                await stub.Connect(iter([hello]), timeout=LONG).read()
        assert is_contested(loopback, host.name)


def test_crashes_during_a_renewal_are_no_alarm(cluster):
    host = cluster.host("w1")
    cluster.stop_agent("w1")
    begin_rotation(cluster)
    for _ in range(2):
        renew(cluster, host)  # the agent dies before it has saved the key
    Stream(cluster, host)  # and loses power after it has saved the third
    host.key, host.certificate = renew(cluster, host)
    reports = cluster.coordinator.sessions.session("w1").reports
    cluster.start_agent("w1")
    cluster.wait(2 * DEAD_S)
    assert cluster.coordinator.sessions.session("w1").reports > reports
    assert not is_contested(cluster)


def test_dead_stream_only_delays_the_status_of_the_new_one(cluster):
    host, session = cluster.host("w1"), cluster.coordinator.sessions.session("w1")
    cluster.stop_agent("w1")
    old = Stream(cluster, host)
    reports = session.reports
    cluster.start_agent("w1")
    old.send(status=NodeStatus(1, True, host.facts, version="late"))  # it was still in the network
    assert (session.connections, session.reports) == (2, reports)
    old.close()
    assert session.reports == reports + 1
    assert session.status.version != "late"
    assert not is_contested(cluster)
