"""This host's part of `kfctl shutdown`. kubefort.model.hosts.cluster_shutdown has the steps and their schedule.

Nothing here outlasts the boot: the countdown is in /run, no manifest is removed and no unit is disabled. The host
therefore starts as it does after any power loss.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
import traceback
from collections.abc import Awaitable, Callable, Collection, Coroutine
from functools import partial
from typing import Any, TypeVar

from kubefort import findings
from kubefort.errors import InvalidInput, KubefortError
from kubefort.kubeadm.names import BALANCERS, CONTROL_PLANE_COMPONENTS, unit_name
from kubefort.model.document import encode
from kubefort.model.hosts import cluster_shutdown
from kubefort.model.hosts.cluster_shutdown import STEPS, TIERS, Countdown, Step, has_reached
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import ShutdownStatus
from kubefort.model.text import first_lines, format_names
from kubefort.system import files, log, paths
from kubefort.system.process import run
from kubefort.system.retry import unless
from kubefort.v1 import fleet_pb2

from kubefort_agent.core.components.kubelet import UNIT as KUBELET
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.runmodes.docker import name as container_name
from kubefort_agent.features.reboot import os_update
from kubefort_agent.features.shutdown import pod_stop, stop_orders, volumes
from kubefort_agent.system import Host, boot
from kubefort_agent.system.runtimes import cri, docker

T = TypeVar("T")

SERVERS = (*CONTROL_PLANE_COMPONENTS[1:], *BALANCERS)
ETCD = CONTROL_PLANE_COMPONENTS[:1]
NODE_CONTROLLER = "kube-controller-manager"
KUBELET_STOP_S = 3.0
OVERRUN_S = 1.0
"""Seconds after its limit at which a step is abandoned. Its containers are killed at the limit."""
REPORT_S = 2.0
"""Seconds for the last status to reach kfctl. The coordinator may need etcd for it, and kfctl may run here."""
UNMOUNT_SHARE = 0.25
MAX_UNMOUNT_S = 30.0
"""The part of a tier's time that its pods must leave for their volumes, on a host that has any."""
SYNC_S = 30.0
"""The most seconds to wait for `sync`, which never returns if any mount hangs."""
MAX_WARNINGS = 15

_log = log.get("shutdown")


class ClusterShutdown:
    """Follows the coordinator's orders, and the schedule if none arrive. A paused host takes part like any other."""

    def __init__(self, host: Host, report: StatusReporter, spec: Callable[[], NodeSpec | None]) -> None:
        self._host = host
        self._report = report
        self._spec = spec
        self._countdown = cluster_shutdown.load(host.path(paths.COUNTDOWN))
        self._begun = asyncio.Event()
        self._ordered = asyncio.Event()
        self._hurried = asyncio.Event()
        self._running: dict[str, pod_stop.RunningPod] | None = None  # by UID, once containerd has listed them
        self._signaled: set[str] = set()  # UIDs; a pod that does not stop gets no time of a later tier
        self._empty_tiers: tuple[Step, ...] = ()
        self._warnings: list[str] = []
        if self._countdown is not None:
            self._begun.set()

    @property
    def has_begun(self) -> bool:
        return self._begun.is_set()

    def order(self, message: fleet_pb2.ShutDown) -> None:
        """Accept an order from the coordinator."""
        try:
            heard = cluster_shutdown.countdown(
                message.total_s, message.left_s, message.step, empty_tiers=message.empty_tiers
            )
        except InvalidInput as error:
            _log.error("shutdown refused", error=str(error))
            return
        before = self._countdown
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
            self._hurried.clear()
            if await unless(self._hurried, self._take_steps()):
                await self._hurried.wait()

    @property
    def _schedule(self) -> Countdown:
        assert self._countdown is not None
        return self._countdown

    async def _take_steps(self) -> None:
        actions: dict[Step, Callable[[float], Awaitable[None]]] = {
            "prepare": self._prepare,
            "control-plane": partial(self._stop_components, SERVERS),
            "power-off": self._stop_etcd,
        }
        self._report.warn("shutdown", (findings.CLUSTER_SHUTDOWN.check("`kfctl shutdown` is stopping it"),))
        self._publish(None)
        self._signaled.clear()
        forced = self._schedule.forced
        timer = boot.force_power_off_at(forced, grace_s=(self._schedule.deadline - forced) / 2)
        await self._attempt("set the deadline", timer, time.monotonic() + 5.0)
        for step in STEPS:
            await self._wait_for(step)
            if step in self._schedule.empty_tiers:
                continue
            limit = self._schedule.limit(step)
            _log.info("shutting down", step=step, seconds=round(limit - time.monotonic()))
            if step in TIERS:
                await self._stop_tier(step, limit)
            else:
                await self._attempt(f"finish the step {step}", actions[step](limit), limit)
            self._publish(step)
        halfway = (self._schedule.limit("power-off") + forced) / 2
        await self._attempt("sync the disks", self._sync_disks(), min(halfway, time.monotonic() + SYNC_S))
        await self._attempt("power off", boot.power_off(), self._schedule.deadline)

    async def _wait_for(self, step: Step) -> None:
        """Wait for the order to take a step, but only until the time of the previous step is up."""
        with contextlib.suppress(TimeoutError):
            while not has_reached(self._schedule.step, step):
                self._ordered.clear()
                async with asyncio.timeout(self._schedule.limit(STEPS[STEPS.index(step) - 1]) - time.monotonic()):
                    await self._ordered.wait()

    async def _attempt(self, what: str, work: Awaitable[T], limit: float) -> T | None:
        """Run `work` until `limit`, in monotonic seconds. Return None if it fails: no failure stops the shutdown."""
        task = asyncio.ensure_future(work)
        try:
            if (await asyncio.wait({task}, timeout=max(0.0, limit - time.monotonic()) + OVERRUN_S))[0]:
                return task.result()
            self._warn(f"cannot {what} in time")
        except (KubefortError, OSError) as error:
            self._warn(f"cannot {what}: {error}")
        except Exception:  # noqa: BLE001 - the power goes all the same
            _log.error("internal error in kubefort-agent", trace=traceback.format_exc())
            self._warn(f"cannot {what}: internal error in kubefort-agent")
        finally:
            task.cancel()  # without waiting for it: a process on a hung mount cannot be killed
        return None

    def _warn(self, message: str) -> None:
        _log.warning(message)
        if message not in self._warnings:
            self._warnings.append(message)

    def _publish(self, done: Step | None) -> None:
        warnings = tuple(first_lines(self._warnings, MAX_WARNINGS))
        self._report.publish(shutdown=ShutdownStatus(done, warnings, self._empty_tiers))

    async def _prepare(self, limit: float) -> None:
        """Ask the API server about the pods that are new, and find the tiers in which this host has no pod."""
        spec = self._spec()
        pods = []
        if spec is not None and spec.reaches("node"):
            with contextlib.suppress(KubefortError, OSError):  # this matters only for the pods that are named below
                await stop_orders.learn(self._host, spec)
            orders = stop_orders.load(self._host)
            pods = [pod for pod in await self._list_pods() if not self._is_component(pod)]
            if unknown := [str(pod) for pod in pods if pod.uid not in orders]:
                self._warn(f"cannot read the priority of these pods, which may stop too early: {format_names(unknown)}")
        self._empty_tiers = cluster_shutdown.skippable(TIERS.keys() - {pod.tier for pod in pods})

    async def _stop_tier(self, tier: Step, limit: float) -> None:
        """Stop the pods of a tier and what is left of earlier ones, and save their data while later tiers still run."""

        def is_due(pod: pod_stop.RunningPod) -> bool:
            return has_reached(tier, pod.tier) and not self._is_component(pod)

        if not self._has_pods():
            return
        await self._attempt("stop the kubelet", self._stop_kubelet(), limit)
        # Without kubelets, the controller manager would take all pods out of the Services that later tiers use.
        if self._runs(NODE_CONTROLLER):
            soon = min(limit, time.monotonic() + KUBELET_STOP_S)
            await self._attempt(f"stop {NODE_CONTROLLER}", self._stop_components([NODE_CONTROLLER], soon), soon)
        staying = [uid for uid, pod in (self._running or {}).items() if not is_due(pod)]
        unmount_s = min(max(0.0, limit - time.monotonic()) * UNMOUNT_SHARE, MAX_UNMOUNT_S)
        pods_limit = limit - unmount_s if await self._volumes(staying, limit) else limit
        await self._attempt(f"stop the pods of the step {tier}", self._stop_pods(is_due, pods_limit), pods_limit)
        if left := [str(pod) for pod in (self._running or {}).values() if is_due(pod)]:
            self._warn(f"these pods did not stop in the time of their tier: {format_names(left)}")
        staying = [uid for uid, pod in (self._running or {}).items() if not is_due(pod)]  # a killed one may still exit
        released = [] if self._running is None else await self._volumes(staying, limit)
        sync = self._attempt("sync all file systems", _run("sync"), min(limit, time.monotonic() + SYNC_S))
        await asyncio.gather(sync, *(self._unmount(points, limit) for points in released))

    async def _stop_kubelet(self) -> None:
        try:
            async with asyncio.timeout(KUBELET_STOP_S):
                await self._host.systemd.stop(KUBELET)
        except (KubefortError, TimeoutError):
            await self._host.systemd.kill(KUBELET)  # the stop job is queued, so systemd does not restart it

    async def _volumes(self, running: Collection[str], limit: float) -> list[list[str]]:
        listing = asyncio.to_thread(volumes.released, self._host.root, running)
        return await self._attempt("list the volumes", listing, limit) or []

    async def _unmount(self, points: list[str], limit: float) -> None:
        """Flush a volume first: unmounting does not if another mount namespace, such as a pod's, has a copy.

        If the flush takes all the time, the volume is still detached, and the kernel goes on writing to it.
        """
        await self._attempt(
            f"flush the volume {points[0]}", _run("sync", "--file-system", points[0]), limit - OVERRUN_S
        )
        unmount = _run("umount", "--lazy", "--no-canonicalize", "--internal-only", *points)
        await self._attempt(f"unmount the volume {points[0]}", unmount, limit)

    async def _sync_disks(self) -> None:
        """Sync each disk by itself, because a plain `sync` does not get past a mount that hangs."""
        disks = await asyncio.to_thread(volumes.disks, self._host.root)
        await _all([_run("sync", "--file-system", disk) for disk in disks])

    async def _stop_etcd(self, limit: float) -> None:
        """Stop etcd, and let a package update finish. Report first: the coordinator may stop with etcd."""
        self._publish("power-off")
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

    async def _list_pods(self) -> list[pod_stop.RunningPod]:
        pods = await pod_stop.running(self._host, stop_orders.load(self._host))
        self._running = {pod.uid: pod for pod in pods}
        return pods

    async def _stop_pods(self, chosen: Callable[[pod_stop.RunningPod], bool], limit: float) -> None:
        spec = self._spec()
        killed = []
        if spec is None:
            return
        async with cri.runtime(self._host.root) as runtime:

            async def stop(pod: pod_stop.RunningPod) -> None:
                self._signaled.add(pod.uid)
                if await pod_stop.stop(runtime, pod, limit, spec.node.address):
                    killed.append(str(pod))
                (self._running or {}).pop(pod.uid, None)

            try:
                await _all(
                    [stop(pod) for pod in await self._list_pods() if chosen(pod) and pod.uid not in self._signaled]
                )
            finally:
                if killed:
                    self._warn(f"killed these pods before the end of their grace period: {format_names(killed)}")

    def _has_pods(self) -> bool:
        spec = self._spec()
        return spec is not None and spec.reaches("etcd")

    def _runs(self, component: str) -> bool:
        """Return whether a unit with a component's name would be Kubefort's. The host's owner may run an etcd too."""
        spec = self._spec()
        if spec is None or component in BALANCERS:
            return spec is not None
        return spec.is_control_plane and not (component in ETCD and spec.cluster.external_etcd)

    def _is_component(self, pod: pod_stop.RunningPod, names: Collection[str] = (*SERVERS, *ETCD)) -> bool:
        spec = self._spec()
        return (
            spec is not None and pod.namespace == "kube-system" and pod.name in (f"{n}-{spec.node.name}" for n in names)
        )


async def _run(*argv: str) -> None:
    """Run a command that only the limit of its step ends."""
    await run(*argv, timeout=cluster_shutdown.MAX_DEADLINE_S)


async def _all(works: Collection[Awaitable[None]]) -> None:
    """Await all works, and only then raise the first error."""
    for result in await asyncio.gather(*works, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
