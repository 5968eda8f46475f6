"""One pass over a host's resources: remove what is no longer wanted, then look, apply and look again, in order."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import os
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from kubefort.errors import KubefortError, Unavailable
from kubefort.kubeadm.names import BALANCERS
from kubefort.model import reasons
from kubefort.model.status import Pending
from kubefort.model.vip import SOCKET_PATH, VipRequest
from kubefort.system import files, log
from kubefort.system.paths import ETCD_DATA, KUBELET, KUBERNETES

from kubefort_agent.host import Host, cleanup, etcdcopies
from kubefort_agent.reconcile.ledger import Entry, Ledger
from kubefort_agent.resources import Binary, CertificateFiles, EtcdData, Image, Kubeconfig, Resource, Route
from kubefort_agent.resources.base import ResourceError
from kubefort_agent.resources.undo import WipeCluster
from kubefort_agent.runmodes import RUN_MODES
from kubefort_agent.vip.client import ask

CONCURRENT_KINDS: tuple[tuple[type[object], ...], ...] = ((Image,), (Binary,), (Route,), (CertificateFiles, Kubeconfig))
"""Neighbours of one of these groups do not depend on each other: they are looked at and applied at the same time."""

HEAVY = (Image, Binary)
MAX_CONCURRENT = 2
"""How many heavy ones at a time."""

SERVING = frozenset(mode.key(name) for mode in RUN_MODES.values() for name in ("kube-apiserver", "etcd", *BALANCERS))
"""What clients of the virtual IP are served by: to apply one of these may be to restart it."""

CLUSTER = "cluster"
"""The ledger's first entry, so undone last: what the cluster leaves on a host beside our resources."""

_log = log.get("converge")

Progress = Callable[[str], contextlib.AbstractAsyncContextManager[None]]
"""Reports, for as long as the context is open, that the resource with this key is being applied."""


@dataclass
class Outcome:
    """What a pass did and found.

    looked    the resources that were looked at
    applied   (resource's key, the diff that was put right)
    pending   diffs that are left
    error     why the pass ended early, or None
    """

    checked: list[Resource] = field(default_factory=list)
    applied: list[tuple[str, tuple[str, ...]]] = field(default_factory=list)
    removed: list[str] = field(default_factory=list)
    pending: list[Pending] = field(default_factory=list)
    error: Pending | None = None

    @property
    def in_sync(self) -> bool:
        return not self.pending and not self.error


async def observe(host: Host, resources: Sequence[Resource], ledger: Ledger) -> Outcome:
    """All diffs, without changing anything; what would be removed is a line with a minus."""
    outcome = Outcome()
    wanted = {resource.key for resource in resources}
    unwanted = [entry.key for entry in ledger.newest_first() if entry.key not in {*wanted, CLUSTER}]
    outcome.pending += [Pending(key, reasons.UNWANTED, f"- {key}") for key in unwanted]
    for resource in resources:
        try:
            outcome.pending += _pending(host, resource, await resource.diff(host))
        except (KubefortError, OSError) as error:
            outcome.pending.append(Pending(resource.key, reasons.RECONCILE_FAILED, f"{resource.key}: {error}"))
    return outcome


async def converge(
    host: Host,
    resources: Iterable[Resource],
    ledger: Ledger,
    doing: Progress,
    *,
    is_due: Callable[[Resource], bool],
    repair: bool,
) -> Outcome:
    """Bring `resources` about, each `own`ed already: those that are due, and all that come after one that was applied,
    for they may depend on it. Ends at the first that fails.

    Not so in a `repair`, where all of them were there once: a certificate that nobody can renew now does not keep a
    route from coming back. What a resource replaces is undone right before it, when all that comes earlier is there:
    the shortest gap.
    """
    outcome = Outcome()
    for _, group in itertools.groupby(resources, key=_group):
        due = [resource for resource in group if outcome.applied or is_due(resource)]
        outcome.checked += due
        members = [resource for resource in due if await _make_room(host, resource, ledger, outcome)]
        diffs: list[tuple[Resource, tuple[str, ...]]] = []
        looks = await asyncio.gather(*(resource.diff(host) for resource in members), return_exceptions=True)
        for resource, look in zip(members, looks, strict=True):
            if isinstance(look, (KubefortError, OSError)):
                _failed(outcome, resource, look)
            elif isinstance(look, BaseException):
                raise look
            elif look:
                diffs.append((resource, look))
        if outcome.error and not repair:
            return outcome
        gate = asyncio.Semaphore(MAX_CONCURRENT)
        results = await asyncio.gather(
            *(_apply(host, resource, gate, doing) for resource, _ in diffs), return_exceptions=True
        )
        for (resource, found), result in zip(diffs, results, strict=True):
            if isinstance(result, (KubefortError, OSError)):
                outcome.pending += [Pending(resource.key, reasons.OUT_OF_SYNC, line) for line in found]
                _failed(outcome, resource, result)
            elif isinstance(result, BaseException):
                raise result
            elif result:
                outcome.pending += result
            else:
                outcome.applied.append((resource.key, found))
        if outcome.error and not repair:
            return outcome
    return outcome


async def own(host: Host, resources: Sequence[Resource], ledger: Ledger, *, adopted: bool = False) -> None:
    """Write down how to undo the resources that are new, before any of them is applied."""
    entries = []
    if CLUSTER not in ledger:
        directories = (*cleanup.unused_directories(host), *(_kubeadms(resources) if adopted else ()))
        entries.append(Entry(CLUSTER, (WipeCluster(tuple(dict.fromkeys(directories))),)))
    fresh = [resource for resource in resources if resource.key not in ledger]
    ledger.add([*entries, *[Entry(each.key, await each.undo(host), each.late) for each in fresh]])


def _kubeadms(resources: Sequence[Resource]) -> tuple[str, ...]:
    """The folders that `kubeadm reset` would empty."""
    return tuple(map(str, (KUBERNETES, KUBELET, *((ETCD_DATA,) if EtcdData() in resources else ()))))


async def remove_unwanted(host: Host, wanted: set[str], ledger: Ledger, *, late: bool) -> list[str]:
    """Undo what we made and nobody wants any more, the newest first; the keys.

    What is `late` (images, programs) only where that is said: while what shall replace it is not there yet, something
    may start from it again.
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
    member, cluster = EtcdData().key, ledger.get(CLUSTER)
    removed = await remove_unwanted(host, {CLUSTER, member}, ledger, late=True)
    wipes = [undo for undo in (cluster.undo if cluster else ()) if isinstance(undo, WipeCluster)]
    if member in ledger and any(str(ETCD_DATA) in wipe.directories for wipe in wipes):
        etcdcopies.retire(host.path(ETCD_DATA))
    for name in cleanup.KUBEADM_CREDENTIALS if adopted else ():
        files.remove(host.path(KUBERNETES / name))
    return removed + await remove_unwanted(host, set(), ledger, late=True)


async def _make_room(host: Host, resource: Resource, ledger: Ledger, outcome: Outcome) -> bool:
    """Undo what the resource replaces; whether that succeeded."""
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


async def _undo(host: Host, entry: Entry, ledger: Ledger) -> None:
    _log.info("removing", resource=entry.key)
    for undo in entry.undo:
        await undo.run(host)
    host.check_cache.pop(entry.key, None)
    ledger.drop(entry.key)


def _group(resource: Resource) -> object:
    return next((kinds for kinds in CONCURRENT_KINDS if isinstance(resource, kinds)), resource.key)


async def _apply(host: Host, resource: Resource, gate: asyncio.Semaphore, doing: Progress) -> list[Pending]:
    """What still differs after the apply."""
    async with gate if isinstance(resource, HEAVY) else contextlib.nullcontext(), doing(resource.key):
        _log.info("applying", resource=resource.key)
        if resource.key in SERVING:
            with contextlib.suppress(Unavailable):  # it does not run here, or not yet
                await ask(VipRequest(command="move"), host.path(SOCKET_PATH), timeout=3.0)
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
    outcome.error = outcome.error or Pending(resource.key, reason, f"{resource.key}: {describe_error(error)}")
    _log.warning("cannot apply", resource=resource.key, error=str(error))


def describe_error(error: Exception) -> str:
    """What a person is told of an error, with what to type."""
    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
        directory = os.path.dirname(str(error.filename or "")) or "/var/lib"
        return f"{error}\nMake room (`df -h {directory}`); it goes on by itself."
    if isinstance(error, OSError) and error.errno == errno.EROFS:
        return f"{error}\nThe kernel made the disk read-only: `dmesg` says why; mend it, then `mount -o remount,rw`."
    return str(error) or type(error).__name__
