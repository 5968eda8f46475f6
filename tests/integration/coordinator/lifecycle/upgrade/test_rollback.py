"""Rolling back an upgrade, and skipping unreachable workers."""

import pytest
from kubefort.errors import KubefortError, Refused
from kubefort.model.hosts.status import Check
from kubefort_coordinator.lifecycle.rollout.cordon_record import CORDON
from msgspec.structs import replace

from tests.explore.objects import cordons, evictions, pod
from tests.explore.rollouts import (
    cordoned,
    protect_pod,
    roll_back,
    runs,
    steps,
    upgrade,
    upgrade_arguments,
    wait_for,
)
from tests.explore.templates import NEW, OLD

BACK = upgrade_arguments(version=OLD, rollback=True)


def rolled_back(state):
    return [phase.host for phase in state.phases if phase.name == "roll-back-nodes"]


def test_rollback_runs_in_reverse_order(simulate):
    cluster = simulate(2, 2)
    upgraded = [phase.host for phase in upgrade(cluster).phases if phase.name == "upgrade-nodes"]
    assert "data" in [each.kind for each in cluster.start("upgrade", BACK, dry_run=True).losses]
    cluster.api.add(pod("web", "w1"))
    for host in cluster.hosts:
        del host.specs[:-1]
    state = roll_back(cluster)
    assert (state.status, state.error, state.title) == ("succeeded", "", f"Roll back to {OLD}")
    for host in cluster.hosts:
        assert steps(cluster, host.name) == [NEW, f"{OLD} node", f"{OLD} artifacts", OLD]
    assert rolled_back(state) == upgraded[::-1] == ["w2", "w1", "cp1", "cp2"]
    assert cluster.coordinator.records.require_cluster().cluster.kubernetes_version == OLD
    assert "web" in evictions(cluster.writes)
    with pytest.raises(KubefortError, match=f"already runs {OLD}"):
        cluster.start("upgrade", replace(BACK, max_unavailable="2"))
    assert upgrade(cluster).status == "succeeded"


def test_rollback_is_refused_if_the_old_bundle_cannot_run_later_settings(simulate):
    cluster = simulate(1, 0)
    assert upgrade(cluster).status == "succeeded"
    cluster.coordinator.publisher.update_host("cp1", run_modes={"kube-controller-manager": "systemd"})
    with pytest.raises(KubefortError, match=f"{OLD}.*kube-controller-manager"):
        cluster.start("upgrade", BACK)


def test_rollback_of_a_partial_upgrade_touches_only_upgraded_hosts(simulate):
    cluster = simulate(3, 1)
    records = cluster.coordinator.records
    protect_pod(cluster, "web", "cp3")
    id = cluster.start("upgrade", upgrade_arguments()).id
    wait_for(cluster, "default/web")
    cluster.abort()
    cluster.wait_until(lambda: CORDON.of(records.require_host("cp3")) is None)
    state = roll_back(cluster)
    assert (state.status, state.error) == ("succeeded", "")
    assert rolled_back(state) == ["cp2"], "cp3 was not drained"
    assert "commit-version" not in [phase.name for phase in state.phases], "its objects had not changed yet"
    assert steps(cluster, "cp1") == steps(cluster, "w1") == [OLD, f"{OLD} artifacts"]
    assert not any(host.node_upgrade or host.version or CORDON.of(host) for host in records.hosts())
    with pytest.raises(Refused, match="superseded"):
        cluster.resume(id)


def test_unreachable_worker_can_be_skipped_and_upgraded_later(cluster):
    def warnings(**changes):
        return " ".join(cluster.start("upgrade", upgrade_arguments(**changes), dry_run=True).warnings)

    cluster.stop_agent("w1")
    assert all(fact in warnings(skipped=("w1",)) for fact in (f"w1 stays at {OLD}", f"`kfctl upgrade apply {NEW}`"))
    assert "w1 is unreachable" in warnings()
    assert upgrade(cluster, skipped=("w1",)).status == "succeeded"
    assert [cluster.coordinator.publisher.spec(name).cluster.kubernetes_version for name in ("w1", "w2")] == [OLD, NEW]
    cluster.start_agent("w1")
    assert upgrade(cluster).status == "succeeded"
    assert steps(cluster, "w1") == [OLD, f"{OLD} artifacts", f"{OLD} node", NEW]
    with pytest.raises(KubefortError, match=f"already runs {NEW}"):
        upgrade(cluster, max_unavailable="2")


def test_skipped_worker_that_is_connected_cannot_fail_or_delay_the_upgrade(simulate):
    cluster = simulate(1, 1)
    cluster.host("w1").preflight = (Check("Forged", "error", "no"),)
    cluster.host("w1").is_silent = True
    assert upgrade(cluster, skipped=("w1",)).status == "succeeded"


@pytest.mark.parametrize("waits_for", ["drain", "health"])
def test_rollback_interrupts_a_running_upgrade(simulate, waits_for):
    cluster = simulate(3, 1)
    if waits_for == "drain":
        protect_pod(cluster, "web", "cp3")
    else:
        cluster.host("cp3").bad_releases["kube-apiserver"] = {NEW}
    id = cluster.start("upgrade", upgrade_arguments()).id
    cluster.wait_until(lambda: "cordon cp3" in cordons(cluster.writes))
    cluster.wait_until(lambda: waits_for == "drain" or cluster.host("cp3").logs)
    cluster.start("upgrade", BACK, dry_run=True)
    assert cluster.operation(id).status == "running"
    with pytest.raises(Refused, match="is running"):
        upgrade(cluster, max_unavailable="2")
    state = roll_back(cluster)
    assert (state.status, state.error, cluster.operation(id).status) == ("succeeded", "", "aborted")
    assert rolled_back(state) == ["cp3", "cp2"]
    assert ({runs(host.spec) for host in cluster.hosts}, cordoned(cluster)) == ({OLD}, set())
