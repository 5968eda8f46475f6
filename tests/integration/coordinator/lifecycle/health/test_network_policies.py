"""The enforcer of network policies through a real coordinator: its installation, its removal, and what is reported."""

import pytest
from kubefort.errors import KubefortError
from kubefort.model.hosts.status import Check
from kubefort.model.network.policies import IMAGE_NAME, WORKLOAD
from kubefort.model.operations.operation import ConfigureArguments, Loss
from kubefort_coordinator.lifecycle.addons import own_objects
from kubefort_coordinator.lifecycle.health.cluster import check_api
from kubefort_coordinator.lifecycle.reconfigure import settings

from tests.explore.templates import OLD
from tests.support.coordinator.health import add_daemon_set, add_policy, answering, bootstrap, status
from tests.support.coordinator.plans import QUICK_GATE, succeeds

DOES_NOTHING = answering(checks=(Check("NetworkPolicyEnforcerDown", "warning", "no process reads the queue"),))
KINDS = ["ServiceAccount", "ClusterRole", "ClusterRoleBinding", "DaemonSet"]


@pytest.fixture
def enforced(simulate):
    return simulate(1, 1, network_policies="enforced")


def request(mode):
    return ConfigureArguments(fields={"network_policies": mode}, gate=QUICK_GATE)


def reasons(cluster):
    return [(finding.reason, finding.severity) for finding in status(cluster)]


def installed_kinds(cluster):
    objects = [found for kind in KINDS for found in cluster.api.all(f"{kind.lower()}s")]
    return [found["kind"] for found in objects if found["metadata"]["name"] == WORKLOAD]


def wanted_kinds(cluster):
    return [ref.kind for ref in own_objects.wanted(cluster.coordinator) if ref.name == WORKLOAD]


def test_a_ready_pod_that_enforces_nothing_is_an_error_once_a_policy_exists(enforced):
    assert installed_kinds(enforced) == wanted_kinds(enforced) == KINDS
    enforced.host("w1").answers["health"] = DOES_NOTHING
    assert reasons(enforced) == [("NetworkPolicyEnforcerDown", "warning")]
    add_policy(enforced)
    (finding,) = status(enforced)
    assert (finding.reason, finding.severity, finding.hosts) == ("NetworkPolicyNotEnforced", "error", ("w1",))
    assert len(finding.fixes) == 1
    enforced.host("w1").answers.clear()
    assert reasons(enforced) == []


def test_an_edit_that_leaves_out_hosts_is_named_and_decides_the_fix(enforced):
    add_policy(enforced)
    assert reasons(enforced) == []
    edit = {"spec": {"template": {"spec": {"nodeSelector": {"zone": "none"}}}}}
    enforced.api.patch("daemonsets", enforced.api.get("daemonsets", WORKLOAD, "kube-system"), edit)
    enforced.host("w1").answers["health"] = DOES_NOTHING
    by_reason = {finding.reason: finding for finding in status(enforced)}
    assert by_reason.keys() == {"AddonModified", "NetworkPolicyNotEnforced"}
    (fix,) = by_reason["NetworkPolicyNotEnforced"].fixes
    assert "delete" in fix.arguments


def test_a_bootstrap_fails_if_a_host_never_enforces(simulate):
    state = bootstrap(simulate(0, 0), health=DOES_NOTHING, network_policies="enforced")
    assert (state.status, "[NetworkPolicyEnforcerDown]" in state.error) == ("failed", True)


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({}, [("NetworkPolicyNotEnforced", "error")]),
        ({"network_policies": "ignored"}, []),
        ({"pod_network": "external"}, [("NetworkPolicyNotEnforced", "warning")]),
    ],
)
def test_policies_without_an_enforcer(simulate, values, expected):
    cluster = simulate(1, 1, **values)
    add_policy(cluster)
    assert (reasons(cluster), installed_kinds(cluster)) == (expected, [])


def test_a_tenants_policy_holds_no_rollout_and_no_background_check(cluster):
    add_policy(cluster)
    assert len(cluster.do(check_api(cluster.coordinator, "quick")).problems) == 1
    assert list(cluster.do(check_api(cluster.coordinator, "background")).problems) == []
    succeeds(cluster.run("configure", ConfigureArguments(fields={"kubelet": {"maxPods": 50}}, gate=QUICK_GATE)))


def test_only_an_admins_daemon_set_counts_as_an_enforcer(cluster):
    def let_calico_read(sent):
        if sent.body.get("spec", {}).get("user") == "system:serviceaccount:calico-system:calico-node":
            return 201, {"status": {"allowed": True}}
        return None

    add_policy(cluster)
    for namespace in ("kube-system", "shop"):
        add_daemon_set(cluster, "calico-node-exporter", namespace=namespace)
    for namespace in ("shop", "calico-system"):
        add_daemon_set(cluster, "calico-node", namespace=namespace)
    assert reasons(cluster) == [("NetworkPolicyNotEnforced", "error")]
    cluster.intercept(let_calico_read)
    assert reasons(cluster) == []


def test_it_is_turned_on_only_if_every_kernel_can_run_it_and_removed_when_turned_off(cluster):
    worker = cluster.host("w1")
    worker.preflight = (Check("NetworkPolicies", "error", "no nft_queue"),)
    assert cluster.run("configure", request("enforced")).status == "failed"
    assert (cluster.host("cp1").spec.cluster.network_policies, installed_kinds(cluster)) == ("unmanaged", [])

    worker.preflight = ()
    succeeds(cluster.run("configure", request("enforced")))
    assert (worker.spec.cluster.network_policies, installed_kinds(cluster)) == ("enforced", KINDS)

    succeeds(cluster.run("configure", request("ignored")))
    assert installed_kinds(cluster) == wanted_kinds(cluster) == []


def test_turning_it_on_ends_only_when_every_host_enforces(cluster):
    cluster.host("w1").answers["health"] = DOES_NOTHING
    cluster.start("configure", request("enforced"))
    cluster.wait_until(lambda: cluster.operation().phases[-1].waiting_for, within=600)
    cluster.wait(30)
    assert (cluster.operation().status, installed_kinds(cluster)) == ("running", KINDS)
    cluster.host("w1").answers.clear()
    assert succeeds(cluster.finish()).phases[-1].name == "wait-for-enforcement"


def test_it_is_not_turned_on_next_to_another_enforcer(cluster):
    add_daemon_set(cluster, "kube-router")
    state = cluster.run("configure", request("enforced"))
    assert (state.status, "kube-system/kube-router" in state.error, installed_kinds(cluster)) == ("failed", True, [])


def test_the_plan_names_the_policies_that_take_effect(cluster):
    assert not cluster.do(settings.consequences(request("enforced"), cluster.coordinator))
    add_policy(cluster)
    (loss,) = cluster.do(settings.consequences(request("enforced"), cluster.coordinator))
    assert isinstance(loss, Loss)
    assert "shop/deny-all" in loss.message


def test_a_bundle_without_the_image_names_the_setting(simulate, monkeypatch):
    cluster = simulate(0, 0)
    others = tuple(artifact for artifact in cluster.coordinator.bundles.artifacts(OLD) if artifact.name != IMAGE_NAME)
    monkeypatch.setattr(cluster.coordinator.bundles, "artifacts", lambda _: others)
    with pytest.raises(KubefortError, match="networkPolicies"):
        bootstrap(cluster, network_policies="enforced")
    succeeds(bootstrap(cluster))
    with pytest.raises(KubefortError, match="networkPolicies"):
        cluster.start("configure", request("enforced"))
