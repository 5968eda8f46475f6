"""The real coordinator, and simulated agents that upgrade, reboot or configure the simulated kubelets."""

import asyncio
import itertools
import time
import uuid
from pathlib import Path

from kubefort.model import document
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Condition, NodeStatus
from kubefort.model.operations.operation import BootstrapArguments
from kubefort.model.settings.cluster import Cluster, HostEntry, NodePool
from kubefort.v1.control_pb2 import CreateTokenRequest, StartOperationRequest
from msgspec.structs import replace

from tests.bench.rollouts.history import History, HostChange, HostSettings
from tests.bench.rollouts.kubelets import Kubelet, Kubelets
from tests.bench.rollouts.link import LinkedHost
from tests.bench.rollouts.scenario import CONTROL_PLANE, NEW_VERSION, OLD_VERSION, ZONE, Scenario, worker_names
from tests.bench.rollouts.settings import SETTINGS, Harm, Setting, SettingName, harm_of
from tests.explore.bundles import bundle
from tests.support.coordinator.loopback import Loopback

RESTART_S = 1.0
BOOT_S = 2.0
CRASHING_UP_S = 1.0
CRASHING_DOWN_S = 1.5
"""A kubelet in a crash loop answers its health check for CRASHING_UP_S, and is then away for this long."""
KUBELET_LOG = ('"Failed to start ContainerManager" err="invalid Node Allocatable configuration"',)
SANDBOX_ERROR = (
    'failed to setup network for sandbox: plugin type="bridge" failed (add): failed to find plugin "missing"'
)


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

    def __init__(self, host: LinkedHost, kubelets: Kubelets, history: History, zone: str | None) -> None:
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
        host.on_spec = self._apply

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
        self._host.failing_steps = {"pod", "service", "dns"} if harm == "pods-are-unreachable" else set()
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
            self._report(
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
            self._report(_started_kubelet())

    def _report(self, condition: Condition) -> None:
        assert self._status is not None
        self._condition = condition
        self._host.report(replace(self._status, conditions=(condition,)))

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
        self.loopback = Loopback(directory)
        self.loopback.on_start.clear()  # etcd is real
        self.config = self.loopback.config
        self._entries = [HostEntry(CONTROL_PLANE, "control-plane")]
        for name in worker_names(scenario.workers):
            self._entries.append(HostEntry(name, "worker", pool=scenario.pools.get(name, "")))

    async def start(self) -> None:
        """Start the coordinator, and a bootstrap that creates the cluster's CAs and then waits for the hosts."""
        loopback = self.loopback
        await loopback.start()
        for name, controller in loopback.server.controllers.items():
            if not controller.essential and name != "cordons":  # these run already
                loopback.start_controller(name)
        for version in (OLD_VERSION, NEW_VERSION):
            loopback.coordinator.bundles.add(bundle(loopback.directory / version, version))
        pool_names = sorted(set(self._scenario.pools.values()))
        pools = tuple(NodePool(name, labels={"hardware": name}) for name in pool_names)
        cluster = Cluster(OLD_VERSION, store="sqlite", key_algorithm="ECDSA-P256", node_pools=pools)
        arguments = BootstrapArguments(cluster, CONTROL_PLANE, tuple(self._entries))
        async with loopback.control() as stub:
            await stub.StartOperation(StartOperationRequest(kind="bootstrap", arguments=document.encode(arguments)))

    async def join_hosts(self, kubelets: Kubelets, history: History) -> None:
        """Join all hosts, and wait for the end of the bootstrap."""
        loopback = self.loopback
        for number, entry in enumerate(self._entries, start=1):
            host = LinkedHost(loopback, entry.name, f"192.0.2.{number}")
            loopback.hosts.append(host)
            Agent(host, kubelets, history, self._scenario.zones.get(entry.name))
            async with loopback.control() as stub:
                created = await stub.CreateToken(CreateTokenRequest(role=entry.role, uses=1, pool=entry.pool))
            await host.enrol(created.token)
            host.start()
        await loopback.until(lambda: loopback.server.runner.state("bootstrap-1").status != "running")
        state = loopback.server.runner.state("bootstrap-1")
        assert state.status == "succeeded", f"the bootstrap has {state.status}: {state.error}"
