"""Compatibility warnings before an upgrade."""

from kubefort.model.hosts.status import Condition
from kubefort_coordinator.lifecycle.upgrade.compatibility import check_compatibility
from msgspec.structs import replace

from tests.explore.api_outages import refuse_connections


def warnings(cluster):
    return cluster.do(check_compatibility(cluster.coordinator, "v1.37.0"))


def test_each_problem_gives_one_warning(cluster):
    for containerd in ("2.1.0", "1.7.24"):
        info = {"containerRuntimeVersion": f"containerd://{containerd}"}
        cluster.api.pin("nodes", cluster.node("w1"), {"status": {"nodeInfo": info}})
        assert not warnings(cluster)
    conditions = [{"type": "Ready", "status": "True"}, {"type": "DiskPressure", "status": "True"}]
    cluster.api.pin("nodes", cluster.node("w1"), {"status": {"conditions": conditions}})
    (warning,) = warnings(cluster)
    assert "w1 has disk pressure" in warning
    refuse_connections(cluster)
    (warning,) = warnings(cluster)
    assert "connection refused" in warning


def test_unhealthy_host_is_reported(cluster):
    unhealthy = (Condition("etcd", ok=False, message="no leader"),)
    cluster.host("cp1").edit_status = lambda _, status: replace(status, conditions=unhealthy)
    cluster.wait()
    (warning,) = warnings(cluster)
    assert all(fact in warning for fact in ("etcd", "cp1", "no leader"))
