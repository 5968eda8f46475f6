"""Rolling restarts, with real streams and fake etcd and API servers."""

from typing import Any

import grpc.aio
import pytest
from kubefort.errors import Unavailable
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import NodeStatus
from kubefort.model.operations.operation import GateSettings, RestartArguments
from kubefort_coordinator.core.checks import health_gates
from kubefort_coordinator.core.checks.host_health import not_converged

from tests.support.coordinator.crash_injection import Killer, live_through
from tests.support.coordinator.running import CONTROL_PLANES, QUICK_GATE, Running


def restart_times(running: Running, component: str) -> list[str]:
    """Return the time of the component's restart request in each control-plane host's spec."""
    return [running.world.coordinator.publisher.spec(name).restarts.get(component, "") for name in CONTROL_PLANES]


async def test_restart_is_rolling_and_repeatable(running: Running) -> None:
    await running.bootstrap()
    coordinator = running.world.coordinator
    order: list[str] = []
    update = coordinator.publisher.update_host

    def spy(name: str, **changes: Any) -> None:
        if "restarts" in changes:
            assert all(not_converged(coordinator, other) is None for other in CONTROL_PLANES)
            order.append(name)
        update(name, **changes)

    coordinator.publisher.update_host = spy  # type: ignore[method-assign]
    running.fakes.etcd.log.clear()
    first = await running.end(
        (await running.start("restart", RestartArguments("etcd", hosts=CONTROL_PLANES, gate=QUICK_GATE))).id
    )
    assert (first.status, first.error) == ("succeeded", "")
    assert order == [*CONTROL_PLANES]
    assert running.fakes.etcd.log[0] == "https://192.0.2.2:2380 leads"
    (requested_at,) = {*restart_times(running, "etcd")}
    coordinator.clock = lambda: 2e9
    second = await running.end(
        (await running.start("restart", RestartArguments("etcd", hosts=CONTROL_PLANES, gate=QUICK_GATE))).id
    )
    assert (second.status, second.id != first.id) == ("succeeded", True)
    assert {*restart_times(running, "etcd")} == {"2033-05-18T03:33:20Z"} != {requested_at}


async def test_restart_waits_if_etcd_would_lose_quorum(running: Running) -> None:
    await running.bootstrap()
    running.fakes.etcd.sick.add("https://192.0.2.2:2379")
    runner = running.world.server.runner
    id = (await running.start("restart", RestartArguments("etcd", hosts=("cp-1",), gate=QUICK_GATE))).id
    await running.world.until(lambda: "2 are needed" in runner.state(id).phases[1].waiting_for)
    assert restart_times(running, "etcd") == ["", "", ""]
    running.fakes.etcd.sick.clear()
    assert (await running.end(id)).status == "succeeded"


@pytest.mark.parametrize(
    ("wanted", "words"),
    [
        (RestartArguments("kubefort-agent", hosts=("w-1",)), "systemctl restart kubefort-agent"),
        (RestartArguments("etcd", hosts=("w-1",)), "w-1 does not run etcd"),
        (RestartArguments("coredns", hosts=("cp-1",)), "cp-1 does not run coredns"),
        (RestartArguments("kubelet", hosts=("cp-9",)), "there is no host cp-9"),
        (RestartArguments("coredns"), "coredns"),
    ],
)
async def test_invalid_restarts_are_refused(running: Running, wanted: RestartArguments, words: str) -> None:
    await running.bootstrap()
    with pytest.raises(grpc.aio.AioRpcError, match=words):
        await running.start("restart", wanted)


async def test_restarting_a_worker_kubelet_needs_no_quorum(running: Running) -> None:
    await running.bootstrap()
    running.fakes.etcd.sick.add("https://192.0.2.2:2379")
    ended = await running.end((await running.start("restart", RestartArguments("kubelet", hosts=("w-1",)))).id)
    phases = ["record-health", "record-connectivity", "restart", "check-connectivity", "gate"]
    assert (ended.status, [phase.name for phase in ended.phases]) == ("succeeded", phases)


async def test_no_gate_blocks_the_restart_of_a_sick_etcd_member(running: Running) -> None:
    await running.bootstrap()
    running.fakes.etcd.sick.add("https://192.0.2.2:2379")
    running.fakes.kubernetes.not_ready = "the kubelet has stopped posting its status"
    id = (await running.start("restart", RestartArguments("etcd", hosts=("cp-2",), gate=QUICK_GATE))).id
    await running.world.until(lambda: restart_times(running, "etcd")[1] != "")
    running.fakes.etcd.sick.clear()
    assert (await running.end(id)).status == "succeeded"


async def test_one_lost_request_does_not_turn_off_a_gate(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    await running.bootstrap()
    read, failures = health_gates._unready_nodes, [Unavailable("connection reset")]

    async def lossy(*arguments: Any) -> Any:
        if failures:
            raise failures.pop()
        return await read(*arguments)

    monkeypatch.setattr(health_gates, "_unready_nodes", lossy)
    found = await health_gates.measure_problems(running.world.coordinator, ())
    assert (failures, found.unmeasured) == ([], ())
    failures += [Unavailable("connection refused")] * 3
    assert (await health_gates.measure_problems(running.world.coordinator, ())).unmeasured == ("nodes",)


async def test_workers_restart_in_batches_and_a_failed_gate_stops_the_rest(running: Running) -> None:
    await running.bootstrap()
    for name in ("w-2", "w-3"):
        await running.end((await running.join(name, "worker"))[1])
    workers, coordinator = ("w-1", "w-2", "w-3"), running.world.coordinator

    def restarted() -> list[bool]:
        return ["kubelet" in coordinator.records.require_host(name).restarts for name in workers]

    def break_etcd(spec: NodeSpec, status: NodeStatus) -> NodeStatus:
        if spec.restarts:
            running.fakes.etcd.sick.add("https://192.0.2.2:2379")
        return status

    running.world.host_named("w-1").fault = break_etcd
    gate = GateSettings(settle_s=0.0, timeout_s=0.0)
    id = (await running.start("restart", RestartArguments("kubelet", hosts=workers, max_unavailable="2", gate=gate))).id
    assert ((await running.end(id)).status, restarted()) == ("paused", [True, True, False])
    running.world.host_named("w-1").fault = lambda spec, status: status
    running.fakes.etcd.sick.clear()
    running.world.server.runner.resume(id)
    assert ((await running.end(id)).status, restarted()) == ("succeeded", [True, True, True])


@pytest.mark.slow
async def test_each_host_restarts_once_despite_a_crash_at_every_journal_entry(running: Running) -> None:
    world, killer = running.world, Killer()
    await running.bootstrap()
    await world.stop()
    world.patch = killer.patch(running.fakes)
    await world.start()
    id = (await running.start("restart", RestartArguments("kube-apiserver", hosts=CONTROL_PLANES, gate=QUICK_GATE))).id
    ended = await live_through(world, id)
    assert (ended.status, ended.error) == ("succeeded", "")
    assert len({*restart_times(running, "kube-apiserver")}) == 1
    generations = [world.coordinator.publisher.spec(name).generation for name in CONTROL_PLANES]
    again = await running.end(
        (await running.start("restart", RestartArguments("kube-scheduler", hosts=CONTROL_PLANES, gate=QUICK_GATE))).id
    )
    assert again.status == "succeeded"
    assert [world.coordinator.publisher.spec(name).generation for name in CONTROL_PLANES] == [
        n + 1 for n in generations
    ]
