"""Keep workloads available while a rollout drains their nodes, even if they have no PodDisruptionBudget."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from math import inf

from kubefort.errors import KubefortError
from kubefort.model.document import Object
from kubefort.model.operation import DrainSettings

from kubefort_coordinator.core.checks import pods_gate
from kubefort_coordinator.core.clients.kubernetes import drain, owners
from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.owners import Owner
from kubefort_coordinator.core.clients.kubernetes.placement import Placement
from kubefort_coordinator.core.clients.kubernetes.workloads import pod_ready
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util.fan_out import fan_out, in_turns

RETRY_S, FORGET_S = 2.0, 60.0
STARTING_S = 120.0
"""How long the only ready pod of a workload waits for pods that were not ready before the drain either."""
HEAD_START_S = 60.0
"""How long other pods wait, so that they do not take the last place from a workload that has no pod elsewhere."""
MAX_EXTENSION = 3
"""For this multiple of its timeout, the progress of a workload counts as that of a drain."""
MAX_CROWDED = 200


@dataclass
class _Attempt:
    """The last attempt to evict pods of a workload, from any node. Times are monotonic seconds.

    Attributes:
        next: When the next attempt may start. It is infinite during one, so that two drains never count the same pod.
        wait: What it was left to wait for.
        had_several: Whether an attempt has found several ready pods.
        is_crowded: Whether it has, and no other node has a pod of the workload.
        count: How many attempts there have been. Each starts with another pod, because some have their own budget.
        newest, advanced: When the newest ready pod was created, and when an attempt last found a newer one.
    """

    next: float = 0.0
    wait: str = ""
    had_several: bool = False
    is_crowded: bool = False
    count: int = 0
    newest: str = ""
    advanced: float = -inf


class _Attempts(dict[Owner, _Attempt]):
    pass


async def find_crowded(api: KubernetesClient) -> dict[Owner, str]:
    """Return the first MAX_CROWDED of `Placement.crowded`. Raises the client's errors."""
    groups, nodes = await owners.read_pods(api), await api.list("Node")
    found = await asyncio.to_thread(lambda: Placement(groups, nodes).crowded())
    return {each: found[each] for each in in_turns(found, lambda each: each.namespace)[:MAX_CROWDED]}


async def record_confirmed_downtime(coordinator: Coordinator, settings: DrainSettings) -> None:
    """Do nothing: the request names the workloads that its confirmation covers."""


async def evict(
    coordinator: Coordinator, name: str, pods: list[Object], settings: DrainSettings, elapsed: float
) -> list[str]:
    """Evict like `drain.evict`, but leave each workload of several pods a ready one. `elapsed` is the drain's time.

    That time starts again if a workload that it waits for gets a new ready pod, as in its own rolling update.
    """
    attempts, now = coordinator.memory(_Attempts), coordinator.monotonic()
    for workload in [workload for workload, each in attempts.items() if now - each.next > FORGET_S]:
        del attempts[workload]
    ignored = pods_gate.settings(coordinator).ignored_workloads
    serving, others = dict[str, list[Object]](), list[Object]()
    for pod in pods:
        workload = owners.workload_of(pod)
        serves = owners.is_live(pod) and pod_ready(pod) and owners.keeps_running(pod) and workload.kind != "Pod"
        key = "/".join(workload)
        (serving.setdefault(key, []) if serves and not workload.matches(ignored) else others).append(pod)

    is_patient = coordinator.timers.elapsed("long-drain", name) < MAX_EXTENSION * settings.timeout_s

    async def attempt(key: str) -> str:
        workload = owners.workload_of(serving[key][0])
        last = attempts.setdefault(workload, _Attempt())
        if coordinator.monotonic() - last.advanced < elapsed and is_patient and settings.on_timeout == "stop":
            coordinator.timers.reset("drain", name)
        if coordinator.monotonic() < last.next:
            return last.wait or f"another drain to evict a pod of {workload}"
        last.next = inf
        try:
            spare = await _spare_pods(coordinator, serving[key][0], last, settings, elapsed)
            start, last.count = last.count % len(serving[key]), last.count + 1
            waits = await drain.evict(coordinator.kubernetes(), [*serving[key][start:], *serving[key][:start]][:spare])
            last.wait = waits[0] if waits else f"another pod of {workload} to be ready, before the last one is evicted"
            return last.wait
        finally:
            last.next = coordinator.monotonic() + RETRY_S

    async def attempt_all(keys: Iterable[str]) -> list[str]:
        answers = await fan_out(in_turns(keys, str), attempt, timeout=None, at_once=drain.AT_ONCE)
        failed = ((drain.full_name(serving[key][0]), why) for key, why in answers.failures.items())
        return [*answers.results.values(), *(f"pod {pod} to be evicted ({why})" for pod, why in failed)]

    def is_crowded(key: str) -> bool:
        return attempts.get(owners.workload_of(serving[key][0]), _Attempt()).is_crowded

    first = [key for key in serving if len(serving[key]) > 1 or is_crowded(key)]
    waits = await attempt_all(first)
    if any(map(is_crowded, first)) and elapsed < min(HEAD_START_S, settings.timeout_s / 2):
        return waits
    waits += await attempt_all(key for key in serving if key not in first)
    return [*waits, *await drain.evict(coordinator.kubernetes(), others)]


async def _spare_pods(
    coordinator: Coordinator, pod: Object, last: _Attempt, settings: DrainSettings, elapsed: float
) -> int:
    """Return how many ready pods the workload of `pod` can lose now."""
    api, workload = coordinator.kubernetes(), owners.workload_of(pod)
    found = await owners.read_owner(api, workload) if workload.has_replicas else None
    wanted = owners.wanted_pods(workload, found) if found else None
    if wanted is not None and wanted < 2:
        return 1
    pods = await _pods_of(api, workload, found)
    ready = [each["metadata"].get("creationTimestamp", "") for each in pods if pod_ready(each)]
    if (newest := max(ready, default="")) > last.newest:
        last.newest, last.advanced = newest, coordinator.monotonic() if last.newest else -inf
    last.had_several |= len(ready) > 1
    nodes = {each["spec"]["nodeName"] for each in pods if each["spec"].get("nodeName")}
    last.is_crowded = last.had_several and nodes <= {pod["spec"]["nodeName"]}
    if len(ready) > 1:
        return len(ready) - 1
    before = pods_gate.recorded(coordinator)
    had_several = last.had_several or sum(each.ready for each in before.stakes if each.workload == workload) > 1
    if not had_several and wanted is None and len(pods) < 2:
        return 1
    if not had_several or settings.ignore_admission_errors:  # a user has broken the others, or this is a repair
        limit = min(STARTING_S, settings.timeout_s / 2)
    elif str(workload) in settings.downtime:
        limit = settings.timeout_s / 2
    else:
        return 0
    return int(elapsed >= limit or bool(await drain.unschedulable_replacement(api, pod)))


async def _pods_of(api: KubernetesClient, workload: Owner, found: Object | None) -> list[Object]:
    """Return the live pods of a workload. Without its object `found`, that means listing its namespace."""
    selector = (found or {}).get("spec", {}).get("selector") or {}
    labels = ",".join(f"{key}={value}" for key, value in (selector.get("matchLabels") or {}).items())
    return [
        pod
        async for page in api.pages("Pod", workload.namespace, labels=labels)
        for pod in page
        if owners.is_live(pod) and owners.workload_of(pod) == workload
    ]


async def moved_pods_blocker(coordinator: Coordinator, name: str, settings: DrainSettings) -> str:
    """Return what to wait for until the host that changed just before drained node `name` has proved to run pods.

    That host was empty when its gate passed, so the pods of this drain are the first evidence. One ready pod is enough.
    Raises KubefortError after the drain's timeout.
    """
    before, starting = pods_gate.recorded(coordinator), list[Object]()
    displaced = {each.owner: each for each in before.stakes if each.displaced and not each.owner.is_daemon_set}

    async def replacements(node: str) -> list[Object]:
        pods = filter(owners.is_live, await drain.pods_of(coordinator.kubernetes(), node))
        own = ((pod, displaced[owner]) for pod in pods if (owner := owners.owner_of(pod)) in displaced)
        return [pod for pod, stake in own if pod["metadata"].get("creationTimestamp", "") > stake.newest]

    if displaced and len(before.previous) == 1 and not settings.ignore_admission_errors:
        starting = await replacements(before.previous[0])
    if any(map(pod_ready, starting)):
        starting = []
    for owner in {*map(owners.owner_of, starting)}:
        if await pods_gate.is_changed(coordinator.kubernetes(), displaced[owner]):
            starting = [pod for pod in starting if owners.owner_of(pod) != owner]
    # They may depend on a pod that has no node until this host returns.
    is_unproven = bool(starting) and not await replacements("")
    elapsed = coordinator.timers.elapsed("moved-pods", name, active=is_unproven)
    if not is_unproven:
        return ""
    wait = f"a pod to become ready on {before.previous[0]}, such as {drain.full_name(starting[0])}"
    if elapsed < settings.timeout_s:
        return wait
    coordinator.timers.reset("moved-pods", name)
    raise KubefortError(
        f"cannot change {name}: timed out after {settings.timeout_s:.0f} s waiting for {wait}",
        f"run `kubectl describe pod` to see whether the change to {before.previous[0]} is the cause; if it is not, "
        f"resume with --ignore-workloads {owners.workload_of(starting[0]).full_name}",
    )
