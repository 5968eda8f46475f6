"""A coordinator fences a host by itself, with a real BMC emulator and a real API server."""

import asyncio
import contextlib
import time

import pytest
from kubefort.model.hosts.status import Facts
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.power import Bmc, Fencing
from kubefort.system import reachability
from kubefort_coordinator.core.clients.kubernetes.client import MERGE
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import ClusterRecord, CoordinatorSettings, HostRecord
from kubefort_coordinator.features.power.controller import MissingHosts
from kubefort_coordinator.features.power.memory import PowerMemory
from kubefort_coordinator.lifecycle.hosts import witnesses
from kubefort_coordinator.lifecycle.workloads import out_of_service
from kubefort_coordinator.registry import with_features

from tests.lab.artifacts import CURRENT
from tests.support.bmc import UUID, running_bmc
from tests.support.coordinator.kinds import OPERATION_TYPES
from tests.support.parity.api_server import api_server
from tests.support.waiting import until


async def add_frozen_node(api):
    await api.apply({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "w1"}})
    status = {"conditions": [{"type": "Ready", "status": "Unknown"}]}
    await api.request("PATCH", "/api/v1/nodes/w1/status", {"status": status}, MERGE)
    lease = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease"}
    metadata = {"name": "w1", "namespace": "kube-node-lease"}
    await api.apply({**lease, "metadata": metadata, "spec": {"renewTime": "2026-01-02T03:04:05.000006Z"}})
    for name, tolerations in (("db-0", []), ("daemon", [{"operator": "Exists"}])):
        spec = {"nodeName": "w1", "containers": [{"name": "c", "image": "none"}], "tolerations": tolerations}
        await api.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})


def add_hosts(coordinator, bmc):
    """Record w1, whose agent is missing, and two connected workers."""
    settings = Cluster("v1.36.2", endpoint="192.0.2.250:6443", fencing=Fencing(enabled=True))
    coordinator.records.put_settings(CoordinatorSettings("192.0.2.254"))
    coordinator.records.put_cluster(ClusterRecord(settings, "w2", bootstrapped=True))
    for number in (1, 2, 3):
        name, address = f"w{number}", f"192.0.2.{number}"
        facts = Facts(name, name, address, product_uuid=UUID if name == "w1" else "")
        coordinator.records.put_host(HostRecord(name, "worker", address, facts, number, "node", ("key",), joined=True))
        if name != "w1":
            coordinator.sessions.connected(name)
    password = coordinator.pki.store_file(bmc.password.encode())
    coordinator.publisher.update_host("w1", bmc=Bmc(bmc.address, bmc.username, password))


@pytest.mark.slow
async def test_a_frozen_worker_is_fenced(tmp_path, monkeypatch):
    gone = witnesses.Testimony((witnesses.Statement("w2", "gone", "no answer"),))
    monkeypatch.setattr(witnesses, "probe", lambda *_: asyncio.sleep(0, gone))
    monkeypatch.setattr(reachability, "is_reachable", lambda _: asyncio.sleep(0, False))
    (tmp_path / "api").mkdir()
    skipped_s = 0
    coordinator = with_features(Coordinator(tmp_path / "state", monotonic=lambda: time.monotonic() + skipped_s))
    async with api_server(tmp_path / "api", CURRENT, "--disable-admission-plugins=ServiceAccount") as server:
        api = server.client
        coordinator.kubernetes = lambda *_: api
        await add_frozen_node(api)
        with running_bmc(tmp_path / "bmc", "ipmi") as bmc, contextlib.closing(coordinator):
            add_hosts(coordinator, bmc)
            runner = Runner(coordinator, OPERATION_TYPES)
            async with asyncio.TaskGroup() as group:
                loops = [group.create_task(loop.run()) for loop in (runner, MissingHosts(coordinator, runner))]
                while not runner.states():  # the evidence would take half a minute
                    await asyncio.sleep(0.1)
                    skipped_s += 2
                await until(lambda: runner.states()[0].status != "running")
                for loop in loops:
                    loop.cancel()
            (state,) = runner.states()
            assert (state.kind, state.status, state.requested_by) == ("node-fence", "succeeded", "scheduler")
            assert bmc.requests() == ["off", "on"]
        assert out_of_service.taint_of(await api.get("Node", "w1"))
        assert [pod["metadata"]["name"] for pod in await api.list("Pod")] == ["daemon"]
        assert int(coordinator.memory(PowerMemory).absences["w1"].renewed) == 1767323045
