"""Artifacts that fail their smoke test, and hosts that do not come up after an upgrade or another change."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Callable
from typing import Any

import grpc.aio
import pytest
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Pending
from kubefort.model.operations.operation import (
    ComponentUpgradeArguments,
    ConfigureArguments,
    ConvertArguments,
    GateSettings,
    OperationState,
)
from kubefort.model.reports.overview import SigningRequest
from kubefort.model.settings.cluster import ComponentSettings
from kubefort_coordinator.core.checks import startup
from kubefort_coordinator.core.operations.upgrade import smoke_test_phases
from kubefort_coordinator.core.state.records.documents import CSRRecord

from tests.explore.bundles import bundle
from tests.support.coordinator.crash_injection import Killer, live_through
from tests.support.coordinator.faults import LAST_LINE, crashing, reporting, runs, stuck
from tests.support.coordinator.running import Running
from tests.support.coordinator.upgrade import ENTRIES, NEW, OLD, cluster, options, steps, upgrade

SMALL, NAMES = (ENTRIES[0], ENTRIES[3]), ("cp-1", "w-1")
PATCH = "v1.35.9"
BAD_IMAGE = Pending("smoke-test pause containerd", reasons.SMOKE_TEST_FAILED, "image pause: exec format error")


@pytest.fixture(autouse=True)
async def _quick_verdicts(running: Running, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[None]:
    monkeypatch.setattr(startup, "CRASH_LOOP_S", 0.0)
    monkeypatch.setattr(smoke_test_phases, "IMPORT_GRACE_S", 0.0)
    async with reporting(running.world):
        yield


def add(running: Running, version: str, etcd: str = "3.6.13") -> None:
    running.world.coordinator.bundles.add(bundle(running.world.directory / version, version, etcd=etcd))


def spec(running: Running, name: str) -> NodeSpec:
    return running.world.coordinator.publisher.spec(name)


def cordoned(running: Running) -> set[str]:
    return {name for name, node in running.fakes.kubernetes.nodes.items() if node["spec"].get("unschedulable")}


def repair(running: Running, name: str) -> None:
    running.world.host_named(name).fault = crashing("", lambda _: False)


async def resume(running: Running, state: OperationState) -> OperationState:
    return await running.end(running.world.server.runner.resume(state.id).id)


def tried(spec: NodeSpec) -> bool:
    return spec.smoke_test is not None


@pytest.mark.parametrize(
    ("pending", "when"),
    [
        (BAD_IMAGE, tried),
        (Pending("image pause", reasons.IMPORT_FAILED, "image pause: no match"), lambda spec: spec.upgrade is not None),
    ],
)
async def test_unusable_artifact_leaves_the_cluster_as_it_was(
    running: Running, pending: Pending, when: Callable[[NodeSpec], bool]
) -> None:
    await cluster(running, SMALL)
    add(running, PATCH)
    assert (await upgrade(running, options(NAMES, version=PATCH))).status == "succeeded"
    records = running.world.coordinator.records
    running.fakes.kubernetes.log.clear()
    running.world.host_named("w-1").fault = stuck(pending, when)
    state = await upgrade(running, options(NAMES))
    assert state.status == "failed"
    assert f"w-1: {pending.message}" in state.error
    assert running.fakes.kubernetes.log == []
    with pytest.raises(grpc.aio.AioRpcError):
        await running.start("upgrade", options(NAMES, version=OLD, rollback=True))
    assert not any(host.node_upgrade or host.smoke_test or host.version for host in records.hosts())
    repair(running, "w-1")
    assert (await resume(running, state)).status == "succeeded"
    assert all(runs(NEW)(spec(running, name)) for name in NAMES)


async def test_another_version_can_follow_a_failed_smoke_test_and_the_smoke_test_can_be_skipped(
    running: Running,
) -> None:
    await cluster(running, SMALL)
    add(running, PATCH)
    running.world.host_named("w-1").fault = stuck(BAD_IMAGE, tried)
    assert (await upgrade(running, options(NAMES))).status == "failed"
    smoke_test = next(each.smoke_test for each in running.world.host_named("cp-1").specs if each.smoke_test)
    versions = {each.name: each.version for each in smoke_test.artifacts}
    assert (versions["kubelet"], versions["kube-proxy"], versions["etcd"], versions["pause"]) == (
        NEW,
        NEW,
        "3.6.13",
        "",
    )
    state = await upgrade(running, options(NAMES, version=PATCH, ignored_checks=(smoke_test_phases.CHECK,)))
    assert state.status == "succeeded"


async def test_component_is_tried_before_any_node_is_drained(running: Running) -> None:
    await cluster(running, SMALL)
    add(running, PATCH)
    running.world.host_named("w-1").fault = stuck(BAD_IMAGE, tried)
    wanted = ComponentUpgradeArguments(PATCH, hosts=NAMES, component="kubelet")
    assert (await running.end((await running.start("upgrade-component", wanted)).id)).status == "failed"
    smoke_test = next(each.smoke_test for each in running.world.host_named("w-1").specs if each.smoke_test)
    assert [(each.name, each.version) for each in smoke_test.artifacts] == [("kubelet", PATCH)]
    assert running.fakes.kubernetes.log == []


@pytest.mark.parametrize("was_cordoned", [False, True])
async def test_only_control_plane_is_reverted_without_the_api(running: Running, was_cordoned: bool) -> None:
    await cluster(running, SMALL)
    coordinator: Any = running.world.coordinator
    running.fakes.kubernetes.nodes["cp-1"]["spec"]["unschedulable"] = was_cordoned

    def kubernetes(*hosts: str) -> object:
        assert not runs(NEW)(spec(running, "cp-1")), "the API is down"
        return running.fakes.kubernetes.of(*hosts)

    coordinator.kubernetes = kubernetes
    running.world.host_named("cp-1").fault = crashing("kube-apiserver", runs(NEW))
    state = await upgrade(running, options(NAMES))
    assert state.status == "paused", state.error
    assert all(fact in state.error for fact in ("cp-1", "kube-apiserver", LAST_LINE))
    assert all(command in state.hint for command in (f"resume {state.id}", "upgrade rollback", f"abort {state.id}"))
    assert runs(OLD)(spec(running, "cp-1"))
    assert cordoned(running) == ({"cp-1"} if was_cordoned else set())
    coordinator.kubernetes = running.fakes.kubernetes.of
    repair(running, "cp-1")
    assert (await resume(running, state)).status == "succeeded"
    assert len({each.smoke_test.id for each in running.world.host_named("cp-1").specs if each.smoke_test}) == 2


async def test_only_the_failed_worker_of_a_batch_is_reverted(running: Running) -> None:
    await cluster(running, (ENTRIES[0], *ENTRIES[3:]))
    names = ("cp-1", "w-1", "w-2")
    running.world.host_named("w-1").fault = crashing("kubelet", runs(NEW))
    state = await upgrade(running, options(names, max_unavailable="2"))
    assert state.status == "paused"
    assert [runs(NEW)(spec(running, name)) for name in names] == [True, False, True]
    await running.world.until(lambda: not cordoned(running))
    assert running.world.server.runner.abort(state.id).status == "aborted"
    assert (await upgrade(running, options(names, version=OLD, rollback=True))).status == "succeeded"
    assert all(runs(OLD)(spec(running, name)) for name in names)


async def test_host_is_not_reverted_to_an_older_etcd_minor(running: Running) -> None:
    await cluster(running, SMALL)
    add(running, "v1.36.9", "3.7.1")
    running.world.host_named("cp-1").fault = crashing("kube-apiserver", runs("v1.36.9"))
    state = await upgrade(running, options(NAMES, version="v1.36.9"))
    assert state.status == "paused"
    assert all(fact in state.error for fact in (LAST_LINE, "etcd 3.7.1", "etcd 3.6.13"))
    assert runs("v1.36.9")(spec(running, "cp-1"))


async def test_control_plane_is_not_reverted_to_a_minor_version_before_that_of_a_kubelet(running: Running) -> None:
    await cluster(running, SMALL)
    running.world.coordinator.publisher.update_host("w-1", version=NEW)
    running.world.host_named("cp-1").fault = crashing("kube-apiserver", runs(NEW))
    state = await upgrade(running, options(NAMES))
    assert state.status == "paused", state.error
    assert all(fact in state.error for fact in (LAST_LINE, "w-1", OLD))
    assert runs(NEW)(spec(running, "cp-1"))


async def test_time_does_not_count_while_a_host_waits_for_an_external_ca(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster(running, SMALL)
    monkeypatch.setattr(startup, "STALLED_S", 0.5)
    records, request = running.world.coordinator.records, SigningRequest("cp-1.admin.conf", "kubernetes", "")
    unsigned = Pending("kubeconfig admin.conf", reasons.RECONCILE_FAILED, "the external CA must sign the CSR")
    running.world.host_named("cp-1").fault = stuck(unsigned, runs(NEW))
    records.put_csr(CSRRecord("cp-1", request))
    state = await running.start("upgrade", options(NAMES))
    await running.world.until(lambda: runs(NEW)(spec(running, "cp-1")))
    await asyncio.sleep(3)
    assert runs(NEW)(spec(running, "cp-1"))
    records.put_csr(CSRRecord("cp-1", request, "signed"))
    assert (await running.end(state.id)).status == "paused"
    assert runs(OLD)(spec(running, "cp-1"))


async def test_operation_pauses_if_the_reverted_host_stays_broken(running: Running) -> None:
    await cluster(running, SMALL)
    host = running.world.host_named("w-1")
    host.fault = crashing("kubelet", lambda _: any(map(runs(NEW), host.specs)))
    state = await upgrade(running, options(NAMES))
    assert (state.status, state.error.count(LAST_LINE)) == ("paused", 2)


async def test_host_is_reverted_once_if_the_coordinator_is_killed_at_every_write(running: Running) -> None:
    await cluster(running, SMALL)
    world, killer = running.world, Killer()
    host = world.host_named("cp-1")
    host.fault = crashing("kube-apiserver", runs(NEW))
    await world.stop()
    world.patch = killer.patch(running.fakes, hosts=True)
    await world.start()
    state = await live_through(world, (await running.start("upgrade", options(NAMES))).id)
    assert state.status == "paused"
    assert LAST_LINE in state.error
    upgraded = [runs(NEW)(each) for each in host.specs]
    assert [each for each, _ in itertools.groupby(upgraded)] == [False, True, False]
    assert (cordoned(running), steps(running, "w-1")) == (set(), [OLD, f"{OLD} artifacts"])


CHANGES: dict[str, tuple[str, object]] = {
    "flag": ("configure", ConfigureArguments(components={"kube-apiserver": ComponentSettings(extra_args={"v": "9"})})),
    "field": ("configure", ConfigureArguments(fields={"proxy": {"httpProxy": "http://bad.example:3128"}})),
    "run-mode": ("convert", ConvertArguments(("kube-apiserver",), "docker")),
    "proxy-run-mode": ("convert", ConvertArguments(("kube-proxy",), "docker")),
    "kubelet": ("upgrade-component", ComponentUpgradeArguments(PATCH, gate=GateSettings(0.0), component="kubelet")),
}


@pytest.mark.parametrize("name", CHANGES)
async def test_other_changes_are_reverted_in_the_same_way(running: Running, name: str) -> None:
    await cluster(running, SMALL)
    add(running, PATCH)
    old, (kind, arguments) = spec(running, "cp-1"), CHANGES[name]

    def changed(new: NodeSpec) -> bool:
        return (new.cluster, new.artifacts) != (old.cluster, old.artifacts)

    running.world.host_named("cp-1").fault = crashing("kube-apiserver", changed)
    state = await running.end((await running.start(kind, arguments)).id)
    assert state.status == "paused", state.error
    assert LAST_LINE in state.error
    assert (changed(spec(running, "cp-1")), cordoned(running)) == (False, set())
    repair(running, "cp-1")
    assert (await resume(running, state)).status == "succeeded"
    assert changed(spec(running, "cp-1"))
