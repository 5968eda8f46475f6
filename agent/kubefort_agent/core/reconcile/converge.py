"""One reconcile pass: remove unwanted resources, then diff, apply and verify the wanted ones in order."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import os
import traceback
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field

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

_log = log.get("converge")

Progress = Callable[[str], contextlib.AbstractAsyncContextManager[None]]
"""Reports, for as long as the context is open, that the resource with this key is being applied."""

BeforeApply = Callable[[Host, Resource], Awaitable[None]]
"""A feature's hook that runs just before any resource is applied, for example to move clients off a component."""


@dataclass
class Outcome:
    """The result of a pass.

    Attributes:
        checked: The resources that were checked.
        applied: (resource key, the diff that was fixed) for each applied resource.
        unfinished: Resource key → its diff before it was applied, if differences have remained.
        removed: The keys of the removed resources.
        pending: The remaining differences.
        failed: The resources that could not be checked or applied.
        error: The first error of the pass, or None.
        timed_out: There were errors, and all of them were timeouts.
        interrupted: There were errors, and all of them were fetches that the coordinator did not complete.
    """

    checked: list[Resource] = field(default_factory=list)
    applied: list[tuple[str, tuple[str, ...]]] = field(default_factory=list)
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
    wanted = {resource.key for resource in resources}
    unwanted = [entry.key for entry in ledger.newest_first() if entry.key not in {*wanted, CLUSTER}]
    outcome.pending += [Pending(key, reasons.UNWANTED, f"- {key}") for key in unwanted]
    for resource in resources:
        try:
            outcome.pending += _pending(host, resource, await resource.diff(host))
        except (KubefortError, OSError) as error:
            outcome.pending.append(
                Pending(resource.key, reasons.RECONCILE_FAILED, f"{resource.key}: {describe(error)}")
            )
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
    """Apply the resources that are due, and check all that follow an applied one, because they may depend on it.

    Call `own` on the resources first. A failure holds back the later resources of the same chain. The routes are a
    chain of their own, the resources with the keys `vip` are one, and all others are one. In a `repair`, when all
    resources have been in sync before, a failure holds back nothing.
    A replaced resource is undone immediately before its replacement is applied, to keep the gap short.
    """

    def chain(resource: Resource) -> str:
        return resource.key if isinstance(resource, PodRoutes) else "vip" if resource.key in vip else ""

    outcome = Outcome()
    for _, group in itertools.groupby(resources, key=_group):
        broken = set() if repair else {chain(each) for each in outcome.failed}
        due = [each for each in group if chain(each) not in broken and (outcome.applied or is_due(each))]
        outcome.checked += due
        members = [resource for resource in due if await _undo_replaced(host, resource, ledger, outcome)]
        diffs: list[tuple[Resource, tuple[str, ...]]] = []
        observed = await asyncio.gather(*(resource.diff(host) for resource in members), return_exceptions=True)
        for resource, diff in zip(members, observed, strict=True):
            if isinstance(diff, Exception):
                _failed(outcome, resource, diff)
            elif isinstance(diff, BaseException):
                raise diff
            elif diff:
                diffs.append((resource, diff))
        gate = asyncio.Semaphore(MAX_CONCURRENT)
        results = await asyncio.gather(
            *(_apply(host, resource, gate, progress, before_apply) for resource, _ in diffs), return_exceptions=True
        )
        for (resource, found), result in zip(diffs, results, strict=True):
            if isinstance(result, Exception):
                outcome.pending += [Pending(resource.key, reasons.OUT_OF_SYNC, line) for line in found]
                _failed(outcome, resource, result)
            elif isinstance(result, BaseException):
                raise result
            elif result:
                outcome.pending += result
                outcome.unfinished[resource.key] = found
            else:
                outcome.applied.append((resource.key, found))
    return outcome


async def own(host: Host, resources: Sequence[Resource], ledger: Ledger, *, adopted: bool = False) -> None:
    """Record in the ledger how to undo each new resource, before any of them is applied."""
    entries = []
    if CLUSTER not in ledger:
        directories = (*cleanup.unused_directories(host), *(_kubeadm_directories(resources) if adopted else ()))
        entries.append(LedgerEntry(CLUSTER, (WipeCluster(tuple(dict.fromkeys(directories))),)))
    fresh = [resource for resource in resources if resource.key not in ledger]
    entries += [LedgerEntry(each.key, await each.undo(host), each.late) for each in fresh]
    ledger.add(entries)


def _kubeadm_directories(resources: Sequence[Resource]) -> tuple[str, ...]:
    """Return the directories that `kubeadm reset` would empty."""
    return tuple(map(str, (KUBERNETES, KUBELET, *((ETCD_DATA,) if EtcdData() in resources else ()))))


async def remove_unwanted(host: Host, wanted: set[str], ledger: Ledger, *, late: bool) -> list[str]:
    """Undo the ledger's resources that are no longer wanted, newest first, and return their keys.

    Late entries (images, binaries) are undone only if `late` is set: until their replacements are in place, a
    component may restart from them.
    """
    removed: list[str] = []
    for entry in ledger.newest_first():
        if entry.key not in wanted and (late or not entry.late):
            await _undo(host, entry, ledger)
            removed.append(entry.key)
    return removed


async def remove_all(host: Host, ledger: Ledger, *, adopted: bool) -> list[str]:
    """Undo every resource for a reset, and return their keys.

    etcd's data is renamed after etcd has stopped, and only if Kubefort ran etcd here in a directory that was unused or
    adopted. The two ledger entries that prove this are dropped last, so an interrupted reset decides the same again.
    """
    member = EtcdData().key
    cluster = ledger.get(CLUSTER)
    removed = await remove_unwanted(host, {CLUSTER, member}, ledger, late=True)
    wipes = [undo for undo in (cluster.undo if cluster else ()) if isinstance(undo, WipeCluster)]
    if member in ledger and any(str(ETCD_DATA) in wipe.directories for wipe in wipes):
        old_etcd_data.retire(host.path(ETCD_DATA))
    for name in cleanup.KUBEADM_CREDENTIALS if adopted else ():
        files.remove(host.path(KUBERNETES / name))
    return removed + await remove_unwanted(host, set(), ledger, late=True)


async def _undo_replaced(host: Host, resource: Resource, ledger: Ledger, outcome: Outcome) -> bool:
    """Undo the resources that this one replaces, and return whether that succeeded."""
    try:
        for key in resource.replaces:
            entry = ledger.get(key)
            if entry is not None:
                await _undo(host, entry, ledger)
                outcome.removed.append(key)
    except (KubefortError, OSError) as error:
        _failed(outcome, resource, error)
        return False
    return True


async def _undo(host: Host, entry: LedgerEntry, ledger: Ledger) -> None:
    _log.info("removing", resource=entry.key)
    for undo in entry.undo:
        await undo.run(host)
    host.check_cache.pop(entry.key, None)
    ledger.drop(entry.key)


def _group(resource: Resource) -> object:
    return next((kinds for kinds in CONCURRENT_KINDS if isinstance(resource, kinds)), resource.key)


async def _apply(
    host: Host, resource: Resource, gate: asyncio.Semaphore, progress: Progress, before_apply: Sequence[BeforeApply]
) -> list[Pending]:
    """Apply a resource and return the differences that remain."""
    async with gate if isinstance(resource, HEAVY) else contextlib.nullcontext(), progress(resource.key):
        _log.info("applying", resource=resource.key)
        for hook in before_apply:
            await hook(host, resource)
        await resource.apply(host)
        host.check_cache.pop(resource.key, None)
    return _pending(host, resource, await resource.diff(host))


def _pending(host: Host, resource: Resource, diff: tuple[str, ...]) -> list[Pending]:
    return [
        Pending(resource.key, reasons.OUT_OF_SYNC if number else resource.diff_reason(host), line)
        for number, line in enumerate(diff)
    ]


def _failed(outcome: Outcome, resource: Resource, error: Exception) -> None:
    reason = error.reason if isinstance(error, ResourceError) else reasons.RECONCILE_FAILED
    outcome.timed_out = is_timeout(error) and (outcome.timed_out or not outcome.error)
    outcome.interrupted = isinstance(error, FetchInterrupted) and (outcome.interrupted or not outcome.error)
    outcome.error = outcome.error or Pending(resource.key, reason, f"{resource.key}: {describe_error(error)}")
    outcome.failed.append(resource)
    _log.warning("cannot apply", resource=resource.key, error=describe(error))
    if not isinstance(error, (KubefortError, OSError)):
        _log.error("internal error in kubefort-agent", trace="".join(traceback.format_exception(error)))


def is_timeout(error: Exception) -> bool:
    return isinstance(error, (TimedOut, TimeoutError)) or (isinstance(error, CommandFailed) and error.code is None)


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
