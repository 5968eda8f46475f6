"""A host's part of `kfctl shutdown`, with a fake container runtime and a fake systemd."""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, cast

import grpc.aio
import pytest
from kubefort.cri import api_pb2
from kubefort.errors import InvalidInput, Unavailable
from kubefort.model import cluster_shutdown
from kubefort.model.cluster_shutdown import STEPS, Countdown
from kubefort.model.document import encode
from kubefort.model.status import ShutdownStatus
from kubefort.system import files, paths
from kubefort.system.retry import within
from kubefort.v1.fleet_pb2 import ShutDown
from kubefort_agent.core.link import kubelet_api
from kubefort_agent.core.reconcile.report import Report
from kubefort_agent.features.shutdown import cluster_shutdown as service
from kubefort_agent.features.shutdown import pod_stop
from kubefort_agent.system import Host
from kubefort_agent.system.runtimes import cri

from tests.support.agent.binaries import FakeBinaries
from tests.support.agent.specs import CP1, make_spec
from tests.support.waiting import until

POWER_OFF = ["poweroff", "--ignore-inhibitors"]
SPECS = {
    "db": {"initContainers": [{"name": "proxy", "restartPolicy": "Always"}]},
    "osd": {"priority": 2_000_001_000},
}


def container(name: str, pod: str, namespace: str = "default", hook: object = None) -> api_pb2.Container:
    labels = {"pod.uid": pod, "pod.name": pod, "pod.namespace": namespace, "container.name": name}
    annotations = {"pod.terminationGracePeriod": "120", "container.preStopHandler": json.dumps(hook)}
    return api_pb2.Container(
        id=name,
        state=api_pb2.CONTAINER_RUNNING,
        labels={f"io.kubernetes.{key}": value for key, value in labels.items()},
        annotations={f"io.kubernetes.{key}": value for key, value in annotations.items()},
    )


@dataclass
class Runtime:
    """Stops each container at once, unless it is in `hung`."""

    containers: list[api_pb2.Container]
    hung: tuple[str, ...] = ()
    log: list[str] = field(default_factory=list)
    timeouts: dict[str, int] = field(default_factory=dict)

    async def ListContainers(self, request: object, timeout: float) -> api_pb2.ListContainersResponse:
        return api_pb2.ListContainersResponse(containers=[each for each in self.containers if each.id not in self.log])

    async def StopContainer(self, request: api_pb2.StopContainerRequest, timeout: float) -> None:
        self.log.append(request.container_id)
        self.timeouts[request.container_id] = request.timeout
        if request.container_id in self.hung:
            await asyncio.Event().wait()

    async def ExecSync(self, request: api_pb2.ExecSyncRequest) -> None:
        self.log.append(" ".join(request.cmd))

    async def PodSandboxStatus(self, request: object) -> api_pb2.PodSandboxStatusResponse:
        return api_pb2.PodSandboxStatusResponse()


@pytest.fixture
def runtime(monkeypatch: pytest.MonkeyPatch, binaries: FakeBinaries) -> Runtime:
    result = Runtime(
        [
            container("etcd", f"etcd-{CP1.name}", "kube-system"),
            container("kube-apiserver", f"kube-apiserver-{CP1.name}", "kube-system"),
            container("osd", "osd", "rook"),
            container("proxy", "db"),
            container("postgres", "db", hook={"exec": {"command": ["pg_ctl", "stop"]}}),
            api_pb2.Container(id="not the kubelet's", state=api_pb2.CONTAINER_RUNNING),
        ]
    )

    async def read(*_: object) -> object:
        return {"items": [{"metadata": {"uid": uid}, "spec": spec} for uid, spec in SPECS.items()]}

    monkeypatch.setattr(cri, "runtime", lambda _: contextlib.nullcontext(result))
    monkeypatch.setattr(kubelet_api, "read", read)
    monkeypatch.setattr(service, "REPORT_S", 0.0)
    binaries.add("systemctl", "sys.exit(3 if argv[0] == 'is-active' else 0)")
    binaries.add("systemd-run")
    return result


@contextlib.asynccontextmanager
async def agent(host: Host) -> AsyncIterator[tuple[service.ClusterShutdown, Report]]:
    report, spec = Report(CP1.name, host.root), make_spec(paused_until=time.time() + 3600)
    shutdown = service.ClusterShutdown(host, report, lambda: spec)
    task = asyncio.create_task(shutdown.run())
    try:
        yield shutdown, report
    finally:
        task.cancel()
        await asyncio.wait({task})


async def powers_off(binaries: FakeBinaries) -> None:
    await within(60, until(lambda: POWER_OFF in binaries.calls("systemctl")))


async def test_each_order_stops_one_more_group(host: Host, runtime: Runtime, binaries: FakeBinaries) -> None:
    expected: tuple[list[str], ...] = ([], ["pg_ctl stop", "postgres", "proxy"], ["osd"], ["kube-apiserver"], ["etcd"])
    async with agent(host) as (shutdown, report):
        reconciler = asyncio.create_task(asyncio.sleep(3600))
        managing = asyncio.create_task(shutdown.ending(within(3600, reconciler)))
        await asyncio.sleep(0.01)
        for index, step in enumerate(STEPS[:-1]):
            shutdown.order(ShutDown(total_s=3600, left_s=3600, step=step))
            await within(60, until(lambda: getattr(report.status().shutdown, "done", "") == step))  # noqa: B023
            assert runtime.log == [each for group in expected[: index + 1] for each in group]
        assert (reconciler.cancelled(), managing.done()) == (True, False)
        assert POWER_OFF not in binaries.calls("systemctl")
        shutdown.order(ShutDown(total_s=3600, left_s=3600, step="power-off"))
        await powers_off(binaries)
        managing.cancel()
    assert (runtime.log[-1], runtime.timeouts["osd"]) == ("etcd", 120)
    stopped = [each[1] for each in binaries.calls("systemctl") if each[0] == "stop"]
    assert (stopped[0], stopped[-1]) == ("kubelet.service", "etcd.service")
    assert len(binaries.calls("systemd-run")) == 1


async def test_a_restarted_agent_that_hears_nothing_powers_off_although_steps_hang_and_fail(
    host: Host, runtime: Runtime, binaries: FakeBinaries, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def no_api(*_: object) -> None:
        raise Unavailable("no API server")

    monkeypatch.setattr(kubelet_api, "read", no_api)
    binaries.add("systemd-run", "sys.exit(1)")
    runtime.hung = ("postgres",)
    files.write(host.path(paths.COUNTDOWN), encode(Countdown(30.0, time.monotonic() + 1.0)))
    async with agent(host) as (shutdown, report):
        assert shutdown.has_begun
        await powers_off(binaries)
    assert report.status().shutdown is not None
    assert len(report._published["shutdown"].warnings) >= 3
    assert set(runtime.timeouts.values()) <= {0}


async def test_a_restarted_agent_keeps_the_order_of_the_pods_without_the_api_server(
    host: Host, runtime: Runtime, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with agent(host) as (shutdown, _):
        shutdown.order(ShutDown(total_s=3600, left_s=3600, step="prepare"))
        await within(60, until(host.path(service.STOP_ORDERS).exists))
    monkeypatch.delattr(kubelet_api, "read")
    async with agent(host) as (shutdown, report):
        shutdown.order(ShutDown(total_s=3600, left_s=3600, step="applications"))
        await within(60, until(lambda: report.status().shutdown == ShutdownStatus("applications")))
    assert runtime.log == ["pg_ctl stop", "postgres", "proxy"]


async def test_an_earlier_deadline_cuts_a_running_step_short(
    host: Host, runtime: Runtime, binaries: FakeBinaries
) -> None:
    runtime.hung = ("postgres",)
    async with agent(host) as (shutdown, _):
        shutdown.order(ShutDown(total_s=3600, left_s=3600, step="applications"))
        await within(60, until(lambda: "postgres" in runtime.log))
        shutdown.order(ShutDown(total_s=30, left_s=1, step="prepare"))
        await powers_off(binaries)
    saved = cluster_shutdown.load(host.path(paths.COUNTDOWN))
    assert saved is not None
    assert (saved.total_s, saved.step) == (30, "applications")


@pytest.mark.parametrize(
    "order",
    [
        ShutDown(),
        ShutDown(total_s=60, left_s=float("nan"), step="prepare"),
        ShutDown(total_s=60, left_s=60, step="explode"),
    ],
)
async def test_an_invalid_order_or_file_begins_nothing(host: Host, runtime: Runtime, order: ShutDown) -> None:
    files.write(host.path(paths.COUNTDOWN), b"\0" * 64)
    async with agent(host) as (shutdown, _):
        shutdown.order(order)
        assert not shutdown.has_begun


@pytest.mark.parametrize("total_s", [30.0, 240.0, 3600.0])
def test_every_step_has_time_and_ends_before_the_deadline(total_s: float) -> None:
    countdown = Countdown(total_s, total_s)
    moments = [0.0, *map(countdown.limit, STEPS), countdown.forced, total_s]
    assert all(later - earlier >= 1.0 for earlier, later in pairwise(moments))


def test_without_the_api_server_the_pods_in_kube_system_are_critical() -> None:
    found = pod_stop.pods_of([container("dns", "dns", "kube-system"), container("web", "web")], {})
    assert [(each.name, each.critical) for each in found] == [("dns", True), ("web", False)]


async def test_an_http_hook_reaches_a_named_port_and_a_broken_hook_stops_nothing() -> None:
    requests = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append((await reader.readuntil(b"\r\n\r\n")).split()[:2])
        writer.write(b"HTTP/1.0 200 OK\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        web = container("web", "web", hook={"httpGet": {"path": "/quit", "port": "admin"}})
        ports = [{"name": "admin", "containerPort": server.sockets[0].getsockname()[1]}]
        web.annotations["io.kubernetes.container.ports"] = json.dumps(ports)
        runtime = Runtime([web, container("other", "web", hook={"httpGet": {"port": "unknown"}})])
        (pod,) = pod_stop.pods_of(runtime.containers, {})
        assert not await pod_stop.stop(cast(Any, runtime), pod, time.monotonic() + 3600, "127.0.0.1")
    assert (requests, sorted(runtime.log)) == ([[b"GET", b"/quit"]], ["other", "web"])


async def test_no_pod_is_skipped_if_the_list_is_too_large() -> None:
    class Full:
        async def ListContainers(self, request: Any, timeout: float) -> api_pb2.ListContainersResponse:
            if not request.filter.id:
                raise grpc.aio.AioRpcError(grpc.StatusCode.RESOURCE_EXHAUSTED, grpc.aio.Metadata(), grpc.aio.Metadata())
            return api_pb2.ListContainersResponse(containers=[container("c", request.filter.id)])

    runtime: Any = Full()
    assert [each.name for each in await pod_stop.running(runtime, {}, ("a", "b"))] == ["a", "b"]


async def test_unreadable_pod_does_not_make_storage_stop_early(
    host: Host, runtime: Runtime, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read(host: Host, spec: object, path: str, max_bytes: int) -> object:
        if "/rook/pods/osd" not in path:
            raise InvalidInput("too large")
        return {"metadata": {"uid": "osd"}, "spec": SPECS["osd"]}

    monkeypatch.setattr(kubelet_api, "read", read)
    async with agent(host) as (shutdown, report):
        shutdown.order(ShutDown(total_s=3600, left_s=3600, step="applications"))
        await within(60, until(lambda: getattr(report.status().shutdown, "done", "") == "applications"))
    assert sorted(runtime.log) == ["pg_ctl stop", "postgres", "proxy"]
