"""Hold back the reconciler, and the units that ask, while the disk of a directory is missing. See kubefort.disks."""

from __future__ import annotations

import asyncio
import secrets
from pathlib import Path

import msgspec
from kubefort.disks import Directory, Disks
from kubefort.model.disks import MissingData
from kubefort.model.spec import NodeSpec
from kubefort.system import log

from kubefort_agent.core.components.disks import directories
from kubefort_agent.core.reconcile.ledger import Ledger
from kubefort_agent.core.reconcile.report import Report
from kubefort_agent.core.resources.undo import RemoveContainerdData, Undo, WipeCluster
from kubefort_agent.system import Host
from kubefort_agent.system.runtimes import docker
from kubefort_agent.system.runtimes.containerd_config import locations

_log = log.get("disks")


class DataGate:
    """Checks and records the host's directories. It uses a thread, because an automatic mount can take long."""

    def __init__(self, host: Host, report: Report) -> None:
        self._host, self._report = host, report
        self._missing: dict[str, MissingData] = {}
        self.lacks_own_state = False

    def _wanted(self, spec: NodeSpec) -> list[Directory]:
        roots = Path(locations(self._host.root).root), docker.home(self._host)
        return [*directories(spec, *roots)] if spec.reaches("prepared") else []

    async def check(self, spec: NodeSpec) -> tuple[MissingData, ...]:
        """Report the missing data that the operator has not accepted, and return what the reconciler must wait for."""
        disks, before = await asyncio.to_thread(Disks, self._host.root), self._missing
        checked = (*self._wanted(spec), *(each for each in disks.recorded() if each.name == "coordinator"))
        now: dict[str, MissingData] = {}
        for name, found in (await asyncio.to_thread(disks.missing, checked)).items():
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
        self._report.missing_data(tuple(now.values()))
        # A host needs no coordinator to run. The agent writes only to the directory of a replica.
        return tuple(each for name, each in now.items() if name != "coordinator" or spec.store_epoch)

    async def remember(self, spec: NodeSpec) -> None:
        """Record the directories that exist. A full or read-only disk must not hold up the pass."""
        await asyncio.to_thread(self._remember, spec)

    def _remember(self, spec: NodeSpec) -> None:
        disks, wanted = Disks(self._host.root), self._wanted(spec)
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
        self._report.missing_data(())


def _sparing(undo: Undo, kept: set[str]) -> Undo:
    if isinstance(undo, WipeCluster):
        return WipeCluster(tuple(each for each in undo.directories if each not in kept))
    if isinstance(undo, RemoveContainerdData):
        return RemoveContainerdData(tuple(each for each in undo.emptied if each not in kept), undo.created)
    return undo
