"""Rolling restarts, with real streams and fake etcd and API servers."""

from __future__ import annotations

from typing import Any

import grpc.aio
import pytest
from kubefort.model.operation import RestartArguments
from kubefort_coordinator.cluster.health.host_health import not_converged

from tests.support.coordinator.crash_injection import Killer, live_through
from tests.support.coordinator.running import CONTROL_PLANES, Running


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
            assert all(not_converged(coordinator, other) == "" for other in CONTROL_PLANES)
            order.append(name)
        update(name, **changes)

    coordinator.publisher.update_host = spy  # type: ignore[method-assign]
    running.fakes.etcd.log.clear()
    first = await running.end((await running.start("restart", RestartArguments("etcd", hosts=CONTROL_PLANES))).id)
    assert (first.status, first.error) == ("succeeded", "")
    assert order == [*CONTROL_PLANES]
    assert running.fakes.etcd.log[0] == "https://192.0.2.2:2380 leads"
    (requested_at,) = {*restart_times(running, "etcd")}
    coordinator.clock = lambda: 2e9
    second = await running.end((await running.start("restart", RestartArguments("etcd", hosts=CONTROL_PLANES))).id)
    assert (second.status, second.id != first.id) == ("succeeded", True)
    assert {*restart_times(running, "etcd")} == {"2033-05-18T03:33:20Z"} != {requested_at}


async def test_restart_waits_if_etcd_would_lose_quorum(running: Running) -> None:
    await running.bootstrap()
    running.fakes.etcd.sick.add("https://192.0.2.2:2379")
    runner = running.world.server.runner
    id = (await running.start("restart", RestartArguments("etcd", hosts=("cp-1",)))).id
    await running.world.until(lambda: "2 are needed" in runner.state(id).phases[0].waiting_for)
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
    assert (ended.status, [(phase.name, phase.host) for phase in ended.phases]) == ("succeeded", [("restart", "w-1")])


async def test_each_host_restarts_once_despite_a_crash_at_every_journal_entry(running: Running) -> None:
    world, killer = running.world, Killer()
    await running.bootstrap()
    await world.stop()
    world.patch = killer.patch(running.fakes)
    await world.start()
    id = (await running.start("restart", RestartArguments("kube-apiserver", hosts=CONTROL_PLANES))).id
    ended = await live_through(world, id)
    assert (ended.status, ended.error) == ("succeeded", "")
    assert len({*restart_times(running, "kube-apiserver")}) == 1
    generations = [world.coordinator.publisher.spec(name).generation for name in CONTROL_PLANES]
    again = await running.end(
        (await running.start("restart", RestartArguments("kube-scheduler", hosts=CONTROL_PLANES))).id
    )
    assert again.status == "succeeded"
    assert [world.coordinator.publisher.spec(name).generation for name in CONTROL_PLANES] == [
        n + 1 for n in generations
    ]
