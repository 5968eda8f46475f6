"""Phases that roll out kube-proxy's DaemonSet at the pace of a rollout's batches."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass, field
from typing import ClassVar

import msgspec
from kubefort.kubeadm.names import PROXY
from kubefort.kubeadm.upgrades import max_unavailable_count
from kubefort.model.document import Object
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import format_names

from kubefort_coordinator.core.checks import health_gates
from kubefort_coordinator.core.clients.kubernetes.client import ApiError, WebhookFailed, readiness
from kubefort_coordinator.core.clients.kubernetes.install import install
from kubefort_coordinator.core.clients.kubernetes.objects import addon_objects
from kubefort_coordinator.core.clients.kubernetes.workloads import rollout_status
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import AT_ONCE, DONE, Done, Outcome, Phase, Wait
from kubefort_coordinator.core.phases import writes
from kubefort_coordinator.core.util.fan_out import fan_out

STALLED_S = 120.0
"""How long an operation that can continue without kube-proxy's rollout waits for its next pod."""
ANSWER_S = 15.0
POLL_INTERVAL_S = 0.5


def pods_left(daemon_set: Object) -> int | None:
    """Return how many pods are not yet updated and available, or None if the status is that of an earlier spec."""
    status = daemon_set.get("status") or {}
    if status.get("observedGeneration", 0) < daemon_set.get("metadata", {}).get("generation", 0):
        return None
    wanted: int = status.get("desiredNumberScheduled", 0)
    outdated: int = wanted - status.get("updatedNumberScheduled", 0)
    unavailable: int = wanted - status.get("numberAvailable", 0)
    return outdated + unavailable


@dataclass
class DaemonSetPace:
    """Raises the DaemonSet's maxUnavailable from 1 to the number of new pods that work, up to the rollout's limit.

    The value is applied with the rest of the DaemonSet. Any other `install` therefore removes it in the same write,
    and the next change starts with one pod again, even after an operation that was aborted.

    Attributes:
        applied: The maxUnavailable that was last applied.
        synced: The hosts whose new kube-proxy has synced its rules. A pod is Ready as soon as it starts.
        down: The hosts that were off at the last `adjust`. Their pods count as unavailable, and are never replaced.
    """

    applied: int = 1
    synced: set[str] = field(default_factory=set)
    down: set[str] = field(default_factory=set)

    async def adjust(self, coordinator: Coordinator, daemon_set: Object, max_unavailable: str) -> None:
        """Set maxUnavailable for the DaemonSet's current status. Raises the API client's errors."""
        if (left := pods_left(daemon_set)) is None:
            return
        self.down = await _down(coordinator) if left else set()
        status = daemon_set.get("status") or {}
        count = 1
        wanted = status.get("desiredNumberScheduled", 0)
        updated = status.get("updatedNumberScheduled", 0)
        if updated < wanted - len(self.down):
            possible = min(_limit(coordinator, max_unavailable), wanted + len(self.down) - left)
            if possible > max(1, len(self.synced)):
                await self.unsynced(coordinator, min(updated, AT_ONCE))
            count = max(1, min(possible, len(self.synced))) + len(self.down)
        if count != self.applied:
            objects = [each for each in _objects(coordinator) if each["kind"] == "DaemonSet"]
            for each in objects if count > 1 else ():
                each["spec"]["updateStrategy"]["rollingUpdate"] = {"maxUnavailable": count}
            with contextlib.suppress(ApiError, WebhookFailed):  # the pods are then replaced at the present pace
                await install(coordinator.kubernetes(), objects)
            self.applied = count

    async def unsynced(self, coordinator: Coordinator, newest: int) -> list[str]:
        """Ask the hosts of the `newest` pods, and return those that have not confirmed a sync. Skips absent agents."""
        listed = await coordinator.kubernetes().list("Pod", "kube-system", labels="k8s-app=kube-proxy")
        pods = sorted(listed, key=lambda pod: pod["metadata"].get("creationTimestamp", ""))[-newest:]
        nodes = {pod["spec"].get("nodeName") for pod in pods} - self.synced - _skipped(coordinator)
        known = (name for name in nodes if name and coordinator.records.host(name))
        names = sorted(name for name in known if not coordinator.sessions.is_overdue(name))
        ending = {pod["spec"].get("nodeName") for pod in pods if pod["metadata"].get("deletionTimestamp")}
        asked = [name for name in names if name not in ending]
        answers = await fan_out(asked, coordinator.questions.ask_health, timeout=ANSWER_S, at_once=AT_ONCE)
        self.synced.update(name for name, found in answers.results.items() if not found.proxy_stale)
        return [name for name in names if name not in self.synced]


def _objects(coordinator: Coordinator) -> list[Object]:
    cluster = msgspec.structs.replace(coordinator.records.require_cluster().in_effect, dns="none")
    return addon_objects(cluster, coordinator.publisher.artifacts())


def _was_refused(coordinator: Coordinator) -> bool:
    return writes.was_refused(coordinator, "DaemonSet", PROXY, "kube-system")


def _limit(coordinator: Coordinator, max_unavailable: str) -> int:
    workers = sum(host.role != CONTROL_PLANE for host in coordinator.hosts.members())
    return max_unavailable_count(max_unavailable, workers)


def _skipped(coordinator: Coordinator) -> set[str]:
    included = {host.name for host in health_gates.participants(coordinator)}
    return {host.name for host in coordinator.hosts.members()} - included


async def _down(coordinator: Coordinator) -> set[str]:
    """Return the hosts, up to AT_ONCE, that have neither a connected agent nor a Ready node."""
    names = [host.name for host in coordinator.hosts.members() if coordinator.sessions.is_overdue(host.name)][:AT_ONCE]
    nodes = await asyncio.gather(*(coordinator.kubernetes().get("Node", name) for name in names))
    return {name for name, node in zip(names, nodes, strict=True) if node and not readiness(node)[0]}


@dataclass(frozen=True)
class WaitForKubeProxy(Phase):
    """Wait until the kube-proxy DaemonSet has rolled out on every node."""

    max_unavailable: str = ""
    _pace: DaemonSetPace = field(default_factory=DaemonSetPace, init=False, compare=False, repr=False)
    name: ClassVar[str] = "wait-for-kube-proxy"
    title: ClassVar[str] = "Wait for kube-proxy to roll out"
    timeout_hint: ClassVar[str] = (
        "run `kfctl doctor`; a node that is off holds up the rollout, so start or remove it, then re-run the command"
    )

    async def run(self, coordinator: Coordinator) -> Outcome:
        proxy = await coordinator.kubernetes().get("DaemonSet", PROXY, "kube-system", "apps/v1")
        if proxy is None or _was_refused(coordinator):
            return DONE
        await self._pace.adjust(coordinator, proxy, self.max_unavailable)
        wait = rollout_status(proxy)
        return Wait(wait, POLL_INTERVAL_S, left=pods_left(proxy)) if wait else DONE


@dataclass(frozen=True)
class UpdateKubeProxy(Phase):
    """Roll out kube-proxy on the hosts that are up. Continues with a warning after STALLED_S without progress.

    It comes before CoreDNS is replaced and workers are drained, because a node whose kube-proxy is being replaced keeps
    sending traffic to the pods that have ended in the meantime. For `is_repair`, see `writes.send`.
    """

    max_unavailable: str = ""
    is_repair: bool = False
    _pace: DaemonSetPace = field(default_factory=DaemonSetPace, init=False, compare=False, repr=False)
    _installed: list[Done] = field(default_factory=list, init=False, compare=False, repr=False)
    name: ClassVar[str] = "update-kube-proxy"
    title: ClassVar[str] = "Roll out kube-proxy"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if not self._installed:
            if not (wanted := _objects(coordinator)):
                return DONE
            self._installed.append(await writes.send(coordinator, writes.of_objects(wanted), is_repair=self.is_repair))
            coordinator.timers.reset("kube-proxy", "")
        installed = self._installed[0]
        if _was_refused(coordinator):
            return installed
        outcome = await self._roll_out(coordinator)
        if isinstance(outcome, Done):
            return Done(f"{installed.warnings}\n{outcome.warnings}".strip())
        return outcome

    async def _roll_out(self, coordinator: Coordinator) -> Outcome:
        timers = coordinator.timers
        proxy = await coordinator.kubernetes().get("DaemonSet", PROXY, "kube-system", "apps/v1")
        if proxy is None:
            return DONE
        await self._pace.adjust(coordinator, proxy, self.max_unavailable)
        if (left := pods_left(proxy)) is not None:
            timers.note_progress("kube-proxy", "", left)
        in_time = timers.elapsed("kube-proxy", "") < STALLED_S
        if wait := rollout_status(proxy, len(_skipped(coordinator) | self._pace.down)):
            note = f"{wait}, and none for {STALLED_S:.0f} s; the rest are replaced while the operation continues"
            return Wait(wait, POLL_INTERVAL_S, left=left) if in_time else Done(note)
        if stale := await self._pace.unsynced(coordinator, AT_ONCE):
            note = f"no confirmation that kube-proxy on {format_names(stale)} has synced its rules"
            return Wait(f"kube-proxy on {format_names(stale)} to sync its rules", 2.0) if in_time else Done(note)
        return DONE


def speed_up(coordinator: Coordinator, max_unavailable: str = "", *, is_repair: bool = False) -> tuple[Phase, ...]:
    """Return the phases for an operation that need not wait for kube-proxy: none, if it may replace only one pod."""
    if _limit(coordinator, max_unavailable) <= 1:
        return ()
    return (UpdateKubeProxy(max_unavailable=max_unavailable, is_repair=is_repair),)
