"""Many hosts join and download at once. The downloader is the agent's, and a slow reader has a real stream."""

import asyncio
import contextlib
import os
from hashlib import sha256
from types import SimpleNamespace

import msgspec
import pytest
from kubefort.model.hosts.spec import Artifact
from kubefort.system.retry import within
from kubefort.v1.fleet_pb2 import FetchArtifactRequest
from kubefort.v1.fleet_pb2_grpc import FleetServiceStub
from kubefort_agent.core.link.coordinator_client import CoordinatorClient
from kubefort_coordinator.core.artifacts import downloads
from kubefort_coordinator.lifecycle.join.hosts import PrepareHosts

from tests.explore.bundles import bundle
from tests.explore.callers import token
from tests.explore.simulation import ADDRESS
from tests.support.coordinator.loopback import LONG
from tests.support.coordinator.records import node


def add_artifact(served, size):
    content = os.urandom(size)
    served.coordinator.bundles.add(bundle(served.directory / "large", "v1.36.9", etcdutl=content))
    return Artifact("binary", "large", sha256(content).hexdigest(), size)


async def fetch(host, artifact):
    async with host.stub() as stub:
        client = CoordinatorClient(lambda: stub, host.loopback.directory / host.name)
        return await within(LONG, client.artifact(artifact))


@contextlib.asynccontextmanager
async def unread(host, artifact):
    """Start a download, and read only its first message."""
    async with host.stub() as stub:
        call = stub.FetchArtifact(FetchArtifactRequest(sha256=artifact.sha256))
        yield await within(LONG, call.read())
        call.cancel()


def unprepared(spec, status):
    return msgspec.structs.replace(status, converged=spec.stage == "enrolled")


async def test_no_more_hosts_are_served_than_there_are_slots(loopback, monkeypatch):
    monkeypatch.setattr(downloads, "TURN_S", LONG)
    queue = loopback.coordinator.downloads = downloads.DownloadQueue(slots=2)
    hosts = [await node(loopback, f"w{number}") for number in range(4)]
    artifact = add_artifact(loopback, 32 << 20)
    async with contextlib.AsyncExitStack() as stack:
        first = [await stack.enter_async_context(unread(host, artifact)) for host in hosts]
        assert [bool(message.chunk) for message in first] == [True, True, False, False]
    await loopback.until(lambda: (queue.sending, queue.waiting) == (0, 0))


async def test_host_that_does_not_read_cannot_keep_the_only_slot(loopback, monkeypatch):
    monkeypatch.setattr(downloads, "TURN_S", 0.1)
    loopback.coordinator.downloads = downloads.DownloadQueue(slots=1)
    hostile, *honest = [await node(loopback, f"w{number}") for number in range(3)]
    artifact = add_artifact(loopback, (32 << 20) + 1)
    async with unread(hostile, artifact):
        stored = await asyncio.gather(*(fetch(host, artifact) for host in honest))
    assert [path.stat().st_size for path in stored] == [artifact.size] * 2


def test_waiting_is_shown_and_trips_no_timeout(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(downloads, "TURN_S", 1e6)
    monkeypatch.setattr(PrepareHosts, "deadline", 100.0)  # simulated time is cheap only if timers may be late
    cluster.exact = True
    artifact = add_artifact(cluster, 1000)
    queue = cluster.coordinator.downloads = downloads.DownloadQueue(slots=1)
    host = cluster.join("w3", edit_status=unprepared)

    def open_download(request):
        """Give a simulated stream the methods of a gRPC call."""
        chunks = FleetServiceStub(cluster.simulation.channel(host.certificate, [ADDRESS])).FetchArtifact(request)
        return SimpleNamespace(read=lambda: anext(chunks, None), cancel=lambda: None)

    stub = SimpleNamespace(FetchArtifact=open_download)

    async def fetch_after_another_host():
        with queue.download("other", urgent=False) as other:
            queue.request(other)
            fetching = asyncio.create_task(CoordinatorClient(lambda: stub, tmp_path).artifact(artifact))
            await asyncio.sleep(2 * PrepareHosts.deadline)  # also longer than the agent waits for a chunk
            join = cluster.operation("join")
            assert (join.status, fetching.done(), queue.waiting) == ("running", False, 1)
            assert any(phase.queued for phase in join.phases[1:])
        return await fetching

    assert cluster.do(fetch_after_another_host).stat().st_size == artifact.size
    assert cluster.finish("join").status == "failed", "without a queue, the deadline applies again"


@pytest.mark.parametrize("count", [10, pytest.param(100, marks=pytest.mark.slow)])
def test_workers_with_one_token_join_side_by_side(cluster, count):
    shared = token(cluster, uses=count)
    hosts = [cluster.join(f"new{number}", token=shared, edit_status=unprepared) for number in range(count)]
    cluster.wait_until(lambda: all(host.spec.stage == "prepared" for host in hosts))
    joins = [state for state in cluster.operations if state.kind == "join"]
    assert [join.phases[1].status for join in joins] == ["running"] * count
    for host in hosts:
        host.edit_status = None
    assert {cluster.finish(join.id).status for join in joins} == {"succeeded"}
