"""Health checks through a real coordinator: what `status` and `doctor` report, and what `init` and `join` wait for."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Sequence
from typing import Any

import msgspec
import pytest
from kfctl.actions.setup.join import needs_plugin
from kfctl.api import credentials
from kfctl.api.client import Client
from kfctl.output.status import hosts as hosts_table
from kubefort.errors import KubefortError, TimedOut, Unavailable
from kubefort.model.hosts.status import Check, Condition
from kubefort.model.operations.operation import DrainSettings, NodeArguments, OperationState
from kubefort.model.reports.health import ALLOW_WORKLOADS, BUSY_GRACE_S, HostHealth
from kubefort.model.reports.overview import Overview
from kubefort.model.settings.addons import Addon
from kubefort.model.settings.cluster import HostEntry
from kubefort_coordinator.core.agents import sessions as agent_sessions
from kubefort_coordinator.core.agents.connectivity_results import FailedStep, NodeCheckResult
from kubefort_coordinator.core.checks.host_health import not_converged
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Done, Wait
from kubefort_coordinator.features.health import hosts
from kubefort_coordinator.features.health import phases as addon_phases
from kubefort_coordinator.features.health.connectivity import check as connectivity
from kubefort_coordinator.features.replication.store_phases import begin_epoch

from tests.support.coordinator.fakes import workload
from tests.support.coordinator.running import Running, arguments, stored_manifests
from tests.support.coordinator.upgrade import pod
from tests.support.coordinator.world import LONG, World
from tests.support.kfctl.fixes import findings

HOSTS = (HostEntry("cp-1", "control-plane"), HostEntry("w-1", "worker"))
LOG_LINE = "Error during parsing: Unknown directive 'disable'"
FLANNEL = "apiVersion: apps/v1\nkind: DaemonSet\nmetadata: {name: flannel, namespace: kube-flannel}\n"


def container(**status: Any) -> dict[str, Any]:
    return {"phase": "Running", "containerStatuses": [{"name": "main", **status}]}


EXITED = {"terminated": {"exitCode": 1, "reason": "Error"}}
CRASHING = container(restartCount=3, state={"waiting": {"reason": "CrashLoopBackOff"}}, lastState=EXITED)
REBOOTED = container(restartCount=3, state={"running": {}}, lastState=EXITED)
UNSCHEDULABLE = {"phase": "Pending", "conditions": [{"type": "PodScheduled", "reason": "Unschedulable"}]}


def break_addon(running: Running, name: str, status: dict[str, Any], ready: int = 0) -> None:
    api = running.fakes.kubernetes
    api.addons[name] = workload(ready)
    api.addon_pods[:] = [{"metadata": {"name": "pod-1"}, "spec": {"nodeName": "cp-1"}, "status": status}]
    api.pod_logs["pod-1"] = f"starting\n\x1b{LOG_LINE}\n\n"


POLICY = {"kind": "NetworkPolicy", "metadata": {"namespace": "shop", "name": "deny-all"}}
NO_PLUGIN = (
    "container runtime network not ready: NetworkReady=false reason:NetworkPluginNotReady "
    "message:Network plugin returns error: cni plugin not initialized"
)


def daemon_set(name: str, image: str, ready: int = 2) -> dict[str, Any]:
    pod = {"spec": {"hostNetwork": True, "containers": [{"name": name, "image": image}]}}
    metadata = {"namespace": "kube-system", "name": name}
    return {"kind": "DaemonSet", "metadata": metadata, "spec": {"template": pod}, "status": {"numberReady": ready}}


def failing(reason: str) -> HostHealth:
    return HostHealth(checks=(Check(reason, "error", "no response"),))


async def bootstrap(running: Running, **cluster: Any) -> OperationState:
    state = await running.start("bootstrap", arguments(HOSTS, **cluster))
    for entry in HOSTS:
        await running.join(entry.name, entry.role)
    return await running.end(state.id)


async def checked(running: Running) -> Overview:
    async with Client(credentials.admitted(running.world.fleet_address, running.world.operator)) as client:
        return await client.checked_overview()


async def reasons(running: Running) -> list[tuple[str, str, str]]:
    return [(each.reason, each.severity, each.host) for each in findings(await checked(running))]


@pytest.fixture
def fast(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each reading of the coordinator's clock advances it by a second."""
    running.world.coordinator.monotonic = itertools.count(0.0).__next__
    monkeypatch.setattr(addon_phases, "POLL_INTERVAL_S", 0.001)
    monkeypatch.setattr(addon_phases.WaitForAddons, "deadline", 1e6)


async def test_the_state_of_an_addon_pod_decides_reason_and_severity(running: Running) -> None:
    await bootstrap(running)
    assert await reasons(running) == []
    for status, ready, expected in (
        (CRASHING, 0, ("AddonCrashLoop", "error")),
        (CRASHING, 1, ("AddonCrashLoop", "error")),
        (container(restartCount=1, state=EXITED), 1, ("AddonCrashLoop", "error")),
        ({"initContainerStatuses": CRASHING["containerStatuses"]}, 1, ("AddonCrashLoop", "error")),
        (container(state={"waiting": {"reason": "ImagePullBackOff"}}), 1, ("AddonCannotStart", "error")),
        (REBOOTED, 0, ("AddonNotReady", "error")),
        (REBOOTED, 1, ("AddonNotReady", "warning")),
        (UNSCHEDULABLE, 0, ("AddonUnschedulable", "error")),
    ):
        break_addon(running, "coredns", status, ready)
        (found,) = findings(await checked(running))
        assert (found.reason, found.severity) == expected
        assert found.detail.endswith(f"{LOG_LINE}»") == (found.reason == "AddonCrashLoop")
        assert found.detail.isprintable()
        assert "pod-1" in found.command


async def test_the_workloads_of_the_pod_network_are_checked_and_may_replace_kube_proxy(running: Running) -> None:
    network = Addon("pod-network", stored_manifests(running, FLANNEL), wait=False)
    await bootstrap(running, pod_network="manifest", addons=(network,))
    running.fakes.kubernetes.addons["kube-proxy"] = None
    assert await reasons(running) == []
    break_addon(running, "flannel", CRASHING)
    assert await reasons(running) == [("AddonCrashLoop", "error", "")]


async def test_the_routed_network_needs_kube_proxy_and_every_node(running: Running) -> None:
    await bootstrap(running)
    api = running.fakes.kubernetes
    api.addons["kube-proxy"] = None
    ready = api._node

    async def node(name: str) -> dict[str, Any]:
        return {"metadata": {"name": name}} if name == "w-1" else await ready(name)

    api._node = node  # type: ignore[method-assign]
    assert await reasons(running) == [("NodeNotReady", "error", "w-1"), ("AddonMissing", "error", "")]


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
async def test_a_dns_timeout_is_a_warning_only_if_a_network_policy_may_explain_it(
    running: Running, network: str, policy: bool, reason: str, severity: str
) -> None:
    await bootstrap(running)
    coordinator = running.world.coordinator
    cluster = msgspec.structs.replace(coordinator.records.require_cluster().cluster, pod_network=network)
    coordinator.publisher.update_cluster(cluster=cluster)
    await running.world.until(lambda: not any(not_converged(coordinator, each.name) for each in HOSTS))
    running.fakes.kubernetes.listed += [POLICY, daemon_set("calico-node", "calico/node:v3.30.0")] * policy
    for host in running.world.hosts:
        host.health = failing(reason)
    assert await reasons(running) == [(reason, severity, "")]


async def test_network_policies_that_nothing_enforces_are_reported(running: Running) -> None:
    await bootstrap(running)
    listed, unenforced = running.fakes.kubernetes.listed, [("NetworkPolicyNotEnforced", "error", "")]
    listed.append(daemon_set("kube-flannel", "ghcr.io/flannel-io/flannel:v0.27.0"))
    assert await reasons(running) == []
    listed.append(POLICY)
    assert await reasons(running) == unenforced
    running.world.host_named("w-1").health = failing("DNSTimeout")  # so the policy does not explain this
    assert await reasons(running) == [*unenforced, ("DNSTimeout", "error", "w-1")]
    running.world.host_named("w-1").health = HostHealth()
    listed.append(daemon_set("cilium-agent", "quay.io/cilium/cilium:v1.18.0", ready=0))
    listed.append(daemon_set("cilium-envoy", "quay.io/cilium/cilium-envoy:v1.36.0"))  # ready without the agent
    listed.append(daemon_set("csi-node-driver-registrar", "quay.io/calico/node-driver-registrar:v3.30.0"))
    assert await reasons(running) == unenforced
    listed.append(daemon_set("policies", "registry.k8s.io/networking/kube-network-policies:v0.8.0"))
    assert await reasons(running) == []


async def test_an_external_pod_network_is_not_waited_for_but_reported(running: Running) -> None:
    api = running.fakes.kubernetes
    api.not_ready = NO_PLUGIN
    break_addon(running, "coredns", CRASHING)
    state = await bootstrap(running, pod_network="external")
    assert (state.status, needs_plugin(state)) == ("succeeded", True)
    assert any("NetworkPluginMissing" in phase.warnings for phase in state.phases)
    api.addons.clear()
    assert await reasons(running) == [("NetworkPluginMissing", "error", "")]
    api.not_ready = "PLEG is not healthy"
    assert await reasons(running) == [("NodeNotReady", "error", "")]
    api.not_ready = ""
    assert await reasons(running) == []


async def test_only_an_adopted_cluster_may_lack_dns(running: Running) -> None:
    await bootstrap(running)
    coordinator = running.world.coordinator
    running.fakes.kubernetes.addons["coredns"] = None
    running.world.host_named("w-1").health = failing("DNSLookupFailed")
    assert await reasons(running) == [("AddonMissing", "warning", ""), ("DNSLookupFailed", "error", "w-1")]
    coordinator.publisher.update_host("cp-1", adopted=True)
    await running.world.until(lambda: not not_converged(coordinator, "cp-1"))
    assert await reasons(running) == [("AddonMissing", "warning", ""), ("DNSLookupFailed", "warning", "w-1")]


async def test_a_fresh_answer_replaces_the_last_report_but_does_not_reach_the_gates(running: Running) -> None:
    await bootstrap(running)
    running.world.host_named("cp-1").health = HostHealth((Condition("containerd", False, "no response"),))
    assert await reasons(running) == [("ComponentUnhealthy", "error", "cp-1")]
    status = running.world.coordinator.sessions.session("cp-1").status
    assert status is not None
    assert status.healthy


async def test_everything_that_could_not_be_checked_is_reported(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def unavailable(*_: object) -> None:
        raise Unavailable("no API server responds")

    await bootstrap(running)
    monkeypatch.setattr(hosts, "ANSWER_TIMEOUT_S", 1.0)  # w-1 must answer in this time
    monkeypatch.setattr(running.fakes.kubernetes, "get", unavailable)
    running.world.host_named("cp-1").health = None
    assert await reasons(running) == [
        ("AgentNotResponding", "warning", "cp-1"),
        ("APICheckFailed", "error", ""),
    ]
    assert [row.split()[4] for row in hosts_table(await checked(running)).splitlines()[1:]] == ["Unknown", "Ready"]
    running.world.coordinator.questions.health.unanswered["cp-1"] -= BUSY_GRACE_S
    assert ("AgentNotResponding", "error", "cp-1") in await reasons(running)


@pytest.mark.parametrize(("busy", "limit"), [(False, "IDLE_SILENT_ERROR_S"), (True, "SILENT_ERROR_S")])
async def test_one_status_reports_a_frozen_agent_and_waits_longer_only_if_a_host_is_busy(
    running: Running, monkeypatch: pytest.MonkeyPatch, busy: bool, limit: str
) -> None:
    await bootstrap(running)
    coordinator = running.world.coordinator
    for name in ("IDLE_SILENT_ERROR_S", "SILENT_ERROR_S", "ANSWER_TIMEOUT_S"):
        monkeypatch.setattr(hosts, name, 0.3 if name == limit else 3600.0)
    monkeypatch.setattr(coordinator.questions.health, "acknowledge", lambda *_: None)
    running.world.host_named("w-1").health = None
    session = coordinator.sessions.session("w-1")
    assert session.status is not None
    session.status = msgspec.structs.replace(session.status, busy=busy)
    assert await reasons(running) == [("AgentNotResponding", "error", "w-1")]


async def test_join_waits_for_a_check_that_is_too_slow_for_status(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    await bootstrap(running)
    coordinator = running.world.coordinator
    checks = coordinator.questions.health
    monkeypatch.setattr(hosts, "ANSWER_TIMEOUT_S", 0.1)
    running.world.host_named("w-1").health = None
    assert (await hosts.ask(coordinator, ["w-1"], hosts.AnswerTimeouts())).timed_out == ["w-1"]
    overdue = checks.pending("w-1").keys()

    phase = asyncio.create_task(addon_phases.WaitForAddons(hosts=("w-1",), joining=True).run(coordinator))
    await running.world.until(lambda: phase.done() or bool(checks.pending("w-1").keys() - overdue))
    await asyncio.sleep(3 * hosts.SILENT_TIMEOUT_S)
    assert not phase.done()
    (id,) = checks.pending("w-1").keys() - overdue
    checks.answer("w-1", id, HostHealth())
    assert isinstance(await phase, Done)


async def test_an_answer_after_an_abort_ends_the_silence_of_its_host(running: Running) -> None:
    await bootstrap(running)
    checks = running.world.coordinator.questions.health
    running.world.host_named("w-1").health = None
    asking = asyncio.create_task(hosts.ask_and_wait(running.world.coordinator, ["w-1"]))
    await running.world.until(lambda: bool(checks.pending("w-1")))
    (id,) = checks.pending("w-1")
    asking.cancel()
    await asyncio.wait({asking})
    checks.answer("w-1", id, HostHealth())
    assert (checks.silent, checks.unanswered) == ({}, {})


async def test_join_names_an_agent_that_never_answers(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    await bootstrap(running)
    coordinator, waited = running.world.coordinator, list[float]()

    async def no_answer(host: str, question: None, timeout: float, if_silent: float) -> None:
        waited.append(timeout)
        raise TimeoutError

    now = coordinator.monotonic
    monkeypatch.setattr(coordinator, "monotonic", lambda: now() + sum(waited))
    monkeypatch.setattr(coordinator.questions.health, "ask", no_answer)
    phase = addon_phases.WaitForAddons(hosts=("w-1",), joining=True)
    for _ in range(2):
        assert isinstance(await phase.run(coordinator), Wait)
    with pytest.raises(KubefortError, match="AgentNotResponding"):
        await phase.run(coordinator)


async def test_join_says_so_if_the_agent_was_too_slow_for_the_check_of_pods(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def no_answer(*_: object) -> None:
        raise TimeoutError

    await bootstrap(running)
    coordinator, phase = running.world.coordinator, addon_phases.WaitForPods(hosts=("w-1",), joining=True)
    assert await phase.run(coordinator) == Done("")
    monkeypatch.setattr(coordinator.questions.pods, "ask", no_answer)
    assert await phase.run(coordinator) == Done("pods were not checked on w-1; run `kfctl doctor`")


async def test_join_keeps_a_fault_of_pods_until_a_check_clears_it(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run(*_: object) -> dict[str, NodeCheckResult]:
        return results

    await bootstrap(running)
    coordinator, phase = running.world.coordinator, addon_phases.WaitForPods(hosts=("w-1",), joining=True)
    results = {"w-1": NodeCheckResult((), (FailedStep("pod", "failed", "timed out"),))}
    monkeypatch.setattr(connectivity, "run", run)
    monkeypatch.setattr(addon_phases, "RETRY_S", 0.0)
    assert isinstance(waiting := await phase.run(coordinator), Wait)
    results.clear()
    assert await phase.run(coordinator) == waiting
    monkeypatch.setattr(addon_phases, "ERROR_TIMEOUT_S", 0.0)
    with pytest.raises(KubefortError, match="pods on w-1 are cut off"):
        await phase.run(coordinator)
    results["w-1"] = NodeCheckResult(("pod",), ())
    assert await phase.run(coordinator) == Done("")


async def test_a_failed_drain_is_history_once_kubectl_has_uncordoned_the_node(running: Running) -> None:
    await bootstrap(running)
    api = running.fakes.kubernetes
    api.pods.append(pod("web", "w-1"))
    api.budgets["web"] = "its PodDisruptionBudget"
    state = await running.start("drain", NodeArguments("w-1", drain=DrainSettings(timeout_s=0.01)))
    assert (await running.end(state.id)).status == "failed"
    assert await reasons(running) == [("OperationFailed", "error", "")]
    for unschedulable in (None, True):  # a later cordon does not bring the failure back
        await api.patch_node("w-1", {"spec": {"unschedulable": unschedulable}})
        assert await reasons(running) == []


async def test_a_slow_component_is_unknown_and_not_an_error(running: Running) -> None:
    await bootstrap(running)
    running.world.host_named("w-1").health = HostHealth((Condition("kubelet", False, "slow", unknown=True),))
    assert await reasons(running) == [("HealthUnknown", "warning", "w-1")]
    assert (await checked(running)).summary.states == {"Ready": 1, "Unknown": 1}


async def test_api_timeouts_are_an_error_unless_a_busy_host_explains_them(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    await bootstrap(running)
    get, timeouts, now = running.fakes.kubernetes.get, 0, 0.0

    async def slow(kind: str, name: str, *more: Any) -> Any:
        nonlocal timeouts
        if name == "coredns" and (timeouts := timeouts - 1) >= 0:
            raise TimedOut("no answer")
        return await get(kind, name, *more)

    monkeypatch.setattr(running.fakes.kubernetes, "get", slow)
    running.world.coordinator.monotonic = lambda: now
    for seconds, busy, count, severity in (
        (0, False, 1, ""),
        (0, False, 2, "error"),
        (0, True, 0, ""),
        (0, True, 2, "warning"),
        (3600, True, 2, "warning"),
        (BUSY_GRACE_S / 2, True, 2, "warning"),
        (BUSY_GRACE_S / 2, True, 2, "error"),
    ):
        now, timeouts = now + seconds, count
        running.world.host_named("cp-1").health = HostHealth(busy=busy)
        assert await reasons(running) == [("APICheckFailed", severity, "")] * bool(severity)


@pytest.mark.usefixtures("fast")
async def test_a_join_does_not_succeed_on_checks_that_are_unknown(running: Running) -> None:
    await bootstrap(running)
    _, id = await running.join("w-2", "worker", health=HostHealth(checks=(Check("HealthUnknown", "warning", "slow"),)))
    assert (await running.end(id)).status == "failed"


@pytest.mark.usefixtures("agent")
async def test_a_real_agent_answers(world: World) -> None:
    found = await world.coordinator.questions.health.ask("cp-1", None, LONG)
    assert found == HostHealth(spare_bytes=found.spare_bytes or 0)


@pytest.mark.usefixtures("fast")
@pytest.mark.parametrize(("status", "reason"), [(CRASHING, "AddonCrashLoop"), (REBOOTED, "AddonNotReady")])
async def test_init_fails_while_coredns_does_not_run_and_can_be_resumed(
    running: Running, status: dict[str, Any], reason: str
) -> None:
    break_addon(running, "coredns", status)
    state = await bootstrap(running)
    assert (state.status, f"[{reason}]" in state.error) == ("failed", True)
    assert not running.world.coordinator.records.require_cluster().bootstrapped
    running.fakes.kubernetes.addons.clear()
    running.world.server.runner.resume(state.id)
    assert (await running.end(state.id)).status == "succeeded"


@pytest.mark.usefixtures("fast")
async def test_init_only_warns_if_no_node_accepts_coredns(running: Running) -> None:
    break_addon(running, "coredns", UNSCHEDULABLE)
    state = await running.start("bootstrap", arguments(HOSTS[:1]))
    await running.join("cp-1", "control-plane", health=failing("DNSLookupFailed"))
    state = await running.end(state.id)
    assert state.status == "succeeded"
    assert any("[AddonUnschedulable]" in phase.warnings for phase in state.phases)


@pytest.mark.usefixtures("fast")
async def test_join_fails_without_services_unless_the_check_is_ignored_by_name(running: Running) -> None:
    await bootstrap(running)
    _, id = await running.join("w-2", "worker", health=failing("ServiceUnreachable"))
    state = await running.end(id)
    assert (state.status, "[ServiceUnreachable]" in state.error) == ("failed", True)
    for ignored, status in (("all", "failed"), ("addons", "succeeded")):
        running.world.server.runner.resume(id, (ignored,))
        assert (await running.end(id)).status == status


@pytest.mark.usefixtures("fast")
@pytest.mark.parametrize("reason", ["TunnelBlocked", "TunnelMTUTooSmall"])
async def test_join_fails_with_the_reason_if_the_tunnel_does_not_work(running: Running, reason: str) -> None:
    await bootstrap(running)
    _, id = await running.join("w-2", "worker", health=failing(reason))
    state = await running.end(id)
    assert (state.status, f"[{reason}]" in state.error) == ("failed", True)


@pytest.mark.usefixtures("fast")
async def test_join_ignores_broken_pods_on_other_nodes(running: Running) -> None:
    await bootstrap(running)
    for name in ("coredns", "kube-proxy"):
        break_addon(running, name, CRASHING, ready=1)
    _, id = await running.join("w-2", "worker")
    state = await running.end(id)
    assert state.status == "succeeded"


@pytest.mark.usefixtures("fast")
async def test_a_node_local_dns_failure_is_an_error_but_does_not_stop_a_join(running: Running) -> None:
    await bootstrap(running)
    _, id = await running.join("w-2", "worker", health=failing("NodeLocalDNSFailed"))
    state = await running.end(id)
    assert (state.status, any("[NodeLocalDNSFailed]" in each.warnings for each in state.phases)) == ("succeeded", True)
    assert ("NodeLocalDNSFailed", "error", "w-2") in await reasons(running)


async def test_a_host_that_reconnects_during_the_check_does_not_count_as_checked(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    await bootstrap(running)
    world, ask = running.world, hosts.ask

    async def ask_and_reconnect(coordinator: Coordinator, names: Sequence[str], timeouts: Any) -> hosts.HealthAnswers:
        answers = await ask(coordinator, names, timeouts)
        world.host_named("w-1").start()
        await world.until(lambda: bool(coordinator.sessions.session("w-1").connections))
        return answers

    await world.host_named("w-1").stop()
    monkeypatch.setattr(hosts, "ask", ask_and_reconnect)
    assert ("AgentNotResponding", "warning", "w-1") in await reasons(running)


async def test_an_answer_that_omits_a_component_does_not_hide_its_reported_failure(running: Running) -> None:
    await bootstrap(running)
    session = running.world.coordinator.sessions.session("w-1")
    assert session.status is not None
    session.status = msgspec.structs.replace(session.status, conditions=(Condition("kubelet", False, "no response"),))
    assert await reasons(running) == [("ComponentUnhealthy", "error", "w-1")]
    running.world.host_named("w-1").health = HostHealth((Condition("kubelet", True),))
    assert await reasons(running) == []


async def test_a_warning_of_one_host_does_not_hide_the_error_of_another(running: Running) -> None:
    await bootstrap(running)
    running.world.host_named("cp-1").health = HostHealth(checks=(Check("DNSTimeout", "warning", "slow"),))
    running.world.host_named("w-1").health = failing("DNSTimeout")
    assert await reasons(running) == [("DNSTimeout", "error", "")]


async def test_the_text_of_an_answer_is_bounded_and_cannot_control_the_terminal(running: Running) -> None:
    await bootstrap(running)
    text = "\x1b[2J\n" + "x" * 5000
    condition = Condition("kubelet", False, text, log=(text,))
    running.world.host_named("w-1").health = HostHealth((condition,), checks=(Check(text, "error", text),))
    found = findings(await checked(running))
    assert [each.severity for each in found] == ["error", "error"]
    for each in found:
        assert (each.message + each.detail + each.reason + "".join(map(str, each.fixes))).isprintable()
        assert max(len(each.message), len(each.detail)) < 1000


async def test_an_oversized_answer_counts_as_no_answer(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    await bootstrap(running)
    monkeypatch.setattr(hosts, "ANSWER_TIMEOUT_S", 2.0)
    running.world.host_named("w-1").health = HostHealth(vip={"padding": "x" * 2**20})
    assert ("AgentNotResponding", "warning", "w-1") in await reasons(running)


async def test_a_node_that_joined_with_kubeadm_and_is_not_ready_is_a_warning(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    await bootstrap(running)
    api = running.fakes.kubernetes

    async def pages(kind: str, api_version: str = "v1") -> AsyncIterator[Sequence[dict[str, Any]]]:
        yield await api.list(kind)
        if kind == "Node":
            yield [{"metadata": {"name": "foreign"}}]

    monkeypatch.setattr(api, "pages", pages)
    assert await reasons(running) == [("NodeNotReady", "warning", "foreign")]
    request: dict[str, Any] = {"kind": "CertificateSigningRequest", "spec": {"username": "system:node:foreign"}}
    running.fakes.kubernetes.listed.append({**request, "metadata": {"name": "a", "creationTimestamp": "1"}})
    assert ("KubeletCSRPending", "warning", "foreign") in await reasons(running)
    approved = {"metadata": {"name": "b", "creationTimestamp": "2"}, "status": {"conditions": [{"type": "Approved"}]}}
    running.fakes.kubernetes.listed.append({**request, **approved})
    assert await reasons(running) == [("NodeNotReady", "warning", "foreign")]


async def test_a_cluster_whose_nodes_all_refuse_ordinary_pods_gets_a_warning(running: Running) -> None:
    await bootstrap(running)
    for key, effect, fix in (
        ("node.kubernetes.io/unschedulable", "NoSchedule", "kfctl node uncordon w-1"),
        ("gpu", "NoExecute", ALLOW_WORKLOADS),
        ("gpu", "PreferNoSchedule", ""),
        ("node.kubernetes.io/disk-pressure", "NoSchedule", ""),
    ):
        running.fakes.kubernetes.nodes["w-1"]["spec"]["taints"] = [{"key": key, "effect": effect}]
        found = [(each.reason, each.severity, fix in each.command) for each in findings(await checked(running))]
        assert found == ([("NoSchedulableNode", "warning", True)] if fix else [])


@pytest.mark.parametrize("returns", [True, False])
@pytest.mark.parametrize("during_check", [True, False])
async def test_status_waits_for_agents_that_reconnect_for_further_coordinators(
    running: Running, monkeypatch: pytest.MonkeyPatch, during_check: bool, returns: bool
) -> None:
    await bootstrap(running)
    coordinator, ask = running.world.coordinator, hosts.ask
    is_reconnecting = coordinator.sessions.is_reconnecting
    monkeypatch.setattr(agent_sessions, "PLANNED_RECONNECT_S", 3600.0)

    async def leave() -> None:
        begin_epoch(coordinator)
        for each in HOSTS:
            await running.world.host_named(each.name).stop()

    async def leave_and_ask(*arguments: Any) -> hosts.HealthAnswers:
        monkeypatch.setattr(hosts, "ask", ask)
        await leave()
        return await ask(*arguments)

    def end_the_wait(host: str) -> bool:
        """Let an agent return, or the time run out, only once the check has waited for it."""
        if (waits := is_reconnecting(host)) and (returns or host == "cp-1"):
            running.world.host_named(host).start()
        elif waits:
            monkeypatch.setattr(agent_sessions, "PLANNED_RECONNECT_S", 0.0)
        return waits

    monkeypatch.setattr(coordinator.sessions, "is_reconnecting", end_the_wait)
    if during_check:
        monkeypatch.setattr(hosts, "ask", leave_and_ask)
    else:
        await leave()
    errors = [each for each in findings(await checked(running)) if each.severity == "error"]
    assert {each.host for each in errors} == (set() if returns else {"w-1"}), errors
