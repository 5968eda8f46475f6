"""A control-plane node that is not drained stays Ready while its API server restarts."""

import pytest
from kubefort.model.operations.operation import GateSettings, RestartArguments
from kubefort_coordinator.features.host_failure.node_leases import MAX_RENEWAL_S
from msgspec.structs import replace

LEASE = {
    "apiVersion": "coordination.k8s.io/v1",
    "kind": "Lease",
    "metadata": {"name": "cp1", "namespace": "kube-node-lease"},
    "spec": {"renewTime": "2027-01-01T00:00:00.000000Z"},
}


def report_as_down(cluster, *components):
    """Have the agent on cp1 report so. Its API server still answers, so that a request to it would show."""

    def edit(spec, status):
        conditions = (replace(condition, ok=condition.name not in components) for condition in status.conditions)
        return replace(status, conditions=tuple(conditions))

    cluster.host("cp1").edit_status = edit
    cluster.wait()


def renewals(cluster, seconds):
    cluster.writes.clear()
    cluster.wait(seconds)
    return [write for write in cluster.writes if write.target.resource == "leases"]


@pytest.fixture
def cluster(simulate):
    """Return a cluster with an operation that waits for its maintenance window, and so changes nothing."""
    cluster = simulate(3, 0, controllers=("node-leases",))
    for name in ("cp1", "cp2", "cp3"):
        cluster.api.add(LEASE | {"metadata": LEASE["metadata"] | {"name": name}})
    cluster.start("restart", RestartArguments("kubelet", gate=GateSettings(windows=("02:00-03:00",))))
    return cluster


def test_lease_is_renewed_through_another_api_server_for_a_limited_time(cluster):
    version = cluster.api.get("leases", "cp1", "kube-node-lease")["metadata"]["resourceVersion"]
    assert renewals(cluster, 20) == []
    report_as_down(cluster, "kube-apiserver")
    written = renewals(cluster, 20)
    renewed = {"metadata": {"resourceVersion": version}, "spec": {"renewTime": "2027-01-01T00:00:01.000000+00:00"}}
    assert (written[0].body, written[0].target.namespace) == (renewed, "kube-node-lease")
    assert {(write.name, write.host) for write in written} == {("cp1", "cp2")}

    cluster.wait(MAX_RENEWAL_S - 40)
    assert renewals(cluster, 15)
    cluster.wait(20)
    assert renewals(cluster, 20) == []


@pytest.mark.parametrize(
    "doubt",
    [
        pytest.param(lambda cluster: report_as_down(cluster, "kube-apiserver", "kubelet"), id="kubelet"),
        pytest.param(lambda cluster: cluster.stop_agent("cp1"), id="disconnected"),
        pytest.param(lambda cluster: cluster.abort(), id="no-operation"),
    ],
)
def test_lease_is_renewed_only_for_a_healthy_kubelet_whose_api_server_restarts(cluster, doubt):
    report_as_down(cluster, "kube-apiserver")
    assert renewals(cluster, 20)
    doubt(cluster)
    assert renewals(cluster, 20) == []
