"""Operations try their writes first, and repairs continue without the refused ones. Admission is a real server's."""

import asyncio
import contextlib
import json

import httpx
import pytest
from kubefort.errors import Refused
from kubefort.model import document
from kubefort.model.operations.operation import (
    ApplyArguments,
    ComponentUpgradeArguments,
    ConfigureArguments,
    ConvertArguments,
    DrainSettings,
    NodeArguments,
    OperationState,
    Plan,
    ResetArguments,
)
from kubefort.model.operations.reboot import RebootArguments
from kubefort.model.settings.cluster import HostEntry
from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.clients.kubernetes import http
from kubefort_coordinator.core.engine.phase import DONE
from kubefort_coordinator.lifecycle.objects import writes
from kubefort_coordinator.lifecycle.reconfigure.convert import ConvertProxy

from tests.explore import rest
from tests.explore.api_outages import hang, refuse_connections
from tests.explore.objects import cordons, evictions
from tests.explore.rollouts import (
    QUICK_GATE,
    bootstrap,
    roll_back,
    runs,
    steps,
    upgrade,
    upgrade_arguments,
)
from tests.explore.templates import NEW, OLD
from tests.lab.artifacts import CURRENT
from tests.support.coordinator.admission import Admission, case, policy
from tests.support.parity.api_server import SECONDS_PER_REQUEST, api_server

pytestmark = [pytest.mark.e2e, pytest.mark.xdist_group("refused_writes")]

ENTRIES = (
    HostEntry("cp1", "control-plane"),
    HostEntry("w1", "worker", labels={"a": "b"}),
    HostEntry("w2", "worker"),
)
HOSTS = tuple(entry.name for entry in ENTRIES)
PATCH = "v1.35.7"
UPGRADE = upgrade_arguments()
ROLLBACK = upgrade_arguments(version=OLD, rollback=True)
PROXY = "/apis/apps/v1/namespaces/kube-system/daemonsets/kube-proxy"
DNS = "/apis/apps/v1/namespaces/kube-system/deployments/coredns"
WORKER = "/api/v1/nodes/w1"


@pytest.fixture(scope="module")
def real(tmp_path_factory):
    """Yield the admission of a real API server, which the tests share."""
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        cleanup = contextlib.AsyncExitStack()
        server = runner.run(cleanup.enter_async_context(api_server(tmp_path_factory.mktemp("api"), CURRENT)))
        admin = server.ca.issue("kubefort", "system:masters")
        tls = http.client_context(server.ca.certificate, admin.certificate, admin.key)
        with httpx.Client(base_url=server.url, verify=tls, trust_env=False, timeout=SECONDS_PER_REQUEST) as client:
            yield Admission(client)
        runner.run(cleanup.aclose())


@pytest.fixture
def admitted(real, simulate):
    """Return a new cluster whose writes pass the real API server."""
    for path in (PROXY, DNS, "/api/v1/nodes"):
        real.delete(path)
    for name in HOSTS:
        real.apply(f"/api/v1/nodes/{name}", {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}})
    cluster = simulate(0, 0)
    cluster.intercept(real)
    state = bootstrap(cluster, ENTRIES)
    assert state.status == "succeeded", state.error
    return cluster


def image_versions(real):
    pods = [real.get(path)["spec"]["template"]["spec"] for path in (PROXY, DNS)]
    return {spec["containers"][0]["image"].rpartition(":")[2] for spec in pods}


def stops(cluster, kind, arguments):
    return [warning for warning in cluster.start(kind, arguments, dry_run=True).warnings if "will stop" in warning]


def warnings_of(state: OperationState) -> str:
    return "\n".join(phase.warnings for phase in state.phases)


def stopped_at(state: OperationState) -> list[str]:
    return [phase.name for phase in state.phases if phase.status == "failed"]


def versions(cluster):
    return {runs(host.spec) for host in cluster.hosts}


def apply_unchanged_file(cluster):
    content = json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster"}).encode()
    answer = cluster.call("StartPlan", kind="apply", arguments=ApplyArguments("current.yaml", content))
    return [cluster.finish(operation.id) for operation in document.decode(answer.plan, Plan, "plan").operations]


def test_a_policy_stops_an_upgrade_at_the_start_until_the_owner_satisfies_it(admitted, real):
    (parked,) = case("kube-proxy-parked.patch.yaml")
    real.patch(PROXY, parked, "application/strategic-merge-patch+json")
    assert stops(admitted, "upgrade", UPGRADE) == []
    assert (image_versions(real), cordons(admitted.writes)) == ({OLD}, [])

    with real.enforcing(case("workload-policy.yaml"), PROXY):
        (warning,) = stops(admitted, "upgrade", UPGRADE)
        assert all(name in warning for name in ("team-label", "kube-proxy", "coredns"))
        assert stops(admitted, "reboot", RebootArguments(hosts=HOSTS)) == []
        refused = upgrade(admitted)
        assert (stopped_at(refused), "team-label" in refused.error) == ([writes.TryWrites.name], True)
        assert [steps(admitted, name) for name in HOSTS] == [[OLD]] * len(HOSTS)
        assert admitted.coordinator.records.require_cluster().upgrade.done

        for path in (PROXY, DNS):
            real.patch(path, {"metadata": {"labels": {"team": "platform"}}})
        assert stops(admitted, "upgrade", UPGRADE) == []
        assert upgrade(admitted).status == "succeeded"
    assert image_versions(real) == {NEW}
    assert real.get(PROXY)["spec"]["template"]["spec"]["nodeSelector"]["example.org/legacy-proxy"] == "yes"


def test_a_conversion_does_not_wait_for_the_pod_of_a_parked_daemon_set(cluster):
    (parked,) = case("kube-proxy-parked.patch.yaml")
    cluster.api.pin("daemonsets", cluster.api.get("daemonsets", "kube-proxy", "kube-system"), parked)
    for each in cluster.api.all("pods", "kube-system"):
        cluster.api.remove("pods", each["metadata"]["name"], "kube-system")
    phase = ConvertProxy(hosts=("w1",), components=("kube-proxy",), to="static-pod")
    with pytest.raises(Refused):
        cluster.do(phase.prepare(cluster.coordinator, cluster.coordinator.records.require_host("w1")))


@pytest.mark.parametrize("refuser", ["team-label", "nodes.guard.example.org"])
def test_a_rollback_puts_the_hosts_back_and_apply_finishes_it(admitted, real, refuser):
    documents = case("workload-policy.yaml")
    if refuser != "team-label":
        documents = case("node-webhook-down.yaml")
        resources = ["daemonsets", "deployments", "configmaps"]
        documents[0]["webhooks"][0]["rules"][0] |= {"apiGroups": ["*"], "resources": resources}
    assert upgrade(admitted).status == "succeeded"

    with real.enforcing(documents, PROXY):
        plan = admitted.start("upgrade", ROLLBACK, dry_run=True)
        assert ["will stop" in warning for warning in plan.warnings if refuser in warning] == [False]
        state = roll_back(admitted)
    assert state.status == "succeeded", state.error
    assert (versions(admitted), image_versions(real)) == ({OLD}, {NEW})
    assert all(text in warnings_of(state) for text in (refuser, "kube-proxy", "coredns", writes.FINISH))

    assert [state.status for state in apply_unchanged_file(admitted)] == ["succeeded"]
    assert image_versions(real) == {OLD}
    assert apply_unchanged_file(admitted) == []


def test_refused_labels_of_a_node_stop_an_upgrade_but_not_a_rollback(admitted, real):
    assert upgrade(admitted).status == "succeeded"
    without_label = {"metadata": {"labels": {"a": None}}}
    real.patch(WORKER, without_label)
    admitted.api.patch("nodes", admitted.node("w1"), without_label)
    rule = "!('a' in object.metadata.?labels.orValue({})) && !('probe' in object.metadata.?annotations.orValue({}))"

    with real.enforcing(policy("no-label", ["nodes"], rule), WORKER):
        state = roll_back(admitted)
        assert state.status == "succeeded", state.error
        assert "no-label" in warnings_of(state)
        (warning,) = stops(admitted, "upgrade", UPGRADE)
        assert "no-label" in warning
    apply_unchanged_file(admitted)
    assert admitted.node("w1")["metadata"]["labels"]["a"] == "b"


def test_a_dead_webhook_for_nodes_is_named_and_no_rollout_starts(admitted, real):
    admitted.add_bundle(PATCH)
    rollouts = {
        "upgrade": UPGRADE,
        "reboot": RebootArguments(hosts=HOSTS, gate=QUICK_GATE),
        "upgrade-component": ComponentUpgradeArguments(PATCH, hosts=HOSTS, gate=QUICK_GATE, component="kubelet"),
    }
    others = {"drain": NodeArguments("w1"), "reset": ResetArguments("w1", drain=DrainSettings())}
    with real.enforcing(case("node-webhook-down.yaml"), WORKER):
        for kind, arguments in (rollouts | others).items():
            (warning,) = stops(admitted, kind, arguments)
            assert "nodes.guard.example.org" in warning
        for kind, arguments in rollouts.items():
            state = admitted.run(kind, arguments)
            assert stopped_at(state) == [writes.TryWrites.name]
            assert "--on-drain-timeout=ignore" in state.hint
        assert (cordons(admitted.writes), evictions(admitted.writes)) == ([], [])

        ignoring = DrainSettings(on_timeout="ignore")
        assert stops(admitted, "upgrade", upgrade_arguments(drain=ignoring)) == []
        phase = writes.TryWrites(drained=lambda: HOSTS, settings=ignoring)
        assert admitted.do(phase.run(admitted.coordinator)) == DONE
        admitted.api.patch("nodes", admitted.node("w1"), {"spec": {"unschedulable": True}})
        assert stops(admitted, "drain", NodeArguments("w1")) == []


def test_other_changes_are_refused_before_a_host_changes(admitted, real):
    changes = {
        "configure": ConfigureArguments(fields={"kube_proxy": {"conntrack": {"maxPerCore": 0}}}, gate=QUICK_GATE),
        "convert": ConvertArguments(("kube-proxy",), "docker", gate=QUICK_GATE),
        "reset": ResetArguments("w1"),
    }
    before = admitted.coordinator.records.hosts()
    with real.enforcing(policy("frozen", ["daemonsets", "nodes"], "false", ("UPDATE", "DELETE")), PROXY):
        for kind, arguments in changes.items():
            (warning,) = stops(admitted, kind, arguments)
            assert "frozen" in warning
            assert stopped_at(admitted.run(kind, arguments)) == [writes.TryWrites.name]
    assert admitted.coordinator.records.hosts() == before


@pytest.mark.parametrize("is_webhook", [False, True])
def test_refusals_of_what_an_upgrade_need_not_write_stop_nothing(admitted, real, is_webhook):
    """The RBAC rules and the Service are up to date, and the connectivity check does without its pods."""
    resources = ["pods", "services", "serviceaccounts", "roles", "rolebindings", "clusterroles", "clusterrolebindings"]
    documents = policy("strict", resources, "false", ("CREATE", "UPDATE"))
    if is_webhook:
        rules = documents[0]["spec"]["matchConstraints"]["resourceRules"]
        documents = case("node-webhook-down.yaml")
        documents[0]["webhooks"][0]["rules"] = rules
    with real.enforcing(documents, "/api/v1/namespaces/kube-system/services/kube-dns"):
        assert stops(admitted, "upgrade", UPGRADE) == []
        state = upgrade(admitted)
    assert state.status == "succeeded", state.error
    assert image_versions(real) == {NEW}


def test_a_rollback_does_not_fail_for_pods_that_never_come(simulate):
    def report_one_ready(request):
        if (request.method, request.target.path) != ("GET", DNS):
            return None
        one_ready = {"status": {"readyReplicas": 1, "availableReplicas": 1}}
        return 200, rest.merged(cluster.api.get("deployments", "coredns", "kube-system"), one_ready)

    cluster = simulate(1, 1)
    assert upgrade(cluster).status == "succeeded"
    cluster.intercept(report_one_ready)
    state = roll_back(cluster)
    assert state.status == "succeeded", state.error
    assert state.phases[-1].warnings


@pytest.mark.parametrize("hangs", [False, True])
def test_no_answer_is_unchecked_and_stops_nothing(cluster, hangs):
    if hangs:
        hang(cluster, "cp1")
    else:
        refuse_connections(cluster)
    hosts, began = tuple(f"w{number}" for number in range(500)), cluster.now
    (warning,) = cluster.do(writes.cordon_warnings(cluster.coordinator, hooks.PlannedDrain(hosts, DrainSettings())))
    assert ("will stop" in warning, cluster.now - began < writes.DRY_RUN_S + 1) == (False, True)
    assert cluster.do(writes.TryWrites(drained=lambda: hosts).run(cluster.coordinator)) != DONE


def test_a_plan_names_the_helm_release_of_coredns_and_its_advice_keeps_it(admitted, real):
    def about_helm():
        return [warning for warning in admitted.start("upgrade", UPGRADE, dry_run=True).warnings if "Helm" in warning]

    assert about_helm() == []
    release = {"meta.helm.sh/release-name": "dns", "meta.helm.sh/release-namespace": "platform"}
    real.patch(DNS, {"metadata": {"annotations": release}})
    (warning,) = about_helm()
    assert "platform/dns" in warning
    assert "dns: none" in warning

    assert admitted.run("configure", ConfigureArguments(fields={"dns": "none"}, gate=QUICK_GATE)).status == "succeeded"
    assert real.get(DNS)["metadata"]["annotations"].items() >= release.items()
    assert about_helm() == []
