"""Leader election. With SQLite the process always serves; with etcd, only while it holds the lease.

    standalone ── three control-plane hosts ──▶ follower ◀──▶ leader ── one, or `store: sqlite` ──▶ standalone

A self-upgrade and an etcd restore go to standalone and back by themselves (see `store`).

Only the serving coordinator listens on the ports. Agents and kfctl try every address.
"""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model.hosts import cluster_shutdown, coordinators
from kubefort.model.hosts.coordinators import Coordinators
from kubefort.model.text import join_nonempty
from kubefort.system import file_status, files, log, paths
from kubefort.system.sd_notify import notify

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.daemon.server import Server
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.core.state import audit
from kubefort_coordinator.core.state.records import opening
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings
from kubefort_coordinator.core.state.store import Store
from kubefort_coordinator.core.state.store.sqlite import SqliteStore
from kubefort_coordinator.lifecycle.backups import snapshots
from kubefort_coordinator.lifecycle.backups.backup import roll_back, take_over
from kubefort_coordinator.lifecycle.etcd_repair.defragment_phases import SPACE_FREED
from kubefort_coordinator.lifecycle.replication import leaderless_shutdown
from kubefort_coordinator.lifecycle.replication.full_etcd import FullEtcd
from kubefort_coordinator.lifecycle.replication.memory import ReplicationMemory
from kubefort_coordinator.lifecycle.replication.replica import CAMPAIGN_DELAY_S, Replica, move

LOG = log.get("election")
POLL_INTERVAL_S = 0.5
COMPETING_LEADER_S = 5.0


@dataclass
class LeaderElection:
    """The main loop of the coordinator process.

    Attributes:
        make: Builds the coordinator for an etcd store or, given None, for the local SQLite file.
        run_directory: Where this host's agent and kfctl leave word of a shutdown.
        features: Those whose `outage_tasks` run while no coordinator can lead.
        serving: The coordinator while this process serves, otherwise None. `server` is its server.
        sees_leader: This replica has found a leader, when it last tried.
    """

    directory: Path
    listen: str
    make: Callable[[Store | None], Coordinator]
    config: Path = paths.COORDINATORS
    run_directory: Path = paths.RUN
    features: Sequence[Feature] = ()
    serving: Coordinator | None = field(default=None, init=False)
    server: Server | None = field(default=None, init=False)
    sees_leader: bool = field(default=False, init=False)
    _last_error: str | None = field(default=None, init=False)
    _full_etcd: FullEtcd = field(default_factory=FullEtcd, init=False)

    def __post_init__(self) -> None:
        absence = partial(feature.absence_by, self.features)
        self._outage_tasks = [
            make(self.directory, absence) for installed in self.features for make in installed.outage_tasks
        ]

    def summary(self) -> str:
        """Return the status line that `systemctl status` shows."""
        if self.serving is not None:
            return f"{self.serving.sessions.connected_count} agents are connected"
        return self._last_error or "standing by"

    def own_address(self) -> str | None:
        """Return the address of this host if it is one of several coordinators, otherwise None."""
        config = coordinators.load(self.config)
        return config.address if config else None

    async def run(self) -> None:
        """Run until cancelled. Raises KubefortError if a standalone coordinator cannot continue."""
        if file_status.exists(self.directory / paths.FORCE_TAKEOVER.name):
            notify("READY=1")  # asking hosts that are lost takes a while
        snapshots.clear(self.directory)  # a leader that was killed may never lead again
        roll_back(self.directory)
        self._take_over_if_forced()
        while True:
            config = coordinators.load(self.config)
            if file_status.exists(self.directory / paths.DATABASE.name):
                await self._run_standalone()
            elif config is not None:
                await self._run_as_replica(config)
            else:
                raise KubefortError("the coordinator is not set up", "run `kfctl init` on this host")

    async def _run_standalone(self) -> None:
        """Serve from SQLite until the state must migrate to etcd, and then turn the database into a replica's."""
        with contextlib.closing(self.make(None)) as coordinator:
            opening.require_readable(coordinator.records)
            await self._serve(coordinator)
        move(self.directory, paths.DATABASE, paths.REPLICA)

    async def _run_as_replica(self, config: Coordinators) -> None:
        """Follow, and lead for at most one term. After an error, pause and return, so that `run` tries again."""
        notify("READY=1")
        try:
            is_handed_over = await self._participate(Replica(self.directory, self.config, config))
            if is_handed_over:
                move(self.directory, paths.REPLICA, paths.DATABASE)
        except KubefortError as error:
            description = join_nonempty("; ", error.message, error.hint)
            if description != self._last_error:
                LOG.warning("cannot take part in leader election", error=str(error))
            self._last_error = description
            await asyncio.sleep(POLL_INTERVAL_S)

    def _take_over_if_forced(self) -> None:
        """If an operator forced a takeover, continue standalone from the last replicated state, as after a restore."""
        marker = self.directory / paths.FORCE_TAKEOVER.name
        if not file_status.exists(marker):
            return
        if not file_status.exists(self.directory / paths.DATABASE.name):
            try:
                self._prepare_takeover()
            except Refused as error:
                LOG.warning("not taking over", error=str(error))
                files.remove(marker)
                return
            move(self.directory, paths.REPLICA, paths.DATABASE)
        with audit.local_command(self.directory, "TakeOver"):
            take_over(self.directory, address=marker.read_text())
        with contextlib.closing(self.make(None)) as coordinator:
            coordinator.publisher.update_cluster(store_epoch=0)  # the other hosts delete their copies
        files.remove(marker)

    def _prepare_takeover(self) -> None:
        """Bring the local copy up to date. Raises Refused if it is empty, or if another coordinator serves."""
        config = coordinators.load(self.config)
        if config is not None:
            with (
                contextlib.suppress(Unavailable),  # a key file is missing
                contextlib.closing(Replica(self.directory, self.config, config)) as replica,
            ):
                replica.require_no_competing_leader(COMPETING_LEADER_S)
                replica.catch_up_without_quorum()
        with contextlib.closing(SqliteStore(self.directory / paths.REPLICA.name)) as store:
            opening.read_only(store).require_cluster()

    async def _participate(self, replica: Replica) -> bool:
        """Follow the leader, and lead for at most one term. Return whether the state was handed over to this host."""
        try:
            while replica.wanted:
                try:
                    is_handed_over = await replica.in_thread(replica.step)
                except KubefortError as error:
                    self.sees_leader = replica.sees_leader
                    await self._act_without_leader(replica, error)
                    raise
                if is_handed_over:
                    return True
                self._full_etcd.reset()
                for task in self._outage_tasks:
                    task.reset()
                self._last_error = None
                self.sees_leader = replica.sees_leader
                if replica.sees_leader or replica.is_leader:
                    # A request for a takeover must not take effect at some later restart.
                    files.remove(self.directory / paths.FORCE_TAKEOVER.name)
                if replica.is_leader:
                    await self._lead(replica)
                    break
                await asyncio.sleep(POLL_INTERVAL_S)
            self.sees_leader = False
        finally:
            await replica.in_thread(replica.close)
        return False

    async def _act_without_leader(self, replica: Replica, election_error: KubefortError) -> None:
        """Do what cannot wait for a leader: serve a requested shutdown, or else try to bring etcd back."""
        await leaderless_shutdown.serve_if_requested(
            replica, self.directory, self.run_directory, self.make, self.listen
        )
        if isinstance(election_error, Unavailable) and self._countdown() is None:
            for task in self._outage_tasks:
                await task.run_if_due(replica)
            await self._full_etcd.repair_if_due(replica)

    def _countdown(self) -> cluster_shutdown.Countdown | None:
        """Return the shutdown of the cluster that this host's agent has heard of, if any."""
        return cluster_shutdown.load(self.run_directory / paths.COUNTDOWN.name)

    async def _lead(self, replica: Replica) -> None:
        """Serve for one term as the leader, and hand the state over to this host if it must leave etcd."""
        address = replica.config.address
        with contextlib.closing(self.make(replica.store)) as coordinator:
            opening.require_readable(coordinator.records)
            with coordinator.records.transaction():
                coordinator.records.put_settings(CoordinatorSettings(address))
                coordinator.events.record("", "CoordinatorElected", f"the coordinator at {address} is now the leader")
            await replica.store.durable()
            try:
                await self._serve(coordinator, replica)
            finally:
                task = asyncio.current_task()
                is_process_stopping = task is not None and task.cancelling() > 0
                if is_process_stopping and self._countdown() is None:
                    await feature.prepare(coordinator, hooks.StopLeader(address))
                coordinator.events.flush()
                with contextlib.suppress(Unavailable):
                    await replica.store.durable()
            if coordinator.memory(ReplicationMemory).migrate.is_set():
                await replica.store.hand_over(replica.config.address)
            has_resigned = coordinator.memory(ReplicationMemory).resign.is_set()
        if has_resigned:
            await replica.in_thread(replica.resign)
            await asyncio.sleep(CAMPAIGN_DELAY_S)  # otherwise this coordinator is usually the first to campaign again

    async def _serve(self, coordinator: Coordinator, replica: Replica | None = None) -> None:
        """Serve until the state must migrate to the other store, or until the replica loses the lease or resigns."""
        server = Server(coordinator)
        requests = coordinator.memory(ReplicationMemory)
        tasks: list[asyncio.Task[object]] = []
        if (countdown := self._countdown()) is not None:  # continue what an earlier leader or process began
            coordinator.shutdown.begin(countdown)
        # Every agent must find this coordinator first. Until then, a health check would take running hosts for lost.
        coordinator.sessions.expect_reconnect()
        try:
            await server.start(self.listen)
            self.serving = coordinator
            self.server = server
            notify("READY=1")
            # Serve until any of these tasks ends.
            tasks.append(asyncio.create_task(server.wait()))
            tasks.append(asyncio.create_task(requests.migrate.wait()))
            tasks.append(asyncio.create_task(requests.resign.wait()))
            if replica is not None:
                tasks.append(asyncio.create_task(_wait_for_lease_loss(replica)))
                tasks.append(asyncio.create_task(_watch_for_competing_leader(replica)))
                tasks.append(asyncio.create_task(_report_notes(coordinator, replica)))
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()  # raise its exception, if any
        finally:
            self.serving = None
            self.server = None
            for task in tasks:
                task.cancel()
            await server.stop()


async def _wait_for_lease_loss(replica: Replica) -> None:
    while replica.is_leader:  # noqa: ASYNC110 - a lease expires without an event
        await asyncio.sleep(POLL_INTERVAL_S)


async def _report_notes(coordinator: Coordinator, replica: Replica) -> None:
    """Record the events of a repair that ran without a leader. Its note can arrive just after the election."""
    for pause in (0.0, COMPETING_LEADER_S):
        await asyncio.sleep(pause)
        if note := await replica.in_thread(replica.take_note):
            coordinator.events.record("", "EtcdNoSpace", note, warning=True)
            coordinator.events.record("", "EtcdSpaceFreed", SPACE_FREED)
    await asyncio.Event().wait()  # never return, because that would end the term


async def _watch_for_competing_leader(replica: Replica) -> None:
    """Raise Refused if another coordinator serves twice in a row.

    Once is no evidence: a previous leader that was frozen still responds until it notices that its lease has expired.
    """
    seen_last_time = False
    while True:
        await asyncio.sleep(COMPETING_LEADER_S)
        try:
            await asyncio.to_thread(replica.require_no_competing_leader, COMPETING_LEADER_S)
            seen_last_time = False
        except Refused:
            if seen_last_time:
                raise
            seen_last_time = True
