"""This host's part of `kfctl shutdown`. kubefort.model.cluster_shutdown has the steps and their schedule.

Nothing here outlasts the boot: the countdown is in /run, no manifest is removed and no unit is disabled. The host
therefore starts as it does after any power loss.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine
from functools import partial
from typing import Any

from kubefort import findings
from kubefort.errors import InvalidInput, KubefortError
from kubefort.kubeadm.names import BALANCERS, CONTROL_PLANE_COMPONENTS, unit_name
from kubefort.model import cluster_shutdown
from kubefort.model.cluster_shutdown import STEPS, Countdown, Step, has_reached
from kubefort.model.document import Object, decode, encode
from kubefort.model.spec import NodeSpec
from kubefort.model.status import ShutdownStatus
from kubefort.system import files, log, paths
from kubefort.system.process import run
from kubefort.system.retry import unless
from kubefort.v1 import fleet_pb2

from kubefort_agent.core.components.kubelet import UNIT as KUBELET
from kubefort_agent.core.link import kubelet_api
from kubefort_agent.core.reconcile.report import Report
from kubefort_agent.core.runmodes.docker import name as container_name
from kubefort_agent.features.reboot import os_update
from kubefort_agent.features.shutdown import pod_stop
from kubefort_agent.system import Host, boot
from kubefort_agent.system.runtimes import cri, docker

SERVERS = (*CONTROL_PLANE_COMPONENTS[1:], *BALANCERS)
ETCD = CONTROL_PLANE_COMPONENTS[:1]
STOP_ORDERS = paths.RUN / "shutdown-pods.json"
KUBELET_STOP_S = 3.0
OVERRUN_S = 1.0
"""Seconds after its limit at which a step is abandoned. Its containers are killed at the limit."""
REPORT_S = 2.0
"""Seconds for the last status to reach kfctl. The coordinator may need etcd for it, and kfctl may run here."""
MAX_PODS_BYTES, MAX_POD_BYTES = 16 << 20, 1 << 20
MAX_WARNINGS = 10

_log = log.get("shutdown")


class ClusterShutdown:
    """Follows the coordinator's orders, and the schedule if none arrive. A paused host takes part like any other."""

    def __init__(self, host: Host, report: Report, spec: Callable[[], NodeSpec | None]) -> None:
        self._host, self._report, self._spec = host, report, spec
        self._countdown = cluster_shutdown.load(host.path(paths.COUNTDOWN))
        self._begun, self._ordered, self._hurried = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self._orders: dict[str, pod_stop.StopOrder] = {}
        self._warnings: list[str] = []
        if self._countdown is not None:
            self._begun.set()

    @property
    def has_begun(self) -> bool:
        return self._begun.is_set()

    def order(self, message: fleet_pb2.ShutDown) -> None:
        """Accept an order from the coordinator."""
        try:
            heard, before = cluster_shutdown.countdown(message.total_s, message.left_s, message.step), self._countdown
        except InvalidInput as error:
            _log.error("shutdown refused", error=str(error))
            return
        self._countdown = before.merged(heard) if before else heard
        try:
            files.write(self._host.path(paths.COUNTDOWN), encode(self._countdown))
        except (KubefortError, OSError) as error:
            _log.warning("cannot save the countdown for a restarted agent", error=str(error))
        self._begun.set()
        self._ordered.set()
        if before and self._countdown.deadline < before.deadline:
            self._hurried.set()

    async def ending(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` until a shutdown begins, so that it does not start what the shutdown stops. Then wait forever."""
        if self.has_begun:
            work.close()
        elif await unless(self._begun, work):
            return
        await asyncio.Event().wait()

    async def run(self) -> None:
        """Wait for a shutdown, and take its steps. Start over for an earlier deadline. Runs until cancelled."""
        await self._begun.wait()
        while True:
            assert self._countdown is not None
            self._hurried.clear()
            if await unless(self._hurried, self._take_steps(self._countdown)):
                await self._hurried.wait()

    async def _take_steps(self, countdown: Countdown) -> None:
        actions: dict[Step, Callable[[float], Awaitable[None]]] = {
            "prepare": self._read_stop_orders,
            "applications": self._stop_applications,
            "critical-pods": self._stop_critical_pods,
            "control-plane": partial(self._stop_components, SERVERS),
            "power-off": self._stop_etcd,
        }
        self._report.warn("shutdown", (findings.CLUSTER_SHUTDOWN.check("`kfctl shutdown` is stopping it"),))
        self._report.publish(shutdown=ShutdownStatus())
        await self._attempt("set the deadline", boot.force_power_off_at(countdown.forced), time.monotonic() + 5.0)
        begins = 0.0
        for step in STEPS:
            await self._wait_for(step, begins)
            begins = limit = countdown.limit(step)
            _log.info("shutting down", step=step, seconds=round(limit - time.monotonic()))
            await self._attempt(f"finish the step {step}", actions[step](limit), limit)
            self._report.publish(shutdown=ShutdownStatus(step, tuple(self._warnings[:MAX_WARNINGS])))
        await self._attempt("power off", boot.power_off(), countdown.deadline)

    async def _wait_for(self, step: Step, latest: float) -> None:
        """Wait for the order to take a step, but no longer than until `latest`, in monotonic seconds."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(latest - time.monotonic()):
                while not (self._countdown and has_reached(self._countdown.step, step)):
                    self._ordered.clear()
                    await self._ordered.wait()

    async def _attempt(self, what: str, work: Awaitable[None], limit: float) -> None:
        """Run `work` until `limit`, in monotonic seconds. No failure stops the shutdown."""
        try:
            async with asyncio.timeout(max(0.0, limit - time.monotonic()) + OVERRUN_S):
                await work
        except TimeoutError:
            self._warn(f"cannot {what} in time")
        except (KubefortError, OSError) as error:
            self._warn(f"cannot {what}: {error}")
        except Exception:  # noqa: BLE001 - the power goes all the same
            _log.error("internal error in kubefort-agent", trace=traceback.format_exc())
            self._warn(f"cannot {what}: internal error in kubefort-agent")

    def _warn(self, message: str) -> None:
        _log.warning(message)
        self._warnings.append(message)

    async def _read_stop_orders(self, limit: float) -> None:
        """Ask the API server about the pods. Keep the answer for a restarted agent, which may no longer get one."""
        spec, saved = self._spec(), self._host.path(STOP_ORDERS)
        if saved.exists():
            self._orders = decode(saved.read_bytes(), dict[str, pod_stop.StopOrder], str(STOP_ORDERS))
        elif spec is not None and spec.reaches("node"):
            async for pod in self._pods_in_api(spec):
                self._orders[pod["metadata"]["uid"]] = pod_stop.stop_order(pod["spec"])
            files.write(saved, encode(self._orders))

    async def _pods_in_api(self, spec: NodeSpec) -> AsyncIterator[Object]:
        """If a pod makes the list unreadable, ask for each one, so that only such a pod stops in the default order."""
        with contextlib.suppress(InvalidInput):
            path = f"/api/v1/pods?fieldSelector=spec.nodeName%3D{spec.node.name}&resourceVersion=0"
            for pod in (await kubelet_api.read(self._host, spec, path, MAX_PODS_BYTES)).get("items") or ():
                yield pod
            return
        async with cri.runtime(self._host.root) as runtime:
            running = await pod_stop.running(runtime, {}, self._host.containerd.tasks())
        for each in running:
            with contextlib.suppress(InvalidInput):
                path = f"/api/v1/namespaces/{each.namespace}/pods/{each.name}?resourceVersion=0"
                if "spec" in (pod := await kubelet_api.read(self._host, spec, path, MAX_POD_BYTES)):
                    yield pod

    async def _stop_applications(self, limit: float) -> None:
        if not self._has_pods():
            return
        try:
            async with asyncio.timeout(KUBELET_STOP_S):
                await self._host.systemd.stop(KUBELET)
        except (KubefortError, TimeoutError):
            await self._host.systemd.kill(KUBELET)  # the stop job is queued, so systemd does not restart it
        await self._stop_pods(lambda pod: not pod.critical, limit)
        await run("sync", timeout=max(OVERRUN_S, limit - time.monotonic()))  # while the pods that serve volumes run

    async def _stop_critical_pods(self, limit: float) -> None:
        await self._stop_pods(lambda pod: not self._is_component(pod, (*SERVERS, *ETCD)), limit)

    async def _stop_etcd(self, limit: float) -> None:
        """Stop etcd, and let a package update finish. Report first: the coordinator may stop with etcd."""
        self._report.publish(shutdown=ShutdownStatus("power-off", tuple(self._warnings[:MAX_WARNINGS])))
        await asyncio.sleep(min(REPORT_S, (limit - time.monotonic()) / 2))
        await self._stop_components(ETCD, limit)
        while await os_update.is_running():  # noqa: ASYNC110 - the unit sends no event
            await asyncio.sleep(0.5)

    async def _stop_components(self, names: Collection[str], limit: float) -> None:
        """Stop components so that they start at the next boot. One may be between two run modes, so try all."""
        if not self._has_pods():
            return
        stops = [self._stop_pods(lambda pod: self._is_component(pod, names), limit)]
        owned = [name for name in names if self._runs(name)]
        stops += [self._host.systemd.stop(f"{unit_name(name)}.service") for name in owned]
        if docker.change_token(self._host.root):
            stops += [docker.stop(container_name(name), limit - time.monotonic()) for name in owned]
        await _all(stops)

    async def _stop_pods(self, chosen: Callable[[pod_stop.Pod], bool], limit: float) -> None:
        spec = self._spec()
        if spec is None or not self._has_pods():
            return
        async with cri.runtime(self._host.root) as runtime:

            async def stop(pod: pod_stop.Pod) -> None:
                if await pod_stop.stop(runtime, pod, limit, spec.node.address):
                    self._warn(f"killed pod {pod.namespace}/{pod.name} before its grace period of {pod.grace_s:g} s")

            pods = await pod_stop.running(runtime, self._orders, self._host.containerd.tasks())
            await _all([*map(stop, filter(chosen, pods))])

    def _has_pods(self) -> bool:
        spec = self._spec()
        return spec is not None and spec.reaches("etcd")

    def _runs(self, component: str) -> bool:
        """Return whether a unit with a component's name would be Kubefort's. The host's owner may run an etcd too."""
        spec = self._spec()
        if spec is None or component in BALANCERS:
            return spec is not None
        return spec.is_control_plane and not (component in ETCD and spec.cluster.external_etcd)

    def _is_component(self, pod: pod_stop.Pod, names: Collection[str]) -> bool:
        spec = self._spec()
        return (
            spec is not None and pod.namespace == "kube-system" and pod.name in (f"{n}-{spec.node.name}" for n in names)
        )


async def _all(works: Collection[Awaitable[None]]) -> None:
    """Await all works, and only then raise the first error."""
    for result in await asyncio.gather(*works, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
