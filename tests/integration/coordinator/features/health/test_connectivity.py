"""The connectivity check through a real coordinator: what `doctor`, `join`, rollouts and the controller make of it."""

import asyncio
import dataclasses
import itertools
from typing import Any, cast

import msgspec
import pytest
from kfctl.api import credentials
from kfctl.api.client import Client
from kubefort.errors import TimedOut, Unavailable
from kubefort.model.hosts.connectivity import NAMESPACE
from kubefort.model.operations.operation import GateSettings, UpgradeArguments
from kubefort.model.reports.health import Finding, HostHealth
from kubefort.model.settings.cluster import HostEntry
from kubefort.pki.identity import Identity
from kubefort_coordinator.core.clients.kubernetes.client import ApiError
from kubefort_coordinator.core.engine.phase import Done
from kubefort_coordinator.core.phases import cordon
from kubefort_coordinator.features.health import applications, nodes
from kubefort_coordinator.features.health import phases as addon_phases
from kubefort_coordinator.features.health.connectivity import check, kubelets, objects
from kubefort_coordinator.features.health.connectivity import gate as connectivity

from tests.explore.bundles import bundle
from tests.support.coordinator.fakes import FakeKubernetes
from tests.support.coordinator.operators import add_operator
from tests.support.coordinator.running import Running
from tests.support.coordinator.upgrade import pod as replica
from tests.support.kfctl.fixes import findings
from tests.support.waiting import until

HOSTS = (HostEntry("cp-1", "control-plane"), *(HostEntry(f"w-{n}", "worker") for n in (1, 2, 3)))
NEW = "v1.36.3"
ENFORCER = {
    "kind": "DaemonSet",
    "metadata": {"namespace": "kube-system", "name": "kube-network-policies"},
    "spec": {"template": {"spec": {"hostNetwork": True, "containers": [{"name": "kube-network-policies"}]}}},
    "status": {"numberReady": 1},
}


@pytest.fixture(autouse=True)
async def cluster(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("QUICK", "BACKGROUND", "OPERATION"):
        monkeypatch.setattr(check, name, dataclasses.replace(getattr(check, name), start_s=0.01))
    for module in (objects, addon_phases, connectivity):
        monkeypatch.setattr(module, "RETRY_S", 0.0)
    assert (await running.bootstrap(HOSTS)).status == "succeeded"
    running.fakes.kubernetes.check.created.clear()


async def examine(running: Running, *, thorough: bool = True, who: Identity | None = None) -> tuple[Finding, ...]:
    async with Client(credentials.admitted(running.world.fleet_address, who or running.world.operator)) as client:
        return findings(await client.checked_overview(thorough=thorough))


def short(found: tuple[Finding, ...]) -> list[tuple[str, str, tuple[str, ...]]]:
    return [(each.reason, each.severity, each.hosts) for each in found]


async def test_doctor_starts_a_harmless_pod_on_each_node_and_deletes_it(running: Running) -> None:
    assert await examine(running) == ()
    found = running.fakes.kubernetes.check
    assert sorted(pod["spec"]["nodeName"] for pod in found.created) == [each.name for each in HOSTS]
    for pod in found.created:
        (container,) = pod["spec"]["containers"]
        assert (pod["metadata"]["namespace"], container["image"]) == (NAMESPACE, "registry.k8s.io/pause:v1.36.2")
        assert (
            pod["spec"]["automountServiceAccountToken"]
            is container["securityContext"]["allowPrivilegeEscalation"]
            is False
        )
    assert found.objects == {}


@pytest.mark.parametrize(
    ("step", "reason"),
    [
        ("pod", "PodUnreachable"),
        ("service", "NewServiceUnreachable"),
        ("dns", "PodDNSFailed"),
        ("host-port", "HostPortUnreachable"),
    ],
)
async def test_a_broken_node_is_one_finding_that_status_keeps(running: Running, step: str, reason: str) -> None:
    running.world.host_named("w-2").fails = {step, "host-port"}
    assert (
        short(await examine(running)) == short(await examine(running, thorough=False)) == [(reason, "error", ("w-2",))]
    )
    running.world.host_named("w-2").fails = set()
    assert await examine(running) == await examine(running, thorough=False) == ()


async def test_a_pod_that_does_not_start_is_an_error_only_with_the_kubelets_word(running: Running) -> None:
    found = running.fakes.kubernetes.check
    found.statuses["w-1"] = {"phase": "Pending"}
    assert short(await examine(running)) == [("ConnectivityNotChecked", "warning", ("w-1",))]
    found.events.append({"reason": "FailedCreatePodSandBox", "message": "no IP addresses available"})
    (problem,) = await examine(running)
    assert (problem.reason, problem.hosts, "no IP addresses" in problem.detail) == ("PodCannotStart", ("w-1",), True)
    found.statuses["w-1"] = {"phase": "Failed", "reason": "OutOfpods", "message": "no more pods"}
    assert short(await examine(running)) == [("ConnectivityNotChecked", "warning", ("w-1",))]


async def test_a_timeout_on_a_busy_host_is_no_error_and_clears_none(running: Running) -> None:
    host = running.world.host_named("w-1")
    host.fails = {"dns"}
    for busy, severity in ((True, "warning"), (False, "error"), (True, "error")):
        host.health = HostHealth(busy=busy)
        assert [each.severity for each in await examine(running)] == [severity]


@pytest.mark.parametrize(
    ("error", "only_host_ports", "expected"),
    [
        (ApiError(403, "Forbidden", "exceeded quota"), False, ("ConnectivityNotChecked", "create")),
        (ApiError(403, "Forbidden", "violates PodSecurity"), True, ("ConnectivityNotChecked", "host-port")),
        (Unavailable("failed calling webhook"), False, ("PodNotCreated", "create")),
    ],
)
async def test_a_refusal_is_not_checked_and_a_failure_of_admission_is_an_error(
    running: Running, error: Exception, only_host_ports: bool, expected: tuple[str, str]
) -> None:
    def admit(pod: dict[str, Any]) -> None:
        if not only_host_ports or "hostPort" in pod["spec"]["containers"][0]["ports"][0]:
            raise error

    running.fakes.kubernetes.check.admit = admit
    assert [(each.reason, each.subject) for each in await examine(running)] == [expected]


async def test_a_network_policy_excuses_a_failure_only_if_it_is_enforced(running: Running) -> None:
    for host in running.world.hosts:
        host.fails = {"pod"}
    running.fakes.kubernetes.listed.append(
        {"kind": "NetworkPolicy", "metadata": {"namespace": NAMESPACE, "name": "deny"}}
    )
    assert "PodUnreachable" in [each.reason for each in await examine(running)]
    running.fakes.kubernetes.listed.append(ENFORCER)
    assert {each.reason for each in await examine(running)} == {"ConnectivityNotChecked"}
    for host in running.world.hosts:
        host.fails = {"pod"} if host.name == "w-1" else set()
    assert short(await examine(running)) == [("PodUnreachable", "error", ("w-1",))]


async def test_a_check_that_learns_nothing_clears_no_failure(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    host, coordinator = running.world.host_named("w-1"), running.world.coordinator
    host.fails = {"pod"}
    await examine(running)
    running.fakes.kubernetes.check.statuses = {each.name: {"phase": "Pending"} for each in HOSTS if each.name != "w-1"}
    assert (await check.run(coordinator, ["w-1"], check.QUICK))["w-1"].faults[0].kind == "failed"
    monkeypatch.setattr(check, "ANSWER_S", 0.01)
    host.health = None
    assert await check.run(coordinator, ["w-1"], check.QUICK) == {}
    assert coordinator.connectivity.by_node["w-1"].faults[0].kind == "failed"


async def test_a_service_without_endpoints_is_not_blamed_on_the_nodes(running: Running) -> None:
    running.fakes.kubernetes.check.has_endpoints = False
    for host in running.world.hosts:
        host.fails = {"service"}
    (problem,) = await examine(running)
    assert (problem.severity, problem.hosts, "controller manager" in problem.detail) == ("warning", (), True)


async def test_a_viewer_and_a_caller_in_a_loop_get_the_last_result(running: Running) -> None:
    running.world.host_named("w-1").fails = {"dns"}
    found, created = await examine(running), running.fakes.kubernetes.check.created
    created.clear()
    assert await examine(running, who=add_operator(running.world, "vera", "viewer")) == found
    running.world.coordinator.connectivity.requests.charge(1000)
    assert (await examine(running), created) == (found, [])


@pytest.mark.parametrize(("broken", "status"), [("w-4", "failed"), ("w-1", "succeeded")])
async def test_a_join_fails_only_for_its_own_pods(running: Running, broken: str, status: str) -> None:
    running.world.coordinator.monotonic = itertools.count(0.0).__next__
    running.world.coordinator.connectivity.by_node.pop("w-1")  # so that it is one of the peers
    running.world.host_named("w-1").fails = {"pod"} if broken == "w-1" else set()
    _, id = await running.join("w-4", "worker", fails={"pod"} if broken == "w-4" else set())
    state = await running.end(id)
    assert (state.status, "[PodUnreachable]" in state.error) == (status, status == "failed")


async def upgrade(running: Running, batch: str = "1", **gate: Any) -> Any:
    if not running.world.coordinator.bundles.has(NEW):
        running.world.coordinator.bundles.add(bundle(running.world.directory / NEW, NEW))
    arguments = UpgradeArguments(NEW, max_unavailable=batch, gate=GateSettings(settle_s=0.0, timeout_s=0.0, **gate))
    return await running.end((await running.start("upgrade", arguments)).id)


def break_in_upgrade(running: Running, name: str) -> None:
    def fault(spec: Any, status: Any) -> Any:
        host.fails = {"dns"} if spec.running.cluster.kubernetes_version == NEW else set()
        return status

    host = running.world.host_named(name)
    host.fault = fault


async def test_a_rollout_keeps_a_node_that_it_broke_cordoned_until_its_pods_work(running: Running) -> None:
    break_in_upgrade(running, "w-2")
    state, log, coordinator = await upgrade(running), running.fakes.kubernetes.log, running.world.coordinator
    assert (state.status, "pods on w-2 cannot resolve" in state.error) == ("paused", True)
    assert (log[-1], cordon.orphaned(coordinator)) == ("cordon w-2", [])
    running.world.server.runner.resume(state.id)
    assert (await running.end(state.id)).status == "paused", "a resume must not take the fault for the baseline"
    host = running.world.host_named("w-2")
    host.fault, host.fails = lambda spec, status: status, set()
    running.world.server.runner.resume(state.id)
    assert (await running.end(state.id)).status == "succeeded"
    assert log[-3:] == ["uncordon w-2", "cordon w-3", "uncordon w-3"]


async def test_a_node_returns_to_service_while_the_drain_of_another_waits_for_it(running: Running) -> None:
    kubernetes = running.fakes.kubernetes
    kubernetes.pods.append(replica("database-1", "w-2"))
    kubernetes.budgets["database-1"] = "database-0 is not ready"
    upgrading = asyncio.ensure_future(upgrade(running, "3"))
    await until(lambda: "uncordon w-1" in kubernetes.log)
    kubernetes.budgets.clear()
    assert (await upgrading).status == "succeeded"


async def test_a_node_does_not_stay_cordoned_if_admission_may_need_it(running: Running) -> None:
    kubernetes = running.fakes.kubernetes

    def admit(_: dict[str, Any]) -> None:
        if kubernetes.log[-1:] == ["cordon w-1"]:
            raise Unavailable("failed calling webhook")

    kubernetes.check.admit = admit
    assert ((await upgrade(running)).status, kubernetes.log[-1]) == ("paused", "uncordon w-1")


async def test_a_rollout_does_not_stop_for_what_was_broken_before(running: Running) -> None:
    running.world.host_named("w-2").fails = {"dns"}
    assert (await upgrade(running)).status == "succeeded"


async def test_the_gate_can_be_ignored(running: Running) -> None:
    break_in_upgrade(running, "w-2")
    assert (await upgrade(running, ignored=("connectivity",))).status == "succeeded"
    assert running.fakes.kubernetes.check.created == []


async def test_the_controller_starts_pods_once_for_a_sign_and_again_only_while_they_fail(running: Running) -> None:
    coordinator, found, now = running.world.coordinator, running.fakes.kubernetes.check, 1e9
    coordinator.monotonic = lambda: now
    controller, session = (
        applications.Applications(coordinator, running.world.server.runner),
        coordinator.sessions.session("w-1"),
    )
    found.create(objects.service("left-by-a-crash"))

    async def checks_in_ten_minutes() -> int:
        nonlocal now
        found.created.clear()
        for _ in range(60):
            now += 10
            await controller.check()
        return len(found.created) // 3

    def doubt(since: float) -> None:
        assert session.status is not None
        session.status = msgspec.structs.replace(session.status, doubtful_since=since)

    assert (await checks_in_ten_minutes(), found.objects) == (0, {})
    doubt(1.0)
    assert await checks_in_ten_minutes() == 1
    running.world.host_named("w-1").fails = {"pod"}
    doubt(2.0)
    assert 8 <= await checks_in_ten_minutes() <= 13
    assert short(await examine(running, thorough=False)) == [("PodUnreachable", "error", ("w-1",))]
    running.world.host_named("w-1").fails = set()
    assert (await checks_in_ten_minutes(), await examine(running, thorough=False)) == (1, ())


def pods_on(running: Running, name: str) -> int:
    return sum(pod["spec"]["nodeName"] == name for pod in running.fakes.kubernetes.check.created)


async def test_a_peer_that_is_too_slow_is_avoided_until_it_starts_a_pod(running: Running) -> None:
    coordinator, found = running.world.coordinator, running.fakes.kubernetes.check
    found.statuses["w-1"] = {"phase": "Pending"}
    for _ in range(6):
        await check.run(coordinator, ["w-3"], check.QUICK)
    assert pods_on(running, "w-1") == 1
    found.statuses.clear()
    await examine(running)
    found.created.clear()
    for _ in range(2):
        await check.run(coordinator, ["w-3"], check.QUICK)
    assert pods_on(running, "w-1") > 0


async def test_events_only_start_checks_and_rarely(running: Running) -> None:
    coordinator, now = running.world.coordinator, 3e8
    coordinator.monotonic = lambda: now
    controller = applications.Applications(coordinator, running.world.server.runner)
    event = {"kind": "Event", "reason": "Failed", "source": {"host": "w-1"}, "lastTimestamp": "2100-01-01T00:00:00Z"}
    for number in range(59):
        now += 10
        running.fakes.kubernetes.listed.append({**event, "metadata": {"namespace": "shop", "uid": str(number)}})
        await controller.check()
    assert pods_on(running, "w-1") == 2
    assert coordinator.connectivity.by_node["w-1"].faults == ()


async def test_new_signs_do_not_pile_pods_on_an_overloaded_node(running: Running) -> None:
    coordinator, found, now = running.world.coordinator, running.fakes.kubernetes.check, 1e9
    coordinator.monotonic = lambda: now
    controller, session = (
        applications.Applications(coordinator, running.world.server.runner),
        coordinator.sessions.session("w-1"),
    )
    found.statuses["w-1"] = {"phase": "Pending"}

    async def pods_in(seconds: int, *, busy: bool) -> int:
        nonlocal now
        found.created.clear()
        for _ in range(seconds // 10):
            now += 10
            assert session.status is not None
            session.status = msgspec.structs.replace(session.status, doubtful_since=now // 40, busy=busy)
            await controller.check()
        return pods_on(running, "w-1")

    assert await pods_in(500, busy=True) == 2
    assert await pods_in(10, busy=False) == 1
    assert short(await examine(running, thorough=False)) == [("PodCannotStart", "error", ("w-1",))]
    assert await pods_in(60, busy=True) > 0
    found.statuses.clear()
    await pods_in(60, busy=True)
    assert await examine(running, thorough=False) == (), "a busy node's error must clear within a minute"


CAUSES = {"w-1": "/run: no space left on device", "w-2": "/var/lib/kubelet: read-only file system"}


async def test_each_cause_is_shown_if_pods_do_not_start_on_several_nodes(running: Running) -> None:
    running.fakes.kubernetes.check.statuses = {name: {"message": why} for name, why in CAUSES.items()}
    (problem,) = (each for each in await examine(running) if each.reason == "PodCannotStart")
    assert (problem.hosts, [why in problem.detail for why in CAUSES.values()]) == ((*CAUSES,), [True, True])


@pytest.mark.parametrize(("kind", "status"), [("Ready", "False"), ("DiskPressure", "True")])
async def test_each_cause_is_shown_if_several_nodes_have_a_condition(kind: str, status: str) -> None:
    class Api(FakeKubernetes):
        async def list(self, kind: str, *_: Any, **__: Any) -> Any:
            return listed if kind == "Node" else []

    listed = [
        {"metadata": {"name": name}, "status": {"conditions": [{"type": kind, "status": status, "message": why}]}}
        for name, why in CAUSES.items()
    ]
    problem = (await nodes.check_nodes(cast(Any, Api()), [*CAUSES], CAUSES))[-1]
    assert (problem.hosts, [why in problem.detail for why in CAUSES.values()]) == ((*CAUSES,), [True, True])


def block_kubelet(running: Running, patch: pytest.MonkeyPatch, node: str, error: Exception, *, responds: bool) -> None:
    async def is_reachable(*_: object) -> bool:
        return responds

    patch.setattr(kubelets, "TRACE_S", 0.0)
    patch.setattr(kubelets, "is_reachable", is_reachable)
    running.fakes.kubernetes.check.kubelet_errors["cp-1", node] = error


@pytest.mark.parametrize(
    ("error", "responds", "busy", "expected"),
    [
        (TimedOut("no response"), False, False, ("KubeletUnreachable", "error")),
        (Unavailable("x509: certificate has expired"), True, False, ("KubeletUnreachable", "error")),
        (TimedOut("no response"), True, False, ("ConnectivityNotChecked", "warning")),
        (TimedOut("no response"), False, True, ("ConnectivityNotChecked", "warning")),
    ],
)
async def test_a_kubelet_that_the_api_server_does_not_reach_is_an_error_unless_it_is_only_slow(
    running: Running, monkeypatch: pytest.MonkeyPatch, error: Exception, responds: bool, busy: bool, expected: Any
) -> None:
    running.world.host_named("w-2").health = HostHealth(busy=busy)
    block_kubelet(running, monkeypatch, "w-2", error, responds=responds)
    assert short(await examine(running)) == [(*expected, ("w-2",))]
    running.fakes.kubernetes.check.kubelet_errors.clear()
    assert await examine(running) == ()


@pytest.mark.parametrize("joining", [False, True])
async def test_a_serving_certificate_that_awaits_approval_stops_no_init_or_join(
    running: Running, monkeypatch: pytest.MonkeyPatch, joining: bool
) -> None:
    block_kubelet(running, monkeypatch, "w-2", Unavailable("remote error: tls: internal error"), responds=True)
    outcome = await addon_phases.WaitForPods(hosts=("w-2",), joining=joining).run(running.world.coordinator)
    assert isinstance(outcome, Done)
    assert "KubeletUnreachable" in str(outcome)


async def test_an_api_server_that_is_down_says_nothing_about_a_kubelet_that_another_reaches(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def ask(*_: object) -> None:
        return None

    block_kubelet(running, monkeypatch, "w-3", TimedOut("no response"), responds=True)
    running.fakes.kubernetes.check.kubelet_errors["w-1", "w-2"] = Unavailable("connection refused")
    coordinator = running.world.coordinator
    assert await kubelets.fault(coordinator, ("cp-1", "w-1"), "w-2", ask, 1.0, final=True) is None
    alone = await kubelets.fault(coordinator, ("w-1",), "w-2", ask, 1.0, final=True)
    assert (alone and alone.kind) == "slow"


async def test_a_blocked_kubelet_is_found_beyond_the_sample_and_next_to_another_fault(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(check, "SAMPLE", 1)
    running.world.coordinator.connectivity.by_node.clear()
    running.world.host_named("w-3").fails = {"dns"}
    block_kubelet(running, monkeypatch, "w-3", TimedOut("no response"), responds=False)
    assert short(await examine(running)) == [
        (each, "error", ("w-3",)) for each in ("PodDNSFailed", "KubeletUnreachable")
    ]
