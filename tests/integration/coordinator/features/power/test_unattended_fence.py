"""A serving coordinator fences a simulated host by itself, with a real BMC emulator and a real API server."""

import asyncio
from pathlib import Path

import pytest
from kubefort.model.settings.power import Bmc, Fencing
from kubefort.system import reachability
from kubefort_coordinator.core.clients.kubernetes import out_of_service
from kubefort_coordinator.core.clients.kubernetes.client import MERGE
from kubefort_coordinator.features.host_failure import witnesses
from kubefort_coordinator.features.power.memory import PowerMemory
from msgspec.structs import replace

from tests.lab.artifacts import CURRENT
from tests.support.bmc import UUID, running_bmc
from tests.support.coordinator.running import Running
from tests.support.parity.api_server import api_server


@pytest.mark.slow
async def test_a_frozen_worker_is_fenced(running: Running, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert (await running.bootstrap()).status == "succeeded"
    coordinator, worker = running.world.coordinator, running.world.host_named("w-1")
    gone = witnesses.Testimony((witnesses.Statement("cp-2", "gone", "no answer"),))
    monkeypatch.setattr(witnesses, "probe", lambda *_: asyncio.sleep(0, gone))
    monkeypatch.setattr(reachability, "is_reachable", lambda _: asyncio.sleep(0, False))
    (tmp_path / "api").mkdir()
    async with api_server(tmp_path / "api", CURRENT, "--disable-admission-plugins=ServiceAccount") as server:
        api = server.client
        monkeypatch.setattr(coordinator, "kubernetes", lambda *_: api)
        await api.apply({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "w-1"}})
        status = {"conditions": [{"type": "Ready", "status": "Unknown"}]}
        await api.request("PATCH", "/api/v1/nodes/w-1/status", {"status": status}, MERGE)
        lease = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease"}
        metadata = {"name": "w-1", "namespace": "kube-node-lease"}
        await api.apply({**lease, "metadata": metadata, "spec": {"renewTime": "2026-01-02T03:04:05.000006Z"}})
        spec = {"nodeName": "w-1", "containers": [{"name": "c", "image": "none"}]}
        await api.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "db-0"}, "spec": spec})
        with running_bmc(tmp_path / "bmc", "ipmi") as bmc:
            for name in ("power", "power-readings", "returned-hosts"):
                running.world.start_controller(name)
            await worker.stop()
            settings = Bmc(bmc.address, bmc.username, coordinator.pki.store_file(bmc.password.encode()))
            coordinator.publisher.update_host("w-1", bmc=settings, facts=replace(worker.facts, product_uuid=UUID))
            cluster = coordinator.records.require_cluster().cluster
            coordinator.publisher.update_cluster(cluster=replace(cluster, fencing=Fencing(enabled=True)))
            await running.world.until(lambda: coordinator.records.operations()[-1].state.kind == "node-fence")
            state = await running.end(coordinator.records.operations()[-1].state.id)
            assert (state.status, state.requested_by, bmc.requests()) == ("succeeded", "scheduler", ["off", "on"])
        assert out_of_service.taint_of(await api.get("Node", "w-1") or {})
        assert (await api.list("Pod"), int(coordinator.memory(PowerMemory).absences["w-1"].renewed)) == ([], 1767323045)
