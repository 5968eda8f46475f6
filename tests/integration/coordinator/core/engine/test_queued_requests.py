"""`kfctl apply` and a multi-minor upgrade queue their operations, which finish without kfctl."""

import asyncio
import json
from typing import Any

import pytest
import yaml
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model import document
from kubefort.model.operations.operation import (
    ApplyArguments,
    ComponentUpgradeArguments,
    ConvertArguments,
    GateSettings,
    LabelArguments,
    LoadBalancerArguments,
    NodeChange,
    Plan,
    UpgradeArguments,
)
from kubefort.model.settings.cluster import ComponentSettings
from kubefort_coordinator.core.engine import queue
from kubefort_coordinator.core.state.records.documents import Attempt
from msgspec.structs import replace

from tests.explore.bundles import bundle
from tests.explore.objects import pod
from tests.explore.rollouts import (
    runs,
)
from tests.explore.templates import NEW
from tests.support.kfctl.fixes import commands

COMPONENTS = {"etcd": {"runMode": "systemd"}, "kube-scheduler": {"runMode": "docker", "extraArgs": {"v": "4"}}}
"""Needs three operations: two conversions and a change of settings."""
UPGRADE = UpgradeArguments(NEW, gate=GateSettings(0.0))


def cluster_file(**settings: Any) -> bytes:
    return json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}).encode()


APPLY = ApplyArguments("cluster.yaml", cluster_file(components=COMPONENTS))
START, MIDDLE = "v1.34.1", "v1.35.6"


@pytest.fixture
def cluster(simulate):
    """Return a cluster of cp1 and w1 at version START, with the bundles of MIDDLE and NEW."""
    return simulate(1, 1, releases=dict.fromkeys((START, MIDDLE, NEW), "3.6.13"), kubernetes_version=START)


def start_plan(cluster, kind, request, *, dry_run=False):
    return document.decode(cluster.call("StartPlan", kind=kind, arguments=request, dry_run=dry_run).plan, Plan, "plan")


def requested(cluster):
    return sorted((each for each in cluster.operations if each.kind != "bootstrap"), key=lambda each: each.id[-1])


def statuses(cluster):
    return [each.status for each in requested(cluster)]


def stopped(cluster):
    """Wait until no operation is running, and return the statuses."""
    cluster.wait_until(lambda: "running" not in statuses(cluster))
    return statuses(cluster)


def assert_applied(cluster):
    for settings in (cluster.coordinator.records.require_cluster().cluster, cluster.host("cp1").spec.cluster):
        etcd, scheduler = settings.component("etcd"), settings.component("kube-scheduler")
        assert (etcd.run_mode, scheduler.run_mode, scheduler.extra_args) == ("systemd", "docker", {"v": "4"})


def assert_upgraded(cluster):
    for host in cluster.hosts:
        assert [*dict.fromkeys(map(runs, host.specs))] == [START, MIDDLE, NEW]
        assert (host.spec.cluster.kubernetes_version, host.spec.upgrade) == (NEW, None)


def test_apply_finishes_after_kfctl_has_given_up(cluster):
    assert cluster.apply({"components": COMPONENTS}, "--timeout=1s").exit_code != 0
    assert statuses(cluster) == ["running", "queued", "queued"]
    assert stopped(cluster) == ["succeeded"] * 3
    assert_applied(cluster)
    assert {each.requested_by for each in requested(cluster)} == {"operator/admin"}
    assert start_plan(cluster, "apply", APPLY) == Plan()


def test_a_multi_minor_upgrade_finishes_after_kfctl_has_given_up(cluster):
    assert cluster.kfctl(f"upgrade apply {NEW} --multi-minor --timeout=1s").exit_code != 0
    assert statuses(cluster) == ["running", "queued"]
    assert stopped(cluster) == ["succeeded"] * 2
    assert_upgraded(cluster)


def test_a_second_kfctl_attaches_to_the_queue_and_follows_it_to_the_end(cluster):
    planned = start_plan(cluster, "apply", APPLY, dry_run=True)
    assert (requested(cluster), [bool(each.phases) for each in planned.operations]) == ([], [True] * 3)
    ids = [each.id for each in start_plan(cluster, "apply", APPLY).operations]
    (file := cluster.directory / "copy.yaml").write_bytes(APPLY.content)
    result = cluster.kfctl("apply", "-f", file, "-o", "json")
    lines = [json.loads(line) for line in result.stdout.splitlines()]
    assert (result.exit_code, lines[0]["operation"]["id"]) == (0, ids[0])
    assert [line.get("id", line["status"]) for line in lines if line["type"] == "result"] == [*ids, "applied"]
    assert [each.title for each in requested(cluster)] == [each.title for each in planned.operations]
    assert_applied(cluster)


@pytest.mark.parametrize("point", ["advance", "wait_for_agents"], ids=["before-commit", "after-commit"])
def test_the_queue_survives_a_coordinator_crash_between_two_operations(cluster, monkeypatch, point):
    def crash(*_):
        cluster.simulation.kill_coordinator(cluster.simulation.leader)
        raise asyncio.CancelledError

    with monkeypatch.context() as patch:
        patch.setattr(queue, point, crash)
        start_plan(cluster, "multi-minor-upgrade", replace(UPGRADE, skip_unreachable=True))
        cluster.wait_until(lambda: not cluster.simulation.has_leader)
    assert statuses(cluster) == (["running", "queued"] if point == "advance" else ["succeeded", "running"])
    cluster.simulation.start_coordinator(cluster.simulation.leader)
    assert stopped(cluster) == ["succeeded"] * 2
    assert_upgraded(cluster)  # w1 was not skipped, although it was disconnected when the coordinator started


def test_a_failed_operation_visibly_holds_the_rest_until_it_is_resumed(cluster):
    cluster.api.add(pod("unmanaged", "w1", owner=""))
    failed, queued = start_plan(cluster, "multi-minor-upgrade", UPGRADE).operations
    assert stopped(cluster) == ["failed", "queued"]
    row = cluster.kfctl("operation list").stdout.splitlines()[-1].split()
    assert (row[0], "queued" in row, failed.id in row) == (queued.id, True, True)
    problems = json.loads(cluster.kfctl_on("coordinator", "doctor -o json").stdout)
    (blocked,) = [each for each in problems if each["reason"] == "OperationBlocked"]
    assert f"kfctl operation resume {failed.id}" in commands(blocked, "run")
    cluster.api.remove("pods", "unmanaged", "default")
    result = cluster.kfctl("operation", "resume", failed.id)
    assert (result.exit_code, statuses(cluster)) == (0, ["succeeded"] * 2), result.output
    assert_upgraded(cluster)


def test_a_later_operation_that_cannot_run_is_refused_before_anything_changes(cluster):
    cluster.add_bundle("v1.37.0", etcd="3.8.0")
    with pytest.raises(KubefortError, match=r"v1\.37\.0.*3\.8"):
        start_plan(cluster, "multi-minor-upgrade", UpgradeArguments("v1.37.0"))
    cluster.coordinator.bundles.discard([MIDDLE])
    with pytest.raises(KubefortError, match=r"v1\.35"):
        start_plan(cluster, "multi-minor-upgrade", UPGRADE)
    with pytest.raises(KubefortError, match="at least 3 control-plane hosts"):
        start_plan(cluster, "apply", ApplyArguments("f", cluster_file(components=COMPONENTS, store="etcd")))
    with pytest.raises(InvalidInput, match=r"bad\.yaml:1:\d+: "):
        start_plan(cluster, "apply", ApplyArguments("bad.yaml", cluster_file(unknown=1)))
    assert requested(cluster) == []
    assert cluster.coordinator.records.require_cluster().upgrade is None


def view(cluster, *flags):
    result = cluster.kfctl("config", "view", *flags)
    assert result.exit_code == 0, result.output
    return result.stdout


def test_the_view_follows_other_commands_and_applying_it_changes_nothing(cluster):
    gate = UPGRADE.gate
    cluster.add_bundle("v1.34.2")
    for kind, request in (
        ("convert", ConvertArguments(("etcd",), "systemd", gate=gate)),
        ("convert", ConvertArguments(("kube-proxy",), "docker", hosts=("w1",), gate=gate)),
        ("load-balancer", LoadBalancerArguments("haproxy", "none", run_mode="systemd", gate=gate)),
        ("label", LabelArguments("w1", NodeChange({"disk": "ssd"}))),
        ("upgrade-component", ComponentUpgradeArguments("v1.34.2", gate=gate, component="kubelet")),
    ):
        state = cluster.run(kind, request)
        assert state.status == "succeeded", state.error
    text, as_json = view(cluster), view(cluster, "-o", "json")
    data = json.loads(as_json)
    assert yaml.safe_load(text) == data
    assert (data["loadBalancer"], data["components"]["etcd"]) == ("haproxy", {"runMode": "systemd"})
    assert (data["hosts"][1]["runModes"], data["hosts"][1]["labels"]) == ({"kube-proxy": "docker"}, {"disk": "ssd"})
    for each in (text, as_json):
        assert start_plan(cluster, "apply", ApplyArguments("view", each.encode())) == Plan()


def upgrading(version: str, **settings: Any) -> ApplyArguments:
    return ApplyArguments("cluster.yaml", cluster_file(kubernetesVersion=version, **settings), gate=UPGRADE.gate)


def flags(component: str, **extra_args: str) -> dict[str, Any]:
    return {component: {"extraArgs": {name.replace("_", "-"): value for name, value in extra_args.items()}}}


def test_a_new_version_in_the_view_shows_the_plan_and_upgrades_through_each_minor(cluster):
    cluster.coordinator.bundles.discard([MIDDLE])
    (file := cluster.directory / "cluster.yaml").write_text(view(cluster).replace(START, "v1.36"))
    command = ("apply", "-f", file, "--bundle", bundle(cluster.directory / MIDDLE, MIDDLE))
    assert cluster.json(*command, "--dry-run") == {
        "changed": True,
        "differences": [f"kubernetesVersion: {START} -> {NEW}"],
        "changes": [{"path": "kubernetesVersion", "old": START, "new": NEW}],
        **{key: [] for key in ("operations", "removals", "kept", "unchecked", "unknown")},
    }
    assert not cluster.coordinator.bundles.has(MIDDLE)

    applied = cluster.kfctl_on("coordinator", *command, "-o", "json")
    plan, *_, result = (each for each in map(json.loads, applied.stdout.splitlines()) if each["type"] != "note")
    assert [(each["title"], bool(each["phases"])) for each in plan["operations"]] == [
        (f"Upgrade to {each}", True) for each in (MIDDLE, NEW)
    ]
    assert (applied.exit_code, plan["type"], result["changed"]) == (0, "plan", True)
    assert_upgraded(cluster)

    cluster.add_bundle("v1.36.3")
    again = cluster.kfctl_on("coordinator", *command, "-o", "json")
    assert (again.exit_code, json.loads(again.stdout)["changed"]) == (0, False)
    for version, hint in (
        (MIDDLE, "rollback`, then"),
        ("v1.35", "rollback`, then"),
        (START, f"kubernetesVersion: {NEW}"),
    ):
        with pytest.raises(KubefortError, match=f"(?s)downgrades.*{hint}"):
            start_plan(cluster, "apply", upgrading(version))


def test_the_same_file_resumes_a_failed_upgrade_and_then_changes_the_settings(cluster):
    cluster.api.add(pod("unmanaged", "w1", owner=""))
    request = upgrading(MIDDLE, components=flags("kube-scheduler", v="4"))
    first = start_plan(cluster, "apply", request)
    assert [each.kind for each in first.operations] == ["upgrade", "configure"]
    assert stopped(cluster) == ["failed", "queued"]
    with pytest.raises(KubefortError, match="kfctl upgrade rollback"):
        start_plan(cluster, "apply", upgrading(START))
    cluster.api.remove("pods", "unmanaged", "default")
    second = start_plan(cluster, "apply", request)
    assert (second.operations[0].id, stopped(cluster)) == (first.operations[0].id, ["succeeded"] * 2)
    assert start_plan(cluster, "apply", request) == Plan()


def test_settings_are_checked_for_the_new_version_and_go_first_if_the_upgrade_needs_them(cluster):
    def kinds(version, components):
        plan = start_plan(cluster, "apply", upgrading(version, components=components), dry_run=True)
        return [each.kind for each in plan.operations]

    coordinator, new_only = cluster.coordinator, flags("kube-apiserver", emulated_version="1.31")
    cluster.add_bundle("v1.30.1")
    cluster.add_bundle("v1.31.1")
    cluster.add_bundle("v1.30.2", etcd="3.7.0")
    old_only = ComponentSettings(extra_args={"experimental-watch-progress-notify-interval": "5s"})
    settings = replace(
        coordinator.records.require_cluster().cluster, kubernetes_version="v1.30.1", components={"etcd": old_only}
    )
    coordinator.publisher.update_cluster(cluster=settings)

    assert kinds("v1.31.1", new_only | {"etcd": {"runMode": "systemd"}}) == ["convert", "upgrade", "configure"]
    without_old_flag = {"etcd": {"extraArgs": dict.fromkeys(old_only.extra_args)}}
    assert kinds("v1.30.2", without_old_flag) == ["configure", "upgrade"]
    for version, components, reason in (
        ("v1.30.1", new_only, "needs Kubernetes 1.31"),
        ("v1.31.1", flags("kube-apiserver", cloud_provider_gce_l7lb_src_cidrs="10.0.0.0/8"), "does not support"),
        ("v1.30.2", flags("kube-scheduler", v="4"), "etcd 3.7.0 does not start"),
        ("v1.31.2", {}, "no bundle"),
    ):
        with pytest.raises(KubefortError, match=reason):
            kinds(version, components)

    coordinator.publisher.update_host("cp1", attempt=Attempt("upgrade", failure="kube-scheduler exited"))
    assert kinds("v1.31.1", flags("kube-scheduler", v="4")) == ["configure", "upgrade"]
    assert kinds("v1.31.1", new_only) == ["upgrade", "configure"]


@pytest.mark.parametrize(
    ("settings", "kind"),
    [
        ({"dns": "none"}, "service"),
        ({"kubeProxy": {"mode": "none"}}, "service"),
        ({"profile": "cis"}, "service"),
        ({"etcdSnapshots": {"retention": 1}}, "data"),
    ],
)
def test_the_coordinator_starts_no_plan_until_its_losses_are_confirmed(cluster, settings, kind):
    request = ApplyArguments("f", cluster_file(**settings))
    (loss,) = start_plan(cluster, "apply", request, dry_run=True).operations[0].losses
    with pytest.raises(KubefortError) as refused:
        start_plan(cluster, "apply", request)
    assert (loss.kind, type(refused.value), statuses(cluster)) == (kind, Refused, [])
    confirmed = ApplyArguments("f", request.content, confirmed=(loss.message,))
    assert start_plan(cluster, "apply", confirmed).operations
