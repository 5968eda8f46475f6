"""`kfctl apply` of a kubelet setting: batches, gates, the automatic revert, and the correction of a bad value."""

import pytest

from tests.support.coordinator.plans import IMPATIENT, apply, at_each_restart, break_kubelet, plan, succeeds

NOT_READY = {"status": {"conditions": [{"type": "Ready", "status": "False", "message": "too few pods"}]}}


def set_kubelet(cluster, kubelet, **options):
    return apply(cluster, {"kubelet": kubelet}, gate=IMPATIENT, **options)


def max_pods(cluster):
    return [host.spec.cluster.kubelet.get("maxPods") for host in cluster.hosts]


def break_nodes_when_changed(cluster, name):
    """Make the nodes NotReady when the host next restarts a component, although its agent reports no problem."""

    def break_nodes(host):
        if host.name == name:
            for node in cluster.api.all("nodes"):
                cluster.api.pin("nodes", node, NOT_READY)
            cluster.simulation.end_watches()

    at_each_restart(cluster, break_nodes)


def test_workers_change_in_a_batch_that_is_reverted_as_a_whole(cluster):
    break_kubelet(cluster.host("w1"), lambda spec: "maxPods" in spec.cluster.kubelet)
    state = set_kubelet(cluster, {"maxPods": 50}, max_unavailable="100%")
    batch = ["record-connectivity", "reconfigure", "gate"]
    expected = ["try-writes", "record-health", *batch, *batch, "record-settings"]
    assert [phase.name for phase in state.phases[:9]] == expected
    assert (state.status, max_pods(cluster)) == ("paused", [50, None, None])
    assert "segmentation violation" in state.error
    assert state.error.startswith("w1"), "the host with the cause is first"


@pytest.mark.parametrize("corrected", [{}, {"maxPods": 50}])
def test_the_pod_check_stops_a_bad_setting_but_not_its_correction(cluster, corrected):
    break_nodes_when_changed(cluster, "w1")
    assert (set_kubelet(cluster, {"maxPods": 1}).status, max_pods(cluster)) == ("paused", [1, None, None])
    succeeds(set_kubelet(cluster, corrected))
    assert max_pods(cluster) == [corrected.get("maxPods")] * 3


def test_damage_that_shows_late_does_not_block_the_return_to_the_recorded_settings(cluster):
    for host in cluster.hosts:
        cluster.coordinator.publisher.update_host(host.name, fields={"kubelet": {"maxPods": 1}})
    cluster.wait(10)
    break_nodes_when_changed(cluster, "cp1")
    succeeds(set_kubelet(cluster, {}))
    assert max_pods(cluster) == [None] * 3
    assert cluster.node("w1")["status"]["conditions"] == NOT_READY["status"]["conditions"]


def test_a_skipped_worker_keeps_its_settings_until_the_next_apply(cluster):
    succeeds(set_kubelet(cluster, {"maxPods": 50}, skipped=("w2",)))
    assert max_pods(cluster) == [50, 50, None]
    succeeds(set_kubelet(cluster, {"maxPods": 50}))
    assert (max_pods(cluster), plan(cluster, {"kubelet": {"maxPods": 50}}).operations) == ([50] * 3, ())
    assert "kubelet" in cluster.host("w2").applied.restarts


def test_a_setting_that_restarts_nothing_needs_no_rollout(cluster):
    state = succeeds(apply(cluster, {"etcdSnapshots": {"retention": 2}, "rebootSchedule": {"update": True}}))
    recorded = cluster.coordinator.records.require_cluster().cluster
    assert [phase.name for phase in state.phases] == ["apply-objects", "prune-files"]
    assert (recorded.etcd_snapshots.retention, recorded.reboot_schedule.update) == (2, True)
    assert not cluster.host("cp1").spec.cluster.reboot_schedule.update
