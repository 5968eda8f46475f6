"""Compare the add-ons with the cluster. Only the metadata of objects is read, and helm does not run."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator

from kubefort.errors import KubefortError
from kubefort.model import health
from kubefort.model.addons import Addon, AddonArguments
from kubefort.model.document import Object
from kubefort.model.health import Problem
from kubefort.model.overview import AddonOverview
from kubefort.system.retry import within

from kubefort_coordinator.clients.kubernetes import releases
from kubefort_coordinator.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.cluster.addons import content, inventory
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.state.records.addons import AddonRecord, ObjectRef
from kubefort_coordinator.util.text import format_names

REPAIR = "repair-addons"
MIN_INTERVAL_S = 25.0
SECONDS_PER_OBJECT = 1.0
"""The background check runs at most this often, so that its cost does not grow with the add-ons."""
RETRY_AFTER_S = 300.0
MAX_REPAIRS = 3
"""Within RETRY_AFTER_S. If something keeps deleting an object, each repair would run a chart's hooks again."""
_CONCURRENT = 8
_APPLY = "kfctl apply -f cluster.yaml"


def _wanted(coordinator: Coordinator) -> tuple[Addon, ...]:
    record = coordinator.records.cluster()
    return record.cluster.all_addons if record else ()


async def check(coordinator: Coordinator, api: KubernetesClient) -> None:
    """Update `coordinator.addon_drift` for the add-ons that are installed. Raises the client's errors."""
    found = {}
    for addon in _wanted(coordinator):
        record = content.record_of(coordinator, addon)
        problem = await _drift(api, record) if record.applied else None
        if problem and content.record_of(coordinator, addon) == record:  # otherwise it was being installed
            found[addon.name] = problem
    coordinator.addon_drift = found


async def refresh(coordinator: Coordinator) -> None:
    """Run `check` if the API responds in time. `kfctl apply` must also work while it does not."""
    if coordinator.records.addons():
        with contextlib.suppress(KubefortError, TimeoutError):
            await within(10.0, check(coordinator, coordinator.kubernetes()))


async def _drift(api: KubernetesClient, record: AddonRecord) -> Problem | None:
    name = f"add-on {record.name}"
    modified = Problem(health.ADDON_MODIFIED, f"{name} was changed outside Kubefort, or restored", "", _APPLY)
    if record.release is not None:
        history = await releases.history(api, record.namespace, record.name)
        if not history:
            return Problem(health.ADDON_MISSING, f"{name} is incomplete", "its Helm release does not exist", _APPLY)
        if not record.release.revision:
            return Problem(health.ADDON_MISSING, f"{name} is incomplete", "its repair has not finished", _APPLY)
        if history[-1].status != "deployed":
            detail = f"the status of its Helm release is {history[-1].status}"
            return Problem(health.ADDON_FAILED, f"{name} is not deployed", detail, _APPLY)
        if history[-1].uid != record.release.revision:
            return modified
    limit = asyncio.Semaphore(_CONCURRENT)

    async def read(ref: ObjectRef) -> Object | None:
        async with limit:
            return await inventory.metadata(api, ref)

    refs = [each for each in record.objects if each.kind not in inventory.TRANSIENT]
    lives = await asyncio.gather(*map(read, refs))
    key = inventory.digest_annotation(record.name)
    if not record.namespace and any(
        inventory.annotations_of(e).get(key, record.applied) != record.applied for e in lives
    ):
        return modified
    if missing := [str(ref) for ref, live in zip(refs, lives, strict=True) if live is None]:
        return Problem(health.ADDON_MISSING, f"{name} is incomplete", f"missing: {format_names(missing)}", _APPLY)
    return None


def pending(coordinator: Coordinator, addon: Addon) -> str:
    """Return what `kfctl apply` has to do for a listed add-on, or "". Uses the result of the last `check`."""
    record = content.record_of(coordinator, addon)
    if not content.is_applied(coordinator.records.require_cluster().cluster, addon, record):
        return "update the API address" if record.applied == content.digest(addon) else "finish the installation"
    if problem := coordinator.addon_drift.get(addon.name):
        return f"repair ({problem.detail or 'changed outside Kubefort'})"
    if not record.ready:
        return "wait for its workloads"
    return "prune its old objects" if record.stale else ""


def overview(coordinator: Coordinator) -> tuple[AddonOverview, ...]:
    """Return the listed add-ons, followed by those whose removal has not finished."""
    wanted = _wanted(coordinator)
    listed = (AddonOverview(each.name, each.source, pending(coordinator, each)) for each in wanted)
    return (*listed, *(AddonOverview(each.name, "", "remove") for each in content.removed(coordinator, wanted)))


def problems(coordinator: Coordinator) -> Iterator[Problem]:
    """Yield a problem for each add-on that is not as cluster.yaml lists it. Uses the result of the last `check`."""
    for each in overview(coordinator):
        if each.pending:
            unfinished = Problem(health.ADDON_FAILED, f"add-on {each.name} has pending changes", each.pending, _APPLY)
            yield coordinator.addon_drift.get(each.name, unfinished)


async def repair_due(coordinator: Coordinator) -> AddonArguments | None:
    """Return the arguments to recreate deleted objects. What a person or a restore changed is left to `kfctl apply`."""
    records = coordinator.records.addons()
    interval = max(MIN_INTERVAL_S, SECONDS_PER_OBJECT * sum(len(each.objects) for each in records))
    if not records or coordinator.timers.elapsed("addon-check", "") < interval:
        return None
    states = [each.state for each in coordinator.records.operations()]
    recent = [each for each in states if each.kind == REPAIR and 0 <= coordinator.clock() - each.ended < RETRY_AFTER_S]
    if any(each.status == "running" for each in states):
        return None
    coordinator.timers.reset("addon-check", "")
    coordinator.timers.elapsed("addon-check", "")
    await refresh(coordinator)
    if len(recent) >= MAX_REPAIRS or any(phase.warnings for each in recent for phase in each.phases):
        return None
    cluster = coordinator.records.require_cluster().cluster
    names = tuple(
        each.name
        for each in cluster.all_addons
        if (problem := coordinator.addon_drift.get(each.name))
        and problem.reason == health.ADDON_MISSING
        and content.is_applied(cluster, each, content.record_of(coordinator, each))
    )
    return AddonArguments(install=names) if names else None
