"""Upgrades that ask the new binaries, take the steps that etcd needs, and can be repaired while etcd is down."""

import hashlib
import json
import shlex
from unittest import mock

import pytest
from kubefort.config import loader
from kubefort.errors import Refused
from kubefort.model import document
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.operations.etcd_operation import RebuildEtcdArguments
from kubefort.model.operations.operation import (
    ApplyArguments,
    ComponentUpgradeArguments,
    Plan,
    ResetArguments,
    UpgradePlanArguments,
    etcd_questions,
)
from kubefort.model.settings.cluster import Cluster, ComponentSettings, HostFile
from kubefort.model.settings.removed_flags import unknown
from kubefort_coordinator.core.api import bundle_admission
from kubefort_coordinator.core.api.permissions import role_for_operation
from kubefort_coordinator.core.clients.etcd.client import EtcdClusterMember
from kubefort_coordinator.core.state.records.documents import NodeUpgradeState, UpgradeRecord
from kubefort_coordinator.lifecycle.backups.records import SNAPSHOT_TABLE
from kubefort_coordinator.lifecycle.component_upgrade import multi_minor
from kubefort_coordinator.lifecycle.etcd_repair import member_lists
from kubefort_coordinator.lifecycle.etcd_repair.feature import EtcdRepair
from kubefort_coordinator.lifecycle.hosts import host_health
from kubefort_coordinator.lifecycle.nodes import blockers
from msgspec.structs import replace

from tests.explore.objects import pod
from tests.explore.rollouts import (
    QUICK_GATE,
    roll_back,
    upgrade,
    upgrade_arguments,
)
from tests.explore.templates import NEW, OLD, bootstrap_arguments, entries
from tests.support.paths import REPOSITORY

DATA = REPOSITORY / "tests/data/upgrade"
BAD = {"etcd": ComponentSettings(extra_args={"log-level": "bad"})}
PLANES = ("cp1", "cp2", "cp3")
STEP = "v1.35.9"
ACROSS_MINORS = {OLD: "3.5.26", NEW: "3.6.13"}
WITH_STEP = {OLD: "3.5.16", STEP: "3.5.26", NEW: "3.6.13"}


def with_bundles(simulate, releases):
    """Return a cluster of one host whose bundles claim these versions of etcd. It suits only plans."""
    cluster = simulate(1, 0)
    for version, etcd in releases.items():
        cluster.add_bundle(version, etcd)
    return cluster


def add_rejecting(cluster, version, component, pattern):
    """Add a bundle in which a binary fails with the arguments that match a shell pattern."""
    directory = cluster.add_bundle(version)
    script = f'#!/bin/sh\ncase "$*" in {pattern}) exit 1;; esac # {component} {version}\n'.encode()
    (directory / component).write_bytes(script)
    digest = hashlib.sha256(script).hexdigest()
    manifest = json.loads((directory / "manifest.json").read_text())
    others = [each for each in manifest["artifacts"] if (each["kind"], each["name"]) != ("binary", component)]
    binary = {"kind": "binary", "name": component, "file": component, "size": len(script), "sha256": digest}
    (directory / "manifest.json").write_text(json.dumps(manifest | {"artifacts": [*others, binary]}))
    cluster.coordinator.bundles.add(directory)
    cluster.simulation.releases[digest] = version
    cluster.use_real("kubefort.config.flag_probe.judge")


def spec(cluster, name="cp1"):
    return cluster.coordinator.publisher.spec(name).running


def etcd_of(spec: NodeSpec) -> str:
    """Return the version of the bundle whose etcd runs."""
    return next(each.ref for each in spec.running.artifacts if each.name == "etcd" and each.ref).rpartition(":")[2]


def case(name: str) -> Cluster:
    return loader.parse((DATA / f"{name}.cluster.yaml").read_bytes(), name)[0].cluster()


def planned(cluster, kind, request, *, dry_run=False, role=None):
    caller = cluster.add_operator(role, role) if role else None
    return document.decode(
        cluster.call("StartPlan", caller, kind=kind, arguments=request, dry_run=dry_run).plan, Plan, "plan"
    )


def finish(cluster, plan):
    for each in plan.operations:
        state = cluster.finish(each.id)
        assert state.status == "succeeded", state.error


def refusal(cluster, request, kind="upgrade"):
    with pytest.raises(Refused) as raised:
        cluster.start(kind, request, dry_run=True)
    return raised.value.message


def test_gate_that_only_the_binary_misses_is_named_and_omitted(simulate):
    flags = {"kube-apiserver": ComponentSettings(extra_args={"feature-gates": "ImageVolume=true,WatchList=true"})}
    gates = {"featureGates": {"ImageVolume": True}}
    cluster = simulate(1, 1, components=flags, kubelet=gates, kube_proxy=gates)
    add_rejecting(cluster, NEW, "kube-apiserver", "*ImageVolume=*")
    state = upgrade(cluster)
    (warning,) = (each for each in state.warnings if "ImageVolume" in each)
    assert state.status == "succeeded"
    assert all(name in warning for name in ("kube-apiserver", "kubelet", "kube-proxy"))
    assert spec(cluster).cluster.component("kube-apiserver").flag("feature-gates") == "WatchList=true"
    for name in ("kube-proxy", "kubelet-config"):
        assert "ImageVolume" not in str(cluster.api.get("configmaps", name, "kube-system")["data"])
    for each in (one.running.cluster for one in cluster.host("w1").specs):
        assert (each.kubelet == gates) == (each.kubernetes_version == OLD)


def store_settings(cluster, **changes):
    """Change the settings without an operation, and so without its checks."""
    settings = cluster.coordinator.records.require_cluster().cluster
    cluster.coordinator.publisher.update_cluster(cluster=replace(settings, **changes))
    cluster.wait(10)


@pytest.mark.parametrize(
    ("component", "flag", "value", "pattern", "named"),
    [
        ("etcd", "max-wals", "7", "*--max-wals=*", "--max-wals"),
        ("kubelet", "max-pods", "7", "*--max-pods=*", "--max-pods"),
        ("kube-scheduler", "feature-gates", "WatchList=false", "*WatchList=false*", "WatchList=false"),
    ],
)
def test_what_a_new_binary_rejects_is_refused(cluster, component, flag, value, pattern, named):
    add_rejecting(cluster, NEW, component, pattern)
    harmless = {"log-level": "info"} if component == "etcd" else {"v": "2"}
    store_settings(cluster, components={component: ComponentSettings(extra_args={flag: value, **harmless})})
    message = refusal(cluster, upgrade_arguments())
    assert (named in message, "--v" in message, "--log-level" in message) == (True, False, False)


def test_value_that_a_binary_rejects_is_refused_before_init(simulate):
    cluster = simulate(0, 0)
    add_rejecting(cluster, NEW, "etcd", "*--log-level=bad*")
    request = bootstrap_arguments(entries(1, 0), kubernetes_version=NEW, components=BAD)
    assert "--log-level" in refusal(cluster, request, "bootstrap")


def test_configuration_file_that_a_binary_rejects_is_refused(simulate):
    def apply(**fields):
        content = json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **fields}).encode()
        return planned(cluster, "apply", ApplyArguments("cluster.yaml", content, gate=QUICK_GATE))

    cluster = simulate(1, 0)
    for version in (OLD, NEW):
        add_rejecting(cluster, version, "kube-scheduler", "*--write-config-to=*--config=*")
    scheduler = {"kube-scheduler": ComponentSettings(extra_args={"config": "/etc/own/s.yaml"})}
    store_settings(cluster, components=scheduler, files=(HostFile("/etc/own/s.yaml", content="a: 1"),))
    assert "--config" in refusal(cluster, upgrade_arguments())
    with pytest.raises(Refused):
        apply(files=[{"path": "/etc/own/s.yaml", "content": "a: 2"}])
    finish(cluster, apply(components={"kube-apiserver": {"extraArgs": {"v": "2"}}}))


def test_the_reported_gate_and_etcd_flag_need_no_binary(simulate):
    cluster = simulate(1, 0, releases=ACROSS_MINORS, components=case("removed-etcd-flag").components)
    assert "--enable-v2" in refusal(cluster, upgrade_arguments())
    assert len(unknown(case("removed-gate"), "v1.35.0")) == 2
    assert unknown(case("removed-gate"), "v1.34.3") == []


@pytest.mark.parametrize(("old", "needed", "new"), [("3.5.16", "3.5.37", "3.6.5"), ("3.6.8", "3.6.18", "3.7.0")])
def test_upgrade_takes_the_etcd_step_from_the_bundle_that_its_refusal_asks_for(simulate, old, needed, new):
    cluster = simulate(1, 0, releases={OLD: old, NEW: new})
    with pytest.raises(Refused) as refused:
        multi_minor.plan(upgrade_arguments(), cluster.coordinator)
    words = shlex.split(refused.value.hint.split("`")[1])
    assert (words[:3], words[4:6]) == (["kfctl", "bundle", "create"], ["--etcd", needed])
    assert not cluster.coordinator.bundles.has(words[3])
    request = UpgradePlanArguments(NEW, gate=QUICK_GATE)
    listed = planned(cluster, "multi-minor-upgrade", replace(request, etcd_only=True), dry_run=True)
    assert [(each.bundle, each.missing) for each in listed.etcd_steps] == [(words[3], True), (NEW, False)]

    cluster.add_bundle(words[3], needed)
    cluster.api.add(pod("cache", "cp1", volumes=[{"emptyDir": {}}]))
    with mock.patch.object(blockers, "is_only_node", return_value=False):
        shown = planned(cluster, "multi-minor-upgrade", request, dry_run=True, role="operator")
    losses = [[loss.kind for loss in each.losses] for each in shown.operations]
    assert losses == [[], ["emptydir", "downtime"]], "the queued upgrade is confirmed now"
    cluster.api.remove("pods", "cache", "default")
    questions = etcd_questions(shown.etcd_steps)
    file = f"{{apiVersion: kubefort.dev/v1, kind: Cluster, kubernetesVersion: {NEW}}}".encode()
    for kind, unconfirmed in (
        ("multi-minor-upgrade", request),
        ("multi-minor-upgrade", replace(request, confirmed=questions[:1])),
        ("multi-minor-upgrade", replace(request, etcd_only=True, yes=True)),
        ("apply", ApplyArguments("cluster.yaml", file, confirmed=questions[1:])),
    ):
        with pytest.raises(Refused):
            planned(cluster, kind, unconfirmed)
    assert len(cluster.operations) == 1

    plan = planned(cluster, "multi-minor-upgrade", replace(request, confirmed=questions))
    assert [each.kind for each in plan.operations] == ["upgrade-component", "upgrade"]
    assert [(needed in line, "cannot" in line) for line in plan.differences] == [(True, False), (True, True)]
    finish(cluster, plan)
    assert [*dict.fromkeys(map(etcd_of, cluster.host("cp1").specs))] == [OLD, words[3], NEW]
    assert len(SNAPSHOT_TABLE.all(cluster.coordinator.records)) == 2


def test_etcd_steps_are_checked_together_and_skip_an_external_etcd(simulate):
    cluster = with_bundles(simulate, {OLD: "3.4.23", "v1.35.8": "3.5.26", STEP: "3.6.11", NEW: "3.7.0"})
    coordinator, wanted = cluster.coordinator, upgrade_arguments()
    planned_steps = multi_minor.plan(wanted, coordinator).operations
    assert [each.version for _, each in planned_steps] == ["v1.35.8", STEP, NEW]
    settings = coordinator.records.require_cluster().cluster
    flags = {"etcd": ComponentSettings(extra_args={"experimental-compaction-batch-limit": "1"})}
    with pytest.raises(Refused, match=r"3\.7\.0"):
        multi_minor.plan(wanted, coordinator, replace(settings, components=flags))
    coordinator.publisher.update_cluster(cluster=replace(settings, external_etcd=("https://192.0.2.99:2379",)))
    external = multi_minor.plan(wanted, coordinator)
    assert ([kind for kind, _ in external.operations], external.differences) == (["upgrade"], ())


@pytest.mark.parametrize("damaged", [STEP, NEW])
def test_damaged_bundle_is_refused_before_the_first_step_until_it_is_added_again(simulate, damaged):
    releases = {OLD: "3.6.8", STEP: "3.6.11", NEW: "3.7.0"}
    cluster = with_bundles(simulate, releases)
    coordinator = cluster.coordinator
    file = coordinator.bundles.path(damaged, coordinator.bundles.get(damaged).artifacts[-1])
    file.write_bytes(file.read_bytes().swapcase())
    with pytest.raises(Refused, match=damaged):
        multi_minor.plan(upgrade_arguments(), coordinator)
    cluster.add_bundle(damaged, releases[damaged])
    assert len(multi_minor.plan(upgrade_arguments(), coordinator).operations) == 2


def test_queued_upgrade_keeps_its_etcd_and_continues_after_a_restart(simulate):
    cluster, request = simulate(1, 0, releases=WITH_STEP), UpgradePlanArguments(NEW, gate=QUICK_GATE, yes=True)
    plan = planned(cluster, "multi-minor-upgrade", request)
    stored = cluster.coordinator.bundles.get(NEW)
    bundle_admission.require_no_replacement(cluster.coordinator, replace(stored, etcd_version="3.6.16"))
    with pytest.raises(Refused, match=plan.operations[1].id):
        bundle_admission.require_no_replacement(cluster.coordinator, replace(stored, etcd_version="3.7.0"))
    cluster.crash_coordinator()
    again = planned(cluster, "multi-minor-upgrade", replace(request, yes=False))
    assert again.operations[-1].id == plan.operations[-1].id
    finish(cluster, plan)
    assert etcd_of(spec(cluster)) == NEW


@pytest.mark.parametrize("component", [False, True])
def test_resume_takes_no_etcd_step_from_a_replaced_bundle(simulate, component):
    cluster = simulate(1, 0, releases=ACROSS_MINORS)
    cluster.add_bundle(NEW, "3.5.27")
    runner, records = cluster.runner, cluster.coordinator.records
    kind = "upgrade-component" if component else "upgrade"
    wanted = ComponentUpgradeArguments(NEW, gate=QUICK_GATE, component="etcd") if component else upgrade_arguments()
    id = cluster.do(lambda: runner.abort(runner.begin(kind, wanted).id)).id
    assert role_for_operation(kind, records.require_operation(id).arguments, records) == "operator"
    cluster.add_bundle(NEW, "3.5.28")
    cluster.do(lambda: runner.abort(runner.resume(id).id))
    cluster.add_bundle(NEW, "3.6.13")
    with pytest.raises(Refused, match=r"3\.6\.13"):
        cluster.resume(id)
    again = cluster.run(kind, wanted)
    assert (again.id != id, again.status, etcd_of(spec(cluster))) == (True, "succeeded", NEW)


def test_queued_upgrade_takes_no_etcd_step_from_a_replaced_bundle(simulate):
    cluster, request = simulate(1, 0, releases=WITH_STEP), UpgradePlanArguments(NEW, gate=QUICK_GATE, yes=True)
    first, last = (each.id for each in planned(cluster, "multi-minor-upgrade", request).operations)
    assert cluster.coordinator.records.require_operation(last).arguments["plannedEtcd"] == "3.6"
    cluster.abort(last)
    cluster.add_bundle(NEW, "3.7.0")
    cluster.crash_coordinator()
    assert cluster.finish(first).status == "succeeded"
    state = cluster.resume(last)
    assert (state.status, f"`kfctl upgrade apply {NEW}`" in state.hint) == ("failed", True)
    assert etcd_of(spec(cluster)) == STEP


@pytest.mark.parametrize("older", ["3.6.8", "3.5.26"])
def test_bundle_with_an_older_etcd_does_not_downgrade_it(simulate, older):
    cluster = simulate(1, 0)
    cluster.add_bundle(NEW, older)
    plan = planned(cluster, "multi-minor-upgrade", upgrade_arguments())
    finish(cluster, plan)
    cluster.join("cp2", "control-plane")
    assert cluster.finish("join").status == "succeeded"
    assert {etcd_of(each) for host in cluster.hosts for each in host.specs if each.stage == "node"} == {OLD}
    assert (plan.etcd_steps, spec(cluster).cluster.kubernetes_version) == ((), NEW)


def with_exiting_etcd(simulate, count=1, data=""):
    """Return a cluster in which the new etcd exits with the flags BAD on cp1, which goes last, and reports `data`."""

    def break_new_etcd(spec):
        host.bad_flags["etcd"] = BAD["etcd"].extra_args if etcd_of(spec) == NEW else {}

    def report_data(_, status):
        return replace(
            status,
            conditions=tuple(each if each.ok else replace(each, data_version=data) for each in status.conditions),
        )

    cluster = simulate(count, 0, releases=ACROSS_MINORS, components=BAD)
    host = cluster.host("cp1")
    host.on_apply, host.edit_status = break_new_etcd, report_data
    return cluster


@pytest.mark.parametrize(("count", "repair"), [(1, "rollback"), (1, "apply"), (3, "apply")])
def test_new_etcd_that_exits_is_repaired_without_it(simulate, count, repair):
    cluster = with_exiting_etcd(simulate, count)
    assert upgrade(cluster).status == "paused"
    assert {etcd_of(host.spec) for host in cluster.hosts} == {NEW}
    if repair == "rollback":
        assert roll_back(cluster).status == "succeeded"
    else:
        file = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "kubernetesVersion": NEW}
        content = json.dumps({**file, "components": {"etcd": {"extraArgs": {"log-level": "info"}}}}).encode()
        finish(cluster, planned(cluster, "apply", ApplyArguments("f", content, gate=QUICK_GATE, yes=True)))
    assert {host.running["etcd"].release for host in cluster.hosts} == {OLD if repair == "rollback" else NEW}


def test_host_whose_data_is_unchanged_is_reverted(simulate):
    cluster = with_exiting_etcd(simulate, data="3.5.0")
    assert (upgrade(cluster).status, etcd_of(spec(cluster))) == ("paused", OLD)


def test_converted_data_is_not_rolled_back(simulate):
    cluster = with_exiting_etcd(simulate, data="3.6.0")
    assert (upgrade(cluster).status, etcd_of(spec(cluster))) == ("paused", NEW)
    assert "3.5.26" in refusal(cluster, upgrade_arguments(version=OLD, rollback=True))


def test_last_of_three_members_is_not_rolled_back_if_its_data_is_unreadable(simulate):
    """It may have been replaced, and then the other two have converted their data."""
    cluster = with_exiting_etcd(simulate, 3)
    assert upgrade(cluster).status == "paused"
    assert "3.5.26" in refusal(cluster, upgrade_arguments(version=OLD, rollback=True))


def test_upgrade_of_only_etcd_can_return_too(simulate):
    cluster = with_exiting_etcd(simulate)
    for version, status in ((NEW, "paused"), (OLD, "succeeded")):
        arguments = ComponentUpgradeArguments(version, gate=QUICK_GATE, component="etcd")
        assert cluster.run("upgrade-component", arguments).status == status
    assert etcd_of(spec(cluster)) == OLD


def two_of_three_upgraded(simulate):
    cluster = simulate(3, 0, releases=ACROSS_MINORS, components=BAD)
    publisher = cluster.coordinator.publisher
    publisher.update_cluster(upgrade=UpgradeRecord(OLD, NEW, PLANES))
    for name in PLANES:
        state = NodeUpgradeState(NEW) if name == "cp3" else NodeUpgradeState(NEW, "node", done=True)
        publisher.update_host(name, version=OLD, node_upgrade=state)
        cluster.wait(10)
    return cluster


def test_replacement_joins_at_the_version_of_the_survivors(simulate):
    cluster = two_of_three_upgraded(simulate)
    cluster.power_off("cp3", cleanly=True)
    assert cluster.run("reset", ResetArguments("cp3", force=True)).status == "succeeded"
    host = cluster.join("cp4", "control-plane")
    assert cluster.finish("join").status == "succeeded"
    assert {(each.cluster.kubernetes_version, etcd_of(each)) for each in host.specs} == {(NEW, NEW)}
    assert upgrade(cluster).status == "succeeded"
    assert not any(each.version or each.node_upgrade for each in cluster.coordinator.records.hosts())


def test_rebuilt_member_gets_the_etcd_of_the_others(simulate):
    cluster = two_of_three_upgraded(simulate)
    assert cluster.run("rebuild-etcd", RebuildEtcdArguments("cp3", force=True)).status == "succeeded"
    assert (spec(cluster, "cp3").cluster.kubernetes_version, etcd_of(spec(cluster, "cp3"))) == (OLD, NEW)
    assert "3.5.26" in refusal(cluster, upgrade_arguments(version=OLD, rollback=True))


@pytest.mark.parametrize(("name", "client_urls"), [("", []), ("cp3", ["https://192.0.2.99:2379"])])
def test_member_is_asked_at_its_host_and_a_differing_list_is_a_finding(simulate, name, client_urls):
    def list_cp3_wrongly(member, method, request):
        if method != "MemberList" or member.name == "cp3":
            return None
        listed = member.raft.MemberList(request)
        listed.members[2].name = name
        listed.members[2].clientURLs[:] = client_urls
        return listed

    cluster = simulate(3, 0)
    coordinator = cluster.coordinator
    assert cluster.do(member_lists.check(coordinator)) == []
    cluster.etcd.intercept = list_cp3_wrongly
    assert cluster.do(host_health.etcd_blocker(coordinator, "cp3")) is None
    assert upgrade(cluster).status == "succeeded"
    (problem,) = cluster.do(EtcdRepair().findings(coordinator, PLANES))
    assert (problem.reason, problem.hosts) == ("EtcdMemberListDiffers", ("cp3",))
    assert [each.arguments for each in problem.fixes] == [("kfctl", "restart", "etcd", "--host", "cp3")]


def test_lists_are_compared_with_each_other_and_with_the_hosts(simulate):
    def fixes(*lists):
        found = member_lists.differences(hosts, dict(zip(PLANES, lists, strict=True)))
        return [[(fix.arguments[-3:], fix.destructive) for fix in each.fixes] for each in found]

    cluster = simulate(3, 0)
    hosts, members = cluster.coordinator.hosts.control_planes(), cluster.do(cluster.coordinator.etcd().members())
    unknown = EtcdClusterMember(0xAB, "old", ("https://192.0.2.99:2380",), (), False)
    restart, rebuild = (("etcd", "--host", "cp2"), False), (("rebuild", "cp2", "--force"), True)
    assert fixes(members, (*members, unknown), members) == [[restart, rebuild]]
    assert fixes(*[(*members, unknown)] * 3) == [[(("member", "remove", "ab"), True)]]
    assert fixes(*[members[:2]] * 3) == [[(("etcd", "rebuild", "cp3"), True)]]
