"""The simulator's interface for tests: a cluster that an operator uses, with a clock that the test moves.

def test_a_dead_worker_is_reported(cluster):
    cluster.power_off("w1")
    cluster.wait(60)
    assert "w1" in cluster.kfctl("status").stdout
"""

import contextlib
import inspect
import json
import shlex
import tempfile
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import Any
from unittest.mock import patch

import grpc.aio
import msgspec
from click.testing import CliRunner, Result
from kfctl.api import credentials
from kfctl.main import cli
from kubefort.model import document
from kubefort.model.hosts.status import Event
from kubefort.model.operations.operation import OperationState
from kubefort.model.settings.cluster import Role
from kubefort.pki import identity
from kubefort.system import paths
from kubefort.v1 import control_pb2, fleet_pb2
from kubefort.v1.control_pb2_grpc import ControlServiceStub
from kubefort.v1.fleet_pb2_grpc import EnrolmentServiceStub, FleetServiceStub
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.daemon.server import Server
from kubefort_coordinator.core.engine.runner import Runner

from tests.explore import rest
from tests.explore.bundles import bundle
from tests.explore.etcd import Raft
from tests.explore.host import Host
from tests.explore.kubernetes import Api
from tests.explore.outside import Outside
from tests.explore.process import HostProcess
from tests.explore.shell import Shell
from tests.explore.shortcuts import SHORTCUTS
from tests.explore.simulation import Simulation

LONGEST_WAIT_S = 4 * 3600.0
"""A test fails if what it waits for takes longer."""


class ChosenControllers(Simulation):
    """A simulation that runs only the named controllers, at their real intervals."""

    shortcuts = SHORTCUTS
    controllers: Collection[str] = ()

    def controllers_to_run(self, server: Server) -> Collection[str]:
        return self.controllers


class SimulatedCluster:
    """The real coordinator and kfctl, with simulated hosts, etcd, Kubernetes and time. `templates.simulate` makes one.

    Nothing happens between two calls. While time passes, timers fire late, by 4 s or more, unless `exact` is set.

    Attributes:
        writes: The requests that have asked an API server for a change, without dry runs.
        tolerated: The kinds of Violation that this test causes on purpose. Any other fails it at its end.
    """

    def __init__(self, simulation: ChosenControllers, cleanup: contextlib.ExitStack) -> None:
        self.simulation, self._loop, self._cleanup = simulation, simulation.loop, cleanup
        self.directory = simulation.directory
        self.exact = False
        self.writes: list[rest.Request] = []
        self.tolerated = {"destroyed", "drain", "snapshots"}  # these depend on what the operator has asked for
        simulation.interceptors.append(self._note_write)

    def _note_write(self, request: rest.Request) -> None:
        if request.method != "GET" and not request.is_dry_run:
            self.writes.append(request)

    # What there is

    @property
    def coordinator(self) -> Coordinator:
        """The leader. A crash or an election makes another one."""
        return self.simulation.coordinator

    @property
    def runner(self) -> Runner:
        return self.simulation.server.runner

    @property
    def hosts(self) -> list[Host]:
        return self.simulation.hosts

    def host(self, name: str) -> Host:
        return self.simulation.host(name)

    @property
    def etcd(self) -> Raft:
        """The etcd cluster that serves, or else that of the first member."""
        members = [host.member for host in self.hosts if host.member]
        return next((member for member in members if member.serves), members[0]).raft

    @property
    def api(self) -> Api:
        """Kubernetes' objects, once its controllers have caught up. Read this again after each change."""
        return self.simulation.api(self.etcd)

    def node(self, name: str) -> rest.Object:
        node = self.api.get("nodes", name)
        assert node is not None, f"there is no node {name}"
        return node

    @property
    def operations(self) -> list[OperationState]:
        return self.simulation.operations

    def operation(self, kind_or_id: str = "") -> OperationState:
        """Return the operation with this ID, or else the newest one, or the newest of this kind."""
        found = [state for state in self.operations if kind_or_id in ("", state.kind, state.id)]
        assert found, f"there is no operation {kind_or_id}"
        return found[-1]

    def events(self) -> list[Event]:
        return [document.decode(response.event, Event, "event") for response in self.call("WatchEvents")]

    # Time

    @property
    def now(self) -> float:
        return self._loop.now

    def wait(self, seconds: float = 0.0) -> None:
        """Let exactly this much time pass. Hosts first notice what the test has changed."""
        with self._running():
            self._loop.run_for(seconds)

    def wait_until(self, condition: Callable[[], object], within: float = LONGEST_WAIT_S) -> None:
        with self._running():
            self._loop.run_for(within, lambda: bool(condition()))
        assert condition(), f"still false after {within:g} s; {self._unfinished()}"

    def settle(self) -> None:
        """Let time pass until nothing more happens."""
        with self._running():
            self.simulation.settle()

    def do[T](self, work: Awaitable[T] | Callable[[], T | Awaitable[T]]) -> T:
        """Run a coroutine or a function in the leader's process, while time passes. Return its result."""

        async def run() -> Any:
            result = work() if callable(work) else work
            return await result if inspect.isawaitable(result) else result

        task = self._loop.create_task(run(), context=HostProcess(self.simulation, self.simulation.leader).context())
        with self._running(exact=True):
            self._loop.run_for(LONGEST_WAIT_S, task.done)
        return task.result()

    def later(self, seconds: float, action: Callable[[], object]) -> None:
        """Call `action` after this much time, such as while kfctl runs. It must not let time pass itself."""
        self._loop.call_later(seconds, action)

    @contextlib.contextmanager
    def _running(self, *, exact: bool = False) -> Iterator[None]:
        self.simulation.changed()
        self.simulation.end_watches()
        for agent in self.simulation.agents.values():
            if agent.host.spec is not agent.host.applied:  # it may no longer be stuck
                agent.wake()
        self._loop.exact, self._loop.active_at = exact or self.exact, self.now
        try:
            yield
        finally:
            self._loop.exact = False

    def _unfinished(self) -> str:
        states = [state for state in self.operations if state.status in ("running", "paused")]
        waits = [phase.waiting_for for state in states for phase in state.phases if phase.status == "running"]
        return f"unfinished operations: {[(state.kind, state.status, state.error) for state in states]} {waits}"

    # The operator

    def kfctl(self, *arguments: str | Path, input: str | None = None, config: Path | None = None) -> Result:
        """Run a command on an admin's laptop, or with `config` as another operator. One string is split into words."""
        words = _words(arguments)
        line = ["--kfctl-config", str(config or self.admin_config), *words]
        with self._running(exact=True):
            context = HostProcess(self.simulation, self.simulation.leader).context()
            return context.run(CliRunner().invoke, cli, line, input=input, catch_exceptions=False)

    def kfctl_on(self, host: str, *arguments: str | Path, input: str | None = None, **options: Any) -> Result:
        """Run a command as root on a host, or on the machine "coordinator". For the options, see `Shell.kfctl`."""
        machine = next(machine for machine in self.simulation.machines if machine.name == host)
        with self._running(exact=True):
            return Shell(self.simulation, machine).kfctl(*_words(arguments), input=input, **options)

    def json(self, *arguments: str | Path, config: Path | None = None) -> Any:
        """Run a command that must succeed, and return its JSON output."""
        result = self.kfctl(*_words(arguments), "--output=json", config=config)
        assert result.exit_code == 0, result.output
        return json.loads(result.stdout)

    def apply(self, settings: Mapping[str, Any], *flags: str) -> Result:
        """Run `kfctl apply --yes` for a cluster.yaml with these settings."""
        file = self.directory / "cluster.yaml"
        file.write_text(json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}))
        return self.kfctl("apply", "-f", file, "--yes", *flags)

    @property
    def admin_config(self) -> Path:
        return HostProcess(self.simulation, self.simulation.machines[0]).path(paths.OPERATOR_CONFIG)

    def add_operator(self, name: str, role: str) -> Path:
        """Admit an operator, and return the `config` for `kfctl` and `call`."""
        admin, key = credentials.read(self.admin_config), identity.new_key()
        issued = self.call("CreateOperator", name=name, role=role, csr=identity.new_csr(key, name)).certificate
        config = self.directory / f"{name}.json"
        credentials.save(config, credentials.admitted(admin.address, identity.Identity(key, issued, admin.identity.ca)))
        return config

    def call(self, rpc: str, caller: Path | Host | None = None, /, **fields: Any) -> Any:
        """Call an RPC as the admin, another operator or a host. Documents are encoded, and a stream becomes a list.

        Raises the KubefortError that the coordinator has sent.
        """
        if isinstance(caller, Host):
            certificate = caller.certificate
        else:
            certificate = credentials.read(caller or self.admin_config).identity.certificate
        port, stub_class = (paths.FLEET_PORT, ControlServiceStub)
        if rpc == "Enrol":
            port, stub_class, certificate = paths.ENROLMENT_PORT, EnrolmentServiceStub, ""
        elif hasattr(fleet_pb2, f"{rpc}Request"):
            stub_class = FleetServiceStub
        fields = {name: document.encode(v) if isinstance(v, msgspec.Struct) else v for name, v in fields.items()}
        request = getattr(control_pb2 if stub_class is ControlServiceStub else fleet_pb2, f"{rpc}Request")(**fields)

        process = HostProcess(self.simulation, caller if isinstance(caller, Host) else self.simulation.leader)

        async def call() -> Any:
            addresses = [self.simulation.leader.address]
            stub = stub_class(process.context().run(self.simulation.channel, certificate, addresses, port))
            started = getattr(stub, rpc)(request)
            return await started if inspect.isawaitable(started) else [response async for response in started]

        with _as_user_errors():
            return self.do(call)

    def start(self, kind: str, arguments: msgspec.Struct, *, dry_run: bool = False) -> OperationState:
        """Request an operation, and return at once."""
        response = self.call("StartOperation", kind=kind, arguments=arguments, dry_run=dry_run)
        return document.decode(response.operation, OperationState, "operation")

    def finish(self, kind_or_id: str = "") -> OperationState:
        """Let time pass until an operation has ended or is paused."""
        id = self.operation(kind_or_id).id
        self.wait_until(lambda: self.operation(id).status != "running")
        return self.operation(id)

    def run(self, kind: str, arguments: msgspec.Struct) -> OperationState:
        """Start an operation and finish it. If there is nothing to do, its state has no ID."""
        state = self.start(kind, arguments)
        return self.finish(state.id) if state.id else state

    def resume(self, kind_or_id: str = "", **fields: Any) -> OperationState:
        id = self.operation(kind_or_id).id
        self.call("ResumeOperation", id=id, **fields)
        return self.finish(id)

    def abort(self, kind_or_id: str = "") -> OperationState:
        id = self.operation(kind_or_id).id
        self.call("AbortOperation", id=id)
        return self.finish(id)

    def add_bundle(self, version: str, etcd: str = "3.6.13", containerd: str = "") -> Path:
        """Store a bundle that hosts can run, without the checks of `kfctl bundle add`. Return its source directory."""
        source = bundle(Path(tempfile.mkdtemp(dir=self.directory)), version, etcd=etcd, containerd=containerd)
        self.coordinator.bundles.add(source)
        self.simulation.etcd_versions[version] = etcd
        self.simulation.releases |= {file.sha256: version for file in self.coordinator.bundles.artifacts(version)}
        return source

    # Hosts and faults

    def join(self, name: str, role: Role = "worker", *, token: str = "", **attributes: Any) -> Host:
        """Enrol a new machine with these attributes of a Host, and start its agent. `finish` waits for the join."""
        host = Host(name, **{"address": f"192.0.2.{len(self.hosts) + 1}", **attributes})
        token = token or self.call("CreateToken", role=role, uses=1).token
        with _as_user_errors(), self._running(exact=True):
            self.simulation.enrol(host, token)
        self.simulation.agents[host] = self.simulation.agent_class(self.simulation, host)
        self.wait()
        return host

    def power_off(self, *names: str, cleanly: bool = False) -> None:
        """Cut the power, which the coordinator notices after 15 s of silence, or else shut the hosts down."""
        for name in names:
            self.simulation.power_off(self.host(name), cleanly=cleanly)
        self._catch_up()

    def power_on(self, *names: str) -> None:
        for name in names:
            self.simulation.power_on(self.host(name))
        self._catch_up()

    def stop_agent(self, *names: str) -> None:
        """Disconnect the agents, while Kubernetes keeps running on their hosts."""
        for name in names:
            self.simulation.agents[self.host(name)].disconnect()
        self._catch_up()

    def start_agent(self, *names: str) -> None:
        """Connect the agents, or have them connect again."""
        for name in names:
            self.simulation.agents[self.host(name)].reconnect()
        self._catch_up()

    def isolate(self, *names: str) -> None:
        """Cut these hosts off from all others. Without names, heal the network."""
        self.simulation.partition([self.host(name) for name in names])
        self._catch_up()

    def _catch_up(self) -> None:
        if not self._loop.is_running():  # a hook, or the action of `later`, may cause a fault too
            self.wait()

    def crash_coordinator(self) -> None:
        """Kill the leader wherever it waits, and start it again. Agents connect within 5 s."""
        self.simulation.crash_coordinator()

    def start_controller(self, name: str) -> None:
        """Run one of the coordinator's controllers, also after a restart."""
        self.simulation.controllers = (*self.simulation.controllers, name)
        context = self.simulation.processes[self.simulation.leader].context()
        self._loop.call_soon(self.simulation.server.start_controller, name, context=context)
        self.wait()

    def intercept(self, interceptor: Callable[[rest.Request], rest.Response | None]) -> Callable[[], None]:
        """Let a function respond to requests instead of the API servers, unless it returns None. Return the undo."""
        self.simulation.interceptors.insert(0, interceptor)
        return lambda: self.simulation.interceptors.remove(interceptor)

    def replace(self, name: str, value: object) -> None:
        """Patch a dotted name until the end of the test. Unlike `monkeypatch`, this suits the simulator's own."""
        self._cleanup.enter_context(patch(name, value))

    def connect_outside(self) -> Outside:
        """Give the coordinators a download site, and destinations for notifications."""
        outside = Outside(self.simulation)
        for name, value in outside.replacements():
            self.replace(name, value)
        return outside

    def use_real(self, name: str) -> None:
        """Undo one of the simulator's replacements."""
        self.replace(name, self.simulation.originals[name])

    def take_errors(self) -> list[dict[str, Any]]:
        """Return what was logged as an error, or has escaped from a task. Unless it is taken, it fails the test."""
        errors = [*self._loop.errors]
        self._loop.errors.clear()
        return errors


def _words(arguments: Collection[str | Path]) -> list[str]:
    words = [str(argument) for argument in arguments]
    return shlex.split(words[0]) if len(words) == 1 else words


@contextlib.contextmanager
def _as_user_errors() -> Iterator[None]:
    try:
        yield
    except grpc.aio.AioRpcError as error:
        raise identity.as_error(error) from None
