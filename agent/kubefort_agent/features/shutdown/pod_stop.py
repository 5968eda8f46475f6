"""Stop pods while the kubelet is stopped: the preStop hook, the stop signal, and SIGKILL after the grace period.

The kubelet's own graceful node shutdown does not serve a whole cluster. It gives all pods one fixed period, stops this
host's control plane without waiting for other hosts, and ends the pods for good. Here the Pod objects do not change, so
after the boot the kubelet starts the same pods again. See pkg/kubelet/kuberuntime for the labels and the sequence.
"""

from __future__ import annotations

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

from kubefort_agent.system import Host
from kubefort_agent.system.loop_thread import DaemonThreads
from kubefort_agent.system.runtimes import cri

if TYPE_CHECKING:
    from kubefort.cri import api_pb2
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
    sidecars = (each["name"] for each in spec.get("initContainers", ()) if each.get("restartPolicy") == "Always")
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
    for each in containers:
        if uid := each.labels.get("io.kubernetes.pod.uid"):
            by_uid.setdefault(uid, []).append(each)
    return [_pod(uid, found, orders.get(uid)) for uid, found in by_uid.items()]


def _pod(uid: str, found: Sequence[api_pb2.Container], order: StopOrder | None) -> RunningPod:
    labels = found[0].labels
    containers = list(map(_container, found))
    namespace = labels.get("io.kubernetes.pod.namespace", "")
    grace = found[0].annotations.get("io.kubernetes.pod.terminationGracePeriod", "")
    order = order or StopOrder(NODE_CRITICAL_PRIORITY if namespace == "kube-system" else 0)
    place = {name: -index for index, name in enumerate(order.sidecars)}
    return RunningPod(
        uid,
        namespace,
        labels.get("io.kubernetes.pod.name", ""),
        tier_of(order.priority),
        float(grace) if grace.isdecimal() else DEFAULT_GRACE_S,
        tuple(container for container in containers if container.name not in place),
        tuple(
            sorted(
                (container for container in containers if container.name in place), key=lambda each: place[each.name]
            )
        ),
    )


def _container(found: api_pb2.Container) -> RunningContainer:
    def annotation(name: str, kind: Any) -> Any:
        with contextlib.suppress(ValueError, RecursionError):
            return msgspec.json.decode(found.annotations.get(f"io.kubernetes.container.{name}", ""), type=kind)
        return kind()

    ports = {str(each.get("name")): each.get("containerPort") for each in annotation("ports", list[dict[str, Any]])}
    name = found.labels.get("io.kubernetes.container.name", "")
    return RunningContainer(found.id, found.pod_sandbox_id, name, annotation("preStopHandler", dict), ports)


async def stop(runtime: RuntimeServiceAsyncStub, pod: RunningPod, limit: float, host_address: str) -> bool:
    """Stop a pod within its grace period, and by `limit` (monotonic seconds). Return whether `limit` cut it short."""
    from kubefort.cri import api_pb2

    due = time.monotonic() + pod.grace_s
    end = min(due, limit)
    killed = False

    async def stop_one(container: RunningContainer) -> None:
        nonlocal killed
        if container.pre_stop:
            await _run_hook(runtime, container, min(end, limit - MIN_GRACE_S) - time.monotonic(), host_address)
        now = time.monotonic()
        seconds = max(0, min(math.ceil(max(end - now, MIN_GRACE_S)), math.floor(limit - now)))
        request = api_pb2.StopContainerRequest(container_id=container.id, timeout=seconds)
        await runtime.StopContainer(request, timeout=seconds + CALL_S)
        killed |= limit < due and time.monotonic() - now >= seconds

    for group in (pod.containers, *((sidecar,) for sidecar in pod.sidecars)):
        for result in await asyncio.gather(*map(stop_one, group), return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
    return killed


async def _run_hook(
    runtime: RuntimeServiceAsyncStub, container: RunningContainer, seconds: float, host_address: str
) -> None:
    """Run a preStop hook for at most `seconds`. As with the kubelet, the container stops even if the hook fails."""
    from grpc.aio import AioRpcError
    from kubefort.cri import api_pb2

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
                found = await runtime.PodSandboxStatus(
                    api_pb2.PodSandboxStatusRequest(pod_sandbox_id=container.sandbox)
                )
                address = hook["httpGet"].get("host") or found.status.network.ip or host_address
                # A thread of its own, because a pod may answer so slowly that the call never ends.
                await asyncio.wrap_future(
                    DaemonThreads().submit(_get, address, hook["httpGet"], container.ports, seconds)
                )
    except (AioRpcError, OSError, http.client.HTTPException, LookupError, TypeError, ValueError) as error:
        _log.warning("a preStop hook failed", container=container.name, error=str(error) or "timeout")


def _get(address: str, action: Object, ports: Mapping[str, int], timeout: float) -> None:
    """Send the request of an HTTPGetAction. Blocks. Like the kubelet, it does not verify the pod's certificate."""
    port = int(ports.get(action["port"], action["port"]))
    connection = http.client.HTTPConnection(address, port, timeout=timeout)
    if action.get("scheme") == "HTTPS":
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        connection = http.client.HTTPSConnection(address, port, timeout=timeout, context=context)
    with contextlib.closing(connection):
        headers = {each["name"]: each["value"] for each in action.get("httpHeaders", ())}
        connection.request("GET", "/" + action.get("path", "").removeprefix("/"), headers=headers)
        connection.getresponse()
