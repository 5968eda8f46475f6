"""Stop pods while the kubelet is stopped: the preStop hook, the stop signal, and SIGKILL after the grace period.

The kubelet's own graceful node shutdown does not serve a whole cluster. It gives all pods one fixed period, stops this
host's control plane without waiting for other hosts, and ends the pods for good. Here the Pod objects do not change, so
after the boot the kubelet starts the same pods again. See pkg/kubelet/kuberuntime for the labels and the sequence.
"""

import asyncio
import contextlib
import http.client
import math
import ssl
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import msgspec
from kubefort.model.document import Document, Object
from kubefort.model.hosts.cluster_shutdown import NODE_CRITICAL_PRIORITY, Step, tier_of
from kubefort.system import log
lazy from grpc.aio import AioRpcError
lazy from kubefort.cri import api_pb2

from kubefort_agent.system import Host
from kubefort_agent.system.loop_thread import DaemonThreads
from kubefort_agent.system.runtimes import cri

if TYPE_CHECKING:
    from kubefort.cri.api_pb2_grpc import RuntimeServiceAsyncStub

DEFAULT_GRACE_S = 30.0
MIN_GRACE_S = 2.0
"""What the kubelet gives a container whose hook has used up the grace period."""
CALL_S = 5.0

_log = log.get("shutdown")


class StopOrder(Document, frozen=True):
    """What containerd does not know about a pod: its priority, and its sidecars, first started first."""

    priority: int = 0
    sidecars: tuple[str, ...] = ()


def stop_order(spec: Object) -> StopOrder:
    """Return the order for a PodSpec."""
    init_containers = spec.get("initContainers", ())
    sidecars = [container["name"] for container in init_containers if container.get("restartPolicy") == "Always"]
    return StopOrder(spec.get("priority", 0), tuple(sidecars))


@dataclass(frozen=True)
class RunningContainer:
    """A running container. `pre_stop` is its LifecycleHandler, and `ports` maps the names of its ports to numbers."""

    id: str
    sandbox: str
    name: str
    pre_stop: Object
    ports: Mapping[str, int]


@dataclass(frozen=True)
class RunningPod:
    """The running containers of a pod. `containers` stop together, and then `sidecars` one after the other."""

    uid: str
    namespace: str
    name: str
    tier: Step
    grace_s: float
    containers: tuple[RunningContainer, ...]
    sidecars: tuple[RunningContainer, ...] = ()

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


async def running(host: Host, orders: Mapping[str, StopOrder]) -> list[RunningPod]:
    """Return the pods that have a running container. See `pods_of` for `orders`. Raises Unavailable."""
    listing = DaemonThreads().submit(cri.running_containers, host.root, host.containerd.tasks())
    containers = await asyncio.wrap_future(listing)
    return pods_of(containers, orders)


def pods_of(containers: Iterable[api_pb2.Container], orders: Mapping[str, StopOrder]) -> list[RunningPod]:
    """Group the kubelet's containers by pod, and ignore all others.

    `orders` is by UID. A pod without one has no sidecars, and stops last if it is in kube-system, or else first.
    """
    by_uid: dict[str, list[api_pb2.Container]] = {}
    for container in containers:
        if uid := container.labels.get("io.kubernetes.pod.uid"):
            by_uid.setdefault(uid, []).append(container)
    return [_build_pod(uid, pod_containers, orders.get(uid)) for uid, pod_containers in by_uid.items()]


def _build_pod(uid: str, cri_containers: Sequence[api_pb2.Container], order: StopOrder | None) -> RunningPod:
    """Combine the containers of one pod. Without an `order`, a pod in kube-system counts as node-critical."""
    # Every container of a pod has the pod's labels and annotations.
    labels = cri_containers[0].labels
    grace_period = cri_containers[0].annotations.get("io.kubernetes.pod.terminationGracePeriod", "")
    namespace = labels.get("io.kubernetes.pod.namespace", "")
    if order is None:
        order = StopOrder(priority=NODE_CRITICAL_PRIORITY if namespace == "kube-system" else 0)
    containers = [_build_container(container) for container in cri_containers]
    start_position = {name: position for position, name in enumerate(order.sidecars)}
    sidecars = [container for container in containers if container.name in start_position]
    # Sidecars stop in the reverse order of their start.
    sidecars.sort(key=lambda sidecar: start_position[sidecar.name], reverse=True)
    return RunningPod(
        uid=uid,
        namespace=namespace,
        name=labels.get("io.kubernetes.pod.name", ""),
        tier=tier_of(order.priority),
        grace_s=float(grace_period) if grace_period.isdecimal() else DEFAULT_GRACE_S,
        containers=tuple(container for container in containers if container.name not in start_position),
        sidecars=tuple(sidecars),
    )


def _build_container(container: api_pb2.Container) -> RunningContainer:
    ports = _decode_annotation(container, "ports", list[dict[str, Any]]) or []
    return RunningContainer(
        id=container.id,
        sandbox=container.pod_sandbox_id,
        name=container.labels.get("io.kubernetes.container.name", ""),
        pre_stop=_decode_annotation(container, "preStopHandler", dict) or {},
        ports={str(port.get("name")): port.get("containerPort") for port in ports},
    )


def _decode_annotation(container: api_pb2.Container, name: str, expected_type: Any) -> Any:
    """Return the JSON value of one of the kubelet's container annotations, or None if it is missing or invalid."""
    text = container.annotations.get(f"io.kubernetes.container.{name}", "")
    try:
        return msgspec.json.decode(text, type=expected_type)
    except ValueError, RecursionError:
        return None


async def stop(runtime: RuntimeServiceAsyncStub, pod: RunningPod, limit: float, host_address: str) -> bool:
    """Stop a pod within its grace period, and by `limit` (monotonic seconds). Return whether `limit` cut it short."""
    grace_end = time.monotonic() + pod.grace_s
    # The main containers stop together, and then the sidecars one at a time.
    groups = [pod.containers]
    groups += [(sidecar,) for sidecar in pod.sidecars]
    was_cut_short = False
    for group in groups:
        stops = [
            _stop_container(runtime, container, grace_end=grace_end, limit=limit, host_address=host_address)
            for container in group
        ]
        for result in await asyncio.gather(*stops, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
            if result:  # `limit` has cut this container's stop short
                was_cut_short = True
    return was_cut_short


async def _stop_container(
    runtime: RuntimeServiceAsyncStub, container: RunningContainer, *, grace_end: float, limit: float, host_address: str
) -> bool:
    """Run the preStop hook, then stop the container. Return whether `limit` had it killed before `grace_end`."""
    if container.pre_stop:
        # The hook must leave the container MIN_GRACE_S before the limit.
        hook_end = min(grace_end, limit - MIN_GRACE_S)
        await _run_hook(runtime, container, hook_end - time.monotonic(), host_address)
    signaled_at = time.monotonic()
    # The container gets the rest of the grace period, at least MIN_GRACE_S, but never time beyond the limit.
    grace_left_s = math.ceil(max(grace_end - signaled_at, MIN_GRACE_S))
    limit_left_s = math.floor(limit - signaled_at)
    timeout_s = max(0, min(grace_left_s, limit_left_s))
    request = api_pb2.StopContainerRequest(container_id=container.id, timeout=timeout_s)
    await runtime.StopContainer(request, timeout=timeout_s + CALL_S)
    used_all_its_time = time.monotonic() - signaled_at >= timeout_s
    return limit < grace_end and used_all_its_time


async def _run_hook(
    runtime: RuntimeServiceAsyncStub, container: RunningContainer, seconds: float, host_address: str
) -> None:
    """Run a preStop hook for at most `seconds`. As with the kubelet, the container stops even if the hook fails."""
    hook = container.pre_stop
    if seconds <= 0:
        return
    try:
        async with asyncio.timeout(seconds):
            if "exec" in hook:
                await runtime.ExecSync(api_pb2.ExecSyncRequest(container_id=container.id, cmd=hook["exec"]["command"]))
            elif "sleep" in hook:
                await asyncio.sleep(hook["sleep"]["seconds"])
            elif "httpGet" in hook:
                action = hook["httpGet"]
                request = api_pb2.PodSandboxStatusRequest(pod_sandbox_id=container.sandbox)
                sandbox = await runtime.PodSandboxStatus(request)
                pod_address = sandbox.status.network.ip or host_address  # a pod in the host's network has none
                address = action.get("host") or pod_address
                # Use a thread of its own, because a pod may answer so slowly that the call never ends.
                response = DaemonThreads().submit(_send_http_get, address, action, container.ports, seconds)
                await asyncio.wrap_future(response)
    except (AioRpcError, OSError, http.client.HTTPException, LookupError, TypeError, ValueError) as error:
        _log.warning("a preStop hook failed", container=container.name, error=str(error) or "timeout")


def _send_http_get(address: str, action: Object, ports: Mapping[str, int], timeout: float) -> None:
    """Send the request of an HTTPGetAction. Blocks. Like the kubelet, it does not verify the pod's certificate."""
    port_name_or_number = action["port"]
    port = int(ports.get(port_name_or_number, port_name_or_number))
    connection = http.client.HTTPConnection(address, port, timeout=timeout)
    if action.get("scheme") == "HTTPS":
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        connection = http.client.HTTPSConnection(address, port, timeout=timeout, context=context)
    with contextlib.closing(connection):
        headers = {header["name"]: header["value"] for header in action.get("httpHeaders", ())}
        connection.request("GET", "/" + action.get("path", "").removeprefix("/"), headers=headers)
        connection.getresponse()
