"""Viewers, operators and hosts learn no secret, neither from a message nor from what is hidden in it."""

import asyncio
import time
from typing import Any

import grpc.aio
import msgspec
import pytest
from kubefort.model import document
from kubefort.model.hosts import support
from kubefort.model.hosts.status import Condition, NodeStatus, Pending
from kubefort.model.operations.operation import LabelArguments, NodeChange, OperationState, PhaseState
from kubefort.model.settings.cluster import ComponentSettings, HostEntry
from kubefort.model.text import one_line, quoted
from kubefort.redaction import sources
from kubefort.v1 import control_pb2 as wire
from kubefort.v1 import fleet_pb2
from kubefort_coordinator.core.api.redaction import without_quotations
from kubefort_coordinator.core.api.transport import metering
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.core.util.budget import TokenBucket

from tests.support.coordinator.fakes import workload
from tests.support.coordinator.operators import add_operator, status_of
from tests.support.coordinator.records import node
from tests.support.coordinator.running import Running
from tests.support.coordinator.world import LONG, Host, World

HOSTS = (HostEntry("cp-1", "control-plane"), HostEntry("w-1", "worker"))
WEAK, STRONG = "hunter2024", "q7Zr0pXw9LmK2vBn4Tc8"


def store_values(world: World, *passwords: str) -> None:
    for each in passwords:
        world.coordinator.pki.store_file(document.encode({"database": {"password": each}}))


async def own_operation(host: Host, until: bytes = b"") -> bytes:
    async with host.stub() as stub:
        async for answer in stub.WatchOwnOperation(fleet_pb2.WatchOwnOperationRequest(), timeout=LONG):
            if until in answer.operation:
                return bytes(answer.operation)
    raise AssertionError(f"the operation ended without {until.decode()}")


async def overview(world: World, role: Any) -> bytes:
    async with world.control(add_operator(world, role, role)) as stub:
        return bytes((await stub.GetOverview(wire.GetOverviewRequest(check_health=True))).overview)


async def test_pods_log_reaches_only_an_admin_while_a_join_waits(running: Running) -> None:
    world, api = running.world, running.fakes.kubernetes
    await running.bootstrap(HOSTS[:1])
    exited = {"terminated": {"exitCode": 1, "message": f"wrong {WEAK}"}}
    status = {"containerStatuses": [{"name": "a", "restartCount": 1, "state": exited}]}
    api.addons["coredns"] = workload(0)
    api.addon_pods[:] = [{"metadata": {"name": "pod-1"}, "spec": {"nodeName": "cp-1"}, "status": status}]
    api.pod_logs["pod-1"] = f"w-1: cannot log in » with {WEAK}"
    host, _ = await running.join("w-1", "worker")
    seen = [await own_operation(host, b"AddonCrashLoop"), *[await overview(world, e) for e in ("viewer", "operator")]]
    assert [(b"CrashLoopBackOff" in each, WEAK.encode() in each) for each in seen] == [(True, False)] * 3
    assert (await overview(world, "admin")).count(WEAK.encode()) == 4


@pytest.mark.parametrize("kind", ["join", "bootstrap"])
async def test_host_reads_its_own_diff_but_no_other(world: World, kind: str) -> None:
    host, sessions = await node(world), world.coordinator.sessions
    for name, line in (("w-1", "disk is full"), ("cp-1", f"+ --oidc-client={WEAK}")):
        sessions.status(name, NodeStatus(1, False, host.facts, pending=(Pending("file", "OutOfSync", line),)))
    error = "; ".join((*(sessions.not_converged(name, 1) or "" for name in ("cp-1", "w-1")), f"unmarked {STRONG}"))
    store_values(world, STRONG)
    state = OperationState(f"{kind}-9", kind, "", "failed", (PhaseState("a", "A", "failed"),), error=error)
    world.coordinator.records.put_operation(OperationRecord(state, {}, ("w-1",)))
    seen = (await own_operation(host)).decode()
    assert ["disk is full" in seen, WEAK in seen, STRONG in seen] == [True, False, False]


async def test_quotation_without_a_source_is_hidden_from_a_viewer(world: World) -> None:
    await node(world)
    state = OperationState("configure-9", "configure", "", "failed", (), error=f"«: cp-1 rejects {WEAK}»")
    world.coordinator.records.put_operation(OperationRecord(state, {}))
    assert WEAK.encode() in await overview(world, "admin")
    assert WEAK.encode() not in await overview(world, "viewer")


async def test_hidden_wait_completes_the_words_waiting_for(world: World) -> None:
    host = await node(world)
    phase = PhaseState("a", "A", "running", waiting_for=f"cp-1 to accept {WEAK}")
    state = OperationState("bootstrap-9", "bootstrap", "", "running", (phase,))
    world.coordinator.records.put_operation(OperationRecord(state, {}, ("w-1",)))
    (seen,) = document.decode(await own_operation(host), OperationState, "the operation").phases
    assert seen.waiting_for == "a condition that only an admin can see"


@pytest.mark.parametrize("reason", ["OperationFailed", "Reverting"])
async def test_event_does_not_repeat_the_error_of_an_operation(world: World, reason: str) -> None:
    world.coordinator.events.record("", reason, f"kube-apiserver is still unhealthy: {WEAK}", warning=True)
    async with world.control(add_operator(world, "vera", "viewer")) as stub:
        async for answer in stub.WatchEvents(wire.WatchEventsRequest(), timeout=LONG):
            if reason.encode() in answer.event:
                assert WEAK.encode() not in answer.event
                return
    pytest.fail("the viewer did not get the event")


def test_quotation_that_was_cut_is_hidden() -> None:
    text = one_line(f"it failed {quoted('last log line', WEAK * 9)}", 60)
    assert (
        without_quotations(f"{text} {quoted('its diff', WEAK)}!")
        == "it failed last log line: (hidden)its diff: (hidden)!"
    )


async def test_echo_of_a_guess_does_not_say_whether_it_is_right(running: Running) -> None:
    world, coordinator = running.world, running.world.coordinator
    await running.bootstrap(HOSTS)
    for host in world.hosts:
        await host.stop()
    store_values(world, WEAK, STRONG, "kubelet-is")
    cluster = coordinator.records.require_cluster().cluster
    settings = {"etcd": ComponentSettings(extra_envs={"PASSWORD": "responding"})}
    coordinator.publisher.update_cluster(cluster=msgspec.structs.replace(cluster, components=settings))
    texts = {"cp-1": f"not responding: {WEAK}", "w-1": f"{WEAK} or {STRONG} or {STRONG[:12]}"}
    for name, text in texts.items():
        conditions = (Condition("kubelet", False, text),)
        coordinator.sessions.status(name, NodeStatus(1, True, world.hosts[0].facts, conditions))
    async with world.control(add_operator(world, "otto", "operator")) as stub:
        for guess in (WEAK, STRONG):
            label = document.encode(LabelArguments("w-1", NodeChange({"a": guess})))
            answer = await stub.StartOperation(wire.StartOperationRequest(kind="label", arguments=label, dry_run=True))
            assert guess.encode() in answer.operation
            with pytest.raises(grpc.aio.AioRpcError, match=guess):
                await stub.WatchOperation(wire.WatchOperationRequest(id=guess)).read()
            request = wire.GetOverviewRequest(query=document.encode({"names": [guess, "cp-1", "w-1"]}))
            seen = (await stub.GetOverview(request, metadata=(support.REDACT,))).overview.decode()
            assert f'"notFound":["{guess}"]' in seen
    assert "not responding: (hidden)" in seen
    assert f"{WEAK} or (hidden) or {STRONG[:12]}" in seen


async def test_secrets_are_collected_only_after_a_change(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    reads: list[object] = []
    monkeypatch.setattr(sources, "of_coordinator", lambda directory: reads.append(directory) or ())  # type: ignore[func-returns-value]
    async with world.control(add_operator(world, "vera", "viewer")) as stub:
        for expected in (1, 2):
            store_values(world, f"{STRONG}{expected}")
            calls = (stub.GetOverview(wire.GetOverviewRequest(), metadata=(support.REDACT,)) for _ in range(14))
            await asyncio.gather(*calls)
            assert len(reads) == expected


async def test_viewer_that_has_used_its_share_delays_only_itself(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    monkeypatch.setattr(metering, "TokenBucket", lambda rate, burst: TokenBucket(1000, 0.02, lambda: now))
    listed = world.coordinator.bundles.all
    monkeypatch.setattr(world.coordinator.bundles, "all", lambda: time.sleep(0.03) or listed())  # type: ignore[func-returns-value]
    request = wire.ListBundlesRequest()
    async with (
        world.control(add_operator(world, "vera", "viewer")) as greedy,
        world.control(add_operator(world, "vic", "viewer")) as other,
        world.control() as admin,
    ):
        await greedy.ListBundles(request, timeout=LONG)
        waiting = [asyncio.ensure_future(greedy.ListBundles(request, timeout=LONG))]
        waiting.append(asyncio.ensure_future(greedy.WatchEvents(wire.WatchEventsRequest(), timeout=LONG).read()))
        for stub in (other, admin, admin, admin):
            assert await status_of(stub.ListBundles(request, timeout=LONG)) is grpc.StatusCode.OK
        assert not any(each.done() for each in waiting)
        while not all(each.done() for each in waiting):
            now += 1.0
            await asyncio.wait(waiting, timeout=0.01)
        await asyncio.gather(*waiting)
