"""A simulated host: its disks, its processes, and an agent that makes them match the coordinator's spec."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import grpc.aio
import msgspec
from kubefort import __version__
from kubefort.kubeadm.certificates import CA_COMMON_NAMES, CA_FILES
from kubefort.model import document
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import (
    BgpSession,
    BgpStatus,
    CertificateState,
    Check,
    Condition,
    Facts,
    NodeStatus,
    Pending,
)
from kubefort.model.network.bgp import peers_of
from kubefort.model.network.routes import RouteTable, decode_update, updated
from kubefort.model.network.vip import HealthStatus
from kubefort.pki.ca import key_id
from kubefort.system import paths
from kubefort.v1 import fleet_pb2 as wire
from kubefort.v1.fleet_pb2_grpc import FleetServiceStub
from kubefort_coordinator.core.daemon.server import Server
from msgspec.structs import replace

from tests.explore.etcd import Member, Raft
from tests.explore.kubernetes import Kubelet
from tests.explore.orders import ANSWERS, Answer
from tests.explore.process import HostProcess, apply_replica, download
from tests.support.vip.status import serving

if TYPE_CHECKING:
    from tests.explore.simulation import Simulation

ETCD, API_SERVER, KUBELET = COMPONENTS = "etcd", "kube-apiserver", "kubelet"
"""The simulated components, in start order."""
BAD_VALUE = "never"
"""A component exits if one of its extra flags has this value."""
TOO_MUCH = "900Gi"
"""A kubelet that reserves this much memory is healthy for a moment after each start, and then exits."""
KUBELET_ERROR = "Failed to start ContainerManager: invalid Node Allocatable configuration"
BAD_POLICY = "kind: Nonsense"
"""An API server exits if its audit policy has this content."""
BAD_CNI = "no-such-ipam"
"""No new pod starts on a host that has a file with this content."""
BAD_UNIT = "ExecStartPre=/missing"
"""If a host boots with a file with this content, containerd does not start until the file is gone."""
REPORT_S, RECONNECT_S, SILENCE_S, RESTART_S, BOOT_S = 10.0, 5.0, 15.0, 2.0, 20.0
YEAR_S = 365 * 86400.0


@dataclass(frozen=True)
class Process:
    """How a component is started. A change of any field restarts it. `release` is the version of its bundle."""

    release: str
    settings: object


@dataclass(eq=False)
class Host:
    """A machine. Everything here survives its loss of power, except `running`.

    Attributes:
        certificate: The agent's client certificate, or "" if the host has not joined or was reset. `key` is its key.
        coordinator: The address at which the agent last found a coordinator.
        is_cut: Its side of a partition. Hosts reach each other only on the same side.
        spec, applied: The newest spec, and the one that the host's files match.
        installed: How the components are started. `logs` says why those that are not `running` exit.
        member, token: The etcd data directory, and the membership that it belongs to.
        lost: The machine can never start again.
        broken: The components that exit until a person repairs them.
        bad_releases: Component → the releases at which it exits.
        bad_flags: Component → the extra flags with which it exits.
        heard: When the kubelet last reached an API server, as long as it does not now.
        reboot_required: Why it needs a reboot. The next boot clears this.
        has_bad_unit: It has booted with BAD_UNIT.
        starts: Component → how often it has started.
        specs, orders: The specs that the agent has received, and its other messages, each with the name of its kind.

    A test may set these:
        version, protocol: What the agent says of itself. "" is the version of this build.
        clock_ahead_s: The error of the wall clock that its agent reports, and that its coordinator reads.
        other_facts: The fields of its Facts that differ from the usual ones.
        edit_status: Gets the newest spec and each status, and returns the status to report.
        on_apply: Gets each spec, before the host applies it.
        is_stuck: The agent reports, but applies no spec. If it `is_silent`, it applies specs, but reports nothing.
        preflight: The preflight checks that fail.
        answers: The name of a kind of order → what the agent does instead of the function in `orders.ANSWERS`.
    """

    name: str
    address: str
    certificate: str = ""
    key: str = ""
    coordinator: str = ""
    is_cut: bool = False
    up: bool = True
    lost: bool = False
    boots: int = 1
    spec: NodeSpec | None = None
    applied: NodeSpec | None = None
    routes: RouteTable | None = None
    certificates: tuple[CertificateState, ...] = ()
    installed: dict[str, Process] = field(default_factory=dict)
    running: dict[str, Process] = field(default_factory=dict)
    logs: dict[str, str] = field(default_factory=dict)
    member: Member | None = None
    token: str = ""
    broken: set[str] = field(default_factory=set)
    bad_releases: dict[str, set[str]] = field(default_factory=dict)
    bad_flags: dict[str, dict[str, object]] = field(default_factory=dict)
    is_registered: bool = False
    heard: float | None = None
    reboot_required: tuple[str, ...] = ()
    has_bad_unit: bool = False
    starts: dict[str, int] = field(default_factory=dict)
    specs: list[NodeSpec] = field(default_factory=list)
    orders: list[tuple[str, Any]] = field(default_factory=list)
    version: str = ""
    protocol: int = 1
    clock_ahead_s: float = 0.0
    other_facts: dict[str, Any] = field(default_factory=dict)
    edit_status: Callable[[NodeSpec, NodeStatus], NodeStatus] | None = None
    on_apply: Callable[[NodeSpec], object] | None = None
    is_stuck: bool = False
    is_silent: bool = False
    preflight: tuple[Check, ...] = ()
    answers: dict[str, Answer] = field(default_factory=dict)

    def clock(self) -> float:
        return time.time() + self.clock_ahead_s

    def has_file_with(self, content: str) -> bool:
        files = self.applied.cluster.files if self.applied else ()
        return any(content in (file.content or "") for file in files)

    @property
    def reserves_too_much(self) -> bool:
        return self.applied is not None and self.applied.cluster.kubelet.get("systemReserved") == {"memory": TOO_MUCH}

    @property
    def peer_url(self) -> str:
        return f"https://{self.address}:2380"

    @property
    def boot_id(self) -> str:
        return f"boot-{self.boots}"

    @property
    def serves_api(self) -> bool:
        return API_SERVER in self.running and self.member is not None and self.member.serves

    @property
    def facts(self) -> Facts:
        machine_id = f"machine-{self.address.rpartition('.')[2]}"
        usual = Facts(self.name, machine_id, self.address, (self.address,), networks=("192.0.2.0/24",))
        return replace(usual, **{"time": self.clock(), **self.other_facts})

    def kubelet(self, now: float) -> Kubelet:
        version = self.running[KUBELET].release if KUBELET in self.running else ""
        silent_s = None if self.heard is None else now - self.heard
        address = self.applied.node.address if self.applied else self.address
        return Kubelet(version, self.boot_id, address, silent_s, starts_pods=not self.has_file_with(BAD_CNI))

    def stop(self, component: str) -> None:
        if self.running.pop(component, None) and component == ETCD and self.member:
            self.member.stop()


class Agent:
    """The agent and the supervisors of one host, for as long as it has power."""

    restart_s = RESTART_S

    def __init__(self, simulation: Simulation, host: Host) -> None:
        self.simulation, self.host, self._loop = simulation, host, simulation.loop
        self._outbox: asyncio.Queue[Any] | None = None
        self._wake = asyncio.Event()
        self._reported: NodeStatus | None = None
        self._restarting: set[str] = set()
        self._vip: tuple[object, dict[str, object]] = None, {}
        self._process = HostProcess(simulation, host)
        self.follows: Server | None = None
        self.tasks = [self._task(self._connect()), self._task(self._reconcile())]
        self._start()

    def _task(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self._loop.create_task(work, context=self._process.context())
        task.add_done_callback(lambda done: done.cancelled() or done.result())  # the loop keeps the exception
        return task

    def cut(self, *, cleanly: bool) -> None:
        """Stop everything. Unless that is done `cleanly`, the coordinator notices only the silence."""
        self._outbox = self.follows = None
        for component in COMPONENTS:
            self.host.stop(component)
        self.tasks[1].cancel()
        self._loop.call_later(0.0 if cleanly else SILENCE_S, self.tasks[0].cancel)

    # The connection

    def disconnect(self) -> None:
        """Close the stream until `reconnect`, as if only the agent had stopped. The components keep running."""
        self._outbox = self.follows = None
        self.tasks[0].cancel()

    def notice_partition(self) -> None:
        """Have a stream that crosses the partition carry nothing more, until both ends give it up."""
        other = self.simulation.machine(self.host.coordinator)
        if self.follows is not None and other is not None and other.is_cut != self.host.is_cut:
            self._outbox = self.follows = None
            self._loop.call_later(SILENCE_S, self.reconnect)

    def reconnect(self) -> None:
        self.tasks[0].cancel()
        self.tasks[0] = self._task(self._connect())

    async def _connect(self) -> None:
        host, simulation = self.host, self.simulation
        while host.certificate and not self.tasks[1].done():
            planes = (each.address for each in host.spec.control_planes()) if host.spec else ()
            for address in dict.fromkeys((host.coordinator, *planes, simulation.announced(host))):
                if (server := simulation.server_at(address)) is not None and not self.tasks[1].done():
                    with contextlib.suppress(grpc.aio.AioRpcError):
                        await self._stream(address, server)
                    self._outbox = self.follows = None
            await asyncio.sleep(RECONNECT_S)

    async def _stream(self, address: str, server: Server) -> None:
        self.host.coordinator = address
        stub = FleetServiceStub(self.simulation.channel(self.host.certificate, [address]))
        async with contextlib.aclosing(stub.Connect(self._messages())) as answers:
            async for answer in answers:
                if self._outbox is not None:
                    self.follows = server
                    self.simulation.promises.after_order(self.host, server)
                    await self._handle(stub, answer)

    async def _messages(self) -> AsyncIterator[Any]:
        host, outbox = self.host, asyncio.Queue[Any]()
        self._outbox, self._reported = outbox, None
        held = host.routes or RouteTable(0, "")
        hello = wire.Hello(version=host.version or __version__, protocol=host.protocol, time=host.clock())
        hello.machine_id = host.facts.machine_id
        hello.routes.CopyFrom(wire.HeldRoutes(version=held.version, digest=held.digest))
        if host.spec:
            hello.generation, hello.term, hello.spec = host.spec.generation, host.spec.term, document.encode(host.spec)
        yield wire.ConnectRequest(hello=hello)
        self.report()
        while True:
            yield await outbox.get()

    async def _handle(self, stub: Any, answer: Any) -> None:
        host, kind = self.host, answer.WhichOneof("message")
        if kind == "spec":
            spec = document.decode(answer.spec, NodeSpec, "spec")
            self.simulation.promises.before_spec(host, spec)
            host.spec = spec
            host.specs.append(spec)
            self._wake.set()
        elif kind == "routes" and self._outbox is not None:
            host.routes = updated(host.routes, decode_update(answer.routes))
            self._outbox.put_nowait(wire.ConnectRequest(routes_applied=host.routes.version))
        else:
            host.orders.append((kind, order := getattr(answer, kind)))
            if respond := host.answers.get(kind) or ANSWERS.get(kind):
                self._task(_unless_cut_off(respond(self, stub, order)))

    def send(self, message: Any) -> None:
        """Put a ConnectRequest on the stream, if there is one."""
        if self._outbox is not None:
            self._outbox.put_nowait(message)

    def wake(self) -> None:
        """Have the agent look at its host now, and not at its next interval."""
        self._wake.set()

    def report(self, *, always: bool = False) -> None:
        """Send the status if it has changed."""
        host, spec = self.host, self.host.spec
        if self._outbox is None or spec is None or host.is_silent:
            return
        converged = not self._restarting and _same(spec, host.applied)
        reason = reasons.OUT_OF_SYNC if self._is_paused else reasons.APPLYING
        status = NodeStatus(
            spec.generation,
            converged,
            replace(host.facts, time=0.0),
            self.conditions(),
            () if converged else (Pending("simulated", reason, "the host differs from its spec"),),
            preflight=host.preflight,
            version=host.version or __version__,
            vip=self.vip_status(),
            bgp=self.bgp_status(),
            certificates=host.certificates,
            boot_id=host.boot_id,
            reboot_required=host.reboot_required,
            restore_check=self._passed_restore_check(),
            checks=(),
        )
        if spec.restore_check and converged and not status.restore_check:
            failure = Pending("restore-check", reasons.RESTORE_CHECK_FAILED, "the host has no usable etcd data")
            status = replace(status, converged=False, pending=(failure,))
        if host.edit_status:
            status = host.edit_status(spec, status)
        if always or status != self._reported:
            self._reported = status
            timed = replace(status, facts=replace(status.facts, time=status.facts.time or host.facts.time))
            self.send(wire.ConnectRequest(status=document.encode(timed)))

    def _passed_restore_check(self) -> str:
        check, member = self.host.applied.restore_check if self.host.applied else None, self.host.member
        return check.token if check and (check.snapshot or (member and not member.corrupt)) else ""

    def conditions(self) -> tuple[Condition, ...]:
        host, found = self.host, [Condition("containerd", True, process=self.host.boot_id)]
        if host.has_bad_unit:
            found = [Condition("containerd", False, "not running", log=("/missing: No such file or directory",))]
        for name in host.installed:
            if name in host.logs:  # a supervisor restarts it every few seconds
                member = host.member if name == ETCD else None
                read = f"3.{member.data_version}.0" if member and member.data_version and not member.corrupt else ""
                log, restarts = (host.logs[name],), int(self._loop.now / 10)
                found.append(Condition(name, False, "not running", log=log, restarts=restarts, data_version=read))
            elif name not in host.running:
                found.append(Condition(name, False, "starting"))
            else:
                ok = name == KUBELET or (host.member is not None and host.member.serves)
                process = f"{name}-{host.starts.get(name, 0)}" if ok else ""
                found.append(Condition(name, ok, "" if ok else "etcd has no leader", process=process))
        return tuple(found)

    def vip_status(self) -> dict[str, object]:
        host, spec = self.host, self.host.applied
        if spec is None or not spec.holds_vips:
            return {}
        holder = self.simulation.vip_holder is host
        key = (spec.vips, spec.vip_keys, spec.vip_send_key, spec.vip_auth, spec.vip_leaving, holder, host.serves_api)
        if self._vip[0] != key:
            ids = tuple(each.id for each in spec.vip_keys)
            signs = bool(ids) and spec.vip_auth != "receive-only"
            status = replace(
                serving(spec, holder=holder),
                auth_mode=spec.vip_auth if ids else "off",
                auth_key_ids=ids,
                auth_send_key_id=(spec.vip_send_key or ids[-1]) if signs else None,
                health=HealthStatus(healthy=host.serves_api, reason="HTTP 200" if host.serves_api else "HTTP 500"),
            )
            self._vip = key, msgspec.to_builtins(status)
        return self._vip[1]

    def bgp_status(self) -> BgpStatus | None:
        """Return the status of a host whose routers accept every session, or None if it has no peer."""
        spec = self.host.applied
        peers = peers_of(spec.cluster.bgp, spec.node) if spec and spec.reaches("node") else ()
        if spec is None or not peers:
            return None
        announced = () if spec.vip_leaving else tuple(f"{vip.address}/32" for vip in spec.vips if vip.mode == "bgp")
        return BgpStatus(tuple(BgpSession(peer.address, "established") for peer in peers), announced)

    # Reconciliation

    @property
    def _is_paused(self) -> bool:
        spec = self.host.spec
        return spec is not None and spec.paused_until > self._loop.now and not spec.is_released

    async def _reconcile(self) -> None:
        host = self.host
        while True:
            if host.spec and not self._is_paused and not host.is_stuck and not _same(host.spec, host.applied):
                await self._apply(host.spec)
                continue
            if KUBELET in host.running and host.reserves_too_much:
                self.report()
                await asyncio.sleep(1.0)
                host.stop(KUBELET)
                host.logs[KUBELET] = KUBELET_ERROR
                self.simulation.changed()
                await asyncio.sleep(1.0)
                self._start()
                continue
            if host.logs:
                self._start()
            self.report(always=True)
            if self.follows is not None:
                self.simulation.promises.while_connected(host, self.follows)
            timer = self._loop.call_later(REPORT_S, self._wake.set)
            await self._wake.wait()
            self._wake.clear()
            timer.cancel()

    async def _apply(self, spec: NodeSpec) -> None:
        host, simulation, wanted = self.host, self.simulation, self._processes(spec)
        if host.on_apply:
            host.on_apply(spec)
        if changed := {name for name in COMPONENTS if host.installed.get(name) != wanted.get(name)}:
            self._loop.active_at = self._loop.now
            simulation.promises.before_restart(host, spec, changed, wanted)
            for name in changed:
                host.stop(name)
                host.logs.pop(name, None)
            self._restarting = changed
        self._renew_certificates(spec)
        for name in (each.name for each in spec.snapshots):
            copy = paths.SNAPSHOTS / name
            download(self._process, copy, paths.COORDINATOR / "snapshots" / name, copy)
        apply_replica(self._process, spec)
        host.installed, host.applied = wanted, spec
        host.has_bad_unit &= host.has_file_with(BAD_UNIT)
        if spec.etcd is not None and spec.etcd.token != host.token:
            self._replace_etcd_data(spec)
        if spec.stage == "absent":
            simulation.promises.before_reset(host)
            host.member, host.token, host.certificates = None, "", ()
        simulation.changed()
        if changed:
            await asyncio.sleep(self.restart_s)
            self._restarting = set()
            self._start()
        if spec.reboot and spec.reboot.action == "reboot" and spec.reboot.boot_id == host.boot_id:
            simulation.promises.before_reboot(host)
            simulation.power_off(host, cleanly=True)
            self._loop.call_later(BOOT_S, self._boot, host.boots)
            await asyncio.Event().wait()

    def _boot(self, boots: int) -> None:
        if self.host.boots == boots:
            self.simulation.power_on(self.host)

    def _processes(self, spec: NodeSpec) -> dict[str, Process]:
        running = spec.running
        has = {
            ETCD: spec.etcd is not None and spec.reaches("etcd"),
            API_SERVER: spec.serves_api,
            KUBELET: spec.reaches("etcd" if spec.is_control_plane else "node"),
        }
        own = {ETCD: spec.etcd and spec.etcd.token, API_SERVER: None, KUBELET: running.cluster.kubelet}
        digests = {each.name: each.sha256 for each in running.artifacts}
        return {
            name: Process(
                self.simulation.releases[digests[name]],
                (running.cluster.component(name), spec.restarts.get(name), own[name]),
            )
            for name in COMPONENTS
            if has[name]
        }

    def _renew_certificates(self, spec: NodeSpec) -> None:
        def inputs(of: NodeSpec | None) -> object:
            return of and (of.reaches("etcd"), of.secrets, of.rotating_keys, of.key_versions, of.renew_before)

        coordinator, now = self.simulation.coordinator, self._loop.now
        is_due = spec.reaches("etcd") and inputs(spec) != inputs(self.host.applied)
        if is_due and coordinator.records.host(spec.node.name):
            found = [
                CertificateState(name, CA_COMMON_NAMES[name], key_id(signer.certificate), now, now + YEAR_S)
                for name in CA_FILES
                if (signer := coordinator.credentials.ca(name, spec.node.name))
            ]
            if "kubernetes" in spec.rotating_keys:
                found.append(replace(found[0], name="ca (2)", bundled_with="ca"))
            self.host.certificates = (*found,)

    def _replace_etcd_data(self, spec: NodeSpec) -> None:
        """Set the data of another membership aside, and restore the first member of a new cluster."""
        host, snapshots = self.host, self.simulation.snapshots
        assert spec.etcd is not None
        old, host.member, host.token = host.member, None, spec.etcd.token
        if source := spec.etcd.restore:
            data = snapshots[source.snapshot.sha256] if source.snapshot else old.stale if old else None
            assert data is not None
            raft = Raft(snapshots, data.copy())
            raft.data.revision += 10**9 + source.behind
            raft.last_id = raft.data.revision  # IDs are never reused
            host.member = raft.add(host.peer_url)

    def _start(self) -> None:
        """Start the components that do not run. Each one that exits leaves a log line."""
        host = self.host
        before = {**host.logs}
        for name, process in host.installed.items():
            if name in host.running or name in self._restarting:
                continue
            if log := self._exit_of(name, process):
                host.logs[name] = log
                continue
            host.logs.pop(name, None)
            host.running[name], before[name] = process, "started"
            host.starts[name] = host.starts.get(name, 0) + 1
            host.is_registered &= name != KUBELET
        if before != host.logs:
            self._loop.active_at = self._loop.now
            self.simulation.changed()

    def _exit_of(self, name: str, process: Process) -> str:
        host = self.host
        assert host.applied is not None
        if name in host.broken or process.release in host.bad_releases.get(name, ()):
            return f"{name}: segmentation violation"
        if BAD_VALUE in host.applied.running.cluster.component(name).extra_args.values():
            return f'Error: invalid argument "{BAD_VALUE}" for "--event-ttl" flag'
        if host.bad_flags.get(name, {}).items() & host.applied.running.cluster.component(name).extra_args.items():
            return f"{name}: cannot start with these flags"
        if host.has_bad_unit:
            return f"{name}: cannot connect to containerd"
        if name == API_SERVER and host.has_file_with(BAD_POLICY):
            return "loading audit policy file: failed decoding"
        if name != ETCD:
            return ""
        assert host.applied.etcd is not None
        host.member = host.member or self.simulation.new_member(host, host.applied.etcd)
        if host.member is None:
            return '{"level":"fatal","msg":"discovery failed","error":"cannot fetch cluster info from peer urls"}'
        host.member.is_cut = host.is_cut
        return host.member.start(host.name, self.simulation.etcd_versions[process.release])


def _same(spec: NodeSpec, applied: NodeSpec | None) -> bool:
    if spec is applied or applied is None:
        return spec is applied
    return spec == replace(applied, generation=spec.generation, paused_until=spec.paused_until)


async def _unless_cut_off(answer: Awaitable[object]) -> None:
    with contextlib.suppress(grpc.aio.AioRpcError):
        await answer
