"""This host's part of `kfctl shutdown`. kubefort.model.hosts.cluster_shutdown has the steps and their schedule.

Nothing here outlasts the boot: the countdown is in /run, no manifest is removed and no unit is disabled. The host
therefore starts as it does after any power loss.
"""

import asyncio
import contextlib
import time
import traceback
from collections.abc import Awaitable, Callable, Collection, Coroutine
from typing import Any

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

ETCD = "etcd"
SERVERS = (*(name for name in CONTROL_PLANE_COMPONENTS if name != ETCD), *BALANCERS)
"""The components that stop before etcd."""
NODE_CONTROLLER = "kube-controller-manager"
KUBELET_STOP_S = 3.0
_SET_DEADLINE_S = 5.0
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
        self._order_received = asyncio.Event()
        self._deadline_moved = asyncio.Event()
        # By UID. None until containerd has listed the pods.
        self._running_pods: dict[str, pod_stop.RunningPod] | None = None
        # The pods that were told to stop. One that does not stop gets no time of a later tier.
        self._signaled_uids: set[str] = set()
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
            received = cluster_shutdown.countdown(
                message.total_s, message.left_s, message.step, empty_tiers=message.empty_tiers
            )
        except InvalidInput as error:
            _log.error("shutdown refused", error=str(error))
            return
        previous = self._countdown
        self._countdown = previous.merged(received) if previous else received
        try:
            files.write(self._host.path(paths.COUNTDOWN), encode(self._countdown))
        except (KubefortError, OSError) as error:
            _log.warning("cannot save the countdown for a restarted agent", error=str(error))
        self._begun.set()
        self._order_received.set()
        if previous and self._countdown.deadline < previous.deadline:
            self._deadline_moved.set()

    async def run_until_shutdown(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` until a shutdown begins, so that it does not start what the shutdown stops. Then wait forever."""
        if self.has_begun:
            work.close()
        else:
            has_finished = await unless(self._begun, work)
            if has_finished:
                return
        await asyncio.Event().wait()

    async def run(self) -> None:
        """Wait for a shutdown, and take its steps. Start over for an earlier deadline. Runs until cancelled."""
        await self._begun.wait()
        while True:
            self._deadline_moved.clear()
            has_finished = await unless(self._deadline_moved, self._take_steps())
            if has_finished:
                await self._deadline_moved.wait()

    @property
    def _schedule(self) -> Countdown:
        assert self._countdown is not None
        return self._countdown

    async def _take_steps(self) -> None:
        """Set the timer for a forced power-off, take each step when it is ordered or due, and power off."""
        self._report.warn("shutdown", (findings.CLUSTER_SHUTDOWN.check("`kfctl shutdown` is stopping it"),))
        self._publish(completed_step=None)
        self._signaled_uids.clear()
        forced_at = self._schedule.forced
        set_timer = boot.force_power_off_at(forced_at, grace_s=(self._schedule.deadline - forced_at) / 2)
        await self._attempt("set the deadline", set_timer, time.monotonic() + _SET_DEADLINE_S)
        for step in STEPS:
            await self._wait_for(step)
            if step not in self._schedule.empty_tiers:
                await self._take_step(step)
                self._publish(step)
        # The sync may use half of the time that is left between the last step and the forced power-off.
        halfway = (self._schedule.limit("power-off") + forced_at) / 2
        await self._attempt("sync the disks", self._sync_disks(), min(halfway, time.monotonic() + SYNC_S))
        await self._attempt("power off", boot.power_off(), self._schedule.deadline)

    async def _take_step(self, step: Step) -> None:
        limit = self._schedule.limit(step)
        _log.info("shutting down", step=step, seconds=round(limit - time.monotonic()))
        if step in TIERS:
            await self._stop_tier(step, limit)
            return
        if step == "prepare":
            work = self._prepare()
        elif step == "control-plane":
            work = self._stop_components(SERVERS, limit)
        else:  # "power-off"
            work = self._stop_etcd(limit)
        await self._attempt(f"finish the step {step}", work, limit)

    async def _wait_for(self, step: Step) -> None:
        """Wait for the order to take a step, but only until the time of the previous step is up."""
        with contextlib.suppress(TimeoutError):
            while not has_reached(self._schedule.step, step):
                self._order_received.clear()
                previous_step = STEPS[STEPS.index(step) - 1]
                async with asyncio.timeout(self._schedule.limit(previous_step) - time.monotonic()):
                    await self._order_received.wait()

    async def _attempt[T](self, action: str, work: Awaitable[T], limit: float) -> T | None:
        """Run `work` until `limit`, in monotonic seconds. Return None if it fails: no failure stops the shutdown."""
        task = asyncio.ensure_future(work)
        try:
            finished, _ = await asyncio.wait({task}, timeout=_seconds_until(limit) + OVERRUN_S)
            if finished:
                return task.result()
            self._warn(f"cannot {action} in time")
        except (KubefortError, OSError) as error:
            self._warn(f"cannot {action}: {error}")
        except Exception:  # noqa: BLE001 - the power goes all the same
            _log.error("internal error in kubefort-agent", trace=traceback.format_exc())
            self._warn(f"cannot {action}: internal error in kubefort-agent")
        finally:
            task.cancel()  # without waiting for it: a process on a hung mount cannot be killed
        return None

    def _warn(self, message: str) -> None:
        _log.warning(message)
        if message not in self._warnings:
            self._warnings.append(message)

    def _publish(self, completed_step: Step | None) -> None:
        warnings = tuple(first_lines(self._warnings, MAX_WARNINGS))
        self._report.publish(shutdown=ShutdownStatus(completed_step, warnings, self._empty_tiers))

    async def _prepare(self) -> None:
        """Ask the API server about the pods that are new, and find the tiers in which this host has no pod."""
        spec = self._spec()
        pods = []
        if spec is not None and spec.reaches("node"):
            # A failure matters only for the pods without a stop order, which the warning below names.
            with contextlib.suppress(KubefortError, OSError):
                await stop_orders.learn(self._host, spec)
            orders = stop_orders.load(self._host)
            pods = [pod for pod in await self._refresh_running_pods() if not self._is_component(pod)]
            if unknown := [str(pod) for pod in pods if pod.uid not in orders]:
                self._warn(f"cannot read the priority of these pods, which may stop too early: {format_names(unknown)}")
        used_tiers = {pod.tier for pod in pods}
        self._empty_tiers = cluster_shutdown.skippable(TIERS.keys() - used_tiers)

    async def _stop_tier(self, tier: Step, limit: float) -> None:
        """Stop the pods of a tier and what is left of earlier ones, and save their data while later tiers still run."""
        if not self._may_have_pods():
            return
        await self._attempt("stop the kubelet", self._stop_kubelet(), limit)
        await self._stop_node_controller(limit)
        await self._stop_due_pods(tier, limit)
        await self._save_volumes(tier, limit)

    async def _stop_node_controller(self, limit: float) -> None:
        """Stop the controller manager. Without kubelets, it would take all pods out of their Services."""
        if not self._is_managed_here(NODE_CONTROLLER):
            return
        short_limit = min(limit, time.monotonic() + KUBELET_STOP_S)
        stop = self._stop_components([NODE_CONTROLLER], short_limit)
        await self._attempt(f"stop {NODE_CONTROLLER}", stop, short_limit)

    async def _stop_due_pods(self, tier: Step, limit: float) -> None:
        """Stop the pods that are due in a tier. If they have volumes, leave some of the time for unmounting those."""
        unmount_s = min(_seconds_until(limit) * UNMOUNT_SHARE, MAX_UNMOUNT_S)
        has_volumes = bool(await self._released_volumes(tier, limit))
        pods_limit = limit - unmount_s if has_volumes else limit
        stop = self._stop_pods(lambda pod: self._is_due(pod, tier), pods_limit)
        await self._attempt(f"stop the pods of the step {tier}", stop, pods_limit)
        if overdue := [str(pod) for pod in self._known_pods if self._is_due(pod, tier)]:
            self._warn(f"these pods did not stop in the time of their tier: {format_names(overdue)}")

    async def _save_volumes(self, tier: Step, limit: float) -> None:
        """Sync all file systems, and unmount the volumes that no pod of a later tier uses."""
        released = []
        if self._running_pods is not None:  # without a list of the pods, any volume may still be needed
            released = await self._released_volumes(tier, limit)
        sync_limit = min(limit, time.monotonic() + SYNC_S)
        sync = self._attempt("sync all file systems", _run_without_timeout("sync"), sync_limit)
        await asyncio.gather(sync, *(self._unmount(mount_points, limit) for mount_points in released))

    @property
    def _known_pods(self) -> list[pod_stop.RunningPod]:
        """The pods that containerd listed last and that have not stopped since."""
        return list(self._running_pods.values()) if self._running_pods else []

    def _is_due(self, pod: pod_stop.RunningPod, tier: Step) -> bool:
        """Return whether a pod stops in this tier or an earlier one. The control plane has steps of its own."""
        return has_reached(tier, pod.tier) and not self._is_component(pod)

    async def _stop_kubelet(self) -> None:
        try:
            async with asyncio.timeout(KUBELET_STOP_S):
                await self._host.systemd.stop(KUBELET)
        except KubefortError, TimeoutError:
            await self._host.systemd.kill(KUBELET)  # the stop job is queued, so systemd does not restart it

    async def _released_volumes(self, tier: Step, limit: float) -> list[list[str]]:
        """Return the mount points of each volume that only the pods due in this tier use, or nothing on failure.

        A due pod does not hold its volumes even if it is still listed: it was killed, and may yet exit.
        """
        staying_uids = [pod.uid for pod in self._known_pods if not self._is_due(pod, tier)]
        listing = asyncio.to_thread(volumes.released, self._host.root, staying_uids)
        return await self._attempt("list the volumes", listing, limit) or []

    async def _unmount(self, mount_points: list[str], limit: float) -> None:
        """Flush a volume, and unmount it from all its mount points.

        Unmounting alone does not flush it if another mount namespace, such as a pod's, has a copy of the mount. If the
        flush takes all the time, the volume is still detached, and the kernel goes on writing to it.
        """
        volume = mount_points[0]
        flush = _run_without_timeout("sync", "--file-system", volume)
        await self._attempt(f"flush the volume {volume}", flush, limit - OVERRUN_S)
        unmount = _run_without_timeout("umount", "--lazy", "--no-canonicalize", "--internal-only", *mount_points)
        await self._attempt(f"unmount the volume {volume}", unmount, limit)

    async def _sync_disks(self) -> None:
        """Sync each disk by itself, because a plain `sync` does not get past a mount that hangs."""
        disks = await asyncio.to_thread(volumes.disks, self._host.root)
        await _await_all([_run_without_timeout("sync", "--file-system", disk) for disk in disks])

    async def _stop_etcd(self, limit: float) -> None:
        """Stop etcd, and let a package update finish. Report first: the coordinator may stop with etcd."""
        self._publish("power-off")
        await asyncio.sleep(min(REPORT_S, (limit - time.monotonic()) / 2))
        await self._stop_components([ETCD], limit)
        while await os_update.is_running():  # noqa: ASYNC110 - the unit sends no event
            await asyncio.sleep(0.5)

    async def _stop_components(self, names: Collection[str], limit: float) -> None:
        """Stop components in a way that lets them start at the next boot.

        Each is stopped as a pod, a unit and a Docker container, because it may be between two run modes.
        """
        if not self._may_have_pods():
            return
        stops = [self._stop_pods(lambda pod: self._is_component(pod, names), limit)]
        managed_names = [name for name in names if self._is_managed_here(name)]
        stops += [self._host.systemd.stop(f"{unit_name(name)}.service") for name in managed_names]
        docker_has_containers = docker.change_token(self._host.root) is not None
        if docker_has_containers:
            stops += [docker.stop(container_name(name), limit - time.monotonic()) for name in managed_names]
        await _await_all(stops)

    async def _refresh_running_pods(self) -> list[pod_stop.RunningPod]:
        pods = await pod_stop.running(self._host, stop_orders.load(self._host))
        self._running_pods = {pod.uid: pod for pod in pods}
        return pods

    async def _stop_pods(self, should_stop: Callable[[pod_stop.RunningPod], bool], limit: float) -> None:
        """Stop the matching pods concurrently, except those that were told to stop before."""
        spec = self._spec()
        if spec is None:
            return
        killed_pods = []
        async with cri.runtime(self._host.root) as runtime:

            async def stop(pod: pod_stop.RunningPod) -> None:
                self._signaled_uids.add(pod.uid)
                was_killed = await pod_stop.stop(runtime, pod, limit, spec.node.address)
                if was_killed:
                    killed_pods.append(str(pod))
                if self._running_pods is not None:
                    self._running_pods.pop(pod.uid, None)

            try:
                pods = await self._refresh_running_pods()
                pods_to_stop = [pod for pod in pods if should_stop(pod) and pod.uid not in self._signaled_uids]
                await _await_all([stop(pod) for pod in pods_to_stop])
            finally:
                if killed_pods:
                    names = format_names(killed_pods)
                    self._warn(f"killed these pods before the end of their grace period: {names}")

    def _may_have_pods(self) -> bool:
        spec = self._spec()
        return spec is not None and spec.reaches("etcd")

    def _is_managed_here(self, component: str) -> bool:
        """Return whether a unit with a component's name would be Kubefort's. The host's owner may run an etcd too."""
        spec = self._spec()
        if spec is None:
            return False
        if component in BALANCERS:
            return True
        if component == ETCD and spec.cluster.external_etcd:
            return False
        return spec.is_control_plane

    def _is_component(self, pod: pod_stop.RunningPod, names: Collection[str] = (*SERVERS, ETCD)) -> bool:
        """Return whether a pod is this host's static pod for one of the named components."""
        spec = self._spec()
        if spec is None or pod.namespace != "kube-system":
            return False
        return any(pod.name == f"{name}-{spec.node.name}" for name in names)


def _seconds_until(limit: float) -> float:
    return max(0.0, limit - time.monotonic())


async def _run_without_timeout(*argv: str) -> None:
    """Run a command with a timeout so long that only the limit of its step ends it."""
    await run(*argv, timeout=cluster_shutdown.MAX_DEADLINE_S)


async def _await_all(awaitables: Collection[Awaitable[None]]) -> None:
    """Wait for all awaitables to finish, and only then raise the first error."""
    for result in await asyncio.gather(*awaitables, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
