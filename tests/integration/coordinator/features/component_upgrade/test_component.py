"""Upgrades of only etcd, the kubelet or containerd: specs, order and refusals."""

import asyncio

import grpc.aio
import pytest
from kubefort.errors import Refused
from kubefort.model.hosts.status import RuntimeStatus
from kubefort.model.operations.operation import (
    ComponentUpgradeArguments,
    ConfigureArguments,
    ConvertArguments,
    GateSettings,
    UpgradableComponent,
)
from kubefort.model.releases import outdated
from kubefort.model.settings.cluster import ContainerRuntime
from kubefort_coordinator.core.api import fleet_view
from kubefort_coordinator.core.checks import runtimes
from kubefort_coordinator.features.backups.records import SNAPSHOT_TABLE
from kubefort_coordinator.features.component_upgrade import multi_minor
from msgspec.structs import replace

from tests.explore.bundles import bundle
from tests.support.coordinator.running import Running
from tests.support.coordinator.upgrade import ALL_HOSTS, NEW, OLD, cluster, options, upgrade


def add(running: Running, version: str, etcd: str = "3.6.13") -> None:
    running.world.coordinator.bundles.add(bundle(running.world.directory / version, version, etcd=etcd))


async def upgrade_component(running: Running, component: UpgradableComponent, version: str) -> None:
    wanted = ComponentUpgradeArguments(version, hosts=ALL_HOSTS, gate=GateSettings(0.0), component=component)
    state = await running.end((await running.start("upgrade-component", wanted)).id)
    assert state.status == "succeeded", state.error


def source(running: Running, host: str, name: str) -> str:
    """Return the version of the bundle that provides a host's artifact."""
    coordinator = running.world.coordinator
    (found,) = (each for each in coordinator.publisher.spec(host).artifacts if each.name == name)
    return coordinator.bundles.find(found.sha256).parents[1].name


async def test_kubelet_upgrade_drains_each_host_and_applies_to_new_hosts(running: Running) -> None:
    await cluster(running)
    add(running, "v1.35.9")
    await upgrade_component(running, "kubelet", "v1.35.9")
    assert running.fakes.kubernetes.log == [f"{verb} {name}" for name in ALL_HOSTS for verb in ("cordon", "uncordon")]
    await running.end((await running.join("w-3", "worker"))[1])
    assert {source(running, host, "kubelet") for host in (*ALL_HOSTS, "w-3")} == {"v1.35.9"}
    assert source(running, "cp-1", "kube-apiserver") == OLD
    assert (await upgrade(running, options((*ALL_HOSTS, "w-3")))).status == "succeeded"
    assert source(running, "w-3", "kubelet") == NEW


async def test_cluster_upgrade_never_downgrades_etcd(running: Running) -> None:
    await cluster(running)
    add(running, "v1.37.0", "3.7.1")
    await upgrade_component(running, "etcd", "v1.37.0")
    assert (running.fakes.kubernetes.log, len(SNAPSHOT_TABLE.all(running.world.coordinator.records))) == ([], 1)
    assert (await upgrade(running, options())).status == "succeeded"
    assert (source(running, "cp-2", "etcd"), source(running, "cp-2", "kube-apiserver")) == ("v1.37.0", NEW)


async def test_containerd_is_installed_then_restarted_and_not_held_at_that_version(running: Running) -> None:
    await cluster(running)
    await upgrade_component(running, "containerd", "2.1.4-1")
    states = [(spec.containerd, "containerd" in spec.restarts) for spec in running.world.host_named("w-2").specs]
    assert [*dict.fromkeys(states)] == [("", False), ("2.1.4-1", False), ("", True)]


async def report_runtimes(running: Running, bundled: tuple[str, ...]) -> None:
    """Make the `bundled` hosts report the bundle's containerd, and the others their own."""
    coordinator = running.world.coordinator
    for name in ALL_HOSTS:
        runtime = RuntimeStatus("", "2.1.4") if name in bundled else RuntimeStatus("1.7.24")
        running.world.host_named(name).runtime = runtime
        coordinator.publisher.update_host(name, renew_before=1.0 + len(bundled))
    await running.world.until(
        lambda: all(
            runtimes.reported(coordinator, name) == running.world.host_named(name).runtime for name in ALL_HOSTS
        )
    )


async def test_an_upgrade_warns_about_what_would_be_out_of_support(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster(running)
    running.world.coordinator.bundles.add(bundle(running.world.directory / "runtime", NEW, containerd="2.3.9"))
    await report_runtimes(running, ("w-1",))
    monkeypatch.setattr(outdated, "today", lambda: "2028-01-01")
    state = await upgrade(running, options())
    (containerd,) = (each for each in state.warnings if str(outdated.warning("containerd", "1.7.24")) in each)
    assert (state.status, "w-1" in containerd, "w-2" in containerd) == ("succeeded", False, True)
    assert outdated.warning("Kubernetes", NEW) in state.warnings


async def test_outdated_runc_and_etcd_are_named(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outdated, "today", lambda: "2027-01-08")
    await cluster(running)
    coordinator = running.world.coordinator
    add(running, "v1.37.0", "3.7.1")
    await upgrade_component(running, "etcd", "v1.37.0")
    assert fleet_view.without_hosts(coordinator, ()).etcd_version == "3.7.1"
    runtime = RuntimeStatus("2.3.9", own_runc="1.5.2")
    running.world.host_named("w-1").runtime = runtime
    coordinator.publisher.update_host("w-1", renew_before=1.0)
    await running.world.until(lambda: runtimes.reported(coordinator, "w-1") == runtime)
    state = await running.start("upgrade", options(), dry_run=True)
    assert outdated.warning("etcd", "3.7.1") in state.warnings
    assert any(warning.startswith(f"w-1: {outdated.warning('runc', '1.5.2')}") for warning in state.warnings)


async def test_containerd_upgrade_changes_only_the_hosts_with_that_source(running: Running) -> None:
    await cluster(running)
    coordinator = running.world.coordinator
    coordinator.bundles.add(bundle(running.world.directory / "runtime", "v1.35.9", containerd="2.2.0"))
    await report_runtimes(running, ("w-2",))
    await upgrade_component(running, "containerd", "v1.35.9")
    assert running.fakes.kubernetes.log == ["cordon w-2", "uncordon w-2"]
    assert (source(running, "w-2", "runc"), source(running, "w-2", "kubelet")) == ("v1.35.9", OLD)
    await upgrade_component(running, "containerd", "2.1.4-1")
    asked = [name for name in ALL_HOSTS if any(spec.containerd for spec in running.world.host_named(name).specs)]
    assert asked == [name for name in ALL_HOSTS if name != "w-2"]


async def test_requests_for_a_runtime_that_a_host_lacks_are_refused(running: Running) -> None:
    await cluster(running)
    await report_runtimes(running, ALL_HOSTS)
    with pytest.raises(grpc.aio.AioRpcError, match="from a package"):
        await upgrade_component(running, "containerd", "2.1.4-1")
    with pytest.raises(grpc.aio.AioRpcError, match=r"docker\.service"):
        await running.start("convert", ConvertArguments(components=("etcd",), to="docker"))
    for name, owner in (("host", "cp-1"), ("bundle", OLD)):
        with pytest.raises(grpc.aio.AioRpcError, match=owner):
            await running.start("configure", ConfigureArguments(fields={"container_runtime": {"source": name}}))
    await report_runtimes(running, ())
    wanted = ConfigureArguments(fields={"container_runtime": {"source": "host"}})
    assert (await running.end((await running.start("configure", wanted)).id)).status == "succeeded"
    assert running.world.host_named("w-2").specs[-1].cluster.container_runtime.source == "host"


async def test_incompatible_versions_are_refused(running: Running) -> None:
    await cluster(running)
    add(running, "v1.35.1", "3.5.21")
    add(running, "v1.36.9", "3.8.0")
    cases: tuple[tuple[UpgradableComponent, str, str], ...] = (
        ("kubelet", NEW, "newer patch release"),
        ("etcd", "v1.35.1", "newer etcd"),
        ("etcd", "v1.36.9", "one at a time"),
        ("etcd", "v1.40.0", "there is no bundle"),
        ("containerd", "--purge", "package version '--purge'"),
    )
    for component, version, words in cases:
        with pytest.raises(grpc.aio.AioRpcError, match=words):
            await upgrade_component(running, component, version)
    with pytest.raises(grpc.aio.AioRpcError, match="one at a time"):
        await upgrade(running, options(version="v1.36.9"))


async def test_member_that_fails_on_the_next_minor_can_roll_back(running: Running) -> None:
    await cluster(running)
    add(running, "v1.37.0", "3.7.1")
    running.world.coordinator.publisher.update_host("cp-2", overrides={"etcd": "v1.37.0"})
    running.fakes.etcd.sick.add("https://192.0.2.2:2379")
    rollback = asyncio.create_task(upgrade_component(running, "etcd", OLD))
    await running.world.until(lambda: source(running, "cp-2", "etcd") == OLD)
    running.fakes.etcd.sick.clear()
    await rollback
    assert running.world.coordinator.publisher.spec("cp-1").restarts == {}


async def test_multi_minor_upgrade_is_refused_if_a_later_version_cannot_use_containerd(running: Running) -> None:
    await cluster(running)
    coordinator, last = running.world.coordinator, "v1.39.0"
    for version in (NEW, "v1.37.0", "v1.38.0", last):
        coordinator.bundles.add(bundle(running.world.directory / version, version, containerd="2.1.4"))
    await report_runtimes(running, ALL_HOSTS[:-1])
    with pytest.raises(Refused, match=f"{last}: {ALL_HOSTS[-1]} .*1.7.24"):
        multi_minor.plan(options(version=last), coordinator)
    assert multi_minor.plan(options(version=last, ignored_checks=("ContainerdVersion",)), coordinator)
    await report_runtimes(running, ALL_HOSTS)
    assert multi_minor.plan(options(version=last), coordinator)
    coordinator.bundles.add(bundle(running.world.directory / "bare", last))
    with pytest.raises(Refused, match=last):
        multi_minor.plan(options(version=last), coordinator)


async def test_the_plan_refuses_1_39_on_containerd_1(running: Running) -> None:
    await cluster(running)
    coordinator, wanted = running.world.coordinator, options(version="v1.39.0")
    for version in ("v1.38.0", wanted.version):
        coordinator.bundles.add(bundle(running.world.directory / version, version, containerd="2.1.4"))
    await report_runtimes(running, ALL_HOSTS[:-1])
    settings = replace(coordinator.records.require_cluster().cluster, kubernetes_version="v1.38.0")
    coordinator.publisher.update_cluster(cluster=settings)
    with pytest.raises(grpc.aio.AioRpcError, match=f"{ALL_HOSTS[-1]} .*1.7.24"):
        await running.start("upgrade", wanted, dry_run=True)
    assert multi_minor.plan(replace(wanted, skipped=ALL_HOSTS[-1:]), coordinator)
    assert multi_minor.plan(wanted, coordinator, replace(settings, container_runtime=ContainerRuntime(source="bundle")))
