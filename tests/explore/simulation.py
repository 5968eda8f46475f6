"""The real coordinator and the real kfctl, with simulated hosts, network and time.

By default the coordinator starts on cp1, and with three control-plane hosts each of them runs one.
"""

import asyncio
import contextlib
import pkgutil
import random
import shutil
import tempfile
from collections.abc import AsyncGenerator, Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec
from click.testing import Result
from kubefort import __version__
from kubefort.errors import Unavailable
from kubefort.kubeadm.names import COORDINATOR_ADDRESS
from kubefort.model import document
from kubefort.model.hosts.spec import EtcdMembership
from kubefort.model.operations.operation import BootstrapArguments, OperationState
from kubefort.pki import identity
from kubefort.system import paths
from kubefort.system.paths import ENROLMENT_PORT, FLEET_PORT
from kubefort.v1 import fleet_pb2
from kubefort.v1.fleet_pb2_grpc import EnrolmentServiceStub
from kubefort_coordinator.core.clients.kubernetes import http
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.daemon.server import Server
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.core.pki import tokens
from kubefort_coordinator.core.state.store.sqlite import SqliteStore, copy_database
from kubefort_coordinator.core.util import budget, sampled_log
from kubefort_coordinator.registry import FEATURES

from tests.explore import rest, rpc
from tests.explore.etcd import Data, Member, Raft
from tests.explore.host import API_SERVER, BAD_UNIT, ETCD, KUBELET, Agent, Host
from tests.explore.kubernetes import EVICTED_S, NOT_READY_S, Api
from tests.explore.loop import Loop
from tests.explore.process import (
    HERE,
    CoordinatorProcess,
    HostProcess,
    has_state,
)
from tests.explore.promises import Promises
from tests.explore.replacements import OUTSIDE, REPLICATION, clocks, errors_into
from tests.explore.shell import Shell, script_flags
from tests.explore.shortcuts import FOR_LONG_RUNS, SHORTCUTS

RELEASES = {"v1.34.3": "3.5.26", "v1.35.6": "3.6.13", "v1.36.2": "3.6.13"}
"""The bundles, as Kubernetes version → etcd version. A cluster starts with the first."""
CONTROLLERS = (
    "scheduler",
    "cordons",
    "failed-drains",
    "applications",
    "cluster-dns",
    "deleted-nodes",
    "host-addresses",
)
"""The others have nothing to do here, or only make Services react sooner."""
ADDRESS, VIP = "192.0.2.254", "192.0.2.250"
IDLE_S, STALLED_S, LONGEST_S = 60.0, 2400.0, 6 * 3600.0
"""A cluster has settled if nothing has happened for this long without and with a running operation, or else at last."""


@dataclass
class State:
    """All that is not in the hosts' directories.

    Attributes:
        releases: An artifact's SHA-256 → its bundle.
        apart: The machine of the only coordinator, if that is not a host of the cluster. It never fails.
    """

    now: float
    hosts: list[Host] = field(default_factory=list)
    snapshots: dict[str, Data] = field(default_factory=dict)
    releases: dict[str, str] = field(default_factory=dict)
    apart: Host | None = None


class Simulation:
    """A context manager. Within it, this process has the simulated clock and network.

    Attributes:
        leader, server: The machine and the server of the coordinator that began to serve last.
        coordinator: That coordinator or, once it has stopped serving, a copy of what it had stored.
        features, on_start: What each coordinator that starts gets, and the functions that are called with it.
        interceptors: They get each request to an API server first, and may respond or raise Unavailable.
        tap: The same for the requests to a coordinator.
        originals: What the product has instead of each replaced name.
    """

    agent_class = Agent
    shortcuts = SHORTCUTS | FOR_LONG_RUNS
    leader: Host
    server: Server
    coordinator: Coordinator

    def __init__(self, directory: Path, state: State, etcd_versions: dict[str, str] = RELEASES) -> None:
        self.directory, self.state, self.etcd_versions = directory, state, etcd_versions
        self.hosts, self.snapshots, self.releases = state.hosts, state.snapshots, state.releases
        self.loop = Loop(state.now)  # type: ignore[abstract]  # it has no I/O
        self.promises = Promises(self)
        self.vip_holder: Host | None = None
        self.phases_done, self.output = 0, ""
        self.history: list[str] = []
        self.agents: dict[Host, Agent] = {}
        self.processes: dict[Host, CoordinatorProcess] = {}
        self.features: Sequence[Feature] = FEATURES
        self.on_start: list[Callable[[Coordinator], object]] = []
        self.interceptors: list[Callable[[rest.Request], rest.Response | None]] = []
        self.tap = rpc.Tap()
        self.originals: dict[str, Any] = {}
        self.loop.moved = self._clock_moved
        self._apis: dict[Raft, tuple[Api, object]] = {}
        self._watchers: list[asyncio.Event] = []
        self._is_changed, self._changes, self._active_before_snapshot = False, 0, 0.0
        self._is_closing = False
        self._cleanup, self._kept = contextlib.ExitStack(), contextlib.ExitStack()

    def __enter__(self) -> Simulation:
        with self._cleanup as cleanup:
            for each in self._replacements():
                cleanup.enter_context(each)
            random.seed(0)
            cleanup.callback(self._close)
            self._is_changed = True  # there is nothing to notice until a coordinator serves
            for host in self.machines:
                self.start_coordinator(host)
            self.loop.run_for(0.0)
            self._is_changed = False
            for host in (each for each in self.hosts if each.certificate):
                self.agents[host] = self.agent_class(self, host)
            self.changed()
            self.loop.run_for(0.0)
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def _close(self) -> None:
        self._is_changed = self._is_closing = True
        for process in self.processes.values():
            process.stop()
        self.loop.run_for(0.0)
        for _ in range(10):  # a cancelled task may start another one
            for task in [*self.loop.tasks]:
                task.cancel()
            self.loop.run_for(0.0)
        self._kept.close()

    def _replacements(self) -> Iterator[contextlib.AbstractContextManager[Any]]:
        connections = {
            "asyncio.open_connection": self._open_connection,
            "grpc.aio.secure_channel": self._secure_channel,
            "grpc.secure_channel": self._blocking_channel,
            "kubefort.pki.identity.fetch_ca": self._fetch_ca,
            "kubefort.system.startup.age_s": lambda *_: float("inf"),
            f"{REPLICATION}.leadership.Server": self._server_class(),
            "kubefort_coordinator.lifecycle.backups.snapshots.SNAPSHOTS": _OnEachHost(self, paths.SNAPSHOTS),
            "kubefort_coordinator.core.daemon.server.GrpcPort": partial(rpc.Port, self.tap),
        }
        for name, value in (clocks(self.loop) | OUTSIDE | connections | self.shortcuts).items():
            self.originals[name] = pkgutil.resolve_name(name)
            yield patch(name, value)
        yield patch.multiple(http, request=self._request, lines=self._lines, client_context=lambda *_: None)
        for each in (budget.TokenBucket, sampled_log.SampledLog, tokens.RateLimit):  # their default is the real clock
            yield patch.object(each.__init__, "__defaults__", (self.loop.time,))
        yield errors_into(self.loop.errors)

    # The coordinator

    def start_coordinator(self, host: Host) -> None:
        """Start the unit on a host, unless it runs or has no state to serve."""
        previous = self.processes.get(host)
        if (previous is None or previous.is_killed) and has_state(HostProcess(self, host)):
            self.processes[host] = CoordinatorProcess(self, host, previous)
            self.loop.active_at = self.loop.now

    def kill_coordinator(self, host: Host) -> None:
        if host in self.processes:
            self.processes[host].kill()

    def crash_coordinator(self) -> None:
        """End every task of the leader, wherever it waits, and start it again."""
        if (host := self.leader).up:
            self.kill_coordinator(host)
            self.start_coordinator(host)
            self.loop.run_for(0.0)

    def controllers_to_run(self, server: Server) -> Collection[str]:
        if self.state.apart:
            return CONTROLLERS
        return (*CONTROLLERS, "replicas")

    def _server_class(self) -> type[Server]:
        simulation = self

        class Observed(Server):
            async def start(self, listen: str = "", controllers: Collection[str] | None = None) -> None:
                await super().start(listen, simulation.controllers_to_run(self))
                self._coordinator.records.watchers.append(partial(simulation._record_changed, self._coordinator))
                simulation._follow(self._coordinator)
                simulation.leader, simulation.server = HERE.get().host, self
                simulation.promises.after_election(self, simulation.leader)

            async def stop(self) -> None:
                if simulation.server is self and not simulation._is_closing:
                    simulation._keep_records()
                await super().stop()

        return Observed

    def _follow(self, coordinator: Coordinator) -> None:
        self._kept.close()
        self.coordinator, self.loop.active_at = coordinator, self.loop.now
        self.changed()

    def _keep_records(self) -> None:
        """Continue with a copy of the state that the leader has stored, until there is another leader."""
        last = self.coordinator
        file = last.directory / (paths.DATABASE if last.store_kind == "sqlite" else paths.REPLICA).name
        copy = Path(tempfile.mkdtemp(dir=self.directory)) / file.name
        copy.write_bytes(copy_database(file))
        self._follow(Coordinator(last.directory, SqliteStore(copy), clock=self.loop.time))
        self._kept.callback(shutil.rmtree, copy.parent)
        self._kept.callback(self.coordinator.close)

    def _clock_moved(self, since: float) -> None:
        for process in self.processes.values():
            for thread in [*process.threads]:
                thread.catch_up(since)

    @property
    def has_leader(self) -> bool:
        return self.processes[self.leader].server is self.server

    @property
    def keepers(self) -> list[Host]:
        """The machines that are not lost and have the only coordinator's state, or else a copy of the state."""
        machines = [each for each in self.machines if not each.lost]
        alone = [each for each in machines if HostProcess(self, each).path(paths.DATABASE).exists()]
        return alone or [each for each in self.members if each in machines and has_state(HostProcess(self, each))]

    def _record_changed(self, coordinator: Coordinator, kind: str, id: str) -> None:
        """Keep time fine-grained while operations advance. A snapshot that has ended leaves nothing to react to."""
        if kind != "operation" or (record := coordinator.records.operation(id)) is None:
            return
        state = record.state
        if record.timers and state.status == "running":  # it only journals how long it has waited
            return
        is_between_phases = all(each.status != "running" for each in state.phases)
        if state.kind != "etcd-snapshot" and is_between_phases:
            self.phases_done += any(each.ended == self.loop.now for each in state.phases)
        if state.kind == "etcd-snapshot" and not any(each.started for each in state.phases):
            self._active_before_snapshot = self.loop.active_at
        is_quiet = state.kind == "etcd-snapshot" and state.status != "running" and state.created == self.loop.now
        self.loop.active_at = self._active_before_snapshot if is_quiet else self.loop.now

    @property
    def operations(self) -> list[OperationState]:
        if self.has_leader:
            return self.server.runner.states()
        return [each.state for each in self.coordinator.records.operations()]

    @property
    def is_busy(self) -> bool:
        operations = self.coordinator.records.operations() if self.has_leader else ()
        return any(each.state.status == "running" for each in operations)

    # The network

    @property
    def machines(self) -> list[Host]:
        """The hosts, and the coordinator's own machine if it has one."""
        return [*filter(None, [self.state.apart]), *self.hosts]

    def machine(self, address: str) -> Host | None:
        """Return the machine whose main address this is, or else one that reports it as a further address."""
        for machine in self.machines:
            if machine.address == address:
                return machine
        return next((host for host in self.hosts if address in host.other_facts.get("addresses", ())), None)

    @property
    def _here(self) -> HostProcess:
        """The process whose code runs. A test counts as one on the leader's machine."""
        return HERE.get(None) or HostProcess(self, self.leader)

    def at(self, address: str) -> Host | None:
        """Return the running host with this address, if the calling process reaches it."""
        here = self._here
        host = here.host if address == "127.0.0.1" else self.machine(address)
        return host if host and host.up and host.is_cut == here.host.is_cut and not here.is_killed else None

    def server_at(self, address: str) -> Server | None:
        host = self.at(address)
        return self.processes[host].server if host in self.processes else None

    def partition(self, side: Collection[Host]) -> None:
        """Cut these hosts off from all others. No hosts heal the network."""
        for host in self.hosts:
            host.is_cut = host in side
            if host.member is not None:
                host.member.is_cut = host.is_cut
        for host in self.hosts:
            self.agents[host].notice_partition()
            if host.member is not None:
                host.member.raft.elect()
        self.loop.active_at = self.loop.now
        self.end_watches()
        self.changed()

    def channel(self, certificate: str, addresses: Sequence[str], port: int = FLEET_PORT) -> Any:
        """Return a channel of the calling process to the first of these coordinators that serves."""

        def find() -> Any:
            for server in filter(None, map(self.server_at, addresses)):
                return server._fleet if port == FLEET_PORT else server._enrolment
            raise rpc.failure("Connection refused")

        return rpc.Channel(find, rpc.Client(self._here.host.address, certificate.encode()))

    def _member(self, target: str) -> Member:
        host = self.at(target.rpartition(":")[0])
        if host is None or host.member is None or not host.member.version:
            raise rpc.failure("Connection refused")
        return host.member

    def _secure_channel(self, target: str, certificate: bytes, **_: object) -> Any:
        def member() -> Member:
            found = self._member(target)
            self.loop.call_soon(self._compare_members, found.raft, _membership(found.raft))
            return found

        if (port := int(target.rpartition(":")[2])) in (FLEET_PORT, ENROLMENT_PORT):
            addresses = [each.rpartition(":")[0] for each in target.removeprefix("ipv4:").split(",")]
            return self.channel(certificate.decode(), addresses, port)
        return rpc.Channel(member, rpc.Client("", certificate))

    def _blocking_channel(self, target: str, *_: object) -> rpc.BlockingChannel:
        return rpc.BlockingChannel(lambda method, request: self._member(target).answer(method, request))

    def _fetch_ca(self, target: str, *_: object) -> str:
        if self.server_at(target.rpartition(":")[0]) is None:
            raise Unavailable(f"cannot connect to {target}")
        return ""

    async def _open_connection(self, address: str, port: int, **_: object) -> None:
        raise ConnectionRefusedError if self.at(address) else TimeoutError

    def _server(self, url: str) -> Host:
        host = self.at(url.removeprefix("https://").rpartition(":")[0])
        if host is None or API_SERVER not in host.running:
            raise Unavailable(f"request to {url} failed: Connection refused")
        return host

    async def _request(
        self, tls: None, url: str, method: str, path: str, body: bytes = b"", **options: Any
    ) -> http.Response:
        """Answer as `http.request` does. `options` are its remaining arguments."""
        await asyncio.sleep(0)
        host = self._server(url)
        if self.interceptors:
            sent = msgspec.json.decode(body) if body else {}
            request = rest.Request(host.name, method, rest.parse(path), sent, options.get("user"))
            for intercept in self.interceptors:
                if (response := intercept(request)) is not None:
                    return http.Response(response[0], rest.encode(response[1]))
        code, answer = self._serve(host, method, path, body, options.get("accept", ""))
        return http.Response(code, rest.encode(answer))

    def _serve(self, host: Host, method: str, path: str, body: bytes, accept: str) -> rest.Response:
        if path == "/version":
            return 200, {"gitVersion": host.running[API_SERVER].release}
        if path == "/metrics":
            return 200, b""
        if not host.serves_api:
            return 500, b"[-]etcd failed: reason withheld"
        if path.startswith("/readyz"):
            return 200, b"ok"
        if rest.parse(path).part == "log":
            return 200, b""
        assert host.member is not None
        api = self.api(host.member.raft)
        nodes = [*api.all("nodes")]
        response = api.serve(method, path, body, accept)
        if method != "GET" and nodes != api.all("nodes"):
            self.end_watches()
        return response

    async def _lines(self, tls: None, url: str, *_: object) -> AsyncGenerator[bytes]:
        """Answer a watch of nodes. At the first change, tell the client to list them again."""
        self._server(url)
        self._watchers.append(changed := asyncio.Event())
        timer = self.loop.call_later(60.0, changed.set)
        try:
            await changed.wait()
        finally:
            timer.cancel()
        if changed in self._watchers:
            self._watchers.remove(changed)
        else:
            yield b'{"type": "ERROR", "object": {}}'

    def end_watches(self) -> None:
        while self._watchers:
            self._watchers.pop().set()

    # Hosts and Kubernetes

    def host(self, name: str) -> Host:
        return next(each for each in reversed(self.hosts) if each.name == name)

    @property
    def members(self) -> list[Host]:
        """The hosts that the coordinator has a record of."""
        return [each for each in self.hosts if self.coordinator.records.host(each.name) is not None]

    def power_off(self, host: Host, *, cleanly: bool = False) -> None:
        if host.up:
            host.up = False
            if host in self.processes:
                self.processes[host].stop() if cleanly else self.processes[host].kill()
            self.agents[host].cut(cleanly=cleanly)
            host.logs.clear()
            self.loop.active_at = self.loop.now
            self.changed()

    def power_on(self, host: Host) -> None:
        if not host.up and not host.lost:
            host.up, host.boots = True, host.boots + 1
            host.reboot_required = ()
            host.has_bad_unit = host.has_file_with(BAD_UNIT)
            self.agents[host].tasks[0].cancel()
            self.agents[host] = self.agent_class(self, host)
            self.start_coordinator(host)
            self.loop.active_at = self.loop.now

    def join(self, name: str, token: str) -> None:
        """Enrol a machine, as `kfctl join` does. Only the coordinator's exists before. Raises AioRpcError."""
        host = Host(name, f"192.0.2.{len(self.hosts) + 1}", is_cut=self.leader.is_cut)
        self.enrol(next((each for each in self.hosts if each.name == name and not each.certificate), host), token)
        self.agents[self.host(name)] = self.agent_class(self, self.host(name))

    def rejoin(self, host: Host, token: str) -> None:
        """Enrol a running host again that the coordinator does not know. Raises AioRpcError."""
        self.enrol(host, token)
        self.agents[host].reconnect()
        self.loop.active_at = self.loop.now

    def enrol(self, host: Host, token: str) -> Any:
        """Return the EnrolResponse. Raises AioRpcError."""
        host.key = identity.new_key()
        request = fleet_pb2.EnrolRequest(
            token=token,
            csr=identity.new_csr(host.key, host.name),
            facts=document.encode(host.facts),
            version=host.version or __version__,
            time=host.facts.time,
        )

        def call() -> Any:
            stub: Any = EnrolmentServiceStub(self.channel("", [self.leader.address], ENROLMENT_PORT))
            return self.loop.run_until_complete(stub.Enrol(request))

        response = HostProcess(self, host).context().run(call)
        host.certificate, host.coordinator = response.certificate, self.leader.address
        if host not in self.hosts:
            self.hosts.append(host)
        return response

    def begin(self, arguments: BootstrapArguments) -> None:
        """Bootstrap the cluster, and join its hosts."""

        async def begin() -> None:
            self.server.runner.begin("bootstrap", arguments)

        self.loop.run_until_complete(self.loop.create_task(begin(), context=self.processes[self.leader].context()))
        for entry in arguments.hosts:
            self.join(entry.name, self.coordinator.tokens.create(entry.role, 0, 1))
        self.settle()

    def new_member(self, host: Host, membership: EtcdMembership) -> Member | None:
        """Return the member that a host without data becomes, or None if no cluster expects it."""
        urls = [url for _, url in membership.initial_cluster]
        founds = membership.initial_cluster_state == "new" and not membership.token
        peers = [each.member for each in self.hosts if each.member and each.peer_url in urls]
        if founds and not peers:
            raft = Raft(self.snapshots)
            peers = [raft.add(url) for url in urls]
        listed = (member for each in peers if founds or each.version for member in each.raft.members)
        return next((each for each in listed if each.peer_url == host.peer_url and not each.name), None)

    def _compare_members(self, raft: Raft, before: object) -> None:
        if _membership(raft) != before:
            self.changed()

    def changed(self) -> None:
        """Have the hosts notice what has changed, as soon as the running code waits."""
        if not self._is_changed:
            self._is_changed = True
            self.loop.call_soon(self._notice)

    def _notice(self) -> None:
        self._is_changed, self._changes = False, self._changes + 1
        for host in self.hosts:
            if host.member is not None and not host.member.version and ETCD in host.running:
                del host.running[ETCD]
                host.logs[ETCD] = host.member.start(host.name, "")  # it was removed from its cluster
        self._elect_vip_holder()
        for host in self.hosts:
            server = self._api_server_of(host) if KUBELET in host.running else None
            if server is None or server.member is None:
                host.heard = self.loop.now if host.heard is None else host.heard
                continue
            host.heard = None
            if not host.is_registered:
                host.is_registered = True
                Api(server.member.raft.data).register(host.name)
                self.end_watches()
        self.promises.after_change()
        for host, agent in self.agents.items():
            if host.up:
                agent.report()

    def _elect_vip_holder(self) -> None:
        eligible = [each for each in self.hosts if each.serves_api and each.applied and each.applied.reaches("node")]
        chosen = (each for each in eligible if each.applied and each.applied.vip_holder == each.name)
        current = (each for each in eligible if each is self.vip_holder)
        self.vip_holder = next(iter((*chosen, *current, *eligible)), None)

    def _api_server_of(self, host: Host) -> Host | None:
        if host.applied is not None and host.applied.is_control_plane and host.applied.reaches("node"):
            return host if host.serves_api else None
        return self.vip_holder if self.vip_holder and self.vip_holder.is_cut == host.is_cut else None

    def announced(self, host: Host) -> str:
        """Return the address that a coordinator has left on the host's Node, or "" if the host can read none."""
        server = self._api_server_of(host)
        node = Api(server.member.raft.data).get("nodes", host.name) if server and server.member else None
        return str(node["metadata"].get("annotations", {}).get(COORDINATOR_ADDRESS, "")) if node else ""

    def api(self, raft: Raft) -> Api:
        """Return the API over a cluster's data, once its controllers have caught up."""
        api, seen = self._apis.get(raft) or (Api(raft.data), None)
        now = self.loop.now
        silences = [
            (now - h.heard >= NOT_READY_S, now - h.heard >= EVICTED_S) for h in self.hosts if h.heard is not None
        ]
        if seen != (raft.data.revision - raft.key_writes, self._changes, silences):
            api.kubelets = {each.name: each.kubelet(now) for each in self.hosts}
            for _ in range(3):
                before = raft.data.revision
                api.reconcile()
                if before == raft.data.revision:
                    break
            self._apis[raft] = api, (raft.data.revision - raft.key_writes, self._changes, silences)
        return api

    @property
    def kubernetes(self) -> Api | None:
        """The API that clients reach at the virtual IP, or None if there is none."""
        holder = self.vip_holder
        return self.api(holder.member.raft) if holder and holder.serves_api and holder.member else None

    # The operator

    def kfctl(self, *arguments: str, on: Host | None = None) -> Result:
        """Run a command as root `on` a host, or else where the leader runs or ran, with JSON output.

        It answers prompts with yes, and follows an operation for only a moment.
        """
        self.loop.exact, self.loop.active_at = True, self.loop.now
        running = [each for each in self.keepers if each.up]
        host = on or (self.leader if self.leader.up or not running else running[0])
        try:
            return Shell(self, host).kfctl(*arguments, *script_flags(arguments[:3]))
        finally:
            self.loop.exact = False

    def settle(self, phases: float = float("inf")) -> None:
        """Let time pass until nothing more happens, or until operations have finished this many more phases."""
        loop, goal = self.loop, self.phases_done + phases

        def is_over() -> bool:
            quiet_s = loop.now - loop.active_at
            return self.phases_done >= goal or (quiet_s >= IDLE_S and (quiet_s >= STALLED_S or not self.is_busy))

        loop.run_for(LONGEST_S, is_over)


@dataclass
class _OnEachHost:
    """Stands in for the path of a directory that a module has imported."""

    simulation: Simulation
    path: Path

    def __truediv__(self, name: str) -> Path:
        return self.simulation._here.path(self.path / name)


def _membership(raft: Raft) -> object:
    return raft.leader != 0, [(each.id, each.learner) for each in raft.members]
