"""One reconcile pass: remove unwanted resources, then diff, apply and verify the wanted ones in order."""

import asyncio
import contextlib
import errno
import itertools
import os
import traceback
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from kubefort.errors import KubefortError, TimedOut, describe, describe_bug
from kubefort.model.hosts import reasons
from kubefort.model.hosts.status import Pending
from kubefort.system import files, log
from kubefort.system.paths import ETCD_DATA, KUBELET, KUBERNETES
from kubefort.system.process import CommandFailed

from kubefort_agent.core.reconcile.ledger import Ledger, LedgerEntry
from kubefort_agent.core.resources import cleanup, old_etcd_data
from kubefort_agent.core.resources.base import Resource, ResourceError
from kubefort_agent.core.resources.binary import Binary
from kubefort_agent.core.resources.certificate import CertificateFiles
from kubefort_agent.core.resources.etcd_data import EtcdData
from kubefort_agent.core.resources.image import Image
from kubefort_agent.core.resources.kubeconfig import Kubeconfig
from kubefort_agent.core.resources.route import PodRoutes
from kubefort_agent.core.resources.smoke_test import SmokeTest
from kubefort_agent.core.resources.undo import WipeCluster
from kubefort_agent.system import Host
from kubefort_agent.system.host import FetchInterrupted

CONCURRENT_KINDS: tuple[tuple[type[object], ...], ...] = (
    (Image,),
    (Binary,),
    (SmokeTest,),
    (CertificateFiles, Kubeconfig),
)
"""Adjacent resources of the same group are independent, so they are diffed and applied concurrently."""

HEAVY = (Image, Binary, SmokeTest)
MAX_CONCURRENT = 2
"""How many HEAVY resources are applied at a time."""

CLUSTER = "cluster"
"""The ledger's first entry, and so the last to be undone: what the cluster leaves on a host apart from resources."""

WHOLE_HOST = ""
"""The resource key of a Pending that concerns no single resource."""

_log = log.get("converge")

Progress = Callable[[str], contextlib.AbstractAsyncContextManager[None]]
"""Reports, for as long as the context is open, that the resource with this key is being applied."""

BeforeApply = Callable[[Host, Resource], Awaitable[None]]
"""A feature's hook that runs just before any resource is applied, for example to move clients off a component."""


class AppliedDiff(NamedTuple):
    """The key of a resource that was applied, and the differences that this fixed."""

    key: str
    diff: tuple[str, ...]


class _Differing(NamedTuple):
    resource: Resource
    diff: tuple[str, ...]


@dataclass
class Outcome:
    """The result of a pass.

    Attributes:
        checked: The resources that were checked.
        applied: The resources that were applied and are now in sync.
        unfinished: Resource key → its diff before it was applied, if differences have remained.
        removed: The keys of the removed resources.
        pending: The remaining differences.
        failed: The resources that could not be checked or applied.
        error: The first error of the pass, or None.
        timed_out: There were errors, and all of them were timeouts.
        interrupted: There were errors, and all of them were fetches that the coordinator did not complete.
    """

    checked: list[Resource] = field(default_factory=list)
    applied: list[AppliedDiff] = field(default_factory=list)
    unfinished: dict[str, tuple[str, ...]] = field(default_factory=dict)
    removed: list[str] = field(default_factory=list)
    pending: list[Pending] = field(default_factory=list)
    failed: list[Resource] = field(default_factory=list)
    error: Pending | None = None
    timed_out: bool = False
    interrupted: bool = False

    @property
    def in_sync(self) -> bool:
        return not self.pending and not self.error


async def observe(host: Host, resources: Sequence[Resource], ledger: Ledger) -> Outcome:
    """Return all differences without changing anything. A resource to be removed is a line that starts with "-"."""
    outcome = Outcome()
    wanted_keys = {CLUSTER} | {resource.key for resource in resources}
    for entry in ledger.newest_first():
        if entry.key not in wanted_keys:
            outcome.pending.append(Pending(entry.key, reasons.UNWANTED, f"- {entry.key}"))
    for resource in resources:
        try:
            outcome.pending += _diff_as_pending(host, resource, await resource.diff(host))
        except (KubefortError, OSError) as error:
            message = f"{resource.key}: {describe(error)}"
            outcome.pending.append(Pending(resource.key, reasons.RECONCILE_FAILED, message))
    return outcome


async def converge(
    host: Host,
    resources: Iterable[Resource],
    ledger: Ledger,
    progress: Progress,
    *,
    is_due: Callable[[Resource], bool],
    repair: bool,
    vip: Collection[str] = (),
    before_apply: Sequence[BeforeApply] = (),
) -> Outcome:
    """Compare the resources with the host in order, and apply those that differ. Call `record_undo_steps` first.

    A failure holds back the later resources of the same chain (see `_chain_of`). A replaced resource is undone
    immediately before its replacement is applied, to keep the gap short.

    Args:
        is_due: Returns whether a resource must be compared. Once one has been applied, all later ones are compared
            anyway, because they may depend on it.
        repair: Whether all resources have been in sync before. A failure then holds back nothing.
        vip: The keys of the resources of the virtual IP.
        before_apply: Hooks that run in order just before each resource is applied.
    """
    outcome = Outcome()
    for _, group in itertools.groupby(resources, key=_concurrency_group):
        blocked_chains = set() if repair else {_chain_of(resource, vip) for resource in outcome.failed}
        unblocked = [resource for resource in group if _chain_of(resource, vip) not in blocked_chains]
        due = [resource for resource in unblocked if outcome.applied or is_due(resource)]
        outcome.checked += due

        ready: list[Resource] = []
        for resource in due:
            if await _undo_replaced(host, resource, ledger, outcome):
                ready.append(resource)
        differing = await _diff_concurrently(host, ready, outcome)
        await _apply_concurrently(host, differing, outcome, progress, before_apply)
    return outcome


def _chain_of(resource: Resource, vip_keys: Collection[str]) -> str:
    """Return the name of the resource's chain. The routes and the virtual IP depend on nothing, so each has its own."""
    if isinstance(resource, PodRoutes):
        return "routes"
    if resource.key in vip_keys:
        return "vip"
    return "main"


async def _diff_concurrently(host: Host, resources: Sequence[Resource], outcome: Outcome) -> list[_Differing]:
    """Return the resources that differ from the host. Record those that cannot be compared in `outcome`."""
    results = await asyncio.gather(*(resource.diff(host) for resource in resources), return_exceptions=True)
    differing: list[_Differing] = []
    for resource, result in zip(resources, results, strict=True):
        if isinstance(result, Exception):
            _record_failure(outcome, resource, result)
        elif isinstance(result, BaseException):  # such as a cancellation
            raise result
        elif result:
            differing.append(_Differing(resource, diff=result))
    return differing


async def _apply_concurrently(
    host: Host,
    differing: Sequence[_Differing],
    outcome: Outcome,
    progress: Progress,
    before_apply: Sequence[BeforeApply],
) -> None:
    """Apply the resources, and record in `outcome` whether each has failed, still differs, or is now in sync."""
    heavy_slots = asyncio.Semaphore(MAX_CONCURRENT)
    work = [_apply(host, resource, heavy_slots, progress, before_apply) for resource, _ in differing]
    results = await asyncio.gather(*work, return_exceptions=True)
    for (resource, diff), result in zip(differing, results, strict=True):
        if isinstance(result, Exception):
            outcome.pending += [Pending(resource.key, reasons.OUT_OF_SYNC, line) for line in diff]
            _record_failure(outcome, resource, result)
        elif isinstance(result, BaseException):  # such as a cancellation
            raise result
        elif result:  # the differences that remain
            outcome.pending += result
            outcome.unfinished[resource.key] = diff
        else:
            outcome.applied.append(AppliedDiff(resource.key, diff))


async def record_undo_steps(
    host: Host, resources: Sequence[Resource], ledger: Ledger, *, adopted: bool = False
) -> None:
    """Record in the ledger how to undo each new resource, before any of them is applied.

    A reset empties the directories that are unused now. On an `adopted` host, it also empties those of kubeadm.
    """
    entries: list[LedgerEntry] = []
    if CLUSTER not in ledger:
        directories = list(cleanup.unused_directories(host))
        if adopted:
            directories += _kubeadm_directories(resources)
        wipe = WipeCluster(tuple(dict.fromkeys(directories)))
        entries.append(LedgerEntry(CLUSTER, (wipe,)))
    new_resources = [resource for resource in resources if resource.key not in ledger]
    for resource in new_resources:
        entries.append(LedgerEntry(resource.key, await resource.undo(host), resource.late))
    ledger.add(entries)


def _kubeadm_directories(resources: Sequence[Resource]) -> list[str]:
    """Return the directories that `kubeadm reset` would empty."""
    directories = [str(KUBERNETES), str(KUBELET)]
    if EtcdData() in resources:
        directories.append(str(ETCD_DATA))
    return directories


async def remove_unwanted(host: Host, wanted: set[str], ledger: Ledger, *, late: bool) -> list[str]:
    """Undo the ledger's resources that are no longer wanted, newest first, and return their keys.

    Late entries (images, binaries) are undone only if `late` is set: until their replacements are in place, a
    component may restart from them.
    """
    removed: list[str] = []
    for entry in ledger.newest_first():
        must_wait = entry.late and not late
        if entry.key not in wanted and not must_wait:
            await _undo(host, entry, ledger)
            removed.append(entry.key)
    return removed


async def remove_all(host: Host, ledger: Ledger, *, adopted: bool) -> list[str]:
    """Undo every resource for a reset, and return their keys.

    etcd's data is renamed after etcd has stopped, and only if Kubefort ran etcd here in a directory that was unused or
    adopted. The two ledger entries that prove this are dropped last, so an interrupted reset decides the same again.
    """
    etcd_key = EtcdData().key
    cluster_entry = ledger.get(CLUSTER)
    removed = await remove_unwanted(host, {CLUSTER, etcd_key}, ledger, late=True)
    if etcd_key in ledger and cluster_entry is not None and _wipes_etcd_data(cluster_entry):
        old_etcd_data.retire(host.path(ETCD_DATA))
    if adopted:
        for name in cleanup.KUBEADM_CREDENTIALS:
            files.remove(host.path(KUBERNETES / name))
    removed += await remove_unwanted(host, set(), ledger, late=True)
    return removed


def _wipes_etcd_data(entry: LedgerEntry) -> bool:
    return any(isinstance(step, WipeCluster) and str(ETCD_DATA) in step.directories for step in entry.undo)


async def _undo_replaced(host: Host, resource: Resource, ledger: Ledger, outcome: Outcome) -> bool:
    """Undo the resources that this one replaces, and return whether that succeeded."""
    try:
        for key in resource.replaces:
            entry = ledger.get(key)
            if entry is not None:
                await _undo(host, entry, ledger)
                outcome.removed.append(key)
    except (KubefortError, OSError) as error:
        _record_failure(outcome, resource, error)
        return False
    return True


async def _undo(host: Host, entry: LedgerEntry, ledger: Ledger) -> None:
    _log.info("removing", resource=entry.key)
    for undo in entry.undo:
        await undo.run(host)
    host.check_cache.pop(entry.key, None)
    ledger.drop(entry.key)


def _concurrency_group(resource: Resource) -> object:
    """Return a value that is equal for resources that may be applied concurrently."""
    for kinds in CONCURRENT_KINDS:
        if isinstance(resource, kinds):
            return kinds
    return resource.key


async def _apply(
    host: Host,
    resource: Resource,
    heavy_slots: asyncio.Semaphore,
    progress: Progress,
    before_apply: Sequence[BeforeApply],
) -> list[Pending]:
    """Apply a resource and return the differences that remain."""
    slot = heavy_slots if isinstance(resource, HEAVY) else contextlib.nullcontext()
    async with slot, progress(resource.key):
        _log.info("applying", resource=resource.key)
        for hook in before_apply:
            await hook(host, resource)
        await resource.apply(host)
        host.check_cache.pop(resource.key, None)
    return _diff_as_pending(host, resource, await resource.diff(host))


def _diff_as_pending(host: Host, resource: Resource, diff: tuple[str, ...]) -> list[Pending]:
    """Return a Pending for each line of a diff. The first has the resource's own reason."""
    if not diff:
        return []
    first = Pending(resource.key, resource.diff_reason(host), diff[0])
    return [first] + [Pending(resource.key, reasons.OUT_OF_SYNC, line) for line in diff[1:]]


def _record_failure(outcome: Outcome, resource: Resource, error: Exception) -> None:
    """Add a resource that could not be compared or applied to `outcome`, and log the error."""
    if outcome.error is None:
        reason = error.reason if isinstance(error, ResourceError) else reasons.RECONCILE_FAILED
        outcome.error = Pending(resource.key, reason, f"{resource.key}: {describe_error(error)}")
        outcome.timed_out = is_timeout(error)
        outcome.interrupted = isinstance(error, FetchInterrupted)
    else:  # `error` stays the first one, but each of these flags holds only if it is true of every error
        outcome.timed_out = outcome.timed_out and is_timeout(error)
        outcome.interrupted = outcome.interrupted and isinstance(error, FetchInterrupted)
    outcome.failed.append(resource)
    _log.warning("cannot apply", resource=resource.key, error=describe(error))
    if not isinstance(error, (KubefortError, OSError)):
        _log.error("internal error in kubefort-agent", trace="".join(traceback.format_exception(error)))


def is_timeout(error: Exception) -> bool:
    if isinstance(error, CommandFailed) and error.code is None:  # a command that timed out has no exit code
        return True
    return isinstance(error, (TimedOut, TimeoutError))


def describe_error(error: Exception) -> str:
    """Return the error's text for the operator, with a hint if the disk is full or read-only."""
    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
        directory = os.path.dirname(str(error.filename or "")) or "/var/lib"
        return f"{error}\nfree up disk space (see `df -h {directory}`); the agent retries automatically"
    if isinstance(error, OSError) and error.errno == errno.EROFS:
        return f"{error}\nfind the disk error with `dmesg`, repair the file system, then run `mount -o remount,rw`"
    if not isinstance(error, (KubefortError, OSError)):
        return describe_bug(error)
    return describe(error)
