"""Compare the add-ons with the cluster. Only the metadata of objects is read, and helm does not run."""

import asyncio
import contextlib
from collections.abc import Iterator
from dataclasses import dataclass

from kubefort import findings
from kubefort.errors import KubefortError
from kubefort.model.document import Object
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
from kubefort_coordinator.lifecycle.addons import content, inventory, own_objects, releases
from kubefort_coordinator.lifecycle.addons.memory import LastCheck
from kubefort_coordinator.lifecycle.addons.records import ADDON_TABLE, AddonRecord, ObjectRef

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


def _listed_addons(coordinator: Coordinator) -> tuple[Addon, ...]:
    record = coordinator.records.cluster()
    return record.cluster.all_addons if record else ()


async def check(coordinator: Coordinator, api: KubernetesClient) -> None:
    """Update LastCheck for the add-ons that are installed. Raises the client's errors."""
    drift_by_addon: dict[str, Finding] = {}
    for addon in _listed_addons(coordinator):
        record = content.record_of(coordinator, addon)
        problem = None
        if record.applied:
            problem = (await compare(api, record)).problem
        has_result_to_record = problem or record.from_backup
        if not has_result_to_record:
            continue
        if content.record_of(coordinator, addon) != record:
            continue  # it was being installed meanwhile, so the comparison is out of date
        if problem:
            drift_by_addon[addon.name] = problem
        else:
            # It is intact, so it was not removed after the backup, and may be repaired from now on.
            ADDON_TABLE.put(coordinator.records, replace(record, from_backup=False))
    coordinator.memory(LastCheck).by_addon = drift_by_addon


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
    if record.release is not None:
        history = await releases.history(api, record.namespace, record.name)
        if not history:
            return Drift(_incomplete_finding(record, "its Helm release does not exist"))
        latest = history[-1]
        if latest.status != "deployed":
            detail = f"the status of its Helm release is {latest.status}"
            return Drift(findings.ADDON_FAILED.report(f"add-on {record.name} is not deployed", detail))
        if latest.uid != record.release.revision:
            return Drift(_modified_finding(record))

    live_metadata = await inventory.metadata_of_lasting_objects(api, record)
    # Only the record of a chart has a namespace, which is that of its release.
    is_chart = bool(record.namespace)
    if not is_chart and any(_is_from_other_manifests(record, live) for live in live_metadata.values()):
        return Drift(_modified_finding(record))
    missing = tuple(ref for ref, live in live_metadata.items() if live is None)
    if missing:
        names = format_names([str(ref) for ref in missing])
        return Drift(_incomplete_finding(record, f"missing: {names}"), missing)
    return Drift()


def _is_from_other_manifests(record: AddonRecord, live: Object | None) -> bool:
    """Return whether an object's metadata says that another version of the add-on's manifests last wrote it."""
    digest = inventory.annotations_of(live).get(inventory.digest_annotation(record.name))
    return digest is not None and digest != record.applied


def _incomplete_finding(record: AddonRecord, detail: str) -> Finding:
    return findings.ADDON_MISSING.report(f"add-on {record.name} is incomplete", detail)


def _modified_finding(record: AddonRecord) -> Finding:
    return findings.ADDON_MODIFIED.report(f"add-on {record.name} was changed outside Kubefort, or restored")


async def only_missing(coordinator: Coordinator, api: KubernetesClient, addon: Addon) -> tuple[ObjectRef, ...] | None:
    """Return the deleted objects of an add-on that is otherwise as listed: an empty tuple if it is intact.

    Return None if recreating objects is not enough, so that the add-on has to be installed.
    """
    record = content.record_of(coordinator, addon)
    if not content.is_applied(coordinator.records.require_cluster().cluster, addon, record):
        return None
    drift = await compare(api, record)
    has_other_problem = drift.problem and not drift.missing  # such as a failed release, or modified objects
    if has_other_problem:
        return None
    return drift.missing


async def repairable(coordinator: Coordinator, api: KubernetesClient, addon: Addon) -> tuple[ObjectRef, ...]:
    """Return the deleted objects that may be recreated without asking. Raises the client's errors.

    Return an empty tuple if data was deleted with one of them: an empty volume or namespace would hide the loss,
    and be in the way of a restore. Objects that grant permissions are always left out.
    """
    missing = await only_missing(coordinator, api, addon)
    if not missing or any(inventory.holds_data(ref) for ref in missing):
        return ()
    if content.record_of(coordinator, addon).from_backup:
        return ()  # the add-on may have been removed on purpose after the backup
    for namespace in {ref.namespace for ref in missing if ref.namespace}:
        live = await api.metadata("Namespace", namespace)
        if live is None or live.get("deletionTimestamp"):
            return ()
    if not await _are_kinds_served(api, missing):
        return ()
    return tuple(ref for ref in missing if not inventory.grants_permissions(ref))


async def _are_kinds_served(api: KubernetesClient, refs: tuple[ObjectRef, ...]) -> bool:
    try:
        for ref in refs:
            # Only the lookup of the kind matters, not the answer.
            await api.is_namespaced(ref.api_version, ref.kind)
    except NotServed:
        return False
    return True


def pending(coordinator: Coordinator, addon: Addon) -> str | None:
    """Return what `kfctl apply` has to do for a listed add-on, or None. Uses the result of the last `check`."""
    record = content.record_of(coordinator, addon)
    if not content.is_applied(coordinator.records.require_cluster().cluster, addon, record):
        if record.unfetched:
            return "download and install"
        if record.applied == content.digest(addon):
            # The content is the same, so the value of a placeholder has changed.
            return "update the API address"
        return "finish the installation"
    if problem := coordinator.memory(LastCheck).by_addon.get(addon.name):
        return f"repair ({problem.detail or 'changed outside Kubefort'})"
    if not record.ready:
        return "wait for its workloads"
    if record.stale:
        return "prune its old objects"
    return None


def overview(coordinator: Coordinator) -> tuple[AddonOverview, ...]:
    """Return the listed add-ons, followed by those whose removal has not finished."""
    addons = _listed_addons(coordinator)
    listed = [AddonOverview(addon.name, addon.source, pending(coordinator, addon) or "") for addon in addons]
    being_removed = [AddonOverview(record.name, pending="remove") for record in content.removed(coordinator, addons)]
    return tuple(listed + being_removed)


def problems(coordinator: Coordinator) -> Iterator[Finding]:
    """Yield a problem for each add-on that is not as cluster.yaml lists it. Uses the result of the last `check`."""
    addons_by_name = {addon.name: addon for addon in _listed_addons(coordinator)}
    for entry in overview(coordinator):
        addon = addons_by_name.get(entry.name)
        download_error = content.record_of(coordinator, addon).unfetched if addon else None
        if addon and download_error:
            yield _not_downloaded_finding(addon, download_error)
        elif entry.pending:
            unfinished = findings.ADDON_FAILED.report(f"add-on {entry.name} has pending changes", entry.pending)
            yield coordinator.memory(LastCheck).by_addon.get(entry.name, unfinished)


def _not_downloaded_finding(addon: Addon, download_error: str) -> Finding:
    message = f"add-on {addon.name} is not installed"
    if is_enforcer(addon):
        message += ", so it enforces no network policy"
    return findings.ADDON_FAILED.report(
        message,
        quoted("cannot fetch it", download_error),
        fixes=(fixes.run("sh", "-c", RETRY, when="once it can be downloaded, or a bundle has it"),),
        severity="error" if is_enforcer(addon) else "warning",
    )


async def repair_due(coordinator: Coordinator) -> AddonArguments | None:
    """Return the arguments of an operation that recreates deleted objects, or None if none should start now.

    What a person or a restore changed is left to `kfctl apply`.
    """
    # The health checks look for Kubefort's own objects, so their repair does not wait for the check of the add-ons.
    lacks_core_objects = bool(own_objects.repairable(coordinator))
    if not lacks_core_objects and not _is_check_due(coordinator):
        return None
    should_back_off = _have_repairs_not_helped(coordinator)
    if coordinator.hosts.are_busy():
        return None

    _restart_check_timer(coordinator)
    # Check even if no repair may start, because the reported problems come from this check.
    await refresh(coordinator)
    if should_back_off:
        return None
    try:
        names = await _repairable_addon_names(coordinator)
    except TimeoutError:
        return None
    if not names and not lacks_core_objects:
        return None
    return AddonArguments(install=names, core=lacks_core_objects)


def _is_check_due(coordinator: Coordinator) -> bool:
    records = ADDON_TABLE.all(coordinator.records)
    if not records:
        return False
    object_count = sum(len(record.objects) for record in records)
    interval_s = max(MIN_INTERVAL_S, SECONDS_PER_OBJECT * object_count)
    return coordinator.timers.elapsed("addon-check", "") >= interval_s


def _restart_check_timer(coordinator: Coordinator) -> None:
    coordinator.timers.reset("addon-check", "")
    coordinator.timers.elapsed("addon-check", "")  # reading a stopped timer starts it


def _have_repairs_not_helped(coordinator: Coordinator) -> bool:
    """Return whether a repair failed within the last RETRY_AFTER_S, or MAX_REPAIRS of them ran in that time."""
    recent_repairs = 0
    for operation in coordinator.records.operations():
        state = operation.state
        if state.kind == REPAIR and 0 <= coordinator.clock() - state.ended < RETRY_AFTER_S:
            # A repair reports its failure as a warning.
            if any(phase.warnings for phase in state.phases):
                return True
            recent_repairs += 1
    return recent_repairs >= MAX_REPAIRS


async def _repairable_addon_names(coordinator: Coordinator) -> tuple[str, ...]:
    """Return the add-ons whose deleted objects may be recreated. Raises TimeoutError and the client's errors."""
    api = coordinator.kubernetes()
    drifted = [addon for addon in _listed_addons(coordinator) if addon.name in coordinator.memory(LastCheck).by_addon]
    # Look at the cluster again: LastCheck is out of date if the API has not responded.
    async with asyncio.timeout(CHECK_TIMEOUT_S):
        names = [addon.name for addon in drifted if await repairable(coordinator, api, addon)]
    return tuple(names)
