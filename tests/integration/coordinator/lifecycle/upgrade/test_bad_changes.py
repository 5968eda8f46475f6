"""Artifacts that fail their smoke test, and hosts that do not come up after an upgrade or another change."""

import itertools

import pytest
from kubefort.errors import KubefortError
from kubefort.model.hosts import reasons
from kubefort.model.hosts.status import Condition, Pending
from kubefort.model.operations.operation import (
    ComponentUpgradeArguments,
    ConfigureArguments,
    ConvertArguments,
    GateSettings,
)
from kubefort.model.reports.overview import SigningRequest
from kubefort.model.settings.cluster import ComponentSettings
from kubefort_coordinator.core.state.records.documents import CSRRecord
from kubefort_coordinator.lifecycle.rollout import startup
from kubefort_coordinator.lifecycle.upgrade import smoke_test_phases
from msgspec.structs import replace

from tests.explore.crashes import Killer
from tests.explore.objects import cordons, evictions
from tests.explore.rollouts import (
    cordoned,
    roll_back,
    runs,
    steps,
    upgrade,
    upgrade_arguments,
)
from tests.explore.templates import NEW, OLD

PATCH = "v1.35.9"
BAD_IMAGE = Pending("smoke-test pause containerd", reasons.SMOKE_TEST_FAILED, "image pause: exec format error")
NAMES = ("cp1", "w1")
LAST_LINE = "segmentation violation"
"""How a component ends its log if it cannot run a release."""


def spec(cluster, name):
    return cluster.coordinator.publisher.spec(name)


def stuck(pending, when):
    """Return an `edit_status` with which the host does not converge."""
    return lambda spec, status: replace(status, converged=False, pending=(pending,)) if when(spec) else status


def tried(spec):
    return spec.smoke_test is not None


@pytest.mark.parametrize(
    ("pending", "when"),
    [
        (BAD_IMAGE, tried),
        (Pending("image pause", reasons.IMPORT_FAILED, "image pause: no match"), lambda spec: spec.upgrade is not None),
    ],
)
def test_unusable_artifact_leaves_the_cluster_as_it_was(simulate, pending, when):
    cluster = simulate(1, 1)
    cluster.add_bundle(PATCH)
    assert upgrade(cluster, version=PATCH).status == "succeeded"
    cluster.writes.clear()
    cluster.host("w1").edit_status = stuck(pending, when)
    state = upgrade(cluster)
    assert state.status == "failed"
    assert f"w1: {pending.message}" in state.error
    assert (cordons(cluster.writes), evictions(cluster.writes)) == ([], [])
    with pytest.raises(KubefortError):
        roll_back(cluster)
    assert not any(host.node_upgrade or host.smoke_test or host.version for host in cluster.coordinator.records.hosts())
    cluster.host("w1").edit_status = None
    assert cluster.resume(state.id).status == "succeeded"
    assert [runs(spec(cluster, name)) for name in NAMES] == [NEW, NEW]


def test_another_version_can_follow_a_failed_smoke_test_and_the_smoke_test_can_be_skipped(simulate):
    cluster = simulate(1, 1)
    cluster.add_bundle(PATCH)
    cluster.host("w1").edit_status = stuck(BAD_IMAGE, tried)
    assert upgrade(cluster).status == "failed"
    smoke_test = next(each.smoke_test for each in cluster.host("cp1").specs if each.smoke_test)
    versions = {each.name: each.version for each in smoke_test.artifacts}
    assert [versions[name] for name in ("kubelet", "kube-proxy", "etcd", "pause")] == [NEW, NEW, "3.6.13", ""]
    assert upgrade(cluster, version=PATCH, ignored_checks=(smoke_test_phases.CHECK,)).status == "succeeded"


def test_component_is_tried_before_any_node_is_drained(simulate):
    cluster = simulate(1, 1)
    cluster.add_bundle(PATCH)
    cluster.host("w1").edit_status = stuck(BAD_IMAGE, tried)
    assert cluster.run("upgrade-component", ComponentUpgradeArguments(PATCH, component="kubelet")).status == "failed"
    smoke_test = next(each.smoke_test for each in cluster.host("w1").specs if each.smoke_test)
    assert [(each.name, each.version) for each in smoke_test.artifacts] == [("kubelet", PATCH)]
    assert (cordons(cluster.writes), evictions(cluster.writes)) == ([], [])


@pytest.mark.parametrize("was_cordoned", [False, True])
def test_only_control_plane_is_reverted_without_the_api(cluster, was_cordoned):
    host = cluster.host("cp1")
    cluster.api.patch("nodes", cluster.node("cp1"), {"spec": {"unschedulable": was_cordoned}})
    host.bad_releases["kube-apiserver"] = {NEW}
    state = upgrade(cluster)
    assert state.status == "paused", state.error
    assert all(fact in state.error for fact in ("cp1", "kube-apiserver", LAST_LINE))
    assert all(command in state.hint for command in (f"resume {state.id}", "upgrade rollback", f"abort {state.id}"))
    assert runs(host.spec) == OLD
    assert cordoned(cluster) == ({"cp1"} if was_cordoned else set())
    host.bad_releases.clear()
    assert cluster.resume().status == "succeeded"
    assert len({each.smoke_test.id for each in host.specs if each.smoke_test}) == 2


def test_only_the_failed_worker_of_a_batch_is_reverted(cluster):
    cluster.host("w1").bad_releases["kubelet"] = {NEW}
    assert upgrade(cluster, max_unavailable="2").status == "paused"
    assert [runs(host.spec) for host in cluster.hosts] == [NEW, OLD, NEW]
    cluster.wait_until(lambda: not cordoned(cluster), within=60)
    assert cluster.abort().status == "aborted"
    assert roll_back(cluster).status == "succeeded"
    assert [runs(host.spec) for host in cluster.hosts] == [OLD] * 3


def test_host_is_not_reverted_to_an_older_etcd_minor(simulate):
    cluster = simulate(1, 1)
    cluster.add_bundle("v1.36.9", "3.7.1")
    cluster.host("cp1").bad_releases["kube-apiserver"] = {"v1.36.9"}
    state = upgrade(cluster, version="v1.36.9")
    assert state.status == "paused"
    assert all(fact in state.error for fact in (LAST_LINE, "etcd 3.7.1", "etcd 3.6.13"))
    assert runs(spec(cluster, "cp1")) == "v1.36.9"


def test_control_plane_is_not_reverted_to_a_minor_version_before_that_of_a_kubelet(simulate):
    cluster = simulate(1, 1)
    cluster.tolerated.add("skew")  # the worker is ahead from the start
    cluster.coordinator.publisher.update_host("w1", version=NEW)
    cluster.wait(10)
    cluster.host("cp1").bad_releases["kube-apiserver"] = {NEW}
    state = upgrade(cluster)
    assert state.status == "paused", state.error
    assert all(fact in state.error for fact in (LAST_LINE, "w1", OLD))
    assert runs(spec(cluster, "cp1")) == NEW


def test_time_does_not_count_while_a_host_waits_for_an_external_ca(simulate):
    cluster = simulate(1, 1)
    records, request = cluster.coordinator.records, SigningRequest("cp1.admin.conf", "kubernetes", "")
    unsigned = Pending("kubeconfig admin.conf", reasons.RECONCILE_FAILED, "the external CA must sign the CSR")
    cluster.host("cp1").edit_status = stuck(unsigned, lambda spec: runs(spec) == NEW)
    records.put_csr(CSRRecord("cp1", request))
    cluster.start("upgrade", upgrade_arguments())
    cluster.wait_until(lambda: runs(spec(cluster, "cp1")) == NEW)
    for _ in range(6):
        cluster.wait(startup.STALLED_S / 2)
    assert (cluster.operation().status, runs(spec(cluster, "cp1"))) == ("running", NEW)
    records.put_csr(CSRRecord("cp1", request, "signed"))
    assert (cluster.finish().status, runs(spec(cluster, "cp1"))) == ("paused", OLD)


def test_operation_pauses_if_the_reverted_host_stays_broken(simulate):
    cluster = simulate(1, 1)
    cluster.host("w1").bad_releases["kubelet"] = {OLD, NEW}  # the one that runs exits only once it is restarted
    state = upgrade(cluster)
    assert (state.status, state.error.count(LAST_LINE)) == ("paused", 2)


def test_host_is_reverted_once_if_the_coordinator_is_killed_at_every_write(simulate):
    cluster = simulate(1, 1)
    host = cluster.host("cp1")
    host.bad_releases["kube-apiserver"] = {NEW}
    state = Killer(cluster, hosts=True).run("upgrade", upgrade_arguments())
    assert state.status == "paused"
    assert LAST_LINE in state.error
    assert [version for version, _ in itertools.groupby(map(runs, host.specs))] == [OLD, NEW, OLD]
    assert (cordoned(cluster), steps(cluster, "w1")) == (set(), [OLD, f"{OLD} artifacts"])


CHANGES: dict[str, tuple[str, object]] = {
    "flag": ("configure", ConfigureArguments(components={"kube-apiserver": ComponentSettings(extra_args={"v": "9"})})),
    "field": ("configure", ConfigureArguments(fields={"proxy": {"httpProxy": "http://bad.example:3128"}})),
    "run-mode": ("convert", ConvertArguments(("kube-apiserver",), "docker")),
    "proxy-run-mode": ("convert", ConvertArguments(("kube-proxy",), "docker")),
    "kubelet": ("upgrade-component", ComponentUpgradeArguments(PATCH, gate=GateSettings(0.0), component="kubelet")),
}


@pytest.mark.parametrize("name", CHANGES)
def test_other_changes_are_reverted_in_the_same_way(simulate, name):
    cluster = simulate(1, 1)
    cluster.add_bundle(PATCH)
    old, (kind, arguments) = spec(cluster, "cp1"), CHANGES[name]

    def changed(new):
        return (new.cluster, new.artifacts) != (old.cluster, old.artifacts)

    def crash_after_the_change(spec, status):
        exits = Condition("kube-apiserver", False, "not running", log=(LAST_LINE,), restarts=int(cluster.now / 10))
        return replace(status, conditions=(exits,)) if changed(spec) else status

    cluster.host("cp1").edit_status = crash_after_the_change
    state = cluster.run(kind, arguments)
    assert state.status == "paused", state.error
    assert LAST_LINE in state.error
    assert (changed(spec(cluster, "cp1")), cordoned(cluster)) == (False, set())
    cluster.host("cp1").edit_status = None
    assert cluster.resume().status == "succeeded"
    assert changed(spec(cluster, "cp1"))
