"""Power operations and fences of simulated hosts, with real BMC emulators and, for a fence, a real API server."""

import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from uuid import uuid4

import grpc.aio
import pytest
from kubefort.errors import Refused, Unavailable
from kubefort.model import document
from kubefort.model.operations.operation import LabelArguments, NodeChange, OperationState
from kubefort.model.operations.power_record import Fence, FenceArguments, PowerAction, PowerArguments, PowerRecord
from kubefort.model.settings.cluster import Taint
from kubefort.model.settings.power import Bmc, PowerReading
from kubefort.system import reachability
from kubefort.system.supervisor import Supervisor
from kubefort.v1.control_pb2 import GetPowerRequest
from kubefort_coordinator.core.checks import host_health
from kubefort_coordinator.core.clients.kubernetes import out_of_service
from kubefort_coordinator.core.clients.kubernetes.client import MERGE, KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.node_labels import label_change_patch
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Pause
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings
from kubefort_coordinator.features.power import fence, returned_hosts
from kubefort_coordinator.features.power import guards as power_guards
from kubefort_coordinator.features.power import operation as power
from kubefort_coordinator.features.power.lost_quorum import local_power
from msgspec.structs import replace

from tests.lab.artifacts import CURRENT
from tests.lab.bmc import Emulator, Protocol
from tests.support.bmc import running_bmc
from tests.support.coordinator.crash_injection import Killer, live_through
from tests.support.coordinator.running import Running
from tests.support.parity.api_server import api_server

STORAGE = "storage.k8s.io/v1"
OWN = "kubefort"


@dataclass
class Rack:
    """A cluster whose hosts can get a BMC. `responding` has the addresses that answer the coordinator's probe."""

    running: Running
    directory: Path
    stack: contextlib.AsyncExitStack
    responding: set[str] = field(default_factory=set)

    @property
    def coordinator(self) -> Coordinator:
        return self.running.world.coordinator

    @property
    def api(self) -> KubernetesClient:
        return self.coordinator.kubernetes()

    def record(self, name: str = "w-1") -> PowerRecord:
        return self.coordinator.records.require_host(name).power

    def bmc(self, name: str = "w-1", protocol: Protocol = "ipmi", *, swapped: bool = False) -> Emulator:
        uuid, store = str(uuid4()), self.coordinator.pki.store_file
        found = self.stack.enter_context(
            running_bmc(self.directory / name, protocol, str(uuid4()) if swapped else uuid)
        )
        host = self.running.world.host_named(name)
        host.product_uuid = uuid
        ca = store(found.ca_file.read_bytes()) if protocol == "redfish" else ""
        bmc = Bmc(found.address, found.username, store(found.password.encode()), ca)
        self.coordinator.publisher.update_host(name, bmc=bmc, facts=host.facts)
        return found

    async def run(self, arguments: PowerArguments | FenceArguments) -> OperationState:
        kind = power_guards.POWER if isinstance(arguments, PowerArguments) else power_guards.FENCE
        state = await self.running.start(kind, arguments)
        return await self.running.end(state.id) if state.id else state

    async def power(self, action: PowerAction, name: str = "w-1", force: bool = False) -> str:
        """Return the status of the operation, "unchanged" or "refused"."""
        return await self._outcome(PowerArguments(name, action, force))

    async def fence(self, name: str = "w-1", **options: bool) -> str:
        return await self._outcome(FenceArguments(name, **options))

    async def _outcome(self, arguments: PowerArguments | FenceArguments) -> str:
        try:
            state = await self.run(arguments)
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.PERMISSION_DENIED:
                raise
            return "refused"
        return state.status if state.id else "unchanged"

    async def use_api_server(self) -> None:
        """Replace the fake API server with a real one, whose node w-1 has an ordinary pod and a tolerating one."""
        server = await self.stack.enter_async_context(
            api_server(self.directory, CURRENT, "--disable-admission-plugins=ServiceAccount")
        )
        self.coordinator.kubernetes = lambda *hosts: server.client  # type: ignore[method-assign]
        await self.api.apply({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "w-1"}})
        await self.kubelet("True", "boot-1")
        await self.pod("db-0")
        volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": "logs"}}]
        await self.pod("daemon", tolerations=[{"operator": "Exists"}], volumes=volumes)

    async def kubelet(self, ready: str, boot_id: str) -> None:
        status = {"conditions": [{"type": "Ready", "status": ready}], "nodeInfo": {"bootID": boot_id}}
        await self.api.request("PATCH", "/api/v1/nodes/w-1/status", {"status": status}, MERGE)

    async def pod(self, name: str, **spec: Any) -> None:
        spec = {"nodeName": "w-1", "containers": [{"name": "c", "image": "none"}], **spec}
        await self.api.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})

    async def attach(self, volume: str) -> None:
        spec = {"attacher": "csi.example.org", "nodeName": "w-1", "source": {"persistentVolumeName": volume}}
        await self.api.apply(
            {"apiVersion": STORAGE, "kind": "VolumeAttachment", "metadata": {"name": volume}, "spec": spec}
        )

    async def node(self) -> tuple[str | None, list[str]]:
        """Return the value of the out-of-service taint, and the pods."""
        taint = out_of_service.taint_of(await self.api.get("Node", "w-1") or {})
        return taint["value"] if taint else None, [pod["metadata"]["name"] for pod in await self.api.list("Pod")]


@pytest.fixture
async def rack(running: Running, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Rack]:
    assert (await running.bootstrap()).status == "succeeded"
    async with contextlib.AsyncExitStack() as stack:
        found = Rack(running, tmp_path / "rack", stack)
        found.directory.mkdir()

        async def is_reachable(address: str) -> bool:
            return address in found.responding

        monkeypatch.setattr(reachability, "is_reachable", is_reachable)
        monkeypatch.setattr(power_guards, "IN_FLIGHT_S", 0.0)
        running.world.coordinator.memory(Supervisor).time_scale = 0.025
        running.world.start_controller("returned-hosts")
        yield found


def pause_once(monkeypatch: pytest.MonkeyPatch, phase: Any, action: Any) -> None:
    """Call `action` just before the phase first runs. Pause the operation instead if it returns a Pause."""
    run = phase.run

    async def first(self: Any, coordinator: Coordinator) -> Any:
        monkeypatch.setattr(phase, "run", run)
        return action() or await run(self, coordinator)

    monkeypatch.setattr(phase, "run", first)


async def test_an_operators_fence_or_power_off_is_not_resumed(rack: Rack) -> None:
    runner = rack.running.world.server.runner
    rack.coordinator.publisher.update_host("w-1", bmc=Bmc("ipmi://192.0.2.99", "admin", "unused"))
    for kind, arguments, resumable in (
        (power_guards.FENCE, FenceArguments("w-1"), False),
        (power_guards.POWER, PowerArguments("w-1", "off"), False),
        (power_guards.POWER, PowerArguments("w-1", "cycle"), False),
        (power_guards.POWER, PowerArguments("w-1", "on"), True),
    ):
        id = runner.pause(runner.begin(kind, arguments).id).id
        assert runner.states()[-1].resumable == resumable
        if not resumable:
            with pytest.raises(Refused):
                runner.resume(id)


async def test_off_and_on_need_no_api_and_a_second_run_changes_nothing(rack: Rack) -> None:
    assert await rack.power("off") == "refused"  # no BMC
    bmc = rack.bmc()
    rack.coordinator.kubernetes = rack.coordinator.etcd = None  # type: ignore[method-assign,assignment]
    assert (await rack.running.start("node-power", PowerArguments("w-1", "off"), dry_run=True)).warnings
    assert [await rack.power("off"), await rack.power("off"), bmc.on] == ["succeeded", "unchanged", False]
    assert rack.record().off_by.startswith("operator/")
    assert host_health.health_blocker(rack.coordinator, "w-1")  # although its connection has not timed out yet
    async with rack.running.world.control() as stub:
        answer = await stub.GetPower(GetPowerRequest(name="w-1"))
    assert document.decode(answer.reading, PowerReading, "reading").host_state == "off"
    power.save(rack.coordinator, "w-1", held_off=True, powered_on_at=1.0)
    assert [await rack.power("on"), await rack.power("on"), bmc.requests()] == ["succeeded", "unchanged", ["off", "on"]]
    assert replace(rack.record(), switched_by="", on_at=0.0) == PowerRecord()
    booted = rack.record().on_at
    power.save(rack.coordinator, "w-1", powered_on_at=1.0)
    assert (await rack.power("on"), rack.record().powered_on_at) == ("succeeded", 0.0)
    assert rack.record().on_at == booted > 0  # it was running, so it does not count as booting


@pytest.mark.slow
async def test_without_a_leader_a_copy_of_the_state_powers_a_host_on(rack: Rack) -> None:
    bmc, directory = rack.bmc(), rack.coordinator.directory
    bmc.set_power(on=False)
    power.save(rack.coordinator, "w-1", fence=Fence())
    assert (await local_power(directory, "w-1", on=False, force=False)).host_state == "off"
    with pytest.raises(Refused):
        await local_power(directory, "w-1", on=True, force=False)
    assert not bmc.on
    assert ((await local_power(directory, "w-1", on=True, force=True)).state, bmc.on) == ("off", True)


@pytest.mark.slow
async def test_the_coordinators_host_and_another_hosts_machine_are_never_switched(rack: Rack) -> None:
    own, swapped = rack.bmc("cp-1"), rack.bmc(swapped=True)
    rack.coordinator.records.put_settings(CoordinatorSettings(rack.coordinator.records.require_host("cp-1").address))
    for name in ("cp-1", "w-1"):
        found = [await rack.power("off", name, True), await rack.power("cycle", name, True), await rack.fence(name)]
        assert found == ["refused"] * 3
    swapped.set_power(on=False)
    assert [await rack.power("on"), await rack.fence()] == ["refused"] * 2
    assert (own.requests(), swapped.on, rack.record()) == ([], False, PowerRecord())


@pytest.mark.slow
async def test_quorum_guard_counts_hosts_being_switched_and_not_dead_ones(
    rack: Rack, monkeypatch: pytest.MonkeyPatch
) -> None:
    bmcs, etcd = {name: rack.bmc(name) for name in ("cp-2", "cp-3")}, rack.running.fakes.etcd
    etcd.leader = 2
    assert (await rack.power("off", "cp-2"), etcd.leader != 2) == ("succeeded", True)
    # The fake member on cp-2 still responds, as a real one does for a moment.
    found = [await rack.power("off", "cp-3"), await rack.power("cycle", "cp-3"), await rack.fence("cp-3")]
    assert (found, bmcs["cp-3"].requests()) == (["refused"] * 3, [])
    assert await rack.power("cycle", "cp-3", force=True) == "succeeded"

    async def silent(*_: object) -> None:
        raise Unavailable("no answer")

    monkeypatch.setattr(etcd, "members", silent)
    monkeypatch.setattr(etcd, "status", silent)
    assert await rack.power("cycle", "cp-3") == "refused"  # its agent is connected, so it may only be slow
    await rack.running.world.host_named("cp-3").stop()
    assert [await rack.power("cycle", "cp-3"), await rack.power("on", "cp-2")] == ["succeeded"] * 2


@pytest.mark.slow
async def test_a_cycle_happens_once_whatever_crashes_or_resumes(rack: Rack, monkeypatch: pytest.MonkeyPatch) -> None:
    bmc, world = rack.bmc(protocol="redfish"), rack.running.world
    pause_once(monkeypatch, power.PowerOn, lambda: Pause("stopped"))
    state = await rack.run(PowerArguments("w-1", "cycle"))
    bmc.set_power(on=True)  # as if only the BMC's answer was lost
    world.server.runner.resume(state.id)
    assert (await rack.running.end(state.id)).status == "succeeded"
    assert (bmc.requests().count("off"), bmc.on) == (1, True)

    world.patch = Killer().patch(rack.running.fakes)
    await world.stop()
    await world.start()
    state = world.server.runner.begin("node-power", PowerArguments("w-1", "cycle"))
    assert (await live_through(world, state.id)).status == "succeeded"
    assert (bmc.requests().count("off"), bmc.on, rack.record().off_at) == (2, True, 0.0)


@pytest.mark.slow
async def test_fence_moves_pods_and_volumes_and_the_taint_goes_when_the_host_is_back(
    rack: Rack, monkeypatch: pytest.MonkeyPatch
) -> None:
    bmc, host = rack.bmc(), rack.running.world.host_named("w-1")
    await rack.use_api_server()
    claim = {"volumeName": "logs", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}}
    await rack.api.apply(
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "logs"}, "spec": claim}
    )
    await rack.attach("logs")
    await rack.attach("db")
    await host.stop()
    assert await rack.power("off") == "succeeded"
    with monkeypatch.context() as short:
        short.setattr(fence.RemovePods, "deadline", 5.0)
        assert (await rack.fence(), await rack.node()) == ("failed", (OWN, ["daemon"]))
    assert (await rack.power("on"), bmc.on) == ("refused", False)
    await rack.api.delete("VolumeAttachment", "db", api_version=STORAGE)
    assert [await rack.fence(), await rack.fence(), bmc.requests()] == ["succeeded", "unchanged", ["off"]]

    change = NodeChange(taints=(Taint(out_of_service.KEY, "NoExecute", "mine"),), untaint=(out_of_service.KEY,))
    assert label_change_patch(await rack.api.get("Node", "w-1") or {}, change) == {}
    with pytest.raises(grpc.aio.AioRpcError):
        await rack.running.start("label", LabelArguments("w-1", change))

    assert await rack.power("on") == "succeeded"
    await returned_hosts.check(rack.coordinator, "w-1")  # still Ready from before, and no kubelet responds
    assert await rack.node() == (OWN, ["daemon"])
    await rack.kubelet("True", "boot-2")
    await rack.running.world.until(lambda: rack.record().fence is None)
    assert await rack.node() == (None, ["daemon"])


@pytest.mark.slow
async def test_nothing_moves_while_the_host_may_run(rack: Rack, monkeypatch: pytest.MonkeyPatch) -> None:
    bmc, host, untouched = rack.bmc(), rack.running.world.host_named("w-1"), (None, ["daemon", "db-0"])
    await rack.use_api_server()
    await host.stop()
    with monkeypatch.context() as short:
        short.setattr(power.ConfirmOff, "deadline", 2.0)
        bmc.ignore_off()
        assert (await rack.fence(), await rack.node()) == ("failed", untouched)
        assert await rack.fence(confirm_off=True) == "refused"
        bmc.ignore_off(ignore=False)
        rack.responding.add(host.address)  # so the BMC's "off" is not about this host
        assert (await rack.fence(), await rack.node()) == ("failed", untouched)
        rack.responding.clear()
    pause_once(monkeypatch, fence.TaintNode, lambda: bmc.set_power(on=True))
    assert (await rack.fence(), await rack.node()) == ("failed", untouched)
    pause_once(monkeypatch, fence.RemovePods, lambda: bmc.set_power(on=True))
    assert (await rack.fence(), await rack.node()) == ("failed", (OWN, untouched[1]))
    host.start()
    await rack.running.world.until(lambda: not rack.record().off_by)


@pytest.mark.slow
async def test_confirm_off_needs_silence_and_a_thawed_host_must_stop_its_old_pods(
    rack: Rack, monkeypatch: pytest.MonkeyPatch
) -> None:
    host, world = rack.running.world.host_named("w-1"), rack.running.world
    await rack.use_api_server()
    assert [await rack.fence(), await rack.fence(confirm_off=True)] == ["refused"] * 2
    await host.stop()
    rack.responding.add(host.address)
    assert await rack.fence(confirm_off=True) == "refused"
    rack.responding.clear()

    id = (await rack.running.start("node-fence", FenceArguments("w-1", confirm_off=True))).id
    await world.until(lambda: bool(world.server.runner.state(id).phases[0].waiting_for))  # the node is Ready
    world.server.runner.abort(id)
    host.start()
    await world.until(lambda: bool(rack.coordinator.sessions.session("w-1").connections))
    await host.stop()
    await rack.kubelet("Unknown", "boot-1")
    world.server.runner.resume(id)
    assert ((await rack.running.end(id)).status, (await rack.node())[0]) == ("failed", None)
    assert (await rack.fence(confirm_off=True), await rack.node()) == ("succeeded", (OWN, ["daemon"]))

    containers, request = ["daemon", "db-0", "static-w-1"], rack.api.request

    async def with_kubelet(method: str, path: str, *rest: Any) -> Any:
        if path.endswith("/runningpods/"):
            return {"items": [{"metadata": {"namespace": "default", "name": each}} for each in containers]}
        return await request(method, path, *rest)

    monkeypatch.setattr(rack.api, "request", with_kubelet)
    await rack.kubelet("True", "boot-1")
    await returned_hosts.check(rack.coordinator, "w-1")
    assert (await rack.node())[0] == OWN
    containers.remove("db-0")
    await world.until(lambda: rack.record().fence is None)
    assert (await rack.node())[0] is None


@pytest.mark.slow
async def test_someone_elses_taint_stays(rack: Rack) -> None:
    rack.bmc()
    await rack.use_api_server()
    await rack.api.patch_node("w-1", {"spec": {"taints": [out_of_service.TAINT | {"value": "theirs"}]}})
    assert await rack.fence() == "succeeded"
    await rack.kubelet("True", "boot-2")
    await rack.running.world.until(lambda: rack.record().fence is None)
    assert await rack.node() == ("theirs", ["daemon"])
