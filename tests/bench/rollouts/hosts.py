"""The real coordinator, and simulated agents that upgrade or reboot the simulated kubelets."""

import asyncio
import time
from pathlib import Path

from kfctl.api import credentials
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import NodeStatus
from kubefort.model.operations.operation import BootstrapArguments
from kubefort.model.settings.cluster import Cluster, HostEntry, NodePool
from msgspec.structs import replace

from tests.bench.rollouts.history import History, HostChange
from tests.bench.rollouts.kubelets import Kubelet, Kubelets
from tests.bench.rollouts.scenario import CONTROL_PLANE, NEW_VERSION, OLD_VERSION, ZONE, Scenario, worker_names
from tests.support.coordinator.fakes import Fakes, bundle
from tests.support.coordinator.running import Running
from tests.support.coordinator.world import Host, World

RESTART_S = 1.0
BOOT_S = 2.0


class Agent:
    """An agent that registers its node, changes the kubelet's version and reboots, as its spec says."""

    def __init__(self, host: Host, kubelets: Kubelets, history: History, zone: str | None) -> None:
        self._host = host
        self._labels = {ZONE: zone} if zone else {}
        self._history = history
        self._tasks = kubelets.tasks
        self._kubelet = Kubelet(kubelets, host.name, host.address)
        self._version = OLD_VERSION
        self._is_registered = False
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
        return replace(status, boot_id=self._kubelet.boot_id, reboot_required=(), checks=())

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
        for entry in self._entries:
            host = self.world.host(entry.name, networks=("192.0.2.0/24",))
            Agent(host, kubelets, history, self._scenario.zones.get(entry.name))
            await host.enrol(await self.world.token(entry.role, pool=entry.pool))
            host.start()
        state = await self._running.end(self._bootstrap.id)
        assert state.status == "succeeded", f"the bootstrap has {state.status}: {state.error}"
