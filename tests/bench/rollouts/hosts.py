"""The real coordinator, and simulated agents that upgrade, reboot or configure the simulated kubelets."""

import asyncio
import contextlib
import itertools
import time
import uuid
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc.aio
from kfctl.api import credentials
from kubefort.model import document
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Condition, NodeStatus
from kubefort.model.operations.operation import BootstrapArguments
from kubefort.model.settings.cluster import Cluster, HostEntry, NodePool
from kubefort.v1 import fleet_pb2
from msgspec.structs import replace

from tests.bench.rollouts.history import History, HostChange, HostSettings
from tests.bench.rollouts.kubelets import Kubelet, Kubelets
from tests.bench.rollouts.scenario import CONTROL_PLANE, NEW_VERSION, OLD_VERSION, ZONE, Scenario, worker_names
from tests.bench.rollouts.settings import SETTINGS, Harm, Setting, SettingName, harm_of
from tests.explore.bundles import bundle
from tests.support.coordinator.fakes import Fakes
from tests.support.coordinator.running import Running
from tests.support.coordinator.world import Host, World

RESTART_S = 1.0
BOOT_S = 2.0
CRASHING_UP_S = 1.0
CRASHING_DOWN_S = 1.5
"""A kubelet in a crash loop answers its health check for CRASHING_UP_S, and is then away for this long."""
KUBELET_LOG = ('"Failed to start ContainerManager" err="invalid Node Allocatable configuration"',)
SANDBOX_ERROR = (
    'failed to setup network for sandbox: plugin type="bridge" failed (add): failed to find plugin "missing"'
)


class SharedStream:
    """An agent's stream to the coordinator, to which several tasks can write. It also stands in for the stub."""

    def __init__(self, stub: Any) -> None:
        self._stub = stub
        self._call = stub.Connect()
        self._writing = asyncio.Lock()

    def __getattr__(self, name: str) -> Any:
        if name == "Connect":
            return lambda: self
        return getattr(self._stub, name)

    def __aiter__(self) -> AsyncIterator[Any]:
        answers: AsyncIterator[Any] = aiter(self._call)
        return answers

    async def write(self, request: fleet_pb2.ConnectRequest) -> None:
        async with self._writing:
            await self._call.write(request)


class ReportingHost(Host):
    """A host that can also report between two specs."""

    _shared: SharedStream | None = None

    async def _stream(self, stub: Any) -> None:
        self._shared = SharedStream(stub)
        await super()._stream(self._shared)

    async def report(self, status: NodeStatus) -> None:
        """Send a status. It is lost if the host is not connected."""
        if self._shared is not None:
            with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
                await self._shared.write(fleet_pb2.ConnectRequest(status=document.encode(status)))


def _started_kubelet() -> Condition:
    """Return the condition of a healthy kubelet with a new process."""
    return Condition("kubelet", ok=True, process=uuid.uuid4().hex)


def _is_in_force(setting: Setting, cluster: Cluster) -> bool:
    if setting.section == "files":
        return any(file.path == setting.key for file in cluster.files)
    values = cluster.kubelet if setting.section == "kubelet" else cluster.sysctls
    return values.get(setting.key) == setting.value


class Agent:
    """An agent that registers its node, changes the kubelet's version and settings, and reboots, as its spec says."""

    def __init__(self, host: ReportingHost, kubelets: Kubelets, history: History, zone: str | None) -> None:
        self._host = host
        self._labels = {ZONE: zone} if zone else {}
        self._history = history
        self._tasks = kubelets.tasks
        self._kubelet = Kubelet(kubelets, host.name, host.address)
        self._version = OLD_VERSION
        self._is_registered = False
        self._settings: tuple[SettingName, ...] = ()
        self._crash_loop: asyncio.Task[None] | None = None
        self._condition = _started_kubelet()
        self._restarts = itertools.count(1)
        self._status: NodeStatus | None = None
        host.fault = self._apply

    def _apply(self, spec: NodeSpec, status: NodeStatus) -> NodeStatus:
        """Start what the spec asks for, and return the status to report."""
        if spec.reaches("node") and not self._is_registered:
            self._is_registered = True
            self._tasks.create_task(self._kubelet.register(self._labels))
        version = spec.running.cluster.kubernetes_version
        if version != self._version:
            self._version = version
            self._tasks.create_task(self._change_version(version))
        is_requested = spec.reboot is not None and spec.reboot.boot_id == self._kubelet.boot_id
        if is_requested and self._kubelet.is_up.is_set():
            self._tasks.create_task(self._reboot())
        self._change_settings(spec.running.cluster)
        # Only a setting can harm a kubelet here, so the other rollouts need not wait for its condition.
        conditions = (self._condition,) if self._is_registered and self._history.applied else ()
        self._status = replace(
            status, boot_id=self._kubelet.boot_id, reboot_required=(), checks=(), conditions=conditions
        )
        return self._status

    def _change_settings(self, cluster: Cluster) -> None:
        settings = tuple(name for name in self._history.applied if _is_in_force(SETTINGS[name], cluster))
        if settings != self._settings:
            if any(SETTINGS[name].section == "kubelet" for name in set(settings) ^ set(self._settings)):
                self._condition = _started_kubelet()
            self._settings = settings
            self._history.settings.append(HostSettings(time.time(), self._host.name, names=settings))
            self._suffer(harm_of(settings, is_worker=self._host.name != CONTROL_PLANE))

    def _suffer(self, harm: Harm | None) -> None:
        """End the harm of the last settings, and begin that of the new ones. Running pods are never affected."""
        if self._crash_loop is not None:
            self._crash_loop.cancel()
        if harm == "kubelet-crashes":
            self._crash_loop = self._tasks.create_task(self._keep_crashing())
        self._host.fails = {"pod", "service", "dns"} if harm == "pods-are-unreachable" else set()
        self._kubelet.sandbox_error = SANDBOX_ERROR if harm == "pods-do-not-start" else None
        if harm in ("kubelet-crashes", "pods-do-not-start"):
            self._kubelet.starts_pods.clear()
        else:
            self._kubelet.starts_pods.set()

    async def _keep_crashing(self) -> None:
        """Report a kubelet that exits soon after each start. Its Node stays Ready, as it does for a real one."""
        while True:
            await asyncio.sleep(CRASHING_UP_S)
            restarts = next(self._restarts)
            await self._report(
                Condition(
                    "kubelet",
                    ok=False,
                    message="connection refused",
                    since=time.time(),
                    log=KUBELET_LOG,
                    restarts=restarts,
                )
            )
            await asyncio.sleep(CRASHING_DOWN_S)
            await self._report(_started_kubelet())

    async def _report(self, condition: Condition) -> None:
        assert self._status is not None
        self._condition = condition
        # Cancelling a write would end the stream.
        await asyncio.shield(self._host.report(replace(self._status, conditions=(condition,))))

    async def _change_version(self, version: str) -> None:
        is_upgrade = version == NEW_VERSION
        self._history.changes.append(HostChange(time.time(), self._host.name, "upgrade" if is_upgrade else "rollback"))
        self._kubelet.is_changed = is_upgrade
        await asyncio.sleep(RESTART_S)
        self._kubelet.version = version
        await self._kubelet.report()

    async def _reboot(self) -> None:
        self._history.changes.append(HostChange(time.time(), self._host.name, "reboot"))
        await self._kubelet.shut_down()
        await self._host.stop()
        await asyncio.sleep(BOOT_S)
        self._kubelet.is_changed = True
        await self._kubelet.boot()
        self._host.start()


class Fleet:
    """The coordinator with all its controllers, one control-plane host, and the workers.

    `config` is the operator's configuration file for kfctl.
    """

    def __init__(self, directory: Path, scenario: Scenario) -> None:
        self._scenario = scenario
        self.world = World(directory)
        self.config = directory / "kfctl.json"
        self._running = Running(self.world, Fakes())  # the fakes are never installed
        self._entries = [HostEntry(CONTROL_PLANE, "control-plane")]
        for name in worker_names(scenario.workers):
            self._entries.append(HostEntry(name, "worker", pool=scenario.pools.get(name, "")))

    async def start(self) -> None:
        """Start the coordinator, and a bootstrap that creates the cluster's CAs and then waits for the hosts."""
        world = self.world
        await world.start()
        for name, controller in world.server.controllers.items():
            if not controller.essential and name != "cordons":  # these run already
                world.start_controller(name)
        for version in (OLD_VERSION, NEW_VERSION):
            world.coordinator.bundles.add(bundle(world.directory / version, version))
        credentials.save(self.config, credentials.admitted(world.fleet_address, world.operator))
        pool_names = sorted(set(self._scenario.pools.values()))
        pools = tuple(NodePool(name, labels={"hardware": name}) for name in pool_names)
        cluster = Cluster(OLD_VERSION, store="sqlite", key_algorithm="ECDSA-P256", node_pools=pools)
        arguments = BootstrapArguments(cluster, CONTROL_PLANE, tuple(self._entries))
        self._bootstrap = await self._running.start("bootstrap", arguments)

    async def join_hosts(self, kubelets: Kubelets, history: History) -> None:
        """Join all hosts, and wait for the end of the bootstrap."""
        for number, entry in enumerate(self._entries, start=1):
            host = ReportingHost(self.world, entry.name, address=f"192.0.2.{number}", networks=("192.0.2.0/24",))
            self.world.hosts.append(host)
            Agent(host, kubelets, history, self._scenario.zones.get(entry.name))
            await host.enrol(await self.world.token(entry.role, pool=entry.pool))
            host.start()
        state = await self._running.end(self._bootstrap.id)
        assert state.status == "succeeded", f"the bootstrap has {state.status}: {state.error}"
