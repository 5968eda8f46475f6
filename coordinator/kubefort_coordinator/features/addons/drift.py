"""Compare the add-ons with the cluster. Only the metadata of objects is read, and helm does not run."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from dataclasses import dataclass

from kubefort import findings
from kubefort.errors import KubefortError
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import AddonOverview
from kubefort.model.settings.addons import Addon, AddonArguments
from kubefort.model.settings.named_addons import RETRY, is_enforcer
from kubefort.model.text import format_names, quoted
from kubefort.system.retry import within
from msgspec.structs import replace

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient, NotServed
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.features.addons import content, inventory, own_objects, releases
from kubefort_coordinator.features.addons.memory import LastCheck
from kubefort_coordinator.features.addons.records import ADDON_TABLE, AddonRecord, ObjectRef

REPAIR = "repair-addons"
MIN_INTERVAL_S = 25.0
SECONDS_PER_OBJECT = 1.0
"""The background check runs at most this often, so that its cost does not grow with the add-ons."""
CHECK_TIMEOUT_S = 10.0
CORE_TIMEOUT_S = 5.0
RETRY_AFTER_S = 300.0
MAX_REPAIRS = 3
"""Within RETRY_AFTER_S. If something keeps deleting an object, repairs do not help."""


@dataclass(frozen=True)
class Drift:
    """How an installed add-on differs from its record. `missing` is set if deleted objects are the only difference."""

    problem: Finding | None = None
    missing: tuple[ObjectRef, ...] = ()


def _wanted(coordinator: Coordinator) -> tuple[Addon, ...]:
    record = coordinator.records.cluster()
    return record.cluster.all_addons if record else ()


async def check(coordinator: Coordinator, api: KubernetesClient) -> None:
    """Update LastCheck for the add-ons that are installed. Raises the client's errors."""
    found = {}
    for addon in _wanted(coordinator):
        record = content.record_of(coordinator, addon)
        problem = (await compare(api, record)).problem if record.applied else None
        if problem and content.record_of(coordinator, addon) == record:  # otherwise it was being installed
            found[addon.name] = problem
        elif record.from_backup and content.record_of(coordinator, addon) == record:
            ADDON_TABLE.put(coordinator.records, replace(record, from_backup=False))
    coordinator.memory(LastCheck).by_addon = found


async def refresh(coordinator: Coordinator) -> None:
    """Run `check` if the API responds in time. `kfctl apply` must also work while it does not."""
    if ADDON_TABLE.all(coordinator.records):
        with contextlib.suppress(KubefortError, TimeoutError):
            await within(CHECK_TIMEOUT_S, check(coordinator, coordinator.kubernetes()))


async def refresh_all(coordinator: Coordinator) -> None:
    """Like `refresh`, and also for Kubefort's own objects."""
    record = coordinator.records.cluster()
    with contextlib.suppress(KubefortError, TimeoutError):
        if record is not None and record.bootstrapped:
            await within(CORE_TIMEOUT_S, own_objects.check(coordinator, coordinator.kubernetes()))
    await refresh(coordinator)


async def compare(api: KubernetesClient, record: AddonRecord) -> Drift:
    """Compare an installed add-on with the cluster. Raises the client's errors."""
    name = f"add-on {record.name}"
    modified = Drift(findings.ADDON_MODIFIED.report(f"{name} was changed outside Kubefort, or restored"))
    if record.release is not None:
        history = await releases.history(api, record.namespace, record.name)
        if not history:
            detail = "its Helm release does not exist"
            return Drift(findings.ADDON_MISSING.report(f"{name} is incomplete", detail))
        if history[-1].status != "deployed":
            detail = f"the status of its Helm release is {history[-1].status}"
            return Drift(findings.ADDON_FAILED.report(f"{name} is not deployed", detail))
        if history[-1].uid != record.release.revision:
            return modified
    lives = await inventory.lasting(api, record)
    key = inventory.digest_annotation(record.name)
    digests = {inventory.annotations_of(each).get(key, record.applied) for each in lives.values()}
    if not record.namespace and digests - {record.applied}:
        return modified
    if missing := tuple(ref for ref, live in lives.items() if live is None):
        detail = f"missing: {format_names(list(map(str, missing)))}"
        return Drift(findings.ADDON_MISSING.report(f"{name} is incomplete", detail), missing)
    return Drift()


async def only_missing(coordinator: Coordinator, api: KubernetesClient, addon: Addon) -> tuple[ObjectRef, ...] | None:
    """Return the deleted objects of an add-on that is otherwise as listed. Return None if it has to be installed."""
    record = content.record_of(coordinator, addon)
    if not content.is_applied(coordinator.records.require_cluster().cluster, addon, record):
        return None
    found = await compare(api, record)
    return None if found.problem and not found.missing else found.missing


async def repairable(coordinator: Coordinator, api: KubernetesClient, addon: Addon) -> tuple[ObjectRef, ...]:
    """Return the deleted objects that may be recreated without asking. Raises the client's errors.

    That is none if data went with one of them: an empty volume or namespace would hide the loss, and be in the way
    of a restore. Permissions are left out.
    """
    missing = await only_missing(coordinator, api, addon) or ()
    if any(map(inventory.holds_data, missing)) or content.record_of(coordinator, addon).from_backup:
        return ()
    for namespace in {ref.namespace for ref in missing} - {""}:
        if (live := await api.metadata("Namespace", namespace)) is None or live.get("deletionTimestamp"):
            return ()
    try:
        for ref in missing:
            await api.is_namespaced(ref.api_version, ref.kind)
    except NotServed:
        return ()
    return tuple(ref for ref in missing if not inventory.grants(ref))


def pending(coordinator: Coordinator, addon: Addon) -> str:
    """Return what `kfctl apply` has to do for a listed add-on, or "". Uses the result of the last `check`."""
    record = content.record_of(coordinator, addon)
    if not content.is_applied(coordinator.records.require_cluster().cluster, addon, record):
        if record.unfetched:
            return "download and install"
        return "update the API address" if record.applied == content.digest(addon) else "finish the installation"
    if problem := coordinator.memory(LastCheck).by_addon.get(addon.name):
        return f"repair ({problem.detail or 'changed outside Kubefort'})"
    if not record.ready:
        return "wait for its workloads"
    return "prune its old objects" if record.stale else ""


def overview(coordinator: Coordinator) -> tuple[AddonOverview, ...]:
    """Return the listed add-ons, followed by those whose removal has not finished."""
    wanted = _wanted(coordinator)
    listed = (AddonOverview(each.name, each.source, pending(coordinator, each)) for each in wanted)
    return (*listed, *(AddonOverview(each.name, "", "remove") for each in content.removed(coordinator, wanted)))


def problems(coordinator: Coordinator) -> Iterator[Finding]:
    """Yield a problem for each add-on that is not as cluster.yaml lists it. Uses the result of the last `check`."""
    wanted = {each.name: each for each in _wanted(coordinator)}
    for each in overview(coordinator):
        addon = wanted.get(each.name)
        if addon and (why := content.record_of(coordinator, addon).unfetched):
            effect = ", so it enforces no network policy" * is_enforcer(addon)
            yield findings.ADDON_FAILED.report(
                f"add-on {addon.name} is not installed{effect}",
                quoted("cannot fetch it", why),
                fixes=(fixes.run("sh", "-c", RETRY, when="once it can be downloaded, or a bundle has it"),),
                severity="error" if effect else "warning",
            )
        elif each.pending:
            unfinished = findings.ADDON_FAILED.report(f"add-on {each.name} has pending changes", each.pending)
            yield coordinator.memory(LastCheck).by_addon.get(each.name, unfinished)


async def repair_due(coordinator: Coordinator) -> AddonArguments | None:
    """Return the arguments to recreate deleted objects. What a person or a restore changed is left to `kfctl apply`."""
    records = ADDON_TABLE.all(coordinator.records)
    interval = max(MIN_INTERVAL_S, SECONDS_PER_OBJECT * sum(len(record.objects) for record in records))
    lacks_core = bool(own_objects.repairable(coordinator))  # from the health checks
    if not lacks_core and (not records or coordinator.timers.elapsed("addon-check", "") < interval):
        return None
    states = [operation.state for operation in coordinator.records.operations()]
    recent = [
        state for state in states if state.kind == REPAIR and 0 <= coordinator.clock() - state.ended < RETRY_AFTER_S
    ]
    if coordinator.hosts.are_busy():
        return None
    coordinator.timers.reset("addon-check", "")
    coordinator.timers.elapsed("addon-check", "")
    await refresh(coordinator)
    if len(recent) >= MAX_REPAIRS or any(phase.warnings for each in recent for phase in each.phases):
        return None
    api = coordinator.kubernetes()
    drifted = [each for each in _wanted(coordinator) if each.name in coordinator.memory(LastCheck).by_addon]
    try:
        async with asyncio.timeout(CHECK_TIMEOUT_S):  # look again: `addon_drift` is old if the API has not responded
            names = [each.name for each in drifted if await repairable(coordinator, api, each)]
    except TimeoutError:
        return None
    return AddonArguments(install=tuple(names), core=lacks_core) if names or lacks_core else None
