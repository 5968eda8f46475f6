"""Many hosts join and download at once, with the agent's real downloader, real streams and a fake API server."""

import asyncio
import contextlib
import functools
import os
from collections.abc import AsyncIterator
from hashlib import sha256
from pathlib import Path
from typing import Any

import grpc.aio
import msgspec
import pytest
from kfctl.local import enrolment
from kubefort.model.hosts.spec import Artifact, NodeSpec
from kubefort.model.hosts.status import NodeStatus
from kubefort.model.settings.cluster import HostEntry
from kubefort.pki import identity
from kubefort.system.retry import within
from kubefort.v1.fleet_pb2 import FetchArtifactRequest
from kubefort_agent.core.link.coordinator_client import CoordinatorClient
from kubefort_coordinator.core.api import fleet
from kubefort_coordinator.core.artifacts import downloads
from kubefort_coordinator.core.phases.hosts import PrepareHosts

from tests.explore.bundles import bundle
from tests.support.coordinator.running import Running
from tests.support.coordinator.world import LONG, Host

ONE = (HostEntry("cp-1", "control-plane"),)


def add_artifact(running: Running, size: int) -> Artifact:
    content = os.urandom(size)
    running.world.coordinator.bundles.add(bundle(running.world.directory / "large", "v1.36.9", etcdutl=content))
    return Artifact("binary", "large", sha256(content).hexdigest(), size)


async def fetch(host: Host, artifact: Artifact) -> Path:
    async with host.stub() as stub:
        client = CoordinatorClient(lambda: stub, host.world.directory / host.name)
        return await within(LONG, client.artifact(artifact))


@contextlib.asynccontextmanager
async def unread(host: Host, artifact: Artifact) -> AsyncIterator[Any]:
    """Start a download, and read only its first message."""
    async with host.stub() as stub:
        call = stub.FetchArtifact(FetchArtifactRequest(sha256=artifact.sha256))
        yield await within(LONG, call.read())
        call.cancel()


def unprepared(spec: NodeSpec, status: NodeStatus) -> NodeStatus:
    return msgspec.structs.replace(status, converged=spec.stage == "enrolled")


async def test_no_more_hosts_are_served_than_there_are_slots(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(downloads, "TURN_S", LONG)
    await running.bootstrap(ONE)
    queue = running.world.coordinator.downloads = downloads.DownloadQueue(slots=2)
    artifact = add_artifact(running, 32 << 20)
    hosts = [(await running.join(f"w-{number}", "worker"))[0] for number in range(4)]
    async with contextlib.AsyncExitStack() as stack:
        first = [await stack.enter_async_context(unread(host, artifact)) for host in hosts]
        assert [bool(each.chunk) for each in first] == [True, True, False, False]
    await running.world.until(lambda: (queue.sending, queue.waiting) == (0, 0))


async def test_host_that_does_not_read_cannot_keep_the_only_slot(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(downloads, "TURN_S", 0.1)
    await running.bootstrap(ONE)
    running.world.coordinator.downloads = downloads.DownloadQueue(slots=1)
    artifact = add_artifact(running, (32 << 20) + 1)
    hostile, *honest = [(await running.join(f"w-{number}", "worker"))[0] for number in range(3)]
    async with unread(hostile, artifact):
        stored = await asyncio.gather(*(fetch(host, artifact) for host in honest))
    assert [path.stat().st_size for path in stored] == [artifact.size] * 2


async def test_waiting_is_shown_and_trips_no_timeout(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    await running.bootstrap(ONE)
    world, artifact = running.world, add_artifact(running, 1000)
    queue = world.coordinator.downloads = downloads.DownloadQueue(slots=1)
    monkeypatch.setattr(downloads, "TURN_S", LONG)
    monkeypatch.setattr(fleet, "KEEPALIVE_S", 0.05)
    monkeypatch.setattr("kubefort_agent.core.link.coordinator_client.CHUNK_TIMEOUT", 1.5)
    monkeypatch.setattr(PrepareHosts, "deadline", 1.0)
    host = world.host("w-1", fault=unprepared)
    id = (await host.enrol(await world.token("worker"))).operation_id
    with queue.download("other", urgent=False) as other:
        queue.request(other)
        fetching = asyncio.create_task(fetch(host, artifact))
        await world.until(lambda: queue.waiting == 1)
        host.start()
        await world.until(lambda: any(phase.queued for phase in world.server.runner.state(id).phases[1:]))
        await asyncio.sleep(2.0)  # longer than both timeouts
        assert (world.server.runner.state(id).status, fetching.done()) == ("running", False)
    assert (await fetching).stat().st_size == artifact.size
    assert (await running.end(id)).status == "failed", "without a queue, the deadline applies again"


@pytest.mark.parametrize("count", [10, pytest.param(100, marks=pytest.mark.slow)])
async def test_workers_with_one_token_join_side_by_side(running: Running, count: int) -> None:
    await running.bootstrap(ONE)
    world, token = running.world, await running.world.token("worker", uses=count)
    hosts = [world.host(f"w-{number}", fault=unprepared) for number in range(count)]

    async def enrol(host: Host) -> str:
        try:
            return (await host.enrol(token)).operation_id
        except grpc.aio.AioRpcError as error:
            raise identity.as_error(error) from error

    # The hosts share one address, whose connections take turns. So they retry, as kfctl join does.
    ids = await asyncio.gather(*(enrolment._retry_while_busy(functools.partial(enrol, host)) for host in hosts))
    for host in hosts:
        host.start()
    await world.until(lambda: all(host.specs and host.specs[-1].stage == "prepared" for host in hosts))
    assert {world.server.runner.state(id).phases[1].status for id in ids} == {"running"}
    for host in hosts:
        host.fault = lambda spec, status: status
        await host.stop()
        host.start()
    assert {(await running.end(id)).status for id in ids} == {"succeeded"}
