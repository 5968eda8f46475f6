"""Conversion of run modes with real streams and fake etcd and API servers."""

from typing import Any

import grpc.aio
import pytest
from kubefort.kubeadm.names import OWN_PROXY
from kubefort.model.operations.operation import ConvertArguments
from kubefort.model.settings.cluster import ComponentSettings, RunMode
from kubefort_coordinator.core.desired.render import run_modes
from kubefort_coordinator.features.reconfigure.convert import RecordRunModes

from tests.support.coordinator.crash_injection import Killer, live_through
from tests.support.coordinator.running import CONTROL_PLANES, ENTRIES, QUICK_GATE, Running, arguments


def convert(*components: str, to: RunMode = "systemd", hosts: tuple[str, ...] = ()) -> ConvertArguments:
    return ConvertArguments(components, to, hosts=hosts, gate=QUICK_GATE)


def modes(running: Running, component: str) -> list[RunMode]:
    coordinator = running.world.coordinator
    cluster = coordinator.records.require_cluster().cluster
    return [run_modes(cluster, coordinator.records.require_host(name))[component] for name in CONTROL_PLANES]


async def test_hosts_convert_one_at_a_time_with_leadership_transfer(running: Running) -> None:
    await running.bootstrap()
    coordinator = running.world.coordinator
    order: list[tuple[str, str]] = []
    update = coordinator.publisher.update_host

    def spy(name: str, **changes: Any) -> None:
        if "run_modes" in changes:
            order.extend((name, each) for each in dict(changes["run_modes"]))
        update(name, **changes)

    coordinator.publisher.update_host = spy  # type: ignore[method-assign]
    running.fakes.etcd.log.clear()
    state = await running.start("convert", convert("kube-apiserver", "etcd"))
    ended = await running.end(state.id)
    assert (ended.status, ended.error) == ("succeeded", "")
    assert [*dict.fromkeys(order)] == [(name, each) for name in CONTROL_PLANES for each in ("kube-apiserver", "etcd")]
    assert running.fakes.etcd.log[0] == "https://192.0.2.2:2380 leads"
    cluster = coordinator.records.require_cluster().cluster
    assert (cluster.component("etcd").run_mode, cluster.component("kube-scheduler").run_mode) == (
        "systemd",
        "static-pod",
    )
    assert all(not host.run_modes for host in coordinator.records.hosts())
    spec = coordinator.publisher.spec("cp-2")
    assert {each.name for each in spec.artifacts if each.kind == "binary"} >= {"etcd", "kube-apiserver"}
    assert "kube-scheduler" not in {each.name for each in spec.artifacts if each.kind == "binary"}


async def test_single_host_can_have_its_own_run_mode(running: Running) -> None:
    await running.bootstrap()
    state = await running.start("convert", convert("kube-scheduler", to="docker", hosts=("cp-2",)))
    assert (await running.end(state.id)).status == "succeeded"
    assert modes(running, "kube-scheduler") == ["static-pod", "docker", "static-pod"]
    back = await running.start("convert", convert("kube-scheduler", to="static-pod"))
    assert (await running.end(back.id)).status == "succeeded"
    assert modes(running, "kube-scheduler") == ["static-pod"] * 3


async def test_converting_kube_proxy_labels_nodes_for_the_daemon_set(running: Running) -> None:
    await running.bootstrap()
    coordinator, nodes, all_hosts = running.world.coordinator, running.fakes.kubernetes.nodes, (*CONTROL_PLANES, "w-1")

    def own() -> list[str]:
        return [name for name in all_hosts if nodes[name]["metadata"]["labels"].get(OWN_PROXY) is not None]

    cases: dict[RunMode, list[str]] = {"docker": [*all_hosts], "static-pod": []}
    for mode, labelled in cases.items():
        state = await running.start("convert", ConvertArguments(("kube-proxy",), mode, gate=QUICK_GATE))
        ended = await running.end(state.id)
        assert (ended.status, ended.error) == ("succeeded", "")
        assert own() == labelled
        assert {coordinator.publisher.spec(name).cluster.component("kube-proxy").run_mode for name in all_hosts} == {
            mode
        }
        assert coordinator.records.require_cluster().cluster.component("kube-proxy").run_mode == mode


async def test_convert_waits_for_quorum_and_resumes_after_abort(running: Running) -> None:
    await running.bootstrap()
    running.fakes.etcd.sick.add("https://192.0.2.2:2379")
    runner = running.world.server.runner
    id = (await running.start("convert", convert("etcd"))).id
    await running.world.until(
        lambda: "2 are needed" in runner.state(id).phases[1].waiting_for,
    )
    assert modes(running, "etcd") == ["static-pod"] * 3
    runner.abort(id)
    running.fakes.etcd.sick.clear()
    again = await running.start("convert", convert("etcd"))
    assert again.id == id
    assert (await running.end(id)).status == "succeeded"
    assert modes(running, "etcd") == ["systemd"] * 3


@pytest.mark.parametrize(
    ("wanted", "words"),
    [
        (convert("coredns"), "convert coredns"),
        (convert("etcd", hosts=("w-1",)), "w-1: not a host"),
        (convert("kube-controller-manager"), "no binaries, for kube-controller-manager"),
        (ConvertArguments((), "docker", hosts=("cp-1",)), "nothing to convert"),
    ],
)
async def test_invalid_conversions_are_refused(running: Running, wanted: ConvertArguments, words: str) -> None:
    await running.bootstrap(ENTRIES)
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await running.start("convert", wanted)
    assert words in (caught.value.details() or "").replace("\n", ", ")
    assert [each.state.kind for each in running.world.coordinator.records.operations()].count("convert") == 0


async def test_bootstrap_with_systemd_units_requires_binaries(running: Running) -> None:
    components = {"kube-controller-manager": ComponentSettings(run_mode="systemd")}
    with pytest.raises(grpc.aio.AioRpcError, match="no binaries, for kube-controller-manager"):
        await running.start("bootstrap", arguments(components=components))


async def test_dry_run_lists_the_phases(running: Running) -> None:
    await running.bootstrap()
    state = await running.start("convert", convert("etcd", "kube-scheduler", to="docker"), dry_run=True)
    first, second, third = ([("convert", name)] * 2 for name in CONTROL_PLANES)
    gate = ("gate", "")
    assert [(phase.name, phase.host) for phase in state.phases] == [
        *(("record-health", ""), *first, gate, *second, gate, *third),
        *(("record-run-modes", ""), gate),
    ]
    changes = [phase.title for phase in state.phases if phase.name in ("convert", "record-run-modes")]
    assert ["etcd" in title for title in changes[:2]] == [True, False], "etcd is converted first"
    assert all("docker" in title for title in changes)


@pytest.mark.slow
async def test_convert_survives_a_crash_at_every_journal_entry(running: Running) -> None:
    world, killer = running.world, Killer()
    await running.bootstrap()
    await world.stop()
    world.patch = killer.patch(running.fakes)
    await world.start()
    id = (await running.start("convert", convert("etcd", "kube-scheduler"))).id
    ended = await live_through(world, id)
    assert (ended.status, ended.error) == ("succeeded", "")
    assert len(killer.seen) == 4 * len(ended.phases)
    assert modes(running, "etcd") == modes(running, "kube-scheduler") == ["systemd"] * 3


async def test_host_that_joined_during_the_conversion_keeps_its_run_mode(running: Running) -> None:
    await running.bootstrap()
    coordinator = running.world.coordinator
    for name in CONTROL_PLANES[:2]:
        coordinator.publisher.update_host(name, run_modes={"etcd": "systemd"})
    await RecordRunModes(components=("etcd",), to="systemd").run(coordinator)
    assert modes(running, "etcd") == ["systemd", "systemd", "static-pod"]
    assert coordinator.publisher.spec("cp-3").cluster.component("etcd").run_mode == "static-pod"
