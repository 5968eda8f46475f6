"""Changing settings on a running cluster, with real streams and fake etcd and API servers."""

from typing import Any

import grpc.aio
import pytest
from kubefort.model.operations.operation import ConfigureArguments, LabelArguments, NodeChange
from kubefort.model.settings.cluster import ComponentSettings, HostEntry, Taint
from kubefort.model.versions import NO_BALANCERS, ROLE_KEY
from kubefort_coordinator.features.reconfigure import load_balancer

from tests.support.coordinator.crash_injection import Killer, live_through
from tests.support.coordinator.running import CONTROL_PLANES, QUICK_GATE, Running, arguments

ALL = (*CONTROL_PLANES, "w-1")
VERBOSE = ComponentSettings(extra_args={"v": "4"})


def flags(running: Running, component: str, hosts: tuple[str, ...] = CONTROL_PLANES) -> list[str]:
    """Return the value of the component's -v flag in each host's spec."""
    specs = [running.world.coordinator.publisher.spec(name) for name in hosts]
    return [spec.cluster.component(component).flag("v") for spec in specs]


async def test_settings_roll_out_host_by_host_and_are_then_recorded(running: Running) -> None:
    await running.bootstrap()
    coordinator = running.world.coordinator
    seen: list[list[str]] = []
    update = coordinator.publisher.update_host

    def spy(name: str, **changes: Any) -> None:
        update(name, **changes)
        if "restarts" in changes:
            seen.append(flags(running, "kube-apiserver"))

    coordinator.publisher.update_host = spy  # type: ignore[method-assign]
    wanted = ConfigureArguments(components={"kube-apiserver": VERBOSE}, gate=QUICK_GATE)
    ended = await running.end((await running.start("configure", wanted)).id)
    assert (ended.status, ended.error) == ("succeeded", "")
    assert seen == [["4", "", ""], ["4", "4", ""], ["4", "4", "4"]]
    assert coordinator.records.require_cluster().cluster.component("kube-apiserver") == VERBOSE
    assert all(host.settings == {} for host in coordinator.records.hosts())
    generations = [coordinator.publisher.spec(name).generation for name in ALL]
    coordinator.publisher.publish()
    assert [coordinator.publisher.spec(name).generation for name in ALL] == generations


async def test_interrupted_change_is_reverted_only_on_affected_hosts(running: Running) -> None:
    await running.bootstrap()
    coordinator = running.world.coordinator
    coordinator.publisher.update_host("cp-2", settings={"etcd": VERBOSE})
    assert coordinator.publisher.spec("cp-2").cluster.component("etcd").extra_args == {"v": "4"}
    before = ConfigureArguments(components={"etcd": ComponentSettings()}, gate=QUICK_GATE)
    assert (await running.end((await running.start("configure", before)).id)).status == "succeeded"
    assert flags(running, "etcd") == ["", "", ""]
    assert ["etcd" in coordinator.publisher.spec(name).restarts for name in CONTROL_PLANES] == [False, True, False]
    assert all(host.settings == {} for host in coordinator.records.hosts())


async def test_kubelet_settings_reach_workers(running: Running) -> None:
    await running.bootstrap()
    ended = await running.end(
        (await running.start("configure", ConfigureArguments(components={"kubelet": VERBOSE}, gate=QUICK_GATE))).id
    )
    assert ended.status == "succeeded"
    assert [phase.host for phase in ended.phases if phase.name == "reconfigure"] == [*ALL]
    assert flags(running, "kubelet", ALL) == ["4"] * 4


async def test_label_and_taint_changes_keep_unmanaged_ones(running: Running) -> None:
    await running.bootstrap()
    node = running.fakes.kubernetes.nodes["w-1"]
    node["metadata"]["labels"] = {"a": "b", "theirs": "1"}
    node["spec"]["taints"] = [{"key": "theirs", "effect": "NoExecute"}]
    settings = NodeChange({"a": None, "c": "d"}, (Taint("dedicated", "NoSchedule", "db"),))
    wanted = ConfigureArguments(nodes={"w-1": settings})
    assert (await running.end((await running.start("configure", wanted)).id)).status == "succeeded"
    assert node["metadata"]["labels"] == {"a": None, "c": "d"}  # a merge patch: null removes, other keys are kept
    assert [taint["key"] for taint in node["spec"]["taints"]] == ["theirs", "dedicated"]
    assert running.world.coordinator.publisher.spec("w-1").node.labels == {"c": "d"}
    back = ConfigureArguments(nodes={"w-1": NodeChange({"a": "b", "c": None}, untaint=("dedicated:NoSchedule",))})
    assert (await running.end((await running.start("configure", back)).id)).status == "succeeded"
    assert [taint["key"] for taint in node["spec"]["taints"]] == ["theirs"]


async def test_operation_waits_until_new_sans_are_served(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    checked: list[tuple[str, str]] = []

    async def check_san(_: object, address: str, name: str) -> str:
        checked.append((address, name))
        return "" if len(checked) > 3 else f"the API server at {address} to show its certificate"

    monkeypatch.setattr(load_balancer, "_check_san", check_san)
    await running.bootstrap()
    wanted = ConfigureArguments(cert_sans=("*.example",))
    assert (await running.end((await running.start("configure", wanted)).id)).status == "succeeded"
    assert running.world.coordinator.records.require_cluster().cluster.cert_sans == ("*.example",)
    assert {*checked} == {(f"192.0.2.{number}", "any.example") for number in (1, 2, 3)}

    unwanted = ConfigureArguments(removed_sans=("*.example",))
    assert (await running.end((await running.start("configure", unwanted)).id)).status == "succeeded"
    assert {running.world.host_named(f"cp-{number}").specs[-1].cluster.cert_sans for number in (1, 2, 3)} == {()}


async def test_new_hosts_use_the_default_run_mode(running: Running) -> None:
    await running.bootstrap((*(HostEntry(name, "control-plane") for name in CONTROL_PLANES[:2]),))
    wanted = ConfigureArguments(run_modes={"etcd": "docker"})
    assert (await running.end((await running.start("configure", wanted)).id)).status == "succeeded"
    _, id = await running.join("cp-3", "control-plane")
    assert (await running.end(id)).status == "succeeded"
    specs = [running.world.coordinator.publisher.spec(name) for name in CONTROL_PLANES]
    assert [spec.cluster.component("etcd").run_mode for spec in specs] == ["static-pod", "static-pod", "docker"]


async def test_bootstrap_accepts_per_host_run_modes(running: Running) -> None:
    hosts = (HostEntry("cp-1", "control-plane"), HostEntry("cp-2", "control-plane", run_modes={"etcd": "systemd"}))
    await running.bootstrap(hosts)
    specs = [running.world.coordinator.publisher.spec(name) for name in CONTROL_PLANES[:2]]
    assert [spec.cluster.component("etcd").run_mode for spec in specs] == ["static-pod", "systemd"]


async def test_per_host_run_mode_without_a_binary_is_refused(running: Running) -> None:
    hosts = (HostEntry("cp-1", "control-plane", run_modes={"kube-controller-manager": "systemd"}),)
    with pytest.raises(grpc.aio.AioRpcError, match="no binaries, for kube-controller-manager"):
        await running.start("bootstrap", arguments(hosts))


@pytest.mark.parametrize(
    ("wanted", "words"),
    [
        (ConfigureArguments(nodes={"w-9": NodeChange({"a": "b"})}), "there is no host w-9"),
        (ConfigureArguments(components={"etcdd": VERBOSE}), "components.etcdd"),
        (
            ConfigureArguments(components={"kubelet": ComponentSettings(extra_args={"container-runtime": "x"})}),
            r"v1\.36\.2 does not support --container-runtime",
        ),
    ],
)
async def test_invalid_settings_are_refused(running: Running, wanted: ConfigureArguments, words: str) -> None:
    await running.bootstrap()
    with pytest.raises(grpc.aio.AioRpcError, match=words):
        await running.start("configure", wanted)


@pytest.mark.slow
async def test_configure_survives_a_crash_at_every_journal_entry(running: Running) -> None:
    world, killer = running.world, Killer()
    await running.bootstrap()
    await world.stop()
    world.patch = killer.patch(running.fakes)
    await world.start()
    components = {"etcd": VERBOSE, "kube-scheduler": VERBOSE}
    id = (await running.start("configure", ConfigureArguments(components=components, gate=QUICK_GATE))).id
    ended = await live_through(world, id)
    assert (ended.status, ended.error) == ("succeeded", "")
    assert flags(running, "etcd") == flags(running, "kube-scheduler") == ["4"] * 3


async def test_control_plane_workloads_change_in_both_directions(running: Running) -> None:
    await running.bootstrap()
    coordinator, nodes = running.world.coordinator, running.fakes.kubernetes.nodes

    async def run(kind: str, wanted: object) -> list[str]:
        assert (await running.end((await running.start(kind, wanted)).id)).status == "succeeded"
        tainted = [name for name in CONTROL_PLANES if nodes[name]["spec"]["taints"]]
        specs = map(coordinator.publisher.spec, CONTROL_PLANES)
        assert tainted == [spec.node.name for spec in specs if not spec.cluster.control_plane_workloads]
        return tainted

    assert await run("label", LabelArguments("cp-2", NodeChange(untaint=(ROLE_KEY,)))) == ["cp-1", "cp-3"]
    for workloads, tainted, label in ((True, [], None), (False, [*CONTROL_PLANES], "")):
        wanted = ConfigureArguments(fields={"control_plane_workloads": workloads}, gate=QUICK_GATE)
        assert await run("configure", wanted) == tainted
        assert nodes["cp-1"]["metadata"]["labels"][NO_BALANCERS] == label
