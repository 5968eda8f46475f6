"""Viewers, operators and hosts learn no secret, neither from a message nor from what is hidden in it."""

import asyncio
import contextlib
import time

import msgspec
import pytest
from kfctl.api import credentials
from kubefort.errors import KubefortError
from kubefort.model import document
from kubefort.model.hosts import support
from kubefort.model.hosts.status import Check, Condition, NodeStatus, Pending
from kubefort.model.operations.operation import LabelArguments, NodeChange, OperationState, PhaseState
from kubefort.model.reports.overview import Overview
from kubefort.model.settings.cluster import ComponentSettings
from kubefort.model.text import one_line, quoted
from kubefort.redaction import sources
from kubefort.v1 import control_pb2 as wire
from kubefort.v1 import fleet_pb2
from kubefort.v1.control_pb2_grpc import ControlServiceStub
from kubefort.v1.fleet_pb2_grpc import FleetServiceStub
from kubefort_coordinator.core.api.redaction import without_quotations
from kubefort_coordinator.core.api.transport import metering
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.core.util.budget import TokenBucket
from msgspec.structs import replace

from tests.explore.simulation import ADDRESS
from tests.support.coordinator.loopback import LONG

WEAK, STRONG = "hunter2024", "q7Zr0pXw9LmK2vBn4Tc8"


def store_values(cluster, *passwords):
    for password in passwords:
        cluster.coordinator.pki.store_file(document.encode({"database": {"password": password}}))


def own_operation(cluster, name, until=b""):
    """Return the first state of its operation that the host gets, and that contains `until`."""

    async def watch():
        stub = FleetServiceStub(cluster.simulation.channel(cluster.host(name).certificate, [ADDRESS]))
        async with contextlib.aclosing(stub.WatchOwnOperation(fleet_pb2.WatchOwnOperationRequest())) as answers:
            async for answer in answers:
                if until in answer.operation:
                    return answer.operation
        raise AssertionError(f"the operation ended without {until.decode()}")

    return cluster.do(watch)


def overview(cluster, role):
    return cluster.call("GetOverview", cluster.add_operator(f"an-{role}", role), check_health=True).overview


async def redacted_overview(cluster, config, **fields):
    """Return the overview that a support bundle gets."""
    stub = ControlServiceStub(cluster.simulation.channel(credentials.read(config).identity.certificate, [ADDRESS]))
    return (await stub.GetOverview(wire.GetOverviewRequest(**fields), metadata=(support.REDACT,))).overview.decode()


def test_pods_log_reaches_only_an_admin_while_a_join_waits(simulate):
    cluster = simulate(1, 0)
    api = cluster.api
    crashing, *others = (pod for pod in api.all("pods") if pod["metadata"]["name"].startswith("coredns"))
    exited = {"terminated": {"exitCode": 1, "message": f"wrong {WEAK}"}}
    containers = [{"name": "a", "restartCount": 1, "state": exited}]
    api.pin("pods", crashing, {"status": {"conditions": [], "containerStatuses": containers}})
    for pod in others:
        api.pin("pods", pod, {"status": {"conditions": []}})
    log = f"w1: cannot log in » with {WEAK}".encode()
    cluster.intercept(lambda request: (200, log) if request.target.part == "log" else None)
    cluster.join("w1")
    seen = [own_operation(cluster, "w1", b"AddonCrashLoop"), overview(cluster, "viewer"), overview(cluster, "operator")]
    assert [(b"CrashLoopBackOff" in each, WEAK.encode() in each) for each in seen] == [(True, False)] * 3
    assert overview(cluster, "admin").count(WEAK.encode()) == 6


@pytest.mark.parametrize("kind", ["join", "bootstrap"])
def test_host_reads_its_own_diff_but_no_other(cluster, kind):
    sessions, facts = cluster.coordinator.sessions, cluster.host("w1").facts
    for name, line in (("w1", "disk is full"), ("cp1", f"+ --oidc-client={WEAK}")):
        sessions.status(name, NodeStatus(1, False, facts, pending=(Pending("file", "OutOfSync", line),)))
    error = "; ".join((sessions.not_converged("cp1", 1), sessions.not_converged("w1", 1), f"unmarked {STRONG}"))
    assert WEAK in error
    store_values(cluster, STRONG)
    state = OperationState(f"{kind}-9", kind, "", "failed", (PhaseState("a", "A", "failed"),), error=error)
    cluster.coordinator.records.put_operation(OperationRecord(state, {}, ("w1",)))
    seen = own_operation(cluster, "w1").decode()
    assert ["disk is full" in seen, WEAK in seen, STRONG in seen] == [True, False, False]


def test_quotation_without_a_source_is_hidden_from_a_viewer(cluster):
    state = OperationState("configure-9", "configure", "", "failed", (), error=f"«: cp1 rejects {WEAK}»")
    cluster.coordinator.records.put_operation(OperationRecord(state, {}))
    assert WEAK.encode() in overview(cluster, "admin")
    assert WEAK.encode() not in overview(cluster, "viewer")


def findings_for(cluster, role):
    """Return the findings without a health check, which would replace the statuses that the test has set."""
    answer = cluster.call("GetOverview", cluster.add_operator(f"the-{role}", role)).overview
    return document.decode(answer, Overview, "the overview").findings


def test_every_role_gets_the_same_findings_but_only_an_admin_their_quotations(cluster):
    cluster.stop_agent("cp1", "w1", "w2")
    store_values(cluster, STRONG)
    crash = Condition("etcd", False, "not running", log=(f"no space left on device {WEAK}",))
    diff = Pending("file", "OutOfSync", f"+ {WEAK}")
    warning = Check("DiskSpace", "warning", f"full {STRONG}", parameter=f"/{STRONG}")
    status = NodeStatus(1, False, cluster.host("cp1").facts, (crash,), (diff,), warnings=(warning,))
    coordinator = cluster.coordinator
    coordinator.sessions.connected("cp1")
    coordinator.sessions.status("cp1", replace(status, observed_generation=coordinator.publisher.generation("cp1")))
    failed = OperationState("configure-9", "configure", "", "failed", (), error=f"cp1 rejects {WEAK}")
    coordinator.records.put_operation(OperationRecord(failed, {}))

    for_admin, for_viewer = findings_for(cluster, "admin"), findings_for(cluster, "viewer")
    assert [finding.reason for finding in for_viewer] == [finding.reason for finding in for_admin]
    quoting = {finding.reason for finding in for_admin if WEAK in str(finding) or STRONG in str(finding)}
    assert quoting == {"ComponentUnhealthy", "NotConverged", "HostCheckFailed", "OperationFailed"}
    shown = str(for_viewer)
    assert (WEAK in shown, STRONG in shown, "the disk is full" in shown) == (False, False, True)


def test_a_finding_about_many_hosts_hides_a_short_secret_only_in_the_words_of_a_control_plane_host(simulate):
    cluster = simulate(1, 4)
    store_values(cluster, WEAK)
    for host in cluster.hosts:
        conditions = (Condition("kubelet", False, f"rejects {WEAK}"),)
        host.edit_status = lambda _, status, conditions=conditions: replace(status, conditions=conditions)
    cluster.wait(15)
    unhealthy = [finding for finding in findings_for(cluster, "viewer") if finding.reason == "ComponentUnhealthy"]
    assert {finding.hosts[0]: WEAK in finding.detail for finding in unhealthy} == {"cp1": False, "w1": True}


def test_hidden_wait_completes_the_words_waiting_for(cluster):
    phase = PhaseState("a", "A", "running", waiting_for=f"cp1 to accept {WEAK}")
    state = OperationState("bootstrap-9", "bootstrap", "", "paused", (phase,))
    cluster.coordinator.records.put_operation(OperationRecord(state, {}, ("w1",)))
    (seen,) = document.decode(own_operation(cluster, "w1"), OperationState, "the operation").phases
    assert seen.waiting_for == "a condition that only an admin can see"


def test_event_does_not_repeat_the_error_of_an_operation(cluster):
    vera = cluster.add_operator("vera", "viewer")
    for reason in ("OperationFailed", "Reverting"):
        cluster.coordinator.events.record("", reason, f"kube-apiserver is still unhealthy: {WEAK}", warning=True)
        (event,) = (answer.event for answer in cluster.call("WatchEvents", vera) if reason.encode() in answer.event)
        assert WEAK.encode() not in event


def test_quotation_that_was_cut_is_hidden() -> None:
    text = one_line(f"it failed {quoted('last log line', WEAK * 9)}", 60)
    assert (
        without_quotations(f"{text} {quoted('its diff', WEAK)}!")
        == "it failed last log line: (hidden)its diff: (hidden)!"
    )


def test_echo_of_a_guess_does_not_say_whether_it_is_right(cluster):
    coordinator = cluster.coordinator
    cluster.stop_agent("cp1", "w1", "w2")
    store_values(cluster, WEAK, STRONG, "kubelet-is")
    components = {"etcd": ComponentSettings(extra_envs={"PASSWORD": "responding"})}
    settings = msgspec.structs.replace(coordinator.records.require_cluster().cluster, components=components)
    coordinator.publisher.update_cluster(cluster=settings)
    texts = {"cp1": f"not responding: {WEAK}", "w1": f"{WEAK} or {STRONG} or {STRONG[:12]}"}
    for name, text in texts.items():
        conditions = (Condition("kubelet", False, text),)
        coordinator.sessions.status(name, NodeStatus(1, True, cluster.host(name).facts, conditions))
    otto = cluster.add_operator("otto", "operator")
    for guess in (WEAK, STRONG):
        label = LabelArguments("w1", NodeChange({"a": guess}))
        answer = cluster.call("StartOperation", otto, kind="label", arguments=label, dry_run=True)
        assert guess.encode() in answer.operation
        with pytest.raises(KubefortError, match=guess):
            cluster.call("WatchOperation", otto, id=guess)
        seen = cluster.do(redacted_overview(cluster, otto, query=document.encode({"names": [guess, "cp1", "w1"]})))
        assert f'"notFound":["{guess}"]' in seen
    assert "not responding: (hidden)" in seen
    assert f"{WEAK} or (hidden) or {STRONG[:12]}" in seen


def test_secrets_are_collected_only_after_a_change(simulate, monkeypatch):
    cluster, reads = simulate(0, 0), []
    monkeypatch.setattr(sources, "of_coordinator", lambda directory: reads.append(directory) or ())
    vera = cluster.add_operator("vera", "viewer")
    for expected in (1, 2):
        store_values(cluster, f"{STRONG}{expected}")
        cluster.do(lambda: asyncio.gather(*(redacted_overview(cluster, vera) for _ in range(14))))
        assert len(reads) == expected


async def test_viewer_that_has_used_its_share_delays_only_itself(loopback, monkeypatch):
    now = 0.0
    monkeypatch.setattr(metering, "TokenBucket", lambda rate, burst: TokenBucket(1000, 0.02, lambda: now))
    listed = loopback.coordinator.bundles.all
    monkeypatch.setattr(loopback.coordinator.bundles, "all", lambda: time.sleep(0.03) or listed())
    request = wire.ListBundlesRequest()
    async with (
        loopback.control(loopback.add_operator("vera", "viewer")) as greedy,
        loopback.control(loopback.add_operator("vic", "viewer")) as other,
        loopback.control() as admin,
    ):
        await greedy.ListBundles(request, timeout=LONG)
        waiting = [asyncio.ensure_future(greedy.ListBundles(request, timeout=LONG))]
        waiting.append(asyncio.ensure_future(greedy.WatchEvents(wire.WatchEventsRequest(), timeout=LONG).read()))
        for stub in (other, admin, admin, admin):
            await stub.ListBundles(request, timeout=LONG)
        assert not any(each.done() for each in waiting)
        while not all(each.done() for each in waiting):
            now += 1.0
            await asyncio.wait(waiting, timeout=0.01)
        await asyncio.gather(*waiting)
