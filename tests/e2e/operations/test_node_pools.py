"""Node pools on a real cluster: a join with a pool's token, a change of the pool, and a move out of it."""

import json
from typing import Any

import pytest

from tests.lab import Host, Lab, artifacts, each
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(900)
POOL_LABEL = "kubefort.io/pool"
ROLE_LABEL = "node-role.kubernetes.io/gpu"
"""A label that a kubelet may not set itself."""
LICENSE = "/etc/gpu/license"
TAINT = {"key": "gpu", "value": "yes", "effect": "NoSchedule"}
GPU = {
    "name": "gpu",
    "labels": {"card": "a", ROLE_LABEL: ""},
    "taints": [TAINT],
    "kubelet": {"maxPods": 30},
    "files": [{"path": LICENSE, "source": "license"}],
}


def versions_of_node(operator: Operator, name: str, since: str) -> list[dict[str, Any]]:
    """Return every version that a Node has had after the resourceVersion `since`, from a watch."""
    query = f"watch=true&resourceVersion={since}&fieldSelector=metadata.name={name}&timeoutSeconds=2"
    events = [json.loads(line) for line in operator.kubectl("get", "--raw", f"/api/v1/nodes?{query}").splitlines()]
    assert events[0]["type"] == "ADDED", "the watch has missed the registration"
    return [event["object"] for event in events]


def kubelet_run(host: Host) -> str:
    """Return an ID that changes whenever the host's kubelet starts."""
    return host.run("systemctl", "show", "--property=InvocationID", "--value", "kubelet").strip()


def wait_for_max_pods(operator: Operator, host: Host, count: int) -> None:
    def has_capacity() -> bool:
        return bool(operator.get("node", host.name)["status"]["capacity"]["pods"] == str(count))

    operator.retry(f"{host.name} has a capacity of {count} pods", has_capacity, 60)


def test_worker_joins_a_pool_follows_its_change_and_leaves_it(lab: Lab) -> None:
    operator = Operator.with_hosts(lab, "trixie", artifacts.CURRENT, 1, 2, with_vip=False)
    member, outsider = operator.workers
    operator.install()
    operator.init()
    operator.first.write("/root/license", "EXAMPLE license")
    operator.change({"nodePools": [GPU]})

    before_join = json.loads(operator.kubectl("get", "--raw", "/api/v1/nodes"))["metadata"]["resourceVersion"]
    commands = {member.name: operator.token("worker", "--pool=gpu"), outsider.name: operator.token("worker")}
    each(lambda host: host.run(*commands[host.name], timeout=600), operator.workers)
    for node in versions_of_node(operator, member.name, before_join):
        labels = node["metadata"]["labels"]
        assert TAINT in node["spec"]["taints"]
        assert (node["status"]["capacity"]["pods"], labels["card"], labels[POOL_LABEL]) == ("30", "a", "gpu")
    assert ROLE_LABEL in operator.get("node", member.name)["metadata"]["labels"]
    assert member.read(LICENSE) == "EXAMPLE license"
    assert [host.name for host in operator.hosts if host.exists(LICENSE)] == [member.name]
    _, row = operator.kfctl("nodes", "-l", f"{POOL_LABEL}=gpu").strip().splitlines()
    assert {member.name, "gpu"} <= set(row.split())

    runs = {host.name: kubelet_run(host) for host in operator.hosts}
    operator.change({"nodePools": [{**GPU, "labels": {"vendor": "b"}, "kubelet": {"maxPods": 40}}]})
    wait_for_max_pods(operator, member, 40)
    assert [host.name for host in operator.hosts if kubelet_run(host) != runs[host.name]] == [member.name]
    labels = operator.get("node", member.name)["metadata"]["labels"]
    assert labels.keys() & {"card", ROLE_LABEL, "vendor"} == {"vendor"}

    operator.change({"nodePools": [], "hosts": [{"name": member.name, "role": "worker", "pool": ""}]})
    wait_for_max_pods(operator, member, 110)
    node = operator.get("node", member.name)
    assert node["metadata"]["labels"].keys().isdisjoint({"vendor", POOL_LABEL})
    assert TAINT not in node["spec"].get("taints", [])
    assert not member.exists(LICENSE)
    assert not member.run("grep", "-rlsF", "EXAMPLE license", "/var/lib/kubefort", check=False)
    assert kubelet_run(outsider) == runs[outsider.name]
