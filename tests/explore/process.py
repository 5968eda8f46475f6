"""The coordinator's process on a host: the real leader election, with simulated threads and the host's files."""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import math
import shutil
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kubefort.errors import KubefortError
from kubefort.model.hosts.spec import NodeSpec
from kubefort.system import paths
from kubefort_agent.core.components.coordinator import coordinator as resources_of
from kubefort_agent.core.resources.coordinator import BundleCopy
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.secret import Secret
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.daemon.server import Server
from kubefort_coordinator.core.feature import install
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.store import Store
from kubefort_coordinator.core.state.store.sqlite import SqliteStore
from kubefort_coordinator.lifecycle.replication.leadership import LeaderElection

if TYPE_CHECKING:
    from tests.explore.host import Host
    from tests.explore.simulation import Simulation

RESTART_S = 1.0


@dataclass(eq=False)
class HostProcess:
    """Whatever runs on a host. Once it `is_killed`, it reaches no other process."""

    simulation: Simulation
    host: Host
    is_killed: bool = False

    def path(self, path: Path | str) -> Path:
        """Return where the host's file `path` is kept. While kfctl runs, `paths` names the files of its host."""
        hosts = f"{self.simulation.directory}/"
        own = str(path).removeprefix(hosts).partition("/")[2]
        return Path(f"{hosts}{self.host.name}/{own}")

    def context(self) -> contextvars.Context:
        """Return a context for the process's tasks, in which HERE names it."""
        context = contextvars.Context()
        context.run(HERE.set, self)
        return context


HERE: contextvars.ContextVar[HostProcess] = contextvars.ContextVar("process")


class CoordinatorProcess(HostProcess):
    """One run of kubefort-coordinator.service, which systemd restarts after an error."""

    def __init__(self, simulation: Simulation, host: Host, previous: CoordinatorProcess | None) -> None:
        super().__init__(simulation, host)
        self.election: LeaderElection | None = None
        self.threads: list[LeaseThread] = []
        self._loop, self._ended = simulation.loop, asyncio.Event()
        self._main = self._loop.create_task(self._run(previous), context=self.context())
        self._main.add_done_callback(lambda done: done.cancelled() or self.is_killed or done.result())

    @property
    def server(self) -> Server | None:
        return self.election.server if self.election and not self.is_killed else None

    async def _run(self, previous: CoordinatorProcess | None) -> None:
        if previous is not None:
            await previous._ended.wait()
        directory = self.path(paths.COORDINATOR)

        def make(store: Store | None) -> Coordinator:
            coordinator = Coordinator(directory, store, clock=self.host.clock, monotonic=self._loop.time)
            install(coordinator, self.simulation.features)
            for hook in self.simulation.on_start:
                hook(coordinator)
            return coordinator

        while has_state(self):
            self.election = LeaderElection(
                directory, "", make, self.path(paths.COORDINATORS), self.path(paths.RUN), self.simulation.features
            )
            with contextlib.suppress(KubefortError):
                await self.election.run()
            await asyncio.sleep(RESTART_S)

    def stop(self) -> None:
        """Let the process give up its lease, as SIGTERM does."""
        self._main.cancel()
        self._loop.call_later(0.0, self.kill, context=contextvars.Context())

    def kill(self) -> None:
        """End every task, wherever it waits. A cancelled task may wait again, or start another one."""
        self.is_killed = True
        self.threads.clear()
        own = [task for task, context in self._loop.tasks.items() if context.get(HERE) is self]
        for task in own:
            task.cancel()
        if own:
            self._loop.call_later(0.0, self.kill, context=contextvars.Context())
        else:
            self._loop.cancel_timers(lambda context: context.get(HERE) is self)
            self._ended.set()


def has_state(process: HostProcess) -> bool:
    """Return whether the unit's condition holds on the process's host."""
    return process.path(paths.DATABASE).exists() or process.path(paths.COORDINATORS).exists()


def has_copy(process: HostProcess) -> bool:
    """Return whether the host has a cluster's state. A new replica has none until it has reached etcd."""
    if process.path(paths.DATABASE).exists() or not process.path(paths.REPLICA).exists():
        return process.path(paths.DATABASE).exists()
    with contextlib.closing(SqliteStore(process.path(paths.REPLICA))) as store:
        return Records(store).cluster() is not None


def apply_replica(agent: HostProcess, spec: NodeSpec) -> None:
    """Do what the agent does for a replica: write its files and start it, or else stop it and delete them."""
    simulation, host, config = agent.simulation, agent.host, agent.path(paths.COORDINATORS)
    if spec.is_control_plane and spec.store_epoch and spec.reaches("node"):
        for each in resources_of(spec):
            if isinstance(each, BundleCopy):
                download(agent, each.directory, each.directory)
            elif isinstance(each, Secret) and not agent.path(each.path).exists():
                write(agent.path(each.path), simulation.coordinator.credentials.secret(each.name, host.name))
            elif isinstance(each, File):
                write(config, each.content)
        simulation.start_coordinator(host)
    elif config.exists():
        config.unlink()
        if not agent.path(paths.DATABASE).exists():
            simulation.kill_coordinator(host)
            state = agent.path(paths.COORDINATOR)
            simulation.loop.call_later(0.0, partial(_remove_when_ended, simulation, host, state))


def _remove_when_ended(simulation: Simulation, host: Host, state: Path) -> None:
    process = simulation.processes[host]
    if not process.is_killed:
        return  # the next spec has already started a replica again
    if not process._ended.is_set():
        simulation.loop.call_later(0.0, _remove_when_ended, simulation, host, state)
    else:
        shutil.rmtree(state, ignore_errors=True)


def download(agent: HostProcess, target: Path, *sources: Path) -> None:
    """Copy a file or directory that the host lacks from the first of `sources` that the leader's host has."""
    leader = HostProcess(agent.simulation, agent.simulation.leader)
    if not agent.path(target).exists() and (source := next(filter(Path.exists, map(leader.path, sources)), None)):
        agent.path(target).parent.mkdir(parents=True, exist_ok=True)
        (shutil.copytree if source.is_dir() else shutil.copy)(source, agent.path(target))


def write(path: Path, content: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)


class Inline(concurrent.futures.Executor):
    """Stands in for a ThreadPoolExecutor. No call blocks here, so the work is done at once."""

    def __init__(self, *_: object) -> None:
        pass

    def submit(self, work: Callable[..., Any], /, *arguments: Any, **_: Any) -> concurrent.futures.Future[Any]:
        done: concurrent.futures.Future[Any] = concurrent.futures.Future()
        try:
            done.set_result(work(*arguments))
        except Exception as error:  # noqa: BLE001 - the caller gets it
            done.set_exception(error)
        return done


def run_coroutine_inline(coroutine: Coroutine[Any, Any, Any], _: object) -> concurrent.futures.Future[Any]:
    """Stand in for asyncio.run_coroutine_threadsafe. Threads run in the event loop, so the coroutine must not wait."""

    def run() -> Any:
        try:
            coroutine.send(None)
        except StopIteration as stop:
            return stop.value
        raise AssertionError(f"{coroutine} waits, which a simulated thread cannot")

    return Inline().submit(run)


class _Sleeps(BaseException):
    """A thread waits for the clock. Its function is called again when the clock has moved."""


class LeaseEvent:
    """Stands in for the threading.Event on which the lease thread waits. The thread sleeps at every second wait."""

    def __init__(self) -> None:
        self._is_set = self._has_waited = False

    def set(self) -> None:
        self._is_set = True

    def is_set(self) -> bool:
        return self._is_set

    def wait(self, seconds: float) -> bool:
        self._has_waited = not self._has_waited
        if not self._is_set and not self._has_waited:
            raise _Sleeps
        return self._is_set


class LeaseThread:
    """Stands in for the thread that renews a lease. Unlike the timers of the event loop, it is never late."""

    def __init__(self, target: Any, **_: object) -> None:
        process = HERE.get()
        assert isinstance(process, CoordinatorProcess)
        self._target, self._leadership = target, target.__self__
        self._context, self._threads = process.context(), process.threads

    def start(self) -> None:
        self._threads.append(self)

    def join(self) -> None:
        """Run the thread until it ends or waits."""
        if self in self._threads:
            with contextlib.suppress(_Sleeps):
                self._context.run(self._target)
                self._threads.remove(self)

    def catch_up(self, since: float) -> None:
        """Renew the lease once for the whole jump of the clock, during which nothing else has happened."""
        until = self._leadership._until
        if since < until:
            self._leadership._until = math.inf
        self.join()
        if self._leadership._until == math.inf:
            self._leadership._until = until
