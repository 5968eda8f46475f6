"""Health checks through a real coordinator: what `status` and `doctor` report, and what `init` and `join` wait for."""

import asyncio

import pytest
from kfctl.actions.setup.join import needs_plugin
from kfctl.output.status import hosts as hosts_table
from kubefort.config import addon_files, manifests
from kubefort.errors import KubefortError, TimedOut
from kubefort.model.hosts.status import Check, Condition
from kubefort.model.operations.operation import DrainSettings, NodeArguments
from kubefort.model.reports.health import ALLOW_WORKLOADS, BUSY_GRACE_S, HostHealth
from kubefort.model.settings.addons import Addon
from kubefort.v1.fleet_pb2 import ReportHealthRequest
from kubefort_coordinator.core.agents.connectivity_results import FailedStep, NodeCheckResult
from kubefort_coordinator.core.engine.phase import Done, Wait
from kubefort_coordinator.lifecycle.health import hosts
from kubefort_coordinator.lifecycle.health import phases as addon_phases
from kubefort_coordinator.lifecycle.health.connectivity import check as connectivity
from kubefort_coordinator.lifecycle.replication.store_phases import begin_epoch
from msgspec.structs import replace

from tests.explore import rest
from tests.explore.objects import budget, pod
from tests.explore.orders import no_answer
from tests.support.coordinator.health import (
    add_daemon_set,
    add_policy,
    answering,
    bootstrap,
    checked,
    failing,
    follow,
    set_conditions,
    status,
)
from tests.support.coordinator.loopback import LONG
from tests.support.kfctl.fixes import sent

LOG_LINE = "Error during parsing: Unknown directive 'disable'"
FLANNEL = """
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: flannel, namespace: kube-system}
spec:
  selector: {matchLabels: {app: flannel}}
  template: {metadata: {labels: {app: flannel}}, spec: {containers: [{name: flannel, image: flannel}]}}
"""
NO_PLUGIN = (
    "container runtime network not ready: NetworkReady=false reason:NetworkPluginNotReady "
    "message:Network plugin returns error: cni plugin not initialized"
)


def container(**fields):
    return {"phase": "Running", "containerStatuses": [{"name": "main", **fields}]}


EXITED = {"terminated": {"exitCode": 1, "reason": "Error"}}
CRASHING = container(restartCount=3, state={"waiting": {"reason": "CrashLoopBackOff"}}, lastState=EXITED)
REBOOTED = container(restartCount=3, state={"running": {}}, lastState=EXITED)
UNSCHEDULABLE = {"phase": "Pending", "conditions": [{"type": "PodScheduled", "reason": "Unschedulable"}]}


@pytest.fixture
def cluster(simulate):
    return simulate(1, 1)


def break_addon(cluster, name, pod_status, ready=0):
    """Leave a workload only `ready` pods, and give its pod NAME-1 on cp1 this status."""
    api, resource = cluster.api, "deployments" if name == "coredns" else "daemonsets"
    counts = dict.fromkeys(("readyReplicas", "availableReplicas", "numberReady", "numberAvailable"), ready)
    workload = api.pin(resource, api.get(resource, name, "kube-system"), {"status": counts | {"numberUnavailable": 1}})
    broken = pod(f"{name}-1", "cp1", namespace="kube-system") | {"status": pod_status}
    broken["metadata"]["labels"] = workload["spec"]["selector"]["matchLabels"]
    api.add(broken, pinned=True)


def break_coredns_once_installed(cluster, pod_status):
    """Return a function that repairs it."""

    def break_it(request):
        if str(request) == "GET deployments/coredns" and cluster.api.get("deployments", "coredns", "kube-system"):
            break_addon(cluster, "coredns", pod_status)

    def repair():
        undo()
        cluster.api.unpin("deployments", cluster.api.get("deployments", "coredns", "kube-system"))

    undo = cluster.intercept(break_it)
    return repair


def never_had(cluster, kind, name):
    """Remove a workload, and the coordinator's knowledge that it has installed it."""
    others = tuple(known for known in cluster.coordinator.records.require_cluster().core_objects if name not in known)
    cluster.coordinator.publisher.update_cluster(core_objects=others)
    cluster.api.remove(f"{kind.lower()}s", name, "kube-system")


def reasons(cluster):
    return [(finding.reason, finding.severity, finding.host) for finding in status(cluster)]


def join(cluster, health):
    cluster.join("w2", answers={"health": health})
    return follow(cluster)


def test_the_state_of_an_addon_pod_decides_reason_and_severity(cluster):
    log = f"starting\n\x1b{LOG_LINE}\n\n".encode()
    cluster.intercept(lambda request: (200, log) if str(request) == "GET pods/coredns-1/log" else None)
    assert reasons(cluster) == []
    for pod_status, ready, expected in (
        (CRASHING, 0, ("AddonCrashLoop", "error")),
        (CRASHING, 1, ("AddonCrashLoop", "error")),
        (container(restartCount=1, state=EXITED), 1, ("AddonCrashLoop", "error")),
        ({"initContainerStatuses": CRASHING["containerStatuses"]}, 1, ("AddonCrashLoop", "error")),
        (container(state={"waiting": {"reason": "ImagePullBackOff"}}), 1, ("AddonCannotStart", "error")),
        (REBOOTED, 0, ("AddonNotReady", "error")),
        (REBOOTED, 1, ("AddonNotReady", "warning")),
        (UNSCHEDULABLE, 0, ("AddonUnschedulable", "error")),
    ):
        break_addon(cluster, "coredns", pod_status, ready)
        (found,) = status(cluster)
        assert (found.reason, found.severity) == expected
        assert found.detail.endswith(f"{LOG_LINE}»") == (found.reason == "AddonCrashLoop")
        assert found.detail.isprintable()
        assert "coredns-1" in found.command


def test_the_workloads_of_the_pod_network_are_checked_and_may_replace_kube_proxy(simulate):
    cluster = simulate(0, 0)
    stored = cluster.coordinator.pki.store_file(addon_files.pack(manifests.objects(FLANNEL, "test")))
    network = Addon("pod-network", (stored,), wait=False)
    assert bootstrap(cluster, pod_network="manifest", addons=(network,)).status == "succeeded"
    never_had(cluster, "DaemonSet", "kube-proxy")
    assert reasons(cluster) == []
    break_addon(cluster, "flannel", CRASHING)
    assert reasons(cluster) == [("AddonCrashLoop", "error", "")]


def test_the_routed_network_needs_kube_proxy_and_every_node(cluster):
    never_had(cluster, "DaemonSet", "kube-proxy")
    set_conditions(cluster, "w1")
    assert reasons(cluster) == [("NodeNotReady", "error", "w1"), ("AddonMissing", "error", "")]


@pytest.mark.parametrize(
    ("network", "policy", "reason", "severity"),
    [
        ("routed", False, "DNSTimeout", "error"),
        ("routed", True, "DNSTimeout", "warning"),
        ("manifest", False, "DNSTimeout", "error"),
        ("manifest", True, "DNSTimeout", "warning"),
        ("external", False, "DNSTimeout", "warning"),
        ("external", True, "DNSLookupFailed", "error"),
    ],
)
def test_a_dns_timeout_is_a_warning_only_if_a_network_policy_may_explain_it(cluster, network, policy, reason, severity):
    settings = cluster.coordinator.records.require_cluster().cluster
    cluster.coordinator.publisher.update_cluster(cluster=replace(settings, pod_network=network))
    if policy:
        add_policy(cluster, "kube-system")
        add_daemon_set(cluster, "calico-node", "calico/node:v3.30.0")
    for host in cluster.hosts:
        host.answers["health"] = failing(reason)
    cluster.wait()
    assert reasons(cluster) == [(reason, severity, "")]


def test_network_policies_that_nothing_enforces_are_reported(cluster):
    unenforced = [("NetworkPolicyNotEnforced", "error", "")]
    add_daemon_set(cluster, "kube-flannel", "ghcr.io/flannel-io/flannel:v0.27.0")
    assert reasons(cluster) == []
    add_policy(cluster, "kube-system")
    assert reasons(cluster) == unenforced
    cluster.host("w1").answers["health"] = failing("DNSTimeout")  # so the policy does not explain this
    assert reasons(cluster) == [*unenforced, ("DNSTimeout", "error", "w1")]
    cluster.host("w1").answers.clear()
    add_daemon_set(cluster, "cilium-agent", "quay.io/cilium/cilium:v1.18.0", ready=0)
    add_daemon_set(cluster, "cilium-envoy", "quay.io/cilium/cilium-envoy:v1.36.0")  # ready without the agent
    add_daemon_set(cluster, "csi-node-driver-registrar", "quay.io/calico/node-driver-registrar:v3.30.0")
    assert reasons(cluster) == unenforced
    add_daemon_set(cluster, "policies", "registry.k8s.io/networking/kube-network-policies:v0.8.0")
    assert reasons(cluster) == []


def test_an_external_pod_network_is_not_waited_for_but_reported(simulate):
    cluster, ready = simulate(0, 0), {"type": "Ready", "status": "False", "message": NO_PLUGIN}

    def report_readiness(_):
        for node in cluster.api.all("nodes"):
            set_conditions(cluster, node["metadata"]["name"], dict(ready))

    cluster.intercept(report_readiness)
    repair_coredns = break_coredns_once_installed(cluster, CRASHING)
    state = bootstrap(cluster, pod_network="external")
    assert (state.status, needs_plugin(state)) == ("succeeded", True)
    assert any("NetworkPluginMissing" in phase.warnings for phase in state.phases)
    repair_coredns()
    assert reasons(cluster) == [("NetworkPluginMissing", "error", "")]
    ready["message"] = "PLEG is not healthy"
    assert reasons(cluster) == [("NodeNotReady", "error", "")]
    ready |= {"status": "True", "message": ""}
    assert reasons(cluster) == []


def test_only_an_adopted_cluster_may_lack_dns(cluster):
    never_had(cluster, "Deployment", "coredns")
    cluster.host("w1").answers["health"] = failing("DNSLookupFailed")
    assert reasons(cluster) == [("AddonMissing", "warning", ""), ("DNSLookupFailed", "error", "w1")]
    cluster.coordinator.publisher.update_host("cp1", adopted=True)
    cluster.wait()
    assert reasons(cluster) == [("AddonMissing", "warning", ""), ("DNSLookupFailed", "warning", "w1")]


def test_a_fresh_answer_replaces_the_last_report_but_does_not_reach_the_gates(cluster):
    cluster.host("cp1").answers["health"] = answering(conditions=(Condition("containerd", False, "no response"),))
    assert reasons(cluster) == [("ComponentUnhealthy", "error", "cp1")]
    assert cluster.coordinator.sessions.session("cp1").status.healthy


def test_everything_that_could_not_be_checked_is_reported(cluster):
    async def only_acknowledge(_, stub, order):
        await stub.ReportHealth(ReportHealthRequest(id=order.id, started=True))

    def reported(overview):
        return [(finding.reason, finding.severity, finding.host) for finding in sent(overview)]

    cluster.intercept(lambda _: rest.status(503, "ServiceUnavailable"))
    cluster.host("cp1").answers["health"] = only_acknowledge
    overview = checked(cluster, thorough=True)
    assert reported(overview) == [("AgentNotResponding", "warning", "cp1"), ("APICheckFailed", "error", "")]
    assert [row.split()[4] for row in hosts_table(overview).splitlines()[1:]] == ["Unknown", "Ready"]
    cluster.wait(BUSY_GRACE_S)
    assert ("AgentNotResponding", "error", "cp1") in reported(checked(cluster, thorough=True))


@pytest.mark.parametrize(("busy", "seconds"), [(False, 3), (True, 10)])
def test_one_status_reports_a_frozen_agent_and_waits_longer_only_if_a_host_is_busy(cluster, busy, seconds):
    cluster.host("w1").answers["health"] = no_answer
    cluster.host("w1").edit_status = lambda _, reported: replace(reported, busy=busy)
    cluster.wait()
    began = cluster.now
    assert reasons(cluster) == [("AgentNotResponding", "error", "w1")]
    assert round(cluster.now - began) == seconds


def test_join_waits_for_a_check_that_is_too_slow_for_status(cluster):
    async def answer_late(*arguments):
        await asyncio.sleep(2 * hosts.ANSWER_TIMEOUT_S)
        await answering()(*arguments)

    coordinator, worker = cluster.coordinator, cluster.host("w1")
    worker.answers["health"] = no_answer
    assert cluster.do(hosts.ask(coordinator, ["w1"], hosts.AnswerTimeouts())).timed_out == ["w1"]
    worker.answers["health"] = answer_late
    assert cluster.do(addon_phases.WaitForAddons(hosts=("w1",), joining=True).run(coordinator)) == Done("")


def test_an_answer_after_an_abort_ends_the_silence_of_its_host(cluster):
    checks = cluster.coordinator.questions.health
    cluster.host("w1").answers["health"] = no_answer
    with pytest.raises(TimeoutError):
        cluster.do(asyncio.wait_for(hosts.ask_and_wait(cluster.coordinator, ["w1"]), 1))
    (id,) = checks.pending("w1")
    assert list(checks.silent) == list(checks.unanswered) == ["w1"]
    checks.answer("w1", id, HostHealth())
    assert (checks.silent, checks.unanswered) == ({}, {})


def test_join_names_an_agent_that_never_answers(cluster):
    cluster.host("w1").answers["health"] = no_answer
    phase = addon_phases.WaitForAddons(hosts=("w1",), joining=True)
    for _ in range(2):
        assert isinstance(cluster.do(phase.run(cluster.coordinator)), Wait)
    with pytest.raises(KubefortError, match="AgentNotResponding"):
        cluster.do(phase.run(cluster.coordinator))


def test_join_says_so_if_the_agent_was_too_slow_for_the_check_of_pods(cluster):
    phase = addon_phases.WaitForPods(hosts=("w1",), joining=True)
    assert cluster.do(phase.run(cluster.coordinator)) == Done("")
    cluster.host("w1").answers["health"] = no_answer
    phase = addon_phases.WaitForPods(hosts=("w1",), joining=True)
    assert cluster.do(phase.run(cluster.coordinator)) == Done("pods were not checked on w1; run `kfctl doctor`")


def test_join_keeps_a_fault_of_pods_until_a_check_clears_it(cluster, monkeypatch):
    results = {"w1": NodeCheckResult((), (FailedStep("pod", "failed", "timed out"),))}
    monkeypatch.setattr(connectivity, "run", lambda *_: asyncio.sleep(0, results))
    coordinator, phase = cluster.coordinator, addon_phases.WaitForPods(hosts=("w1",), joining=True)
    waiting = cluster.do(phase.run(coordinator))
    assert isinstance(waiting, Wait)
    results.clear()
    assert cluster.do(phase.run(coordinator)) == waiting
    cluster.wait(addon_phases.ERROR_TIMEOUT_S)
    with pytest.raises(KubefortError, match="pods on w1 are cut off"):
        cluster.do(phase.run(coordinator))
    results["w1"] = NodeCheckResult(("pod",), ())
    assert cluster.do(phase.run(coordinator)) == Done("")


def test_a_failed_drain_is_history_once_kubectl_has_uncordoned_the_node(simulate):
    cluster = simulate(1, 2)
    cluster.api.add(pod("web", "w1"))
    cluster.api.add(budget("web"))
    assert cluster.run("drain", NodeArguments("w1", drain=DrainSettings(timeout_s=10))).status == "failed"
    assert reasons(cluster) == [("OperationFailed", "error", "")]
    cluster.api.patch("nodes", cluster.node("w1"), {"spec": {"unschedulable": None}})
    assert reasons(cluster) == [("OperationFailed", "error", "")]
    assert cluster.operation().status == "failed", "a health check changes nothing"
    cluster.start_controller("failed-drains")
    cluster.wait(15)
    for unschedulable in (None, True):  # a later cordon does not bring the failure back
        cluster.api.patch("nodes", cluster.node("w1"), {"spec": {"unschedulable": unschedulable}})
        assert reasons(cluster) == []


def test_a_slow_component_is_unknown_and_not_an_error(cluster):
    cluster.host("w1").answers["health"] = answering(conditions=(Condition("kubelet", False, "slow", unknown=True),))
    assert reasons(cluster) == [("HealthUnknown", "warning", "w1")]
    assert checked(cluster).summary.states == {"Ready": 1, "Unknown": 1}


def test_api_timeouts_are_an_error_unless_a_busy_host_explains_them(cluster):
    timeouts = []

    def time_out(request):
        if request.target.resource == "apiservices" and timeouts:
            raise timeouts.pop()

    cluster.intercept(time_out)
    for seconds, busy, failed_attempts, severity in (
        (0, False, 1, None),
        (0, False, 2, "error"),
        (0, True, 0, None),
        (0, True, 2, "warning"),
        (2 * BUSY_GRACE_S, True, 2, "warning"),
        (BUSY_GRACE_S / 2, True, 2, "warning"),
        (BUSY_GRACE_S / 2, True, 2, "error"),
    ):
        cluster.wait(seconds)
        timeouts[:] = [TimedOut("no answer")] * 2 * failed_attempts  # each attempt asks twice for this list
        cluster.host("cp1").answers["health"] = answering(busy=busy)
        assert reasons(cluster) == ([("APICheckFailed", severity, "")] if severity else [])


def test_a_join_does_not_succeed_on_checks_that_are_unknown(cluster):
    state = join(cluster, answering(checks=(Check("HealthUnknown", "warning", "slow"),)))
    assert (state.status, "[HealthUnknown]" in state.error) == ("failed", True)


@pytest.mark.usefixtures("agent")
async def test_a_real_agent_answers(loopback):
    found = await loopback.coordinator.questions.health.ask("cp-1", None, LONG)
    assert found == HostHealth(spare_bytes=found.spare_bytes or 0)


@pytest.mark.parametrize(("pod_status", "reason"), [(CRASHING, "AddonCrashLoop"), (REBOOTED, "AddonNotReady")])
def test_init_fails_while_coredns_does_not_run_and_can_be_resumed(simulate, pod_status, reason):
    cluster = simulate(0, 0)
    repair = break_coredns_once_installed(cluster, pod_status)
    state = bootstrap(cluster)
    assert (state.status, f"[{reason}]" in state.error) == ("failed", True)
    assert not cluster.coordinator.records.require_cluster().bootstrapped
    repair()
    assert cluster.resume().status == "succeeded"


def test_init_only_warns_if_no_node_accepts_coredns(simulate):
    cluster = simulate(0, 0)
    break_coredns_once_installed(cluster, UNSCHEDULABLE)
    state = bootstrap(cluster, workers=0, health=failing("DNSLookupFailed"))
    assert state.status == "succeeded"
    assert any("[AddonUnschedulable]" in phase.warnings for phase in state.phases)


def test_join_fails_without_services_unless_the_check_is_ignored_by_name(cluster):
    state = join(cluster, failing("ServiceUnreachable"))
    assert (state.status, "[ServiceUnreachable]" in state.error) == ("failed", True)
    for ignored, expected in (("all", "failed"), ("addons", "succeeded")):
        cluster.do(lambda ignored=ignored: cluster.runner.resume(state.id, (ignored,)))
        assert follow(cluster).status == expected


@pytest.mark.parametrize("reason", ["TunnelBlocked", "TunnelMTUTooSmall"])
def test_join_fails_with_the_reason_if_the_tunnel_does_not_work(cluster, reason):
    state = join(cluster, failing(reason))
    assert (state.status, f"[{reason}]" in state.error) == ("failed", True)


def test_join_ignores_broken_pods_on_other_nodes(cluster):
    for name in ("coredns", "kube-proxy"):
        break_addon(cluster, name, CRASHING, ready=1)
    assert join(cluster, answering()).status == "succeeded"
    assert reasons(cluster) == [("AddonCrashLoop", "error", "")] * 2


def test_a_node_local_dns_failure_is_an_error_but_does_not_stop_a_join(cluster):
    state = join(cluster, failing("NodeLocalDNSFailed"))
    assert state.status == "succeeded"
    assert any("[NodeLocalDNSFailed]" in phase.warnings for phase in state.phases)
    assert ("NodeLocalDNSFailed", "error", "w2") in reasons(cluster)


def test_a_host_that_reconnects_during_the_check_does_not_count_as_checked(cluster):
    async def answer_once_w1_is_back(*arguments):
        cluster.start_agent("w1")
        await asyncio.sleep(0.1)
        await answering()(*arguments)

    cluster.stop_agent("w1")
    cluster.host("cp1").answers["health"] = answer_once_w1_is_back
    assert ("AgentNotResponding", "warning", "w1") in reasons(cluster)


def test_an_answer_that_omits_a_component_does_not_hide_its_reported_failure(cluster):
    worker = cluster.host("w1")
    worker.edit_status = lambda _, reported: replace(reported, conditions=(Condition("kubelet", False, "no response"),))
    worker.answers["health"] = answering(conditions=())
    cluster.wait()
    assert reasons(cluster) == [("ComponentUnhealthy", "error", "w1")]
    worker.answers["health"] = answering(conditions=(Condition("kubelet", True),))
    assert reasons(cluster) == []


def test_a_warning_of_one_host_does_not_hide_the_error_of_another(cluster):
    cluster.host("cp1").answers["health"] = answering(checks=(Check("DNSTimeout", "warning", "slow"),))
    cluster.host("w1").answers["health"] = failing("DNSTimeout")
    assert reasons(cluster) == [("DNSTimeout", "error", "")]


def test_the_text_of_an_answer_is_bounded_and_cannot_control_the_terminal(cluster):
    text = "\x1b[2J\n" + "x" * 5000
    condition = Condition("kubelet", False, text, log=(text,))
    cluster.host("w1").answers["health"] = answering(conditions=(condition,), checks=(Check(text, "error", text),))
    found = status(cluster)
    assert [finding.severity for finding in found] == ["error", "error"]
    for finding in found:
        assert (finding.message + finding.detail + finding.reason + "".join(map(str, finding.fixes))).isprintable()
        assert max(len(finding.message), len(finding.detail)) < 1000


def test_an_oversized_answer_counts_as_no_answer(cluster):
    cluster.host("w1").answers["health"] = answering(vip={"padding": "x" * 2**20})
    assert reasons(cluster) == [("AgentNotResponding", "error", "w1")]


def test_a_node_that_joined_with_kubeadm_and_is_not_ready_is_a_warning(cluster):
    api = cluster.api
    api.pin("daemonsets", api.get("daemonsets", "kube-proxy", "kube-system"), {})
    api.register("foreign")
    assert reasons(cluster) == [("NodeNotReady", "warning", "foreign")]
    request = {"spec": {"username": "system:node:foreign", "signerName": "kubernetes.io/kubelet-serving"}}
    api.put("certificatesigningrequests", request | {"metadata": {"name": "a", "creationTimestamp": "1"}})
    assert ("KubeletCSRPending", "warning", "foreign") in reasons(cluster)
    approved = {"metadata": {"name": "b", "creationTimestamp": "2"}, "status": {"conditions": [{"type": "Approved"}]}}
    api.put("certificatesigningrequests", request | approved)
    assert reasons(cluster) == [("NodeNotReady", "warning", "foreign")]


def test_a_cluster_whose_nodes_all_refuse_ordinary_pods_gets_a_warning(cluster):
    for key, effect, fix in (
        ("node.kubernetes.io/unschedulable", "NoSchedule", "kfctl node uncordon w1"),
        ("gpu", "NoExecute", ALLOW_WORKLOADS),
        ("gpu", "PreferNoSchedule", ""),
        ("node.kubernetes.io/disk-pressure", "NoSchedule", ""),
    ):
        cluster.api.pin("nodes", cluster.node("w1"), {"spec": {"taints": [{"key": key, "effect": effect}]}})
        found = [(finding.reason, finding.severity, fix in finding.command) for finding in status(cluster)]
        assert found == ([("NoSchedulableNode", "warning", True)] if fix else [])


@pytest.mark.parametrize("returns", [True, False])
@pytest.mark.parametrize("during_check", [True, False])
def test_status_waits_for_agents_that_reconnect_for_further_coordinators(cluster, during_check, returns):
    def leave():
        cluster.host("w1").answers.clear()
        cluster.stop_agent("cp1", "w1")
        begin_epoch(cluster.coordinator)
        cluster.later(6, lambda: cluster.start_agent("cp1", "w1") if returns else cluster.start_agent("cp1"))

    async def leave_instead_of_answering(*_):
        leave()

    cluster.wait(1)
    if during_check:
        cluster.host("w1").answers["health"] = leave_instead_of_answering
    else:
        leave()
    errors = [finding for finding in status(cluster) if finding.severity == "error"]
    assert {finding.host for finding in errors} == (set() if returns else {"w1"}), errors
