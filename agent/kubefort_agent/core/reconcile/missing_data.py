"""Hold back the reconciler, and the units that ask, while the disk of a directory is missing. See kubefort.disks."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import msgspec
from kubefort.disks import DataDirectory, Disks
from kubefort.errors import TimedOut
from kubefort.model.hosts.disks import MissingData
from kubefort.model.hosts.reasons import DATA_MISSING, RECONCILE_FAILED
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Pending
from kubefort.system import log

from kubefort_agent.core.components.disks import directories
from kubefort_agent.core.reconcile.converge import describe_error
from kubefort_agent.core.reconcile.ledger import Ledger
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.resources.undo import RemoveContainerdData, WipeCluster
from kubefort_agent.core.resources.undo_files import UndoStep
from kubefort_agent.system import Host
from kubefort_agent.system.runtimes import docker
from kubefort_agent.system.runtimes.containerd_config import locations

T = TypeVar("T")

TIMEOUT_S = 120.0
"""Longer than the 90 s for which systemd waits for the device of an automatic mount."""

_log = log.get("disks")


class DataGate:
    """Checks and records the host's directories. It uses a thread, because an automatic mount can take long."""

    def __init__(self, host: Host, report: StatusReporter) -> None:
        self._host = host
        self._report = report
        self._missing: dict[str, MissingData] = {}
        self._working: asyncio.Future[Any] | None = None
        self.lacks_own_state = False
        report.waits_for_disk = True  # until the first check

    def _wanted(self, spec: NodeSpec) -> list[DataDirectory]:
        roots = Path(locations(self._host.root).root), docker.home(self._host)
        return list(directories(spec, *roots)) if spec.reaches("prepared") else []

    async def blocker(self, spec: NodeSpec) -> Pending | None:
        """Return why the host must wait: a disk is missing, or the check for that has failed."""
        try:
            missing = await self._check(spec)
            why = Pending("", DATA_MISSING, "; ".join(each.summary for each in missing)) if missing else None
        except Exception as error:  # noqa: BLE001 - the routes and the virtual IP need no disk, and go on
            why = Pending("", RECONCILE_FAILED, f"cannot check for missing disks: {describe_error(error)}")
        self._report.waits_for_disk = why is not None
        return why

    async def _in_thread(self, work: Callable[[NodeSpec], T], spec: NodeSpec) -> T:
        """Raise TimedOut after TIMEOUT_S, and at once for as long as that call still hangs."""
        if self._working is None or self._working.done():
            self._working = working = asyncio.ensure_future(asyncio.to_thread(work, spec))
            if (await asyncio.wait({working}, timeout=TIMEOUT_S))[0]:
                return working.result()
        raise TimedOut(f"a file system has not answered within {TIMEOUT_S:g} s")

    def _find(self, spec: NodeSpec) -> tuple[Disks, dict[str, MissingData]]:
        disks = Disks(self._host.root)
        checked = (*self._wanted(spec), *(each for each in disks.recorded() if each.name == "coordinator"))
        return disks, disks.missing(checked)

    async def _check(self, spec: NodeSpec) -> tuple[MissingData, ...]:
        """Report the missing data that the operator has not accepted, and return what the reconciler must wait for."""
        (disks, missing), before = await self._in_thread(self._find, spec), self._missing
        now: dict[str, MissingData] = {}
        for name, found in missing.items():
            known = before.get(name)
            if known is None or found != msgspec.structs.replace(known, token=""):
                now[name] = msgspec.structs.replace(found, token=secrets.token_hex(8))
                self._report.event("DataMissing", found.summary, kind="Warning")
            elif known.token in spec.accepted_data and not known.blocker:
                disks.forget(name)
            else:
                now[name] = known
        for name in before.keys() - now.keys():
            what = "is back" if name in disks.records else "is accepted as it is"
            self._report.event("DataAvailable", f"{before[name].directory} {what}")
        self._missing = now
        self.lacks_own_state = any("agent" in each.users for each in disks.recorded() if each.name in now)
        self._report.publish(missing_data=tuple(now.values()))
        # A host needs no coordinator to run. The agent writes only to the directory of a replica.
        return tuple(each for name, each in now.items() if name != "coordinator" or spec.store_epoch)

    async def remember(self, spec: NodeSpec) -> None:
        """Record the directories that exist. A full or read-only disk must not hold up the pass."""
        await self._in_thread(self._remember, spec)

    def _remember(self, spec: NodeSpec) -> None:
        disks = Disks(self._host.root)
        wanted = self._wanted(spec)
        for directory in wanted:
            try:
                disks.remember(spec.node.name, directory)
            except OSError as error:
                _log.warning("cannot mark a directory", directory=str(directory.path), error=str(error))
        for name in disks.records.keys() - {"coordinator", *(each.name for each in wanted)}:
            disks.forget(name)

    def release(self, ledger: Ledger) -> None:
        """Stop waiting, for a reset. It must not empty a directory whose data is missing: another disk may be there."""
        disks = Disks(self._host.root)
        missing = disks.missing(each for each in disks.recorded() if each.name != "coordinator").values()
        if kept := {each.directory for each in missing}:
            entries = ledger.newest_first()
            ledger.add([msgspec.structs.replace(e, undo=tuple(_sparing(u, kept) for u in e.undo)) for e in entries])
        for each in missing:
            self._report.event("NotCleanedUp", f"{each.summary}; erase that disk before you reuse it", kind="Warning")
        for name in disks.records.keys() - {"coordinator"}:  # the only coordinator outlives the reset of its host
            disks.forget(name)
        self._missing = {}
        self._report.publish(missing_data=())


def _sparing(undo: UndoStep, kept: set[str]) -> UndoStep:
    if isinstance(undo, WipeCluster):
        return WipeCluster(tuple(directory for directory in undo.directories if directory not in kept))
    if isinstance(undo, RemoveContainerdData):
        return RemoveContainerdData(tuple(each for each in undo.emptied if each not in kept), undo.created)
    return undo
