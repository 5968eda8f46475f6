"""Whether this process serves: always where the record is its own, and while it leads where that lies in etcd.

    alone ──`store etcd`──▶ follows ◀──▶ leads ──`store sqlite`──▶ alone

Only who serves listens on the ports; agents and kfctl try all addresses.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.model import coordinators
from kubefort.system import files, log, paths
from kubefort.system.sd_notify import notify

from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.daemon.backup import take_over
from kubefort_coordinator.daemon.replica import Replica, move
from kubefort_coordinator.daemon.server import Server
from kubefort_coordinator.state.records import Settings
from kubefort_coordinator.state.store import Store

LOG = log.get("election")
POLL_INTERVAL_S = 0.5
COMPETING_LEADER_S = 5.0


@dataclass
class LeaderElection:
    """`make` gives the coordinator of a store, or (None) of its own file; `serving` is that while it serves."""

    directory: Path
    listen: str
    make: Callable[[Store | None], Coordinator]
    config: Path = paths.COORDINATORS
    serving: Coordinator | None = field(default=None, init=False)
    _trouble: str = field(default="", init=False)

    def summary(self) -> str:
        """For people who look at the service."""
        if self.serving is not None:
            return f"{self.serving.sessions.connected_count} agents are connected"
        return self._trouble or "stands by"

    async def run(self) -> None:
        """Until cancelled. Raises KubefortError where one that works alone cannot go on."""
        self._seize()
        while True:
            told = coordinators.load(self.config)
            if (self.directory / paths.DATABASE.name).exists():
                with contextlib.closing(self.make(None)) as coordinator:
                    await self._serve(coordinator)
                move(self.directory, paths.DATABASE, paths.REPLICA)
            elif told is not None:
                notify("READY=1")
                try:
                    if await self._take_part(Replica(self.directory, self.config, told)):
                        move(self.directory, paths.REPLICA, paths.DATABASE)
                except KubefortError as error:
                    if error.message != self._trouble:
                        LOG.warning("neither leads nor follows", why=str(error))
                    self._trouble = error.message
                    await asyncio.sleep(POLL_INTERVAL_S)
            else:
                raise KubefortError("the coordinator is not set up", "run `kfctl init` on this host")

    def _seize(self) -> None:
        """Where an operator asks for it, go on alone with the record as it was last heard, as after a restore."""
        options = self.directory / paths.FORCE_TAKEOVER.name
        if options.exists():
            if not (self.directory / paths.DATABASE.name).exists():
                move(self.directory, paths.REPLICA, paths.DATABASE)
            take_over(self.directory, options.read_text())
            files.remove(options)

    async def _take_part(self, replica: Replica) -> bool:
        """Follow, and lead once; whether the record was left to this host."""
        with contextlib.closing(replica):
            while replica.wanted:
                if replica.step():
                    return True
                self._trouble = ""
                if replica.is_leader:
                    await self._lead(replica)
                    break
                await asyncio.sleep(POLL_INTERVAL_S)
        return False

    async def _lead(self, replica: Replica) -> None:
        address = replica.initial_config.address
        with contextlib.closing(self.make(replica.store)) as coordinator:
            with coordinator.records.transaction():
                coordinator.records.put_settings(Settings(address))
                coordinator.events.record("", "CoordinatorElected", f"the coordinator at {address} leads")
            await self._serve(coordinator, replica)
            if coordinator.moves.is_set():
                replica.store.hand_over(address)

    async def _serve(self, coordinator: Coordinator, replica: Replica | None = None) -> None:
        """Until the record is to move, or the replica leads no more."""
        server, ends = Server(coordinator), list[asyncio.Task[object]]()
        try:
            await server.start(self.listen)
            self.serving = coordinator
            notify("READY=1")
            ends += [asyncio.create_task(server.wait()), asyncio.create_task(coordinator.moves.wait())]
            ends += map(asyncio.create_task, (_deposed(replica), _rivalled(replica)) if replica else ())
            done, _ = await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            for each in done:
                each.result()
        finally:
            self.serving = None
            for each in ends:
                each.cancel()
            await server.stop()


async def _deposed(replica: Replica) -> None:
    while replica.is_leader:  # noqa: ASYNC110 - a lease ends by the clock
        await asyncio.sleep(POLL_INTERVAL_S)


async def _rivalled(replica: Replica) -> None:
    while True:
        await asyncio.sleep(COMPETING_LEADER_S)
        await asyncio.to_thread(replica.require_no_competing_leader, COMPETING_LEADER_S)
