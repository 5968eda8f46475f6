"""What Kubernetes reports is a finding, each fault is one finding, and Kubefort's own objects are put back."""

import datetime
import json
from typing import Any

import msgspec
import pytest
from kfctl.api import credentials
from kfctl.api.client import Client
from kubefort.model.hosts.status import Check, Condition
from kubefort.model.operations.operation import ApplyArguments
from kubefort.model.reports.health import Finding, HostHealth
from kubefort_coordinator.features.addons import drift
from kubefort_coordinator.features.apply import view
from kubefort_coordinator.features.deleted_nodes import controller as deleted_nodes

from tests.support.coordinator.fakes import workload
from tests.support.coordinator.running import Running, events
from tests.support.kfctl.fixes import findings

GONE = {"namespace": "shop", "name": "gone"}


@pytest.fixture(autouse=True)
async def cluster(running: Running) -> None:
    assert (await running.bootstrap()).status == "succeeded"


async def examine(running: Running) -> tuple[Finding, ...]:
    async with Client(credentials.admitted(running.world.fleet_address, running.world.operator)) as client:
        return findings(await client.checked_overview(thorough=True))


def set_conditions(running: Running, name: str, *conditions: dict[str, str]) -> None:
    api = running.fakes.kubernetes
    usual = api._node

    async def node(asked: str) -> dict[str, Any]:
        found = await usual(asked)
        return {**found, "status": {**found["status"], "conditions": conditions}} if asked == name else found

    api._node = node  # type: ignore[method-assign,assignment]


def delete(running: Running, kind: str, name: str) -> None:
    objects = running.fakes.kubernetes.objects
    objects[:] = [each for each in objects if (each["kind"], each["metadata"]["name"]) != (kind, name)]


def fail_dns(running: Running) -> None:
    for host in running.world.hosts:
        host.health, host.fails = HostHealth(checks=(Check("DNSTimeout", "error", "no response"),)), {"dns"}


async def test_a_node_s_condition_is_believed_and_an_event_is_not(running: Running) -> None:
    evicted = {
        "kind": "Event",
        "reason": "Evicted",
        "metadata": {"namespace": "shop"},
        "involvedObject": {"name": "web-1"},
        "source": {"host": "w-1"},
        "lastTimestamp": datetime.datetime.now(datetime.UTC).isoformat(),
    }
    running.fakes.kubernetes.listed.append(evicted)
    assert await examine(running) == ()
    set_conditions(running, "w-1", {"type": "Ready", "status": "True"}, {"type": "DiskPressure", "status": "True"})
    (problem,) = await examine(running)
    assert (problem.subject, problem.severity, problem.host) == ("DiskPressure", "error", "w-1")


@pytest.mark.parametrize(("policy", "severity"), [("Fail", "error"), ("Ignore", "warning")])
async def test_unavailable_extensions_are_named(running: Running, policy: str, severity: str) -> None:
    hook = {"rules": [{}], "clientConfig": {"service": GONE}, "failurePolicy": policy}
    status = {"conditions": [{"type": "Available", "status": "False"}]}
    running.fakes.kubernetes.listed += [
        {"kind": "MutatingWebhookConfiguration", "metadata": {"name": "mesh"}, "webhooks": [hook, hook]},
        {"kind": "APIService", "metadata": {"name": "v1.metrics"}, "spec": {"service": GONE}, "status": status},
    ]
    api, webhook = await examine(running)
    assert (api.reason, api.severity, "apiservice v1.metrics" in api.command) == (
        "APIServiceUnavailable",
        "error",
        True,
    )
    assert (webhook.reason, webhook.severity, "mesh" in webhook.message) == ("WebhookUnavailable", severity, True)


async def test_a_dead_host_is_one_finding_without_advice_to_fetch_its_logs(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def is_reachable(address: str) -> bool:
        return False

    monkeypatch.setattr("kubefort_coordinator.features.health.overview.is_reachable", is_reachable)
    await running.world.host_named("w-1").stop()
    set_conditions(running, "w-1", {"type": "Ready", "status": "Unknown"})
    running.fakes.kubernetes.addons["kube-proxy"] = workload(1)
    running.fakes.kubernetes.addon_pods.append({"metadata": {"name": "a"}, "spec": {"nodeName": "w-1"}, "status": {}})
    (problem,) = await examine(running)
    assert (problem.reason, problem.host, "kfctl logs" in problem.command) == ("HostUnreachable", "w-1", False)


async def test_coredns_without_replicas_is_the_only_finding(running: Running) -> None:
    running.fakes.kubernetes.addons["coredns"] = workload(0) | {"spec": {"replicas": 0}}
    fail_dns(running)
    (problem,) = await examine(running)
    assert ("0 replicas" in problem.message, "--replicas=2" in problem.command) == (True, True)


async def test_an_edit_is_named_only_if_something_fails(running: Running) -> None:
    (service,) = (each for each in running.fakes.kubernetes.objects if each["kind"] == "Service")
    service["spec"]["selector"] = {**service["spec"]["selector"], "track": "canary"}
    assert await examine(running) == ()
    fail_dns(running)
    (problem,) = await examine(running)
    assert "Service kube-system/kube-dns (spec.selector)" in problem.detail


async def test_objects_are_put_back_unattended_and_permissions_only_on_request(running: Running) -> None:
    coordinator = running.world.coordinator
    delete(running, "Service", "kube-dns")
    delete(running, "ClusterRoleBinding", "kubeadm:node-proxier")
    fail_dns(running)
    assert [each.reason for each in await examine(running)] == ["AddonMissing", "PermissionMissing"]
    for host in running.world.hosts:
        host.health, host.fails = HostHealth(), set()
    await running.end((await running.start(drift.REPAIR, await drift.repair_due(coordinator))).id)
    (problem,) = await examine(running)
    assert ("kube-proxy cannot follow" in problem.message, await drift.repair_due(coordinator)) == (True, None)
    async with Client(credentials.admitted(running.world.fleet_address, running.world.operator)) as client:
        unchanged = ApplyArguments("cluster.yaml", json.dumps(view.of_cluster(coordinator)).encode())
        plan = await client.start_plan("apply", unchanged)
    assert plan.differences == ("ClusterRoleBinding kubeadm:node-proxier: put back",)
    await running.end(plan.operations[0].id)
    assert await examine(running) == ()


async def test_nothing_is_put_back_that_the_cluster_never_had_or_has_turned_off(running: Running) -> None:
    coordinator = running.world.coordinator
    record = coordinator.records.require_cluster()
    known = tuple(each for each in record.core_objects if each != "ConfigMap kube-system/kube-proxy")
    coordinator.publisher.update_cluster(
        cluster=msgspec.structs.replace(record.cluster, dns="none"), core_objects=known
    )
    delete(running, "Service", "kube-dns")
    delete(running, "ConfigMap", "kube-proxy")
    await running.world.delivered()
    assert "AddonMissing" not in [each.reason for each in await examine(running)]
    assert await drift.repair_due(coordinator) is None


NODE: dict[str, Any] = {
    "metadata": {"name": "w-1", "uid": "1", "labels": {"team": "shop"}},
    "spec": {
        "podCIDR": "10.244.3.0/24",
        "unschedulable": True,
        "taints": [
            {"key": "gpu", "effect": "NoSchedule"},
            {"key": "node.kubernetes.io/not-ready", "effect": "NoExecute"},
        ],
    },
}


@pytest.mark.parametrize("state", ["running", "unseen", "kubelet down", "agent down", "leaving"])
async def test_a_deleted_node_returns_only_while_its_host_runs(
    running: Running, monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    async def get(*_: str) -> None:
        return None

    coordinator, api = running.world.coordinator, running.fakes.kubernetes
    controller, session = (
        deleted_nodes.DeletedNodeController(coordinator, running.world.server.runner),
        coordinator.sessions.session("w-1"),
    )
    if state != "unseen":
        await controller.step({"w-1": deleted_nodes.save_node(NODE)})
    if state == "agent down":
        await running.world.host_named("w-1").stop()
    if state == "leaving":
        coordinator.records.put_host(msgspec.structs.replace(coordinator.records.require_host("w-1"), leaving=True))
    assert session.status is not None
    session.status = msgspec.structs.replace(
        session.status, conditions=(Condition("kubelet", state != "kubelet down"),)
    )
    monkeypatch.setattr(api, "get", get)
    await controller.step({})
    nodes = [each for each in api.objects if each["kind"] == "Node"]
    assert len(nodes) == (state in ("running", "unseen"))
    for node in nodes:
        assert (node["metadata"]["labels"]["a"], node["spec"]["podCIDR"]) == ("b", "10.244.3.0/24")
        assert "kfctl node remove w-1" in (await events(running))[-1].message
    if state == "running":
        assert nodes[0]["metadata"]["labels"]["team"] == "shop"
        assert (nodes[0]["spec"]["unschedulable"], nodes[0]["spec"]["taints"]) == (True, NODE["spec"]["taints"][:1])
