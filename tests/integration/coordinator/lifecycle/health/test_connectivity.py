"""The connectivity check through a real coordinator: what `doctor`, `join`, rollouts and the controller make of it."""

import asyncio

import pytest
from kubefort.errors import TimedOut, Unavailable
from kubefort.model import document
from kubefort.model.hosts.connectivity import HOST_PORTS, NAMESPACE, ConnectivityAnswer, ConnectivityRequest, Failure
from kubefort.model.operations.operation import GateSettings, UpgradeArguments
from kubefort.v1.fleet_pb2 import ReportHealthRequest
from kubefort_coordinator.core.engine.phase import Done
from kubefort_coordinator.lifecycle.health import applications, nodes
from kubefort_coordinator.lifecycle.health import phases as addon_phases
from kubefort_coordinator.lifecycle.health.connectivity import check, kubelets, objects
from kubefort_coordinator.lifecycle.rollout import cordon
from msgspec.structs import replace

from tests.explore import rest
from tests.explore.objects import budget, cordons, pod
from tests.explore.orders import no_answer
from tests.explore.templates import NEW, OLD
from tests.support.coordinator.health import (
    add_daemon_set,
    add_policy,
    answering,
    doctor,
    follow,
    set_conditions,
    spread_dns,
    status,
)

NAMES = ["cp1", "w1", "w2", "w3"]
PENDING = {"phase": "Pending"}
WEBHOOK_FAILED = rest.status(500, "InternalError", 'Internal error occurred: failed calling webhook "policy"')
CAUSES = {"w1": "/run: no space left on device", "w2": "/var/lib/kubelet: read-only file system"}


class Pods:
    """What becomes of the pods of connectivity checks.

    Attributes:
        created: The node of each pod, and the pod as it was sent.
        fails: Node → the steps that fail for each connection from it or to it.
        busy: The nodes whose agents say in their answers that they are overloaded.
        statuses, warnings: Node → the status that its pods get, and the Event that its kubelet writes for them.
        admit: Gets each pod, and may return the API server's refusal.
        kubelet_errors: (host of an API server, node) → what a request to that kubelet raises.
    """

    def __init__(self, cluster):
        self.created, self.fails, self.busy = [], {}, set()
        self.statuses, self.warnings, self.kubelet_errors = {}, {}, {}
        self.admit, self.has_endpoints = lambda pod: None, True
        self._cluster = cluster
        cluster.intercept(self._serve)
        for host in cluster.hosts:
            host.answers["health"] = self.answer

    def count_on(self, name):
        return [node for node, _ in self.created].count(name)

    async def answer(self, agent, stub, order):
        name = agent.host.name
        if not order.connectivity:
            await answering(busy=name in self.busy)(agent, stub, order)
            return
        failures = tuple(
            Failure(target.step, target.node, "no response")
            for target in document.decode(order.connectivity, ConnectivityRequest, "request").targets
            if target.step in (*self.fails.get(name, ()), *self.fails.get(target.node, ()))
        )
        tried = ConnectivityAnswer(HOST_PORTS[0], failures, busy=name in self.busy)
        await stub.ReportHealth(ReportHealthRequest(id=order.id, connectivity=document.encode(tried)))

    def _serve(self, request):
        target = request.target
        if target.part == "proxy/healthz/ping" and (request.host, target.name) in self.kubelet_errors:
            raise self.kubelet_errors[request.host, target.name]
        if (target.namespace, target.resource) == (NAMESPACE, "endpointslices"):
            return 200, {"metadata": {}, "items": [{"endpoints": [{}]}] if self.has_endpoints else []}
        if (request.method, target.namespace, target.resource) == ("POST", NAMESPACE, "pods"):
            return self.admit(request.body) or self._create(request.body)
        return None

    def _create(self, sent):
        (required,) = sent["spec"]["affinity"]["nodeAffinity"].values()
        (node,) = required["nodeSelectorTerms"][0]["matchFields"][0]["values"]
        self.created.append((node, sent))
        if node not in self.statuses:
            return None
        api, name = self._cluster.api, sent["metadata"]["name"]
        if node in self.warnings:
            event = {"type": "Warning", "involvedObject": {"name": name}, "message": self.warnings[node]}
            api.put("events", event | {"metadata": {"namespace": NAMESPACE, "name": name}})
        return 201, api.add(rest.merged(sent, {"spec": {"nodeName": node}, "status": self.statuses[node]}), pinned=True)


@pytest.fixture
def cluster(simulate):
    return spread_dns(simulate(1, 3))


@pytest.fixture
def pods(cluster):
    return Pods(cluster)


def short(found):
    return [(finding.reason, finding.severity, finding.hosts) for finding in found]


def leftovers(cluster):
    return cluster.api.all("pods", NAMESPACE) + cluster.api.all("services", NAMESPACE)


def test_doctor_starts_a_harmless_pod_on_each_node_and_deletes_it(cluster, pods):
    assert doctor(cluster) == ()
    assert sorted(node for node, _ in pods.created) == NAMES
    for _, sent in pods.created:
        (container,) = sent["spec"]["containers"]
        assert (sent["metadata"]["namespace"], container["image"]) == (NAMESPACE, f"registry.k8s.io/pause:{OLD}")
        assert sent["spec"]["automountServiceAccountToken"] is False
        assert container["securityContext"]["allowPrivilegeEscalation"] is False
    assert leftovers(cluster) == []


@pytest.mark.parametrize(
    ("step", "reason"),
    [
        ("pod", "PodUnreachable"),
        ("service", "NewServiceUnreachable"),
        ("dns", "PodDNSFailed"),
        ("host-port", "HostPortUnreachable"),
    ],
)
def test_a_broken_node_is_one_finding_that_status_keeps(cluster, pods, step, reason):
    pods.fails["w2"] = {step, "host-port"}
    assert short(doctor(cluster)) == short(status(cluster)) == [(reason, "error", ("w2",))]
    pods.fails.clear()
    assert doctor(cluster) == status(cluster) == ()


def test_a_pod_that_does_not_start_is_an_error_only_with_the_kubelets_word(cluster, pods):
    pods.statuses["w1"] = PENDING
    assert short(doctor(cluster)) == [("ConnectivityNotChecked", "warning", ("w1",))]
    pods.warnings["w1"] = "no IP addresses available"
    (problem,) = doctor(cluster)
    assert (problem.reason, problem.hosts, "no IP addresses" in problem.detail) == ("PodCannotStart", ("w1",), True)
    pods.statuses["w1"] = {"phase": "Failed", "reason": "OutOfpods", "message": "no more pods"}
    assert short(doctor(cluster)) == [("ConnectivityNotChecked", "warning", ("w1",))]


def test_a_timeout_on_a_busy_host_is_no_error_and_clears_none(cluster, pods):
    pods.fails["w1"] = {"dns"}
    for pods.busy, severity in (({"w1"}, "warning"), (set(), "error"), ({"w1"}, "error")):
        assert [finding.severity for finding in doctor(cluster)] == [severity]


@pytest.mark.parametrize(
    ("refusal", "only_host_ports", "expected"),
    [
        (rest.status(403, "Forbidden", "exceeded quota"), False, ("ConnectivityNotChecked", "create")),
        (rest.status(403, "Forbidden", "violates PodSecurity"), True, ("ConnectivityNotChecked", "host-port")),
        (WEBHOOK_FAILED, False, ("PodNotCreated", "create")),
    ],
)
def test_a_refusal_is_not_checked_and_a_failure_of_admission_is_an_error(
    cluster, pods, refusal, only_host_ports, expected
):
    def admit(sent):
        return refusal if not only_host_ports or "hostPort" in sent["spec"]["containers"][0]["ports"][0] else None

    pods.admit = admit
    assert [(finding.reason, finding.subject) for finding in doctor(cluster)] == [expected]


def test_a_network_policy_excuses_a_failure_only_if_it_is_enforced(cluster, pods):
    pods.fails = dict.fromkeys(NAMES, ("pod",))
    add_policy(cluster, NAMESPACE)
    assert "PodUnreachable" in [finding.reason for finding in doctor(cluster)]
    add_daemon_set(cluster, "kube-network-policies")
    assert {finding.reason for finding in doctor(cluster)} == {"ConnectivityNotChecked"}
    pods.fails = {"w1": {"pod"}}
    assert short(doctor(cluster)) == [("PodUnreachable", "error", ("w1",))]


def test_a_check_that_learns_nothing_clears_no_failure(cluster, pods):
    coordinator = cluster.coordinator
    pods.fails["w1"] = {"pod"}
    doctor(cluster)
    pods.statuses = {name: PENDING for name in NAMES if name != "w1"}
    assert cluster.do(check.run(coordinator, ["w1"], check.QUICK))["w1"].faults[0].kind == "failed"
    cluster.host("w1").answers["health"] = no_answer
    assert cluster.do(check.run(coordinator, ["w1"], check.QUICK)) == {}
    assert coordinator.connectivity.by_node["w1"].faults[0].kind == "failed"


def test_a_service_without_endpoints_is_not_blamed_on_the_nodes(cluster, pods):
    pods.has_endpoints, pods.fails = False, dict.fromkeys(NAMES, ("service",))
    (problem,) = doctor(cluster)
    assert (problem.severity, problem.hosts, "controller manager" in problem.detail) == ("warning", (), True)


def test_a_viewer_and_a_caller_in_a_loop_get_the_last_result(cluster, pods):
    pods.fails["w1"] = {"dns"}
    found = doctor(cluster)
    assert (len(found), len(pods.created)) == (1, 4)
    assert doctor(cluster, cluster.add_operator("vera", "viewer")) == found
    cluster.coordinator.connectivity.requests.charge(1000)
    assert (doctor(cluster), len(pods.created)) == (found, 4)


@pytest.mark.parametrize(("broken", "expected"), [("w4", "failed"), ("w1", "succeeded")])
def test_a_join_fails_only_for_its_own_pods(cluster, pods, broken, expected):
    cluster.coordinator.connectivity.by_node.pop("w1", None)
    pods.fails[broken] = {"pod"}
    cluster.coordinator.connectivity.not_started = {"w2", "w3"}  # so that w1 is one of the peers
    cluster.join("w4", answers={"health": pods.answer})
    state = follow(cluster)
    assert pods.count_on("w1")
    assert (state.status, "[PodUnreachable]" in state.error) == (expected, expected == "failed")


def upgrade(batch="1", **gate):
    return UpgradeArguments(NEW, max_unavailable=batch, gate=GateSettings(settle_s=0.0, timeout_s=0.0, **gate))


def break_in_upgrade(cluster, pods, name):
    def judge(spec):
        pods.fails[name] = {"dns"} if spec.running.cluster.kubernetes_version == NEW else set()

    cluster.host(name).on_apply = judge


def test_a_rollout_keeps_a_node_that_it_broke_cordoned_until_its_pods_work(cluster, pods):
    break_in_upgrade(cluster, pods, "w2")
    state = cluster.run("upgrade", upgrade())
    assert (state.status, "pods on w2 cannot resolve" in state.error) == ("paused", True)
    assert (cordons(cluster.writes)[-1], cordon.orphaned(cluster.coordinator)) == ("cordon w2", [])
    assert cluster.resume().status == "paused", "a resume must not take the fault for the baseline"
    cluster.host("w2").on_apply, pods.fails = None, {}
    assert cluster.resume().status == "succeeded"
    assert cordons(cluster.writes)[-3:] == ["uncordon w2", "cordon w3", "uncordon w3"]


def test_a_node_returns_to_service_while_the_drain_of_another_waits_for_it(cluster):
    def block_once_cordoned(_):
        if "cordon w2" in cordons(cluster.writes) and not cluster.api.all("poddisruptionbudgets"):
            cluster.api.add(pod("database", "w2"))
            cluster.api.add(budget("database"))

    undo = cluster.intercept(block_once_cordoned)
    cluster.start("upgrade", upgrade("3"))
    cluster.wait_until(lambda: "uncordon w1" in cordons(cluster.writes), within=600)
    assert cluster.host("w2").running["kubelet"].release == OLD
    undo()
    cluster.api.remove("poddisruptionbudgets", "database", "default")
    assert cluster.finish().status == "succeeded"


def test_a_node_does_not_stay_cordoned_if_admission_may_need_it(cluster, pods):
    pods.admit = lambda _: WEBHOOK_FAILED if cordons(cluster.writes)[-1:] == ["cordon w1"] else None
    assert (cluster.run("upgrade", upgrade()).status, cordons(cluster.writes)[-1]) == ("paused", "uncordon w1")


def test_a_rollout_does_not_stop_for_what_was_broken_before(cluster, pods):
    pods.fails["w2"] = {"dns"}
    assert cluster.run("upgrade", upgrade()).status == "succeeded"


def test_the_gate_can_be_ignored(cluster, pods):
    break_in_upgrade(cluster, pods, "w2")
    assert cluster.run("upgrade", upgrade(ignored=("connectivity",))).status == "succeeded"
    assert pods.created == []


def pods_on_w1_in(cluster, pods, seconds):
    pods.created.clear()
    for _ in range(seconds // 10):
        cluster.wait(10)
    return pods.count_on("w1")


def test_the_controller_starts_pods_once_for_a_sign_and_again_only_while_they_fail(cluster, pods):
    def doubt(since):
        cluster.host("w1").edit_status = lambda _, reported: replace(reported, doubtful_since=since)

    cluster.api.add(objects.service("left-by-a-crash"))
    cluster.start_controller("applications")
    assert (pods_on_w1_in(cluster, pods, 300), pods.created, leftovers(cluster)) == (0, [], [])
    doubt(1.0)
    assert pods_on_w1_in(cluster, pods, 300) == 1
    pods.fails["w1"] = {"pod"}
    doubt(2.0)
    assert 8 <= pods_on_w1_in(cluster, pods, 600) <= 13
    assert ("PodUnreachable", "error", ("w1",)) in short(status(cluster))
    pods.fails.clear()
    assert pods_on_w1_in(cluster, pods, 300) == 1
    assert [finding for finding in status(cluster) if finding.hosts] == []


def test_the_controller_deletes_only_the_normal_events_of_checks(cluster, pods):
    cluster.start_controller("applications")
    cluster.wait(100)
    for namespace, kind in [(NAMESPACE, "Normal"), (NAMESPACE, "Warning"), ("default", "Normal")]:
        metadata = {"name": kind.lower(), "namespace": namespace}
        cluster.api.add({"apiVersion": "v1", "kind": "Event", "metadata": metadata, "type": kind})
    doctor(cluster)
    cluster.wait(60)
    left = {(event["metadata"]["namespace"], event["type"]) for event in cluster.api.all("events", "")}
    assert left == {(NAMESPACE, "Warning"), ("default", "Normal")}


def test_a_peer_that_is_too_slow_is_avoided_until_it_starts_a_pod(cluster, pods):
    def check_w3(times):
        pods.created.clear()
        for _ in range(times):
            cluster.wait(1)
            cluster.do(check.run(cluster.coordinator, ["w3"], check.QUICK))
        return pods.count_on("w1")

    pods.statuses["w1"] = PENDING
    assert check_w3(6) == 1
    pods.statuses.clear()
    doctor(cluster)
    assert check_w3(2) > 0


def test_events_only_start_checks_and_rarely(cluster, pods):
    event = {"type": "Warning", "reason": "Failed", "source": {"host": "w1"}, "lastTimestamp": "2100-01-01T00:00:00Z"}
    cluster.wait(-cluster.now % applications.EVENTS_S)
    cluster.start_controller("applications")
    for number in range(59):
        cluster.api.put("events", event | {"metadata": {"namespace": "shop", "name": str(number)}})
        cluster.wait(10)
    assert pods.count_on("w1") == 2
    assert cluster.coordinator.connectivity.by_node["w1"].faults == ()


def test_new_signs_do_not_pile_pods_on_an_overloaded_node(cluster, pods):
    def pods_in(seconds, *, busy):
        cluster.host("w1").edit_status = lambda _, reported: replace(
            reported, doubtful_since=cluster.now // 40, busy=busy
        )
        return pods_on_w1_in(cluster, pods, seconds)

    pods.statuses["w1"] = PENDING
    cluster.start_controller("applications")
    assert pods_in(500, busy=True) == 2
    assert pods_in(70, busy=False) == 1  # its pod gets 50 s to start
    assert short(status(cluster)) == [("PodCannotStart", "error", ("w1",))]
    assert pods_in(70, busy=True) > 0
    cluster.wait_until(lambda: not cluster.coordinator.connectivity.runs, within=60)
    pods.statuses.clear()
    pods_in(70, busy=True)
    assert status(cluster) == (), "a busy node's error must clear in about a minute"


def test_each_cause_is_shown_if_pods_do_not_start_on_several_nodes(cluster, pods):
    pods.statuses = {name: PENDING | {"message": why} for name, why in CAUSES.items()}
    (problem,) = (finding for finding in doctor(cluster) if finding.reason == "PodCannotStart")
    assert (problem.hosts, [why in problem.detail for why in CAUSES.values()]) == (tuple(CAUSES), [True, True])


@pytest.mark.parametrize(("kind", "value"), [("Ready", "False"), ("DiskPressure", "True")])
def test_each_cause_is_shown_if_several_nodes_have_a_condition(cluster, kind, value):
    for name, why in CAUSES.items():
        set_conditions(cluster, name, {"type": kind, "status": value, "message": why})
    problem = cluster.do(nodes.check_nodes(cluster.coordinator.kubernetes(), NAMES, NAMES))[-1]
    assert (problem.hosts, [why in problem.detail for why in CAUSES.values()]) == (tuple(CAUSES), [True, True])


@pytest.mark.parametrize(
    ("error", "responds", "busy", "expected"),
    [
        (TimedOut("no response"), False, set(), ("KubeletUnreachable", "error")),
        (Unavailable("x509: certificate has expired"), True, set(), ("KubeletUnreachable", "error")),
        (TimedOut("no response"), True, set(), ("ConnectivityNotChecked", "warning")),
        (TimedOut("no response"), False, {"w2"}, ("ConnectivityNotChecked", "warning")),
    ],
)
def test_a_kubelet_that_the_api_server_does_not_reach_is_an_error_unless_it_is_only_slow(
    cluster, pods, monkeypatch, error, responds, busy, expected
):
    monkeypatch.setattr(kubelets, "is_reachable", lambda *_: asyncio.sleep(0, responds))
    pods.busy, pods.kubelet_errors["cp1", "w2"] = busy, error
    assert short(doctor(cluster)) == [(*expected, ("w2",))]
    pods.kubelet_errors.clear()
    assert doctor(cluster) == ()


@pytest.mark.parametrize("joining", [False, True])
def test_a_serving_certificate_that_awaits_approval_stops_no_init_or_join(cluster, pods, joining):
    pods.kubelet_errors["cp1", "w2"] = Unavailable("remote error: tls: internal error")
    outcome = cluster.do(addon_phases.WaitForPods(hosts=("w2",), joining=joining).run(cluster.coordinator))
    assert isinstance(outcome, Done)
    assert "KubeletUnreachable" in str(outcome)


def test_an_api_server_that_is_down_says_nothing_about_a_kubelet_that_another_reaches(simulate):
    cluster = simulate(3, 1)

    def fault(*servers):
        return cluster.do(kubelets.fault(cluster.coordinator, servers, "w1", no_answer, 1.0, final=True))

    cluster.power_off("cp2")
    assert fault("cp1", "cp2") is None
    assert fault("cp2").kind == "slow"


def test_a_blocked_kubelet_is_found_beyond_the_sample_and_next_to_another_fault(cluster, pods, monkeypatch):
    monkeypatch.setattr(check, "SAMPLE", 1)
    monkeypatch.setattr(kubelets, "is_reachable", lambda *_: asyncio.sleep(0, False))
    pods.fails["w3"], pods.kubelet_errors["cp1", "w3"] = {"dns"}, TimedOut("no response")
    assert short(doctor(cluster)) == [(reason, "error", ("w3",)) for reason in ("PodDNSFailed", "KubeletUnreachable")]
