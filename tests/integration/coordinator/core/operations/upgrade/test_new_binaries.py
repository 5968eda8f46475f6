"""Upgrades that ask the new binaries, take the steps that etcd needs, and can be repaired while etcd is down."""

import dataclasses
import hashlib
import json
import shlex
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any
from unittest import mock

import grpc.aio
import pytest
import yaml
from kubefort.config import loader
from kubefort.errors import Refused, Unavailable
from kubefort.model import document
from kubefort.model.access import OperatorRole
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import NodeStatus
from kubefort.model.operations.operation import (
    ApplyArguments,
    ComponentUpgradeArguments,
    GateSettings,
    Plan,
    ResetArguments,
    UpgradePlanArguments,
    etcd_questions,
)
from kubefort.model.settings.cluster import Cluster, ComponentSettings, HostEntry, HostFile
from kubefort.model.settings.removed_flags import unknown
from kubefort.pki import identity
from kubefort.v1 import control_pb2
from kubefort_coordinator.core.api import bundle_admission
from kubefort_coordinator.core.api.permissions import role_for_operation
from kubefort_coordinator.core.checks import host_health, startup
from kubefort_coordinator.core.clients.etcd.client import EtcdClusterMember
from kubefort_coordinator.core.phases.control_plane import JoinEtcd
from kubefort_coordinator.core.state.records.documents import NodeUpgradeState, UpgradeRecord
from kubefort_coordinator.features.backups.records import SNAPSHOT_TABLE
from kubefort_coordinator.features.component_upgrade import multi_minor
from kubefort_coordinator.features.etcd_repair import member_lists
from kubefort_coordinator.features.etcd_repair.feature import EtcdRepair
from kubefort_coordinator.features.nodes import blockers
from msgspec.structs import replace

from tests.explore.bundles import bundle
from tests.support.coordinator.fakes import FakeEtcd, FakeKubernetes
from tests.support.coordinator.faults import crashing, reporting
from tests.support.coordinator.operators import add_operator
from tests.support.coordinator.running import Running, arguments
from tests.support.coordinator.upgrade import ENTRIES, NEW, OLD, PLANES, cluster, options, pod, upgrade

DATA = Path(__file__).parents[5] / "data/upgrade"
ONE, STEP = ENTRIES[:1], "v1.35.9"
BAD = {"etcd": ComponentSettings(extra_args={"log-level": "bad"})}
QUICK = GateSettings(0.0)


@pytest.fixture(autouse=True)
async def _quick_verdicts(running: Running, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[None]:
    monkeypatch.setattr(startup, "CRASH_LOOP_S", 0.0)
    monkeypatch.setattr("kubefort_coordinator.core.checks.health_gates.MEASURE_RETRIES_S", ())
    async with reporting(running.world):
        yield


def add(running: Running, version: str, etcd: str, rejects: dict[str, str] | None = None) -> None:
    """Add a bundle. `rejects` maps a binary to a shell pattern of the arguments with which it fails."""
    directory = bundle(running.world.directory / f"{version}-{etcd}", version, etcd=etcd)
    manifest = json.loads((directory / "manifest.json").read_text())
    manifest["artifacts"] = [
        each for each in manifest["artifacts"] if each["kind"] != "binary" or each["name"] not in (rejects or {})
    ]
    for name, pattern in (rejects or {}).items():
        script = f'#!/bin/sh\ncase "$*" in {pattern}) exit 1;; esac # {name}\n'.encode()
        (directory / name).write_bytes(script)
        line = {"sha256": hashlib.sha256(script).hexdigest(), "size": len(script)}
        manifest["artifacts"].append({"kind": "binary", "name": name, "file": name, **line})
    (directory / "manifest.json").write_text(json.dumps(manifest))
    running.world.coordinator.bundles.add(directory)


def spec(running: Running, name: str = "cp-1") -> NodeSpec:
    return running.world.coordinator.publisher.spec(name).running


def etcd_of(spec: NodeSpec) -> str:
    """Return the version of the bundle whose etcd runs."""
    return next(each.ref for each in spec.running.artifacts if each.name == "etcd" and each.ref).rpartition(":")[2]


def case(name: str) -> Cluster:
    return loader.parse((DATA / f"{name}.cluster.yaml").read_bytes(), name)[0].cluster()


async def planned(
    running: Running, kind: str, request: document.Document, *, dry_run: bool = False, role: OperatorRole | None = None
) -> Plan:
    message = control_pb2.StartPlanRequest(kind=kind, arguments=document.encode(request), dry_run=dry_run)
    async with running.world.control(add_operator(running.world, role, role) if role else None) as stub:
        answer = await stub.StartPlan(message)
    return document.decode(answer.plan, Plan, "plan")


async def finish(running: Running, plan: Plan) -> None:
    for each in plan.operations:
        state = await running.end(each.id)
        assert state.status == "succeeded", state.error


async def refusal(running: Running, request: Any, kind: str = "upgrade") -> str:
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await running.start(kind, request, dry_run=True)
    error = identity.as_error(raised.value)
    assert isinstance(error, Refused)
    return error.message


async def test_gate_that_only_the_binary_misses_is_named_and_omitted(running: Running) -> None:
    add(running, NEW, "3.6.13", {"kube-apiserver": "*ImageVolume=*"})
    flags = {"kube-apiserver": ComponentSettings(extra_args={"feature-gates": "ImageVolume=true,WatchList=true"})}
    gates = {"featureGates": {"ImageVolume": True}}
    await cluster(running, (ENTRIES[0], ENTRIES[3]), components=flags, kubelet=gates, kube_proxy=gates)
    state = await upgrade(running, options(("cp-1", "w-1")))
    (warning,) = (each for each in state.warnings if "ImageVolume" in each)
    assert state.status == "succeeded"
    assert all(name in warning for name in ("kube-apiserver", "kubelet", "kube-proxy"))
    assert spec(running).cluster.component("kube-apiserver").flag("feature-gates") == "WatchList=true"
    maps = {each["metadata"]["name"]: each for each in running.fakes.kubernetes.objects if each["kind"] == "ConfigMap"}
    assert "ImageVolume" not in str((maps["kube-proxy"], maps["kubelet-config"]))
    for each in (one.running.cluster for one in running.world.host_named("w-1").specs):
        assert (each.kubelet == gates) == (each.kubernetes_version == OLD)


@pytest.mark.parametrize(
    ("component", "flag", "value", "pattern", "named"),
    [
        ("etcd", "max-wals", "7", "*--max-wals=*", "--max-wals"),
        ("kubelet", "max-pods", "7", "*--max-pods=*", "--max-pods"),
        ("kube-scheduler", "feature-gates", "WatchList=false", "*WatchList=false*", "WatchList=false"),
    ],
)
async def test_what_a_new_binary_rejects_is_refused(
    running: Running, component: str, flag: str, value: str, pattern: str, named: str
) -> None:
    add(running, NEW, "3.6.14", {component: pattern})
    harmless = {"log-level": "info"} if component == "etcd" else {"v": "2"}
    await cluster(running, ONE, components={component: ComponentSettings(extra_args={flag: value, **harmless})})
    message = await refusal(running, options(("cp-1",)))
    assert (named in message, "--v" in message, "--log-level" in message) == (True, False, False)


async def test_value_that_a_binary_rejects_is_refused_before_init(running: Running) -> None:
    add(running, NEW, "3.6.14", {"etcd": "*--log-level=bad*"})
    request = arguments(ONE, kubernetes_version=NEW, components=BAD)
    assert "--log-level" in await refusal(running, request, "bootstrap")


async def test_configuration_file_that_a_binary_rejects_is_refused(running: Running) -> None:
    rejects = {"kube-scheduler": "*--write-config-to=*--config=*"}
    add(running, OLD, "3.6.13", rejects)
    add(running, NEW, "3.6.14", rejects)
    scheduler = {"kube-scheduler": ComponentSettings(extra_args={"config": "/etc/own/s.yaml"})}
    with mock.patch("kubefort_coordinator.core.operations.bootstrap.try_flags"):
        await cluster(running, ONE, components=scheduler, files=(HostFile("/etc/own/s.yaml", content="a: 1"),))
    assert "--config" in await refusal(running, options(("cp-1",)))

    async def apply(**fields: object) -> Plan:
        content = yaml.safe_dump({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **fields}).encode()
        return await planned(running, "apply", ApplyArguments("cluster.yaml", content, gate=QUICK))

    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await apply(files=[{"path": "/etc/own/s.yaml", "content": "a: 2"}])
    assert isinstance(identity.as_error(raised.value), Refused)
    await finish(running, await apply(components={"kube-apiserver": {"extraArgs": {"v": "2"}}}))


async def test_the_reported_gate_and_etcd_flag_need_no_binary(running: Running) -> None:
    add(running, OLD, "3.5.26")
    await cluster(running, ONE, components=case("removed-etcd-flag").components)
    assert "--enable-v2" in await refusal(running, options(("cp-1",)))
    assert len(unknown(case("removed-gate"), "v1.35.0")) == 2
    assert unknown(case("removed-gate"), "v1.34.3") == []


@pytest.mark.parametrize(("old", "needed", "new"), [("3.5.16", "3.5.37", "3.6.5"), ("3.6.8", "3.6.18", "3.7.0")])
async def test_upgrade_takes_the_etcd_step_from_the_bundle_that_its_refusal_asks_for(
    running: Running, old: str, needed: str, new: str
) -> None:
    add(running, OLD, old)
    add(running, NEW, new)
    await cluster(running, ONE)
    with pytest.raises(Refused) as refused:
        multi_minor.plan(options(("cp-1",)), running.world.coordinator)
    words = shlex.split(refused.value.hint.split("`")[1])
    assert (words[:3], words[4:6]) == (["kfctl", "bundle", "create"], ["--etcd", needed])
    assert not running.world.coordinator.bundles.has(words[3])
    request = UpgradePlanArguments(NEW, gate=QUICK)
    listed = await planned(running, "multi-minor-upgrade", replace(request, etcd_only=True), dry_run=True)
    assert [(each.bundle, each.missing) for each in listed.etcd_steps] == [(words[3], True), (NEW, False)]
    add(running, words[3], needed)
    api = running.fakes.kubernetes
    api.pods.append(pod("cache", "cp-1", volumes=[{"emptyDir": {}}]))
    with mock.patch.object(blockers, "is_only_node", return_value=False):
        shown = await planned(running, "multi-minor-upgrade", request, dry_run=True, role="operator")
    assert [len(each.losses) for each in shown.operations] == [0, 1], "the queued upgrade is confirmed now"
    api.pods.clear()
    questions = etcd_questions(shown.etcd_steps)
    file = f"{{apiVersion: kubefort.dev/v1, kind: Cluster, kubernetesVersion: {NEW}}}".encode()
    for kind, unconfirmed in (
        ("multi-minor-upgrade", request),
        ("multi-minor-upgrade", replace(request, confirmed=questions[:1])),
        ("multi-minor-upgrade", replace(request, etcd_only=True, yes=True)),
        ("apply", ApplyArguments("cluster.yaml", file, confirmed=questions[1:])),
    ):
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await planned(running, kind, unconfirmed)
        assert isinstance(identity.as_error(raised.value), Refused)
    assert len(running.world.coordinator.records.operations()) == 1
    plan = await planned(running, "multi-minor-upgrade", replace(request, confirmed=questions))
    assert [each.kind for each in plan.operations] == ["upgrade-component", "upgrade"]
    assert [(needed in line, "cannot" in line) for line in plan.differences] == [(True, False), (True, True)]
    await finish(running, plan)
    ran = (etcd_of(each) for each in running.world.host_named("cp-1").specs if each.stage == "node")
    assert [*dict.fromkeys(ran)] == [OLD, words[3], NEW]
    assert len(SNAPSHOT_TABLE.all(running.world.coordinator.records)) == 2


async def test_etcd_steps_are_checked_together_and_skip_an_external_etcd(running: Running) -> None:
    for version, etcd in ((OLD, "3.4.23"), ("v1.35.8", "3.5.26"), (STEP, "3.6.11"), (NEW, "3.7.0")):
        add(running, version, etcd)
    await cluster(running, ONE)
    coordinator, wanted = running.world.coordinator, options(("cp-1",))
    steps: Any = multi_minor.plan(wanted, coordinator).operations
    assert [each.version for _, each in steps] == ["v1.35.8", STEP, NEW]
    settings = coordinator.records.require_cluster().cluster
    flags = {"etcd": ComponentSettings(extra_args={"experimental-compaction-batch-limit": "1"})}
    with pytest.raises(Refused, match=r"3\.7\.0"):
        multi_minor.plan(wanted, coordinator, replace(settings, components=flags))
    coordinator.publisher.update_cluster(cluster=replace(settings, external_etcd=("https://192.0.2.99:2379",)))
    external = multi_minor.plan(wanted, coordinator)
    assert ([kind for kind, _ in external.operations], external.differences) == (["upgrade"], ())


@pytest.mark.parametrize("damaged", [STEP, NEW])
async def test_damaged_bundle_is_refused_before_the_first_step_until_it_is_added_again(
    running: Running, damaged: str
) -> None:
    releases = {OLD: "3.6.8", STEP: "3.6.11", NEW: "3.7.0"}
    for version, etcd in releases.items():
        add(running, version, etcd)
    await cluster(running, ONE)
    coordinator = running.world.coordinator
    file = coordinator.bundles.path(damaged, coordinator.bundles.get(damaged).artifacts[-1])
    file.write_bytes(file.read_bytes().swapcase())
    with pytest.raises(Refused, match=damaged):
        multi_minor.plan(options(("cp-1",)), coordinator)
    add(running, damaged, releases[damaged])
    assert len(multi_minor.plan(options(("cp-1",)), coordinator).operations) == 2


async def test_queued_upgrade_keeps_its_etcd_and_continues_after_a_restart(running: Running) -> None:
    for version, etcd in ((OLD, "3.5.16"), (STEP, "3.5.26"), (NEW, "3.6.13")):
        add(running, version, etcd)
    await cluster(running, ONE)
    world, request = running.world, UpgradePlanArguments(NEW, gate=QUICK, yes=True)
    world.host_named("cp-1").reports = False
    plan = await planned(running, "multi-minor-upgrade", request)
    stored = world.coordinator.bundles.get(NEW)
    bundle_admission.require_no_replacement(world.coordinator, replace(stored, etcd_version="3.6.16"))
    with pytest.raises(Refused, match=plan.operations[1].id):
        bundle_admission.require_no_replacement(world.coordinator, replace(stored, etcd_version="3.7.0"))
    await world.stop()
    world.host_named("cp-1").reports = True
    await world.start()
    again = await planned(running, "multi-minor-upgrade", replace(request, yes=False))
    assert again.operations[-1].id == plan.operations[-1].id
    await finish(running, plan)
    assert etcd_of(spec(running)) == NEW


@pytest.mark.parametrize("component", [False, True])
async def test_resume_takes_no_etcd_step_from_a_replaced_bundle(running: Running, component: bool) -> None:
    add(running, OLD, "3.5.26")
    add(running, NEW, "3.5.27")
    await cluster(running, ONE)
    runner, records = running.world.server.runner, running.world.coordinator.records
    kind = "upgrade-component" if component else "upgrade"
    wanted = ComponentUpgradeArguments(NEW, gate=QUICK, component="etcd") if component else options(("cp-1",))
    id = runner.abort(runner.begin(kind, wanted).id).id
    assert role_for_operation(kind, records.require_operation(id).arguments, records) == "operator"
    add(running, NEW, "3.5.28")
    runner.abort(runner.resume(id).id)
    add(running, NEW, "3.6.13")
    with pytest.raises(Refused, match=r"3\.6\.13"):
        runner.resume(id)
    again = await running.end(runner.begin(kind, wanted).id)
    assert (again.id != id, again.status, etcd_of(spec(running))) == (True, "succeeded", NEW)


async def test_queued_upgrade_takes_no_etcd_step_from_a_replaced_bundle(running: Running) -> None:
    for version, etcd in ((OLD, "3.5.16"), (STEP, "3.5.26"), (NEW, "3.6.13")):
        add(running, version, etcd)
    await cluster(running, ONE)
    running.world.host_named("cp-1").reports = False
    request = UpgradePlanArguments(NEW, gate=QUICK, yes=True)
    first, last = (each.id for each in (await planned(running, "multi-minor-upgrade", request)).operations)
    assert running.world.coordinator.records.require_operation(last).arguments["plannedEtcd"] == "3.6"
    running.world.server.runner.abort(last)
    add(running, NEW, "3.7.0")
    await running.world.stop()
    running.world.host_named("cp-1").reports = True
    await running.world.start()
    assert (await running.end(first)).status == "succeeded"
    running.world.server.runner.resume(last)
    state = await running.end(last)
    assert (state.status, f"`kfctl upgrade apply {NEW}`" in state.hint) == ("failed", True)
    assert etcd_of(spec(running)) == STEP


@pytest.mark.parametrize("older", ["3.6.8", "3.5.26"])
async def test_bundle_with_an_older_etcd_does_not_downgrade_it(running: Running, older: str) -> None:
    add(running, NEW, older)
    await cluster(running, ONE)
    plan = await planned(running, "multi-minor-upgrade", options(("cp-1",)))
    await finish(running, plan)
    host, id = await running.join("cp-2", "control-plane")
    assert (await running.end(id)).status == "succeeded"
    specs = (*running.world.host_named("cp-1").specs, *host.specs)
    assert {etcd_of(each) for each in specs if each.stage == "node"} == {OLD}
    assert (plan.etcd_steps, spec(running).cluster.kubernetes_version) == ((), NEW)


async def with_exiting_etcd(
    running: Running, monkeypatch: pytest.MonkeyPatch, hosts: tuple[HostEntry, ...], data: str = ""
) -> None:
    """Start a cluster on whose last host the new etcd exits with the flags BAD, and reports `data` as its version."""
    add(running, OLD, "3.5.26")
    await cluster(running, hosts, components=BAD)
    name, etcd = hosts[-1].name, running.fakes.etcd
    url = f"https://{running.world.coordinator.records.require_host(name).address}:2379"

    def exits(spec: NodeSpec) -> bool:
        return etcd_of(spec) == NEW and spec.cluster.component("etcd").flag("log-level") == "bad"

    crash = crashing("etcd", exits)

    def fault(spec: NodeSpec, status: NodeStatus) -> NodeStatus:
        found = crash(spec, status).conditions
        return replace(status, conditions=tuple(replace(each, data_version=data) for each in found))

    def failing(usual: Callable[..., Any], affected: Callable[..., bool]) -> Callable[..., Any]:
        async def call(*arguments: Any, **named: Any) -> Any:
            if affected(*arguments) and exits(spec(running, name)):
                raise Unavailable("connection refused")
            return await usual(*arguments, **named)

        return call

    async def ready(self: FakeKubernetes) -> tuple[bool, str]:
        return not (self.hosts == (name,) and exits(spec(running, name))), "no etcd"

    running.world.host_named(name).fault = fault
    monkeypatch.setattr(etcd, "members", failing(etcd.members, lambda: len(hosts) == 1))
    monkeypatch.setattr(etcd, "status", failing(etcd.status, lambda endpoint: endpoint == url))
    monkeypatch.setattr(FakeKubernetes, "ready", ready)
    for method in ("get", "list", "apply", "patch_node"):
        monkeypatch.setattr(
            FakeKubernetes, method, failing(getattr(FakeKubernetes, method), lambda *_: len(hosts) == 1)
        )


@pytest.mark.parametrize(("count", "repair"), [(1, "rollback"), (1, "apply"), (3, "apply")])
async def test_new_etcd_that_exits_is_repaired_without_it(
    running: Running, monkeypatch: pytest.MonkeyPatch, count: int, repair: str
) -> None:
    await with_exiting_etcd(running, monkeypatch, ENTRIES[:count])
    names = PLANES[:count]
    assert (await upgrade(running, options(names))).status == "paused"
    assert {etcd_of(spec(running, name)) for name in names} == {NEW}
    if repair == "rollback":
        assert (await upgrade(running, options(names, version=OLD, rollback=True))).status == "succeeded"
    else:
        file = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "kubernetesVersion": NEW}
        content = yaml.safe_dump({**file, "components": {"etcd": {"extraArgs": {"log-level": "info"}}}}).encode()
        await finish(running, await planned(running, "apply", ApplyArguments("f", content, gate=QUICK, yes=True)))
    assert {etcd_of(spec(running, name)) for name in names} == {OLD if repair == "rollback" else NEW}


async def test_host_whose_data_is_unchanged_is_reverted(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    await with_exiting_etcd(running, monkeypatch, ONE, data="3.5.0")
    assert (await upgrade(running, options(("cp-1",)))).status == "paused"
    assert etcd_of(spec(running)) == OLD


async def test_converted_data_is_not_rolled_back(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    await with_exiting_etcd(running, monkeypatch, ONE, data="3.6.0")
    assert (await upgrade(running, options(("cp-1",)))).status == "paused"
    assert etcd_of(spec(running)) == NEW
    assert "3.5.26" in await refusal(running, options(("cp-1",), version=OLD, rollback=True))


async def test_last_of_three_members_is_not_rolled_back_if_its_data_is_unreadable(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may have been replaced, and then the other two have converted their data."""
    await with_exiting_etcd(running, monkeypatch, ENTRIES[:3])
    assert (await upgrade(running, options(PLANES))).status == "paused"
    assert "3.5.26" in await refusal(running, options(PLANES, version=OLD, rollback=True))


async def test_upgrade_of_only_etcd_can_return_too(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    await with_exiting_etcd(running, monkeypatch, ONE)
    for version, status in ((NEW, "paused"), (OLD, "succeeded")):
        started = await running.start(
            "upgrade-component", ComponentUpgradeArguments(version, gate=QUICK, component="etcd")
        )
        assert (await running.end(started.id)).status == status
    assert etcd_of(spec(running)) == OLD


async def two_of_three_upgraded(running: Running) -> None:
    add(running, OLD, "3.5.26")
    await cluster(running, ENTRIES[:3])
    publisher = running.world.coordinator.publisher
    publisher.update_cluster(upgrade=UpgradeRecord(OLD, NEW, PLANES))
    for name in PLANES:
        state = NodeUpgradeState(NEW) if name == "cp-3" else NodeUpgradeState(NEW, "node", done=True)
        publisher.update_host(name, version=OLD, node_upgrade=state)
    await running.world.delivered()


async def test_replacement_joins_at_the_version_of_the_survivors(running: Running) -> None:
    await two_of_three_upgraded(running)
    await running.world.host_named("cp-3").stop()
    assert (
        await running.end((await running.start("reset", ResetArguments("cp-3", force=True))).id)
    ).status == "succeeded"
    host, id = await running.join("cp-4", "control-plane")
    assert (await running.end(id)).status == "succeeded"
    assert {(each.cluster.kubernetes_version, etcd_of(each)) for each in host.specs} == {(NEW, NEW)}
    assert (await upgrade(running, options(("cp-1", "cp-2", "cp-4")))).status == "succeeded"
    assert not any(each.version or each.node_upgrade for each in running.world.coordinator.records.hosts())


async def test_rebuilt_member_gets_the_etcd_of_the_others(running: Running) -> None:
    await two_of_three_upgraded(running)
    coordinator = running.world.coordinator
    coordinator.publisher.update_host("cp-3", etcd=None)
    await running.fakes.etcd.remove(3)
    await JoinEtcd("cp-3").run(coordinator)
    assert (spec(running, "cp-3").cluster.kubernetes_version, etcd_of(spec(running, "cp-3"))) == (OLD, NEW)
    assert "3.5.26" in await refusal(running, options(PLANES, version=OLD, rollback=True))


@pytest.mark.parametrize("listed", [{"name": "", "client_urls": ()}, {"client_urls": ("https://192.0.2.99:2379",)}])
async def test_member_is_asked_at_its_host_and_a_differing_list_is_a_finding(
    running: Running, monkeypatch: pytest.MonkeyPatch, listed: dict[str, Any]
) -> None:
    await cluster(running, ENTRIES[:3])
    coordinator, etcd, own_view = running.world.coordinator, running.fakes.etcd, FakeEtcd()
    assert await member_lists.check(coordinator) == []
    own_view.members_ = dict(etcd.members_)
    etcd.members_[3] = dataclasses.replace(etcd.members_[3], **listed)
    etcd.sick.add("https://192.0.2.99:2379")
    monkeypatch.setattr(coordinator, "etcd", lambda *hosts: own_view if [h.name for h in hosts] == ["cp-3"] else etcd)
    assert await host_health.etcd_blocker(coordinator, "cp-3") is None
    assert (await upgrade(running, options(PLANES))).status == "succeeded"
    (problem,) = await EtcdRepair().findings(coordinator, PLANES)
    assert (problem.reason, problem.hosts) == ("EtcdMemberListDiffers", ("cp-3",))
    assert [each.arguments for each in problem.fixes] == [("kfctl", "restart", "etcd", "--host", "cp-3")]


async def test_lists_are_compared_with_each_other_and_with_the_hosts(running: Running) -> None:
    await cluster(running, ENTRIES[:3])
    hosts, members = running.world.coordinator.hosts.control_planes(), await running.fakes.etcd.members()
    unknown = EtcdClusterMember(0xAB, "old", ("https://192.0.2.99:2380",), (), False)

    def fixes(*lists: tuple[EtcdClusterMember, ...]) -> list[list[tuple[tuple[str, ...], bool]]]:
        found = member_lists.differences(hosts, dict(zip(PLANES, lists, strict=True)))
        return [[(fix.arguments[-3:], fix.destructive) for fix in each.fixes] for each in found]

    restart, rebuild = (("etcd", "--host", "cp-2"), False), (("rebuild", "cp-2", "--force"), True)
    assert fixes(members, (*members, unknown), members) == [[restart, rebuild]]
    assert fixes(*[(*members, unknown)] * 3) == [[(("member", "remove", "ab"), True)]]
    assert fixes(*[members[:2]] * 3) == [[(("etcd", "rebuild", "cp-3"), True)]]
