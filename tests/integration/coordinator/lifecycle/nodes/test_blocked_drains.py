"""No drain evicts a pod that cannot be recreated, no repair waits for that, and a plan lists all that will block."""

import pytest
import yaml
from kfctl.api import credentials
from kfctl.api.client import Client
from kubefort.errors import InvalidInput, Unavailable
from kubefort.model.operations.operation import (
    ComponentUpgradeArguments,
    DrainSettings,
    Loss,
    NodeArguments,
    ResetArguments,
    UpgradeArguments,
)
from kubefort.model.operations.reboot import RebootArguments
from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.clients.kubernetes.large import SAFE_TO_EVICT
from kubefort_coordinator.lifecycle.nodes import blockers

from tests.explore import rest
from tests.explore.objects import budget, cordons, evictions, pod
from tests.explore.templates import NEW, OLD
from tests.support.paths import REPOSITORY

HOSTS = ("cp1", "w1", "w2")
WEBHOOK_ERROR = 'failed calling webhook "gone.example.org"'
DEAD = rest.status(500, "InternalError", WEBHOOK_ERROR)
AT_ONCE = DrainSettings(0.0)
SCRATCH = [{"name": "a", "emptyDir": {}}]
NOT_READY = {"status": {"conditions": [{"type": "Ready", "status": "False", "message": "gone"}]}}
STILL_ATTACHED = yaml.safe_load((REPOSITORY / "tests/data/maintenance/volume-still-attached.yaml").read_text())


class Webhook:
    """Answers each new pod of the namespace "default" with `refusal`, unless that is None."""

    def __init__(self, cluster, refusal=DEAD):
        self.refusal = refusal
        cluster.intercept(self._admit)

    def _admit(self, request):
        return (
            self.refusal
            if (request.method, request.target.path) == ("POST", "/api/v1/namespaces/default/pods")
            else None
        )


def requests(drain, rebooted=()):
    """Return a request of each kind that drains w1."""
    return {
        "drain": NodeArguments("w1", drain),
        "reset": ResetArguments("w1", drain=drain),
        "reboot": RebootArguments(hosts=rebooted, all=not rebooted, drain=drain),
        "upgrade": UpgradeArguments(NEW, drain, hosts=HOSTS),
        "upgrade-component": ComponentUpgradeArguments("1.7.27-1", drain, component="containerd", hosts=HOSTS),
    }


def add(cluster, *objects):
    for added in objects:
        cluster.api.add(added)


def applications(cluster):
    return [running["metadata"]["name"] for running in cluster.api.all("pods", "default")]


@pytest.mark.parametrize("kind", requests(AT_ONCE))
def test_nothing_is_evicted_while_pods_cannot_be_created(cluster, kind):
    Webhook(cluster)
    add(cluster, pod("dns", "w1", namespace="kube-system"), pod("database", "w1", "StatefulSet"))
    request = requests(DrainSettings(0.0, "delete", True, True), rebooted=("w1",))[kind]
    plan = cluster.start(kind, request, dry_run=True)
    assert ["default/database" in warning for warning in plan.warnings if WEBHOOK_ERROR in warning] == [True]
    state = cluster.run(kind, request)
    status = "failed" if kind in ("drain", "reset") else "paused"
    assert (state.status, WEBHOOK_ERROR in state.error, applications(cluster)) == (status, True, ["database"])
    assert cluster.api.get("pods", "dns", "kube-system")
    assert ("cordon w1" in cordons(cluster.writes)) == (kind == "drain")


def test_a_drain_waits_for_the_webhook_and_checks_again_between_evictions(cluster):
    webhook = Webhook(cluster)
    add(cluster, pod("a", "w1"), pod("b", "w1"), budget("b"))

    def waiting_for():
        return cluster.operation().phases[0].waiting_for

    def break_again(request):
        if str(request) == "POST pods/a/eviction" and not request.is_dry_run:
            webhook.refusal = DEAD

    cluster.intercept(break_again)
    cluster.start("drain", NodeArguments("w1"))
    cluster.wait_until(lambda: WEBHOOK_ERROR in waiting_for())
    assert evictions(cluster.writes) == []
    webhook.refusal = None
    cluster.wait_until(lambda: WEBHOOK_ERROR in waiting_for() and "default/a" not in waiting_for())
    assert applications(cluster) == ["b"]
    cluster.api.remove("poddisruptionbudgets", "b", "default")
    webhook.refusal = None
    assert (cluster.finish().status, applications(cluster)) == ("succeeded", [])


def test_only_maintenance_needs_the_pods_of_daemonsets(cluster):
    Webhook(cluster)
    add(cluster, pod("proxy", "cp1", "DaemonSet"))
    assert WEBHOOK_ERROR in cluster.run("upgrade", requests(AT_ONCE)["upgrade"]).error
    assert cluster.do(blockers.await_admission(cluster.coordinator, hooks.PlannedDrain(("cp1",), AT_ONCE))) is None


@pytest.mark.parametrize("case", ["forced removal", "flag", "dead node", "rollback"])
def test_a_repair_does_not_wait_for_the_webhook(cluster, case):
    if case == "rollback":
        assert cluster.run("upgrade", UpgradeArguments(NEW, hosts=HOSTS)).status == "succeeded"
    if case == "dead node":
        cluster.api.pin("nodes", cluster.node("w1"), NOT_READY)
    Webhook(cluster)
    add(cluster, pod("database", "w1"))
    kind, request = {
        "forced removal": ("reset", ResetArguments("w1", True, DrainSettings())),
        "flag": ("drain", NodeArguments("w1", DrainSettings(ignore_admission_errors=True))),
        "dead node": ("drain", NodeArguments("w1")),
        "rollback": ("upgrade", UpgradeArguments(OLD, hosts=HOSTS, rollback=True)),
    }[case]
    assert (cluster.run(kind, request).status, applications(cluster)) == ("succeeded", [])
    assert "database" in evictions(cluster.writes)


@pytest.mark.parametrize("few", [20, 0])
def test_a_plan_lists_the_blockers_of_all_hosts(cluster, monkeypatch, few):
    monkeypatch.setattr(blockers, "FEW_HOSTS", few)
    add(cluster, pod("cache", "w2", volumes=SCRATCH), pod("bare", "w1", "", volumes=SCRATCH))
    add(cluster, pod("guarded", "w2"), budget("guarded"))
    add(cluster, pod("fine", "w1"), pod("agent", "w1", "DaemonSet", volumes=SCRATCH))

    def listed(kind, settings):
        warnings = cluster.start(kind, requests(settings)[kind], dry_run=True).warnings
        return [name for name in applications(cluster) for line in warnings if f"default/{name}" in line]

    for kind in ("reboot", "upgrade", "upgrade-component"):
        assert listed(kind, DrainSettings()) == ["bare", "guarded"]
        assert listed(kind, DrainSettings(delete_emptydir_data=True)) == ["bare", "guarded"]
    assert listed("drain", DrainSettings()) == listed("reset", DrainSettings()) == ["bare"]
    assert cluster.writes == []


def test_a_plan_lists_the_emptydir_data_that_a_confirmation_covers(cluster):
    for name in ("web-1", "web-2"):
        replica = pod("web", "w1", volumes=SCRATCH)
        replica["metadata"]["name"] = name
        add(cluster, replica)
    kept = pod("kept", "w1", volumes=SCRATCH)
    kept["metadata"]["annotations"] = {SAFE_TO_EVICT: "false"}
    add(cluster, kept, pod("fine", "w1"), pod("agent", "w1", "DaemonSet", volumes=SCRATCH))

    for settings in (DrainSettings(), DrainSettings(confirmed=True)):
        for kind, request in requests(settings).items():
            plan = cluster.start(kind, request, dry_run=True)
            assert plan.losses == (Loss("emptydir", "pods default/web-1, default/web-2 of ReplicaSet web"),), kind
            assert ["default/kept" in line for line in plan.warnings if "default/" in line] == [True], kind
    for kind, request in requests(DrainSettings(delete_emptydir_data=True)).items():
        plan = cluster.start(kind, request, dry_run=True)
        assert (plan.losses, [line for line in plan.warnings if "default/" in line]) == ((), []), kind


def test_pods_that_were_not_read_are_a_loss(cluster, monkeypatch):
    monkeypatch.setattr(blockers, "FEW_HOSTS", 0)
    monkeypatch.setattr(blockers, "MAX_PODS", 0)
    plan = cluster.start("drain", NodeArguments("w1"), dry_run=True)
    assert [loss.kind for loss in plan.losses] == ["unchecked"]


def test_ignored_workloads_are_validated(cluster):
    for kind in ("drain", "reset"):
        with pytest.raises(InvalidInput):
            cluster.start(kind, requests(DrainSettings(ignored_workloads=("not/a/pattern",)))[kind])


def test_a_repeated_request_follows_a_confirmed_drain(cluster):
    Webhook(cluster)
    add(cluster, pod("web", "w1"))
    first = cluster.start("drain", NodeArguments("w1", DrainSettings(confirmed=True)))
    assert cluster.start("drain", NodeArguments("w1", DrainSettings())).id == first.id


@pytest.mark.parametrize("kind", ["reset", "reboot"])
def test_a_node_stays_while_a_volume_is_attached(cluster, kind):
    add(cluster, STILL_ATTACHED)
    state = cluster.run(kind, requests(AT_ONCE, rebooted=("w1",))[kind])
    assert (state.status, "volume data" in state.error) == ("failed", True)
    assert cluster.node("w1")["status"]["nodeInfo"]["bootID"] == "boot-1"


def test_a_plan_is_bounded_and_says_what_it_has_not_checked(cluster):
    step = hooks.PlannedDrain(("w1",), DrainSettings(ignore_admission_errors=True))
    names = [f"bare-{number}" for number in range(blockers.SHOWN + 5)]
    add(cluster, *(pod(name, "w1", "") for name in names))
    assert len(cluster.do(blockers.for_plan(cluster.coordinator, step))) == blockers.SHOWN + 1

    def fail_dry_runs(request):
        if request.is_dry_run and request.target.resource == "pods":
            raise Unavailable("off")

    for name in names:
        cluster.api.remove("pods", name, "default")
    add(cluster, pod("web", "w1"))
    cluster.intercept(fail_dry_runs)
    assert ["default/web" in str(line) for line in cluster.do(blockers.for_plan(cluster.coordinator, step))] == [True]


@pytest.mark.parametrize(("refusal", "severity"), [(DEAD, "error"), (rest.status(403, "", "policy"), "warning")])
def test_doctor_names_what_refuses_pods(cluster, refusal, severity):
    async def examine():
        async with Client(credentials.read(cluster.admin_config)) as client:
            return (await client.checked_overview(thorough=True)).findings

    Webhook(cluster, refusal)
    add(cluster, {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "default"}}, pod("database", "w1"))
    (problem,) = (problem for problem in cluster.do(examine) if problem.reason == "PodNotReplaceable")
    assert (problem.severity, problem.detail) == (severity, refusal[1]["message"])


def test_a_drain_may_only_wait_for_a_webhook_that_denies_an_eviction(cluster):
    code, by_budget = rest.status(429, "TooManyRequests", "a budget")
    by_budget["details"] = {"causes": [{"reason": "DisruptionBudget"}]}
    add(cluster, pod("vm", "w1"))
    for refusal, may_wait in (
        (rest.status(429, "", "the webhook migrates the pod"), True),
        (rest.status(500, "", "the webhook restarts the pod itself"), True),
        ((code, by_budget), False),
        (rest.status(422, "Invalid", "a policy"), False),
        (DEAD, False),
    ):
        undo = cluster.intercept(
            lambda request, refusal=refusal: refusal if request.target.part == "eviction" else None
        )
        plan = cluster.start("drain", NodeArguments("w1"), dry_run=True)
        (warning,) = [line for line in plan.warnings if "default/vm" in line]
        assert ("may wait" in warning, "will stop" in warning) == (may_wait, not may_wait), refusal
        undo()


def test_a_plan_names_the_orphaned_attachment_that_it_would_wait_for(cluster):
    for name in ("pv-orphan", "pv-used"):
        spec = {"nodeName": "w1", "source": {"persistentVolumeName": name}}
        add(cluster, STILL_ATTACHED | {"metadata": {"name": name}, "spec": spec})
    claim = {"kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "spec": {"volumeName": "pv-used"}}
    mounted = [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]
    add(cluster, {"apiVersion": "v1", **claim}, pod("database", "w1", volumes=mounted))
    for kind, request in requests(DrainSettings()).items():
        text = "\n".join(cluster.start(kind, request, dry_run=True).warnings)
        assert ("pv-orphan" in text, "pv-used" in text) == (kind in ("reboot", "reset"), False), kind
