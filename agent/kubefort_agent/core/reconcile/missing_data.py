"""Hold back the reconciler, and the units that ask, while the disk of a directory is missing. See kubefort.disks."""

import asyncio
import secrets
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
from kubefort.disks import DataDirectory, Disks
from kubefort.errors import TimedOut
from kubefort.model.hosts.disks import MissingData
from kubefort.model.hosts.reasons import DATA_MISSING, RECONCILE_FAILED
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Pending
from kubefort.system import log

from kubefort_agent.core.components.disks import directories
from kubefort_agent.core.reconcile.converge import WHOLE_HOST, describe_error
from kubefort_agent.core.reconcile.ledger import Ledger, LedgerEntry
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.resources.undo import RemoveContainerdData, WipeCluster
from kubefort_agent.core.resources.undo_files import UndoStep
from kubefort_agent.system import Host
from kubefort_agent.system.runtimes import docker
from kubefort_agent.system.runtimes.containerd_config import locations

TIMEOUT_S = 120.0
"""Longer than the 90 s for which systemd waits for the device of an automatic mount."""

COORDINATOR = "coordinator"
"""The name of the coordinator's directory. The coordinator's unit records it, not the agent."""

_log = log.get("disks")


class DataGate:
    """Checks and records the host's directories. It uses a thread, because an automatic mount can take long.

    Attributes:
        lacks_own_state: Whether a directory that the agent itself writes to is missing.
    """

    def __init__(self, host: Host, report: StatusReporter) -> None:
        self._host = host
        self._report = report
        self._missing: dict[str, MissingData] = {}  # by the name of the directory, as last reported
        self._thread_call: asyncio.Future[Any] | None = None
        self.lacks_own_state = False
        report.waits_for_disk = True  # until the first check

    def _needed_directories(self, spec: NodeSpec) -> list[DataDirectory]:
        containerd_root = Path(locations(self._host.root).root)
        docker_root = docker.home(self._host)
        return list(directories(spec, containerd_root, docker_root)) if spec.reaches("prepared") else []

    async def blocker(self, spec: NodeSpec) -> Pending | None:
        """Check the disks, update the status, and return why the host must wait, or None if it need not.

        The reason is DATA_MISSING if a disk is missing, and RECONCILE_FAILED if the check itself has failed.
        """
        blocker = None
        try:
            missing = await self._check_and_report(spec)
            if missing:
                blocker = Pending(WHOLE_HOST, DATA_MISSING, "; ".join(data.summary for data in missing))
        except Exception as error:  # noqa: BLE001 - the routes and the virtual IP need no disk, and go on
            blocker = Pending(WHOLE_HOST, RECONCILE_FAILED, f"cannot check for missing disks: {describe_error(error)}")
        self._report.waits_for_disk = blocker is not None
        return blocker

    async def _in_thread[T](self, work: Callable[[NodeSpec], T], spec: NodeSpec) -> T:
        """Run `work` in a thread. Raises TimedOut after TIMEOUT_S, and at once while an earlier call still hangs."""
        earlier_call_hangs = self._thread_call is not None and not self._thread_call.done()
        if not earlier_call_hangs:
            call = asyncio.ensure_future(asyncio.to_thread(work, spec))
            self._thread_call = call
            finished, _ = await asyncio.wait({call}, timeout=TIMEOUT_S)
            if finished:
                return call.result()
        raise TimedOut(f"a file system has not answered within {TIMEOUT_S:g} s")

    def _find(self, spec: NodeSpec) -> tuple[Disks, dict[str, MissingData]]:
        """Return the host's disk records, and the missing data by the name of its directory."""
        disks = Disks(self._host.root)
        checked = self._needed_directories(spec)
        checked += [directory for directory in disks.recorded() if directory.name == COORDINATOR]
        return disks, disks.missing(checked)

    async def _check_and_report(self, spec: NodeSpec) -> tuple[MissingData, ...]:
        """Report the missing data that the operator has not accepted, and return what the reconciler must wait for.

        Each loss is reported with a random token. The operator accepts the loss by having that token put into the
        spec's `accepted_data`. Unless the loss has a blocker, the directory's record is then dropped, so that it
        no longer counts as missing. Also updates `lacks_own_state`.
        """
        disks, missing = await self._in_thread(self._find, spec)
        unaccepted: dict[str, MissingData] = {}
        for name, data in missing.items():
            reported = self._missing.get(name)
            # Data that has just been found missing has no token yet, so it is compared without one.
            if reported is None or data != msgspec.structs.replace(reported, token=""):
                # A new loss gets a new token, so that the acceptance of an earlier loss does not apply to it.
                unaccepted[name] = msgspec.structs.replace(data, token=secrets.token_hex(8))
                self._report.event("DataMissing", data.summary, kind="Warning")
            elif reported.token in spec.accepted_data and not reported.blocker:
                disks.forget(name)  # the operator has accepted the loss
            else:
                unaccepted[name] = reported

        for name in self._missing.keys() - unaccepted.keys():
            # Only an accepted loss has had its record dropped.
            resolution = "is back" if name in disks.records else "is accepted as it is"
            self._report.event("DataAvailable", f"{self._missing[name].directory} {resolution}")
        self._missing = unaccepted
        missing_directories = [directory for directory in disks.recorded() if directory.name in unaccepted]
        self.lacks_own_state = any("agent" in directory.users for directory in missing_directories)
        self._report.publish(missing_data=tuple(unaccepted.values()))

        # A host needs no coordinator to run. The agent writes to a coordinator's directory only if it is a replica.
        has_replicas = bool(spec.store_epoch)
        return tuple(data for name, data in unaccepted.items() if name != COORDINATOR or has_replicas)

    async def remember(self, spec: NodeSpec) -> None:
        """Record the directories that exist. A full or read-only disk must not hold up the pass."""
        await self._in_thread(self._record_directories, spec)

    def _record_directories(self, spec: NodeSpec) -> None:
        disks = Disks(self._host.root)
        needed = self._needed_directories(spec)
        for directory in needed:
            try:
                disks.remember(spec.node.name, directory)
            except OSError as error:
                _log.warning("cannot mark a directory", directory=str(directory.path), error=str(error))
        kept_names = {COORDINATOR} | {directory.name for directory in needed}
        for name in disks.records.keys() - kept_names:
            disks.forget(name)

    def release(self, ledger: Ledger) -> None:
        """Stop waiting for disks, and take the directories with missing data out of the ledger. Call it for a reset.

        A reset must not empty such a directory, because another disk may be mounted there.
        """
        disks = Disks(self._host.root)
        recorded = [directory for directory in disks.recorded() if directory.name != COORDINATOR]
        missing = disks.missing(recorded).values()
        spared_directories = {data.directory for data in missing}
        if spared_directories:
            ledger.add([_entry_sparing(entry, spared_directories) for entry in ledger.newest_first()])
        for data in missing:
            self._report.event("NotCleanedUp", f"{data.summary}; erase that disk before you reuse it", kind="Warning")
        for name in disks.records.keys() - {COORDINATOR}:  # the only coordinator outlives the reset of its host
            disks.forget(name)
        self._missing = {}
        self._report.publish(missing_data=())


def _entry_sparing(entry: LedgerEntry, spared: set[str]) -> LedgerEntry:
    """Return the entry with undo steps that do not empty the `spared` directories."""
    return msgspec.structs.replace(entry, undo=tuple(_step_sparing(step, spared) for step in entry.undo))


def _step_sparing(step: UndoStep, spared: set[str]) -> UndoStep:
    if isinstance(step, WipeCluster):
        return WipeCluster(tuple(directory for directory in step.directories if directory not in spared))
    if isinstance(step, RemoveContainerdData):
        emptied = tuple(directory for directory in step.emptied if directory not in spared)
        return RemoveContainerdData(emptied, step.created)
    return step
