"""Phases that roll out kube-proxy's DaemonSet at the pace of a rollout's batches."""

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

from kubefort_coordinator.core.clients.kubernetes.client import ApiError, WebhookFailed, readiness
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import AT_ONCE, DONE, Done, Outcome, Phase, Wait
from kubefort_coordinator.core.util.fan_out import fan_out
from kubefort_coordinator.lifecycle.objects import writes
from kubefort_coordinator.lifecycle.objects.install import install
from kubefort_coordinator.lifecycle.objects.manifests import addon_objects
from kubefort_coordinator.lifecycle.rollout import health_gates
from kubefort_coordinator.lifecycle.workloads.controllers import rollout_status

STALLED_S = 120.0
"""How long an operation that can continue without kube-proxy's rollout waits for its next pod."""
ANSWER_S = 15.0
"""How long an agent has to say whether its kube-proxy has synced."""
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
        unfinished = pods_left(daemon_set)
        if unfinished is None:
            return
        self.down = await _hosts_that_are_off(coordinator) if unfinished else set()
        status = daemon_set.get("status") or {}
        wanted = status.get("desiredNumberScheduled", 0)
        updated = status.get("updatedNumberScheduled", 0)

        new_max_unavailable = 1
        has_pods_to_replace = updated < wanted - len(self.down)
        if has_pods_to_replace:
            # The pod of a host that is off is both outdated and unavailable, so `unfinished` counts it twice.
            updated_and_available = wanted - unfinished + len(self.down)
            ceiling = min(_rollout_limit(coordinator, max_unavailable), updated_and_available)
            # Replace as many pods at once as have synced their rules: at least one, and at most `ceiling`.
            can_speed_up = ceiling > max(1, len(self.synced))
            if can_speed_up:
                await self.confirm_syncs(coordinator, min(updated, AT_ONCE))  # this adds to `self.synced`
            pace = max(1, min(ceiling, len(self.synced)))
            new_max_unavailable = pace + len(self.down)  # the pods of hosts that are off use up maxUnavailable

        if new_max_unavailable != self.applied:
            await _apply_max_unavailable(coordinator, new_max_unavailable)
            self.applied = new_max_unavailable

    async def confirm_syncs(self, coordinator: Coordinator, pod_count: int) -> list[str]:
        """Ask the hosts of the `pod_count` newest pods whether kube-proxy has synced, and add those to `synced`.

        Returns the hosts that have yet to confirm it, except for those that are skipped or whose agent is absent.
        """
        pods = await coordinator.kubernetes().list("Pod", "kube-system", labels="k8s-app=kube-proxy")
        oldest_first = sorted(pods, key=lambda pod: pod["metadata"].get("creationTimestamp", ""))
        newest_pods = oldest_first[-pod_count:]
        nodes = {pod["spec"].get("nodeName") for pod in newest_pods}
        unconfirmed: list[str] = []
        for name in nodes - self.synced - _skipped_hosts(coordinator):
            if name and coordinator.records.host(name) and not coordinator.sessions.is_overdue(name):
                unconfirmed.append(name)
        unconfirmed.sort()

        # The answer of a host with a terminating pod may be about that old pod.
        terminating = {pod["spec"].get("nodeName") for pod in newest_pods if pod["metadata"].get("deletionTimestamp")}
        hosts_to_ask = [name for name in unconfirmed if name not in terminating]
        answers = await fan_out(hosts_to_ask, coordinator.questions.ask_health, timeout=ANSWER_S, at_once=AT_ONCE)
        self.synced.update(name for name, health in answers.results.items() if not health.proxy_stale)
        return [name for name in unconfirmed if name not in self.synced]


async def _apply_max_unavailable(coordinator: Coordinator, count: int) -> None:
    """Apply kube-proxy's DaemonSet with this maxUnavailable. For 1, which is the default, the field is left out."""
    daemon_sets = [manifest for manifest in _kube_proxy_objects(coordinator) if manifest["kind"] == "DaemonSet"]
    if count > 1:
        for daemon_set in daemon_sets:
            daemon_set["spec"]["updateStrategy"]["rollingUpdate"] = {"maxUnavailable": count}
    # If the write is refused, the pods are replaced at the present pace.
    with contextlib.suppress(ApiError, WebhookFailed):
        await install(coordinator.kubernetes(), daemon_sets)


def _kube_proxy_objects(coordinator: Coordinator) -> list[Object]:
    """Return the objects of kube-proxy alone. There are none if kube-proxy is turned off."""
    settings = coordinator.records.require_cluster().in_effect
    cluster = msgspec.structs.replace(settings, dns="none", network_policies="unmanaged")
    return addon_objects(cluster, coordinator.publisher.artifacts())


def _was_refused(coordinator: Coordinator) -> bool:
    return writes.was_refused(coordinator, "DaemonSet", PROXY, "kube-system")


def _rollout_limit(coordinator: Coordinator, max_unavailable: str) -> int:
    """Return how many workers the rollout may change at once."""
    workers = sum(host.role != CONTROL_PLANE for host in coordinator.hosts.members())
    return max_unavailable_count(max_unavailable, workers)


def _skipped_hosts(coordinator: Coordinator) -> set[str]:
    included = {host.name for host in health_gates.participants(coordinator)}
    return {host.name for host in coordinator.hosts.members()} - included


async def _hosts_that_are_off(coordinator: Coordinator) -> set[str]:
    """Return the hosts, up to AT_ONCE, that have neither a connected agent nor a Ready node."""
    absent = [host.name for host in coordinator.hosts.members() if coordinator.sessions.is_overdue(host.name)]
    names = absent[:AT_ONCE]
    nodes = await asyncio.gather(*(coordinator.kubernetes().get("Node", name) for name in names))
    off: set[str] = set()
    for name, node in zip(names, nodes, strict=True):
        if node:
            is_ready, _ = readiness(node)
            if not is_ready:
                off.add(name)
    return off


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
    sending traffic to the pods that have ended in the meantime.

    Attributes:
        is_repair: Continue with a warning if the API server refuses a write.
        _installed: The result of writing the objects, once that has been done. It is a list because a phase is frozen.
    """

    max_unavailable: str = ""
    is_repair: bool = False
    _pace: DaemonSetPace = field(default_factory=DaemonSetPace, init=False, compare=False, repr=False)
    _installed: list[Done] = field(default_factory=list, init=False, compare=False, repr=False)
    name: ClassVar[str] = "update-kube-proxy"
    title: ClassVar[str] = "Roll out kube-proxy"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if not self._installed:
            objects = _kube_proxy_objects(coordinator)
            if not objects:
                return DONE
            self._installed.append(await writes.send(coordinator, writes.of_objects(objects), is_repair=self.is_repair))
            coordinator.timers.reset("kube-proxy", "")
        installed = self._installed[0]
        if _was_refused(coordinator):
            return installed  # the DaemonSet has not changed, so there is no rollout to wait for
        outcome = await self._roll_out(coordinator)
        if isinstance(outcome, Done):
            return Done(f"{installed.warnings}\n{outcome.warnings}".strip())
        return outcome

    async def _roll_out(self, coordinator: Coordinator) -> Outcome:
        """Wait until the pods have been replaced and have synced their rules, or until that has stalled."""
        daemon_set = await coordinator.kubernetes().get("DaemonSet", PROXY, "kube-system", "apps/v1")
        if daemon_set is None:
            return DONE
        await self._pace.adjust(coordinator, daemon_set, self.max_unavailable)
        remaining_pods = pods_left(daemon_set)
        # The stall timer starts again whenever fewer pods are left than before. It is for no single host, hence "".
        if remaining_pods is not None:
            coordinator.timers.note_progress("kube-proxy", "", remaining_pods)
        has_stalled = coordinator.timers.elapsed("kube-proxy", "") >= STALLED_S

        excused_hosts = _skipped_hosts(coordinator) | self._pace.down
        if wait := rollout_status(daemon_set, len(excused_hosts)):
            if has_stalled:
                return Done(
                    f"{wait}, and none for {STALLED_S:.0f} s; the rest are replaced while the operation continues"
                )
            return Wait(wait, POLL_INTERVAL_S, left=remaining_pods)
        if unsynced := await self._pace.confirm_syncs(coordinator, AT_ONCE):
            if has_stalled:
                return Done(f"no confirmation that kube-proxy on {format_names(unsynced)} has synced its rules")
            return Wait(f"kube-proxy on {format_names(unsynced)} to sync its rules", 2.0)
        return DONE


def speed_up(coordinator: Coordinator, max_unavailable: str = "", *, is_repair: bool = False) -> tuple[Phase, ...]:
    """Return the phases for an operation that need not wait for kube-proxy: none, if it may replace only one pod."""
    if _rollout_limit(coordinator, max_unavailable) <= 1:
        return ()
    return (UpdateKubeProxy(max_unavailable=max_unavailable, is_repair=is_repair),)
