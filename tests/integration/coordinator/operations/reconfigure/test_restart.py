"""A component's restart with real streams and fake etcd and API servers."""

from __future__ import annotations

from typing import Any

import grpc.aio
import pytest
from kubefort.model.operation import RestartArguments
from kubefort_coordinator.cluster.host_health import not_converged

from tests.support.coordinator.crash_injection import Killer, live_through
from tests.support.coordinator.running import CONTROL_PLANES, Running


def marks(running: Running, component: str) -> list[str]:
    """With what the hosts shall have started a component."""
    return [running.world.coordinator.publisher.spec(name).restarts.get(component, "") for name in CONTROL_PLANES]


async def test_one_host_after_the_other_and_again_when_it_is_asked_for_again(running: Running) -> None:
    await running.bootstrap()
    coordinator = running.world.coordinator
    order: list[str] = []
    update = coordinator.publisher.update_host

    def noted(name: str, **changes: Any) -> None:
        if "restarts" in changes:
            assert all(not_converged(coordinator, other) == "" for other in CONTROL_PLANES)
            order.append(name)
        update(name, **changes)

    coordinator.publisher.update_host = noted  # type: ignore[method-assign]
    running.fakes.etcd.log.clear()
    first = await running.end((await running.start("restart", RestartArguments("etcd", CONTROL_PLANES))).id)
    assert (first.status, first.error) == ("succeeded", "")
    assert order == [*CONTROL_PLANES]
    assert running.fakes.etcd.log[0] == "https://192.0.2.2:2380 leads"
    (asked,) = {*marks(running, "etcd")}
    coordinator.clock = lambda: 2e9
    second = await running.end((await running.start("restart", RestartArguments("etcd", CONTROL_PLANES))).id)
    assert (second.status, second.id != first.id) == ("succeeded", True)
    assert {*marks(running, "etcd")} == {"2033-05-18T03:33:20Z"} != {asked}


async def test_no_member_stops_that_etcd_cannot_spare(running: Running) -> None:
    await running.bootstrap()
    running.fakes.etcd.sick.add("https://192.0.2.2:2379")
    runner = running.world.server.runner
    id = (await running.start("restart", RestartArguments("etcd", ("cp-1",)))).id
    await running.world.until(lambda: "1 are healthy, and 2 are needed" in runner.state(id).phases[0].waiting_for)
    assert marks(running, "etcd") == ["", "", ""]
    running.fakes.etcd.sick.clear()
    assert (await running.end(id)).status == "succeeded"


@pytest.mark.parametrize(
    ("wanted", "words"),
    [
        (RestartArguments("kubefort-agent", ("w-1",)), "an agent does not restart itself"),
        (RestartArguments("etcd", ("w-1",)), "etcd is no component of w-1"),
        (RestartArguments("coredns", ("cp-1",)), "coredns is no component of cp-1"),
        (RestartArguments("kubelet", ("cp-9",)), "there is no host cp-9"),
        (RestartArguments("coredns"), "coredns"),
    ],
)
async def test_what_cannot_be_restarted_is_refused(running: Running, wanted: RestartArguments, words: str) -> None:
    await running.bootstrap()
    with pytest.raises(grpc.aio.AioRpcError, match=words):
        await running.start("restart", wanted)


async def test_a_worker_s_kubelet_needs_no_quorum(running: Running) -> None:
    await running.bootstrap()
    running.fakes.etcd.sick.add("https://192.0.2.2:2379")
    ended = await running.end((await running.start("restart", RestartArguments("kubelet", ("w-1",)))).id)
    assert (ended.status, [phase.title for phase in ended.phases]) == ("succeeded", ["Restart kubelet on w-1"])


async def test_killed_at_every_journal_entry_each_host_restarts_once(running: Running) -> None:
    world, killer = running.world, Killer()
    await running.bootstrap()
    await world.stop()
    world.patch = killer.patch(running.fakes)
    await world.start()
    id = (await running.start("restart", RestartArguments("kube-apiserver", CONTROL_PLANES))).id
    ended = await live_through(world, id)
    assert (ended.status, ended.error) == ("succeeded", "")
    assert len({*marks(running, "kube-apiserver")}) == 1
    generations = [world.coordinator.publisher.spec(name).generation for name in CONTROL_PLANES]
    again = await running.end((await running.start("restart", RestartArguments("kube-scheduler", CONTROL_PLANES))).id)
    assert again.status == "succeeded"
    assert [world.coordinator.publisher.spec(name).generation for name in CONTROL_PLANES] == [
        n + 1 for n in generations
    ]
