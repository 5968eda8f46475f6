"""What `kfctl shutdown` checks before it sends its request. tests/integration has the shutdown itself."""

from tests.support.kfctl import calls


def test_only_a_confirmed_request_with_a_valid_deadline_stops_the_cluster(cluster):
    requests = calls.record(cluster, "ShutDownCluster")
    assert cluster.kfctl("shutdown").exit_code != 0
    assert cluster.kfctl("shutdown --yes --deadline=5s").exit_code != 0
    assert cluster.kfctl("shutdown --dry-run").exit_code == 0
    assert [kind for kind, _ in cluster.host("w1").orders] == []
    assert cluster.kfctl("shutdown --yes --deadline=4m").exit_code == 0
    assert "shutdown" in [kind for kind, _ in cluster.host("w1").orders]
    assert [(request.seconds, request.dry_run) for request in requests] == [(300.0, True), (240.0, False)]
