"""Repairs are Kubernetes Events: few, without file contents, and written whenever the API allows."""

import pytest
from kubefort.model.hosts.status import Event
from kubefort_coordinator.features.repair_events import series
from kubefort_coordinator.lifecycle.addons import drift

from tests.explore import rest
from tests.support.coordinator.health import doctor


@pytest.fixture
def cluster(cluster):
    cluster.start_controller("repair-events")
    return cluster


def report(cluster, host, message, reason="DriftRepaired", diff=()):
    """Receive an event from a host's agent."""
    event = Event(cluster.now, host, reason, message, "Warning", diff)
    cluster.do(lambda: cluster.coordinator.events.receive(host, event))


def written(cluster):
    cluster.wait(30)
    return [event for event in cluster.api.all("events") if event["source"] == {"component": series.COMPONENT}]


def test_drift_is_an_event_of_the_node_and_a_planned_change_is_none(cluster):
    report(cluster, "w1", "file /etc/a: restored", diff=("/etc/a: -hunter2",))
    report(cluster, "w2", "file /etc/a: applied as planned", reason="ChangeApplied")
    (event,) = written(cluster)
    assert event["involvedObject"] == {"apiVersion": "v1", "kind": "Node", "name": "w1", "uid": "w1"}
    assert (event["metadata"]["namespace"], event["type"], event["reason"]) == ("default", "Warning", "DriftRepaired")
    assert "/etc/a" in event["message"]
    assert "hunter2" not in str(event)


@pytest.mark.parametrize("reason", ["ImageRepaired", "StateMovedAside"])
def test_a_message_that_can_quote_a_log_is_left_out(cluster, reason):
    report(cluster, "w1", "the log says hunter2", reason=reason)
    (event,) = written(cluster)
    assert (event["reason"], "hunter2" in str(event)) == (reason, False)


def test_many_repairs_are_one_event_also_after_a_restart_of_the_coordinator(cluster):
    for number in range(50):
        report(cluster, "w1", f"file /etc/{number}: restored")
    written(cluster)
    assert len([write for write in cluster.writes if write.target.resource == "events"]) == 1
    cluster.crash_coordinator()
    cluster.wait(10)
    report(cluster, "w1", "file /etc/last: restored")
    (event,) = written(cluster)
    assert (event["count"], event["message"].count("restored")) == (51, series.MAX_DESCRIPTIONS)
    assert event["message"].startswith("file /etc/last")


def test_a_repair_of_long_ago_is_not_written_again(cluster):
    report(cluster, "w1", "file /etc/a: restored")
    (event,) = written(cluster)
    cluster.wait(series.KEPT_S)
    cluster.api.remove("events", event["metadata"]["name"], "default")  # as the API server does
    cluster.crash_coordinator()
    assert written(cluster) == []


@pytest.mark.parametrize(("code", "names_afterwards"), [(503, {"w1", "w2"}), (403, {"w2"})])
def test_a_failing_write_holds_up_no_other_and_is_retried_unless_refused(cluster, code, names_afterwards):
    def fail_for_w1(request):
        if request.target.resource == "events" and request.body.get("involvedObject", {}).get("name") == "w1":
            return rest.status(code, "Failure")
        return None

    undo = cluster.intercept(fail_for_w1)
    report(cluster, "w1", "file /etc/a: restored")
    report(cluster, "w2", "file /etc/a: restored")
    cluster.wait(120)
    assert [event["involvedObject"]["name"] for event in written(cluster)] == ["w2"]
    undo()
    assert {event["involvedObject"]["name"] for event in written(cluster)} == names_afterwards


def test_an_object_that_was_put_back_has_an_event(cluster):
    cluster.api.remove("services", "kube-dns", "kube-system")
    doctor(cluster)  # notices it
    assert cluster.run(drift.REPAIR, cluster.do(drift.repair_due(cluster.coordinator))).status == "succeeded"
    (event,) = written(cluster)
    uid = cluster.api.get("services", "kube-dns", "kube-system")["metadata"]["uid"]
    assert (event["reason"], event["metadata"]["namespace"]) == ("ObjectRestored", "kube-system")
    subject = {"apiVersion": "v1", "kind": "Service", "namespace": "kube-system", "name": "kube-dns", "uid": uid}
    assert event["involvedObject"] == subject


def test_a_node_that_was_put_back_has_an_event(cluster):
    cluster.start_controller("deleted-nodes")
    cluster.wait(10)
    cluster.api.remove("nodes", "w1")
    cluster.wait(30)
    assert [(event["reason"], event["involvedObject"]["name"]) for event in written(cluster)] == [
        ("NodeRestored", "w1")
    ]
