"""What Kubernetes reports is a finding, each fault is one finding, and Kubefort's own objects are put back."""

import datetime

import pytest
from kubefort.model.hosts.status import Check, Condition
from kubefort.model.operations.operation import LabelArguments, NodeChange
from kubefort_coordinator.lifecycle.addons import drift
from kubefort_coordinator.lifecycle.apply import view
from msgspec.structs import replace

from tests.support.coordinator.health import answering, doctor, set_conditions, spread_dns
from tests.support.coordinator.plans import plan, succeeds

GONE = {"namespace": "shop", "name": "gone"}
GPU = {"key": "gpu", "effect": "NoSchedule"}
NOT_READY = {"key": "node.kubernetes.io/not-ready", "effect": "NoExecute"}


@pytest.fixture
def cluster(cluster):
    return spread_dns(cluster)


def fail_dns(cluster):
    for host in cluster.hosts:
        host.answers["health"] = answering(("dns",), checks=(Check("DNSTimeout", "error", "no response"),))


def test_a_node_s_condition_is_believed_and_an_event_is_not(cluster):
    evicted = {
        "reason": "Evicted",
        "type": "Warning",
        "metadata": {"namespace": "shop", "name": "web-1.1"},
        "involvedObject": {"name": "web-1"},
        "source": {"host": "w1"},
        "lastTimestamp": datetime.datetime.fromtimestamp(cluster.now, datetime.UTC).isoformat(),
    }
    cluster.api.put("events", evicted)
    assert doctor(cluster) == ()
    set_conditions(cluster, "w1", {"type": "Ready", "status": "True"}, {"type": "DiskPressure", "status": "True"})
    (problem,) = doctor(cluster)
    assert (problem.subject, problem.severity, problem.host) == ("DiskPressure", "error", "w1")


@pytest.mark.parametrize(("policy", "severity"), [("Fail", "error"), ("Ignore", "warning")])
def test_unavailable_extensions_are_named(cluster, policy, severity):
    hook = {"rules": [{}], "clientConfig": {"service": GONE}, "failurePolicy": policy}
    status = {"conditions": [{"type": "Available", "status": "False"}]}
    cluster.api.put("mutatingwebhookconfigurations", {"metadata": {"name": "mesh"}, "webhooks": [hook, hook]})
    cluster.api.put("apiservices", {"metadata": {"name": "v1.metrics"}, "spec": {"service": GONE}, "status": status})
    api, webhook = doctor(cluster)
    assert (api.reason, api.severity) == ("APIServiceUnavailable", "error")
    assert "apiservice v1.metrics" in api.command
    assert (webhook.reason, webhook.severity, "mesh" in webhook.message) == ("WebhookUnavailable", severity, True)


def test_a_dead_host_is_one_finding_without_advice_to_fetch_its_logs(cluster):
    cluster.power_off("w2")
    cluster.wait(60)
    assert cluster.api.get("daemonsets", "kube-proxy", "kube-system")["status"]["numberUnavailable"] == 1
    (problem,) = doctor(cluster)
    assert (problem.reason, problem.host, "kfctl logs" in problem.command) == ("HostUnreachable", "w2", False)


def test_coredns_without_replicas_is_the_only_finding(cluster):
    cluster.api.patch(
        "deployments", cluster.api.get("deployments", "coredns", "kube-system"), {"spec": {"replicas": 0}}
    )
    fail_dns(cluster)
    (problem,) = doctor(cluster)
    assert ("0 replicas" in problem.message, "--replicas=2" in problem.command) == (True, True)


def test_an_edit_is_named_only_if_something_fails(cluster):
    service = cluster.api.get("services", "kube-dns", "kube-system")
    cluster.api.patch("services", service, {"spec": {"selector": {"track": "canary"}}})
    assert doctor(cluster) == ()
    fail_dns(cluster)
    (problem,) = doctor(cluster)
    assert "Service kube-system/kube-dns (spec.selector)" in problem.detail


def test_objects_are_put_back_unattended_and_permissions_only_on_request(cluster):
    coordinator = cluster.coordinator
    cluster.api.remove("services", "kube-dns", "kube-system")
    cluster.api.remove("clusterrolebindings", "kubeadm:node-proxier")
    fail_dns(cluster)
    assert [finding.reason for finding in doctor(cluster)] == ["AddonMissing", "PermissionMissing"]
    for host in cluster.hosts:
        host.answers.clear()
    succeeds(cluster.run(drift.REPAIR, cluster.do(drift.repair_due(coordinator))))
    (problem,) = doctor(cluster)
    assert ("kube-proxy cannot follow" in problem.message, cluster.do(drift.repair_due(coordinator))) == (True, None)
    steps = plan(cluster, view.of_cluster(coordinator))
    assert steps.differences == ("ClusterRoleBinding kubeadm:node-proxier: put back",)
    succeeds(cluster.run(*steps.operations[0]))
    assert doctor(cluster) == ()


def test_nothing_is_put_back_that_the_cluster_never_had_or_has_turned_off(cluster):
    coordinator = cluster.coordinator
    record = coordinator.records.require_cluster()
    known = tuple(name for name in record.core_objects if name != "ConfigMap kube-system/kube-proxy")
    coordinator.publisher.update_cluster(cluster=replace(record.cluster, dns="none"), core_objects=known)
    cluster.api.remove("services", "kube-dns", "kube-system")
    cluster.api.remove("configmaps", "kube-proxy", "kube-system")
    cluster.wait()
    assert "AddonMissing" not in [finding.reason for finding in doctor(cluster)]
    assert cluster.do(drift.repair_due(coordinator)) is None


@pytest.mark.parametrize("state", ["running", "unseen", "kubelet down", "agent down", "leaving"])
def test_a_deleted_node_returns_only_while_its_host_runs(cluster, state):
    records = cluster.coordinator.records
    succeeds(cluster.run("label", LabelArguments("w1", NodeChange({"a": "b"}))))
    edits = {"metadata": {"labels": {"team": "shop"}}, "spec": {"unschedulable": True, "taints": [GPU, NOT_READY]}}
    before = cluster.api.patch("nodes", cluster.node("w1"), edits)
    if state != "unseen":
        cluster.start_controller("deleted-nodes")
        cluster.wait(10)
    if state == "agent down":
        cluster.stop_agent("w1")
    if state == "leaving":
        records.put_host(replace(records.require_host("w1"), leaving=True))
    if state == "kubelet down":
        cluster.host("w1").edit_status = lambda _, status: replace(status, conditions=(Condition("kubelet", False),))
    cluster.wait()
    cluster.api.remove("nodes", "w1")
    if state == "unseen":
        cluster.start_controller("deleted-nodes")
    cluster.wait(30)

    created = [write.body for write in cluster.writes if str(write) == "POST nodes/w1"]
    assert len(created) == (state in ("running", "unseen"))
    for node in created:
        assert (node["metadata"]["labels"]["a"], node["spec"]["podCIDR"]) == ("b", before["spec"]["podCIDR"])
        assert "kfctl node remove w1" in cluster.events()[-1].message
    if state == "running":
        assert created[0]["metadata"]["labels"]["team"] == "shop"
        assert (created[0]["spec"]["unschedulable"], created[0]["spec"]["taints"]) == (True, [GPU])
