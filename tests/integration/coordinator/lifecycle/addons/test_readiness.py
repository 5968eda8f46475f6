import pytest


@pytest.mark.parametrize(("ready", "is_reported"), [(3, False), (2, True)])
def test_ready_pods_that_are_not_yet_available_are_no_finding(simulate, ready, is_reported):
    cluster = simulate(1, 2, network_policies="enforced")
    enforcer = cluster.api.get("daemonsets", "kubefort-network-policies", "kube-system")
    cluster.api.pin("daemonsets", enforcer, {"status": {"numberReady": ready, "numberUnavailable": 1}})
    assert (f"has {ready} of 3 pods ready" in cluster.kfctl("status").output) == is_reported
