"""A host's part of `kfctl shutdown`, with a fake container runtime and a fake systemd."""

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
from kubefort.cri import api_pb2, api_pb2_grpc
from kubefort.errors import InvalidInput, Unavailable
from kubefort.model.document import encode
from kubefort.model.hosts import cluster_shutdown
from kubefort.model.hosts.cluster_shutdown import STEPS, TIERS, Countdown, Step
from kubefort.model.hosts.status import ShutdownStatus
from kubefort.system import files, paths
from kubefort.system.retry import within
from kubefort.v1.fleet_pb2 import ShutDown
from kubefort_agent.core.link import kubelet_api
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.shutdown import cluster_shutdown as service
from kubefort_agent.features.shutdown import pod_stop, stop_orders, volumes
from kubefort_agent.system import Host
from kubefort_agent.system.runtimes import cri

from tests.support.agent.binaries import Failure, FakeBinaries
from tests.support.agent.specs import CP1, make_spec
from tests.support.waiting import until

POWER_OFF = ["poweroff", "--ignore-inhibitors"]
SPECS = {
    "db": {"initContainers": [{"name": "proxy", "restartPolicy": "Always"}]},
    "queue": {"priority": 1000},
    "volume-engine": {"priority": 1_000_000_000},
    "dns": {"priority": 2_000_000_000},
    "osd": {"priority": 2_000_001_000},
}
FIRST_TIER = ["pg_ctl stop", "postgres", "proxy"]
PODS, STAGED = "/var/lib/kubelet/pods", "/var/lib/kubelet/plugins/kubernetes.io/csi/rbd/1/globalmount"
RBD, SUBPATH = f"{PODS}/db/volumes/kubernetes.io~csi/a/mount", f"{PODS}/db/volume-subpaths/a/postgres/0"
NFS = [f"{PODS}/{pod}/volumes/kubernetes.io~nfs/shared" for pod in ("db", "queue")]
MOUNTS = (
    ("8:1", "/", "ext4 /dev/sda1"),
    ("8:2", "/var/lib/kubelet", "xfs /dev/sda2"),
    ("8:2", f"{PODS}/db/volume-subpaths/config/postgres/1", "xfs /dev/sda2"),
    ("0:50", f"{PODS}/db/volumes/kubernetes.io~projected/token", "tmpfs tmpfs"),
    ("0:51", "/mnt/of-the-host", "nfs4 server:/other"),
    ("0:52", "/var/lib/kubelet/plugins/driver/state", "fuse.driver driver"),
    *(("252:0", point, "ext4 /dev/rbd0") for point in (STAGED, SUBPATH, RBD)),
    *(("0:53", point, "nfs4 server:/shared") for point in NFS),
)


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

    def running_containers(self, *_: object) -> list[api_pb2.Container]:
        stopped = {*self.log} - {*self.hung}
        return [each for each in self.containers if each.id not in stopped]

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
            container("dns", "dns", "kube-system"),
            container("engine", "volume-engine"),
            container("queue", "queue"),
            container("proxy", "db"),
            container("postgres", "db", hook={"exec": {"command": ["pg_ctl", "stop"]}}),
            api_pb2.Container(id="not the kubelet's", state=api_pb2.CONTAINER_RUNNING),
        ]
    )

    async def read(host: Host, spec: object, path: str, max_bytes: int) -> object:
        return {"spec": SPECS.get(path.partition("?")[0].rpartition("/")[2], SPECS["osd"])}

    monkeypatch.setattr(cri, "runtime", lambda _: contextlib.nullcontext(result))
    monkeypatch.setattr(cri, "running_containers", result.running_containers)
    monkeypatch.setattr(kubelet_api, "read", read)
    monkeypatch.setattr(service, "REPORT_S", 0.0)
    binaries.add("systemctl", lambda argv: Failure(code=3) if argv[0] == "is-active" else "")
    for name in ("systemd-run", "sync", "umount"):
        binaries.add(name)
    return result


@pytest.fixture
def mounted(host: Host) -> None:
    rows = (f"1 1 {device} / {point} rw shared:1 - {source} rw\n" for device, point, source in MOUNTS)
    files.write(host.root / "proc/self/mountinfo", "".join(rows))


async def no_api(*_: object) -> None:
    raise Unavailable("no API server")


@contextlib.asynccontextmanager
async def agent(host: Host) -> AsyncIterator[tuple[service.ClusterShutdown, StatusReporter]]:
    report, spec = StatusReporter(CP1.name, host.root), make_spec(paused_until=time.time() + 3600)
    shutdown = service.ClusterShutdown(host, report, lambda: spec)
    task = asyncio.create_task(shutdown.run())
    try:
        yield shutdown, report
    finally:
        task.cancel()
        await asyncio.wait({task})


async def take(
    shutdown: service.ClusterShutdown, report: StatusReporter, step: Step, *empty_tiers: Step
) -> ShutdownStatus:
    """Order a step, and return the status once it is done."""
    shutdown.order(ShutDown(total_s=3600, left_s=3600, step=step, empty_tiers=empty_tiers))
    await within(60, until(lambda: getattr(report.status().shutdown, "done", "") == step))
    return report.status().shutdown or ShutdownStatus()


async def powers_off(binaries: FakeBinaries) -> None:
    await within(60, until(lambda: POWER_OFF in binaries.calls("systemctl")))


async def test_each_order_stops_one_more_group(host: Host, runtime: Runtime, binaries: FakeBinaries) -> None:
    expected: tuple[list[str], ...] = ([], FIRST_TIER, ["queue"], ["engine"], ["dns"], ["osd"], ["kube-apiserver"])
    async with agent(host) as (shutdown, report):
        reconciler = asyncio.create_task(asyncio.sleep(3600))
        managing = asyncio.create_task(shutdown.run_until_shutdown(within(3600, reconciler)))
        await asyncio.sleep(0.01)
        for index, step in enumerate(STEPS[:-1]):
            assert await take(shutdown, report, step) == ShutdownStatus(step)
            assert runtime.log == [each for group in expected[: index + 1] for each in group]
        assert (reconciler.cancelled(), managing.done()) == (True, False)
        assert POWER_OFF not in binaries.calls("systemctl")
        shutdown.order(ShutDown(total_s=3600, left_s=3600, step="power-off"))
        await powers_off(binaries)
        managing.cancel()
    assert (runtime.log[-1], runtime.timeouts["osd"]) == ("etcd", 120)
    stopped = [each[1] for each in binaries.calls("systemctl") if each[0] == "stop"]
    assert (*stopped[:2], stopped[-1]) == ("kubelet.service", "kube-controller-manager.service", "etcd.service")
    assert len(binaries.calls("systemd-run")) == 1


async def test_a_restarted_agent_that_hears_nothing_powers_off_although_steps_hang_and_fail(
    host: Host, runtime: Runtime, binaries: FakeBinaries, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kubelet_api, "read", no_api)
    binaries.add("systemd-run", Failure())
    runtime.hung = ("postgres",)
    files.write(host.path(paths.COUNTDOWN), encode(Countdown(30.0, time.monotonic() + 1.0)))
    async with agent(host) as (shutdown, report):
        assert shutdown.has_begun
        await powers_off(binaries)
    assert report.status().shutdown is not None
    assert len(report._published["shutdown"].warnings) >= 3
    assert set(runtime.timeouts.values()) <= {0}


async def test_the_order_is_the_same_without_the_api_server(
    host: Host, runtime: Runtime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host.containerd, "tasks", lambda: {"postgres"})
    watcher = stop_orders.StopOrderWatcher(
        Scope(host, StatusReporter(CP1.name, host.root), make_spec, clock=lambda: 0.0)
    )
    with monkeypatch.context() as patch:
        patch.setattr(kubelet_api, "read", no_api)
        await watcher.check()
    await watcher.check()
    with monkeypatch.context() as patch:
        patch.delattr(cri, "running_containers")  # nothing has changed, so nothing is asked
        await watcher.check()

    monkeypatch.setattr(kubelet_api, "read", no_api)
    async with agent(host) as (shutdown, report):
        assert not (await take(shutdown, report, "node-critical")).warnings
    assert runtime.log == [*FIRST_TIER, "queue", "engine", "dns", "osd"]


@pytest.mark.usefixtures("mounted")
async def test_a_volume_is_flushed_and_unmounted_with_the_tier_of_its_last_pod(
    host: Host, runtime: Runtime, binaries: FakeBinaries
) -> None:
    async with agent(host) as (shutdown, report):
        await take(shutdown, report, "applications")
        assert [each[3:] for each in binaries.calls("umount")] == [[RBD, SUBPATH, STAGED]]
        assert sorted(binaries.calls("sync")) == [[], ["--file-system", RBD]]
        await take(shutdown, report, "high-priority")
        assert NFS in [each[3:] for each in binaries.calls("umount")]
    assert "engine" not in runtime.log


@pytest.mark.usefixtures("mounted")
def test_only_the_volumes_of_pods_are_released(host: Host) -> None:
    assert volumes.released(host.root, ()) == [[RBD, SUBPATH, STAGED], NFS]


@pytest.mark.usefixtures("mounted")
async def test_a_hung_container_and_hung_mounts_get_only_the_time_of_their_tier(
    host: Host, runtime: Runtime, binaries: FakeBinaries, monkeypatch: pytest.MonkeyPatch
) -> None:
    ran: list[tuple[str, ...]] = []
    released = asyncio.Event()

    async def run(*argv: str, timeout: float) -> None:
        ran.append(argv)
        while argv[-1] not in ("/", "/var/lib/kubelet") and not released.is_set():
            with contextlib.suppress(asyncio.CancelledError):  # like a process that cannot be killed
                await released.wait()

    def limit(_: Countdown, step: Step) -> float:
        return time.monotonic() + (0.0 if step in ("applications", "high-priority") else 3600.0)

    monkeypatch.setattr(service, "run", run)
    monkeypatch.setattr(service, "SYNC_S", 0.0)
    monkeypatch.setattr(Countdown, "limit", limit)
    runtime.hung = ("queue",)
    try:
        async with agent(host) as (shutdown, report):
            warnings = "\n".join((await take(shutdown, report, "high-priority")).warnings)
            files.write(host.root / "proc/self/mountinfo", "1 1 8:1 / / rw - ext4 /dev/sda1 rw\n")
            assert ran.count(("sync",)) == 2
            assert any(
                NFS[0] in each for each in ran
            )  # the container was killed, so its data is flushed while storage runs
            shutdown.order(ShutDown(total_s=3600, left_s=3600, step="power-off"))
            await powers_off(binaries)
    finally:
        released.set()
    assert runtime.log.count("queue") == 1
    assert all(each in warnings for each in (RBD, "default/queue"))
    assert (runtime.timeouts["engine"], ran[-1]) == (120, ("sync", "--file-system", "/"))


async def test_a_pod_that_appears_in_a_skipped_tier_stops_with_the_next(host: Host, runtime: Runtime) -> None:
    (queue,) = (each for each in runtime.containers if each.id == "queue")
    runtime.containers.remove(queue)
    async with agent(host) as (shutdown, report):
        assert (await take(shutdown, report, "prepare")).empty_tiers == ("high-priority",)
        runtime.containers.append(queue)
        await stop_orders.learn(host, make_spec())
        await take(shutdown, report, "highest-priority", "high-priority")
    assert runtime.log == [*FIRST_TIER, "engine", "queue"]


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
    assert all(later - earlier >= 0.99 for earlier, later in pairwise(moments))


def test_the_other_tiers_share_the_time_of_empty_ones() -> None:
    full = Countdown(240.0, 240.0)
    sparse = cluster_shutdown.countdown(240.0, 240.0, now=0.0, empty_tiers=("high-priority", "node-critical", "other"))
    assert [round(full.limit(each)) for each in ("prepare", *TIERS)] == [48, 98, 131, 148, 156, 172]
    assert [round(sparse.limit(each)) for each in ("prepare", *TIERS)] == [48, 116, 116, 139, 150, 172]
    assert full.merged(sparse) == sparse.merged(full) == sparse


@pytest.mark.parametrize(
    ("priority", "tier"),
    [(-10, "applications"), (1, "high-priority"), (999_999_999, "high-priority"), (2**31 - 1, "node-critical")],
)
def test_every_priority_has_a_tier(priority: int, tier: Step) -> None:
    assert cluster_shutdown.tier_of(priority) == tier


def test_of_the_pods_whose_priority_is_unknown_those_in_kube_system_stop_last() -> None:
    found = pod_stop.pods_of([container("dns", "dns", "kube-system"), container("web", "web")], {})
    assert [(each.name, each.tier) for each in found] == [("dns", "node-critical"), ("web", "applications")]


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


async def test_no_pod_is_skipped_if_the_list_is_too_large(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    class Full:
        def ListContainers(self, request: Any, timeout: float) -> api_pb2.ListContainersResponse:
            if not request.filter.id:
                raise grpc.aio.AioRpcError(grpc.StatusCode.RESOURCE_EXHAUSTED, grpc.aio.Metadata(), grpc.aio.Metadata())
            return api_pb2.ListContainersResponse(containers=[container("c", request.filter.id)])

    monkeypatch.setattr(api_pb2_grpc, "RuntimeServiceStub", lambda _: Full())
    monkeypatch.setattr(host.containerd, "tasks", lambda: {"a", "b"})
    assert sorted(each.name for each in await pod_stop.running(host, {})) == ["a", "b"]


async def test_unreadable_pod_does_not_make_storage_stop_early(
    host: Host, runtime: Runtime, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read(host: Host, spec: object, path: str, max_bytes: int) -> object:
        if "/rook/pods/osd" not in path:
            raise InvalidInput("too large")
        return {"spec": SPECS["osd"]}

    monkeypatch.setattr(kubelet_api, "read", read)
    async with agent(host) as (shutdown, report):
        (warning,) = (await take(shutdown, report, "applications")).warnings
    assert "osd" not in runtime.log
    assert ("default/volume-engine" in warning, "rook/osd" in warning) == (True, False)
