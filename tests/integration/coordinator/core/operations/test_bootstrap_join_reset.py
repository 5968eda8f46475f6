"""Bootstrap and join, with real streams and fake etcd and API servers."""

import asyncio

import grpc.aio
import pytest
from kubefort.errors import Unavailable
from kubefort.model import document
from kubefort.model.hosts.status import Check
from kubefort.model.operations.operation import OperationState
from kubefort.model.settings.addons import Addon
from kubefort.model.settings.cluster import HostEntry, VirtualIP
from kubefort.pki import identity
from kubefort.v1 import fleet_pb2
from kubefort_coordinator.core.phases.control_plane import StartFirstControlPlane

from tests.support.coordinator.fakes import FakeKubernetes
from tests.support.coordinator.running import ENTRIES, Running, arguments, events, stored_manifests


async def test_bootstrap_creates_a_cluster_of_all_hosts(running: Running) -> None:
    state = await running.bootstrap()
    assert (state.status, state.error) == ("succeeded", "")
    members = running.fakes.etcd.members_.values()
    assert [member.is_learner for member in members] == [False, False, False]
    assert running.fakes.etcd.log == [], "etcd starts with all members, so none is added"
    assert set(running.fakes.kubernetes.nodes) == {"cp-1", "cp-2", "cp-3", "w-1"}
    subnets = {node["spec"]["podCIDR"] for node in running.fakes.kubernetes.nodes.values()}
    assert len(subnets) == 4
    spec = running.world.coordinator.publisher.spec("cp-2")
    assert spec.stage == "node"
    assert spec.cluster.endpoint == "192.0.2.1:6443"
    assert spec.etcd is not None
    assert spec.etcd.initial_cluster_state == "new"
    assert spec.etcd.initial_cluster == tuple((f"cp-{i}", f"https://192.0.2.{i}:2380") for i in (1, 2, 3))
    assert {peer.name for peer in spec.peers} == {"cp-1", "cp-3"}
    assert running.world.coordinator.publisher.spec("w-1").node.labels == {"a": "b"}


async def test_kubelet_starts_when_its_api_server_responds_and_bootstrap_ends_when_that_is_ready(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = "stopped"

    async def version(api: FakeKubernetes) -> str:
        if "cp-2" in api.hosts and server == "stopped":
            raise Unavailable("connection refused")
        return "v1.36.2"

    async def ready(api: FakeKubernetes) -> tuple[bool, str]:
        return "cp-2" not in api.hosts or server == "ready", "rbac/bootstrap-roles"

    monkeypatch.setattr(FakeKubernetes, "version", version)
    monkeypatch.setattr(FakeKubernetes, "ready", ready)
    world, state = running.world, await running.start("bootstrap", arguments(ENTRIES[:2]))
    for entry in ENTRIES[:2]:
        await running.join(entry.name, entry.role)

    def waits_for(text: str) -> bool:
        return any(text in phase.waiting_for for phase in world.server.runner.state(state.id).phases)

    await world.until(lambda: waits_for("connection refused"))
    assert world.coordinator.publisher.spec("cp-2").stage == "control-plane"
    server = "starting"
    await world.until(lambda: waits_for("rbac/bootstrap-roles"))
    assert world.coordinator.publisher.spec("cp-2").stage == "node"
    server = "ready"
    assert (await running.end(state.id)).status == "succeeded"


async def test_second_bootstrap_is_refused(running: Running) -> None:
    await running.bootstrap((HostEntry("cp-1", "control-plane"),))
    generation = running.world.coordinator.publisher.spec("cp-1").generation
    with pytest.raises(grpc.aio.AioRpcError, match="exists on cp-1"):
        await running.start("bootstrap", arguments(ENTRIES))
    assert running.world.coordinator.publisher.spec("cp-1").generation == generation


async def test_bootstrap_names_the_hosts_it_waits_for(running: Running) -> None:
    state = await running.start("bootstrap", arguments())
    await running.join("cp-1", "control-plane")
    world = running.world
    await world.until(lambda: "cp-2, cp-3, w-1 to join" in world.server.runner.state(state.id).phases[0].waiting_for)
    with pytest.raises(grpc.aio.AioRpcError, match="is running"):
        await running.start("bootstrap", arguments((HostEntry("cp-1", "control-plane"),)))


async def test_failed_checks_are_reported_together_and_can_be_retried(running: Running) -> None:
    hosts = ENTRIES[:2]
    state = await running.start("bootstrap", arguments(hosts))
    bad = (Check("Swap", "error", "swap is on", "swapoff -a"), Check("NumCPU", "warning", "few"))
    first, _ = await running.join("cp-1", "control-plane", preflight=bad)
    second, _ = await running.join("cp-2", "control-plane", preflight=bad)
    ended = await running.end(state.id)
    assert ended.status == "failed"
    assert ended.error.splitlines() == [
        "preflight found 1 error:",
        "  cp-1, cp-2: [Swap] swap is on",
        "    swapoff -a",
        "1 warning:",
        "  cp-1, cp-2: [NumCPU] few",
        "    add CPUs to cp-1",
    ]
    assert {running.world.coordinator.records.require_host(host.name).stage for host in (first, second)} == {"enrolled"}
    first.preflight = second.preflight = ()
    again = await running.start("bootstrap", arguments(hosts))
    assert again.id == state.id
    assert (await running.end(state.id)).status == "succeeded"


async def test_preflight_warnings_are_shown_and_recorded_as_events(running: Running) -> None:
    hosts = ENTRIES[:1]
    state = await running.start("bootstrap", arguments(hosts))
    await running.join("cp-1", "control-plane", preflight=(Check("NumCPU", "warning", "one CPU", "add one"),))
    ended = await running.end(state.id)
    assert ended.status == "succeeded"
    assert [each.warnings for each in ended.phases if each.warnings] == [
        "1 warning:\n  cp-1: [NumCPU] one CPU\n    add one"
    ]
    recorded = [(each.host, each.reason, each.message) for each in await events(running)]
    assert ("cp-1", "PreflightWarning", "[NumCPU] one CPU; add one") in recorded


async def test_hosts_are_compared_before_anything_is_changed(running: Running) -> None:
    """One clock drifts after enrolment, and the two hosts are clones of one virtual machine."""
    state = await running.start("bootstrap", arguments(ENTRIES[:2]))
    await running.join("cp-1", "control-plane", product_uuid="ABC")
    late, _ = await running.join("cp-2", "control-plane", product_uuid="abc", clock=-40.0)
    ended = await running.end(state.id)
    assert "found 1 error:\n  cp-2: [ClockSkew] the clock of cp-2 is" in ended.error
    assert "s behind the coordinator's\n    synchronize" in ended.error
    assert "cp-2: [ProductUUID] product_uuid abc is also used by cp-1" in ended.error
    late.clock = 0.0
    again = await running.start("bootstrap", arguments(ENTRIES[:2]))
    assert (await running.end(again.id)).status == "succeeded"


async def test_host_resumes_a_failed_join_with_ignored_checks(running: Running) -> None:
    await running.bootstrap((HostEntry("cp-1", "control-plane"),))
    host, id = await running.join("w-1", "worker", preflight=(Check("Swap", "error", "swap is on"),))
    assert (await running.end(id)).status == "failed"
    assert running.world.coordinator.records.require_host("w-1").stage == "enrolled"  # it downloads from the next stage
    async with host.stub() as stub:
        request = fleet_pb2.WatchOwnOperationRequest(resume=True, ignored_checks=["swap"])
        states = [each async for each in stub.WatchOwnOperation(request)]
    last = document.decode(states[-1].operation, OperationState, "own")
    assert (last.id, last.status) == (id, "succeeded")
    assert running.world.coordinator.publisher.spec("w-1").ignored_checks == ("swap",)


async def test_virtual_ip_sets_the_endpoint_and_creates_a_key(running: Running) -> None:
    hosts = (HostEntry("cp-1", "control-plane"),)
    state = await running.start("bootstrap", arguments(hosts, vip=VirtualIP("192.0.2.100")))
    host, _ = await running.join("cp-1", "control-plane")
    assert (await running.end(state.id)).status == "succeeded"
    spec = running.world.coordinator.publisher.spec("cp-1")
    assert spec.cluster.endpoint == "192.0.2.100:6443"
    async with host.stub() as stub:
        answer = await stub.FetchSecret(fleet_pb2.FetchSecretRequest(name=spec.vip_keys[0].secret))
    assert len(answer.content) == 32


async def test_agent_of_the_previous_minor_version_joins(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kubefort_coordinator.core.api.fleet.PROTOCOL", 2)
    await running.bootstrap((HostEntry("cp-1", "control-plane"),))
    _, id = await running.join("w-1", "worker", version="0.0.9")
    assert (await running.end(id)).status == "succeeded"


@pytest.mark.parametrize(("protocol", "hint"), [(2, "upgrade the coordinator"), (0, "upgrade the agent on w-1")])
async def test_protocol_mismatch_is_refused_and_recorded_once(running: Running, protocol: int, hint: str) -> None:
    await running.bootstrap((HostEntry("cp-1", "control-plane"),))
    host, id = await running.join("w-1", "worker", version="9.9.9", protocol=protocol)
    for _ in range(2):
        async with host.stub() as stub:
            with pytest.raises(grpc.aio.AioRpcError, match=f"9.9.9 on w-1 .* protocol {protocol}") as caught:
                await host._stream(stub)
        assert identity.as_error(caught.value).hint == hint
    recorded = [each.message for each in await events(running) if each.reason == "ProtocolMismatch"]
    assert len(recorded) == 1
    host.protocol = 1
    assert (await running.end(id)).status == "succeeded"


async def test_the_manifests_of_a_pod_network_are_applied_in_order(running: Running) -> None:
    hosts = (HostEntry("cp-1", "control-plane"),)
    wanted = arguments(hosts, pod_network="manifest", addons=(Addon("pod-network", ("a.yaml", "b.yaml")),))
    with pytest.raises(grpc.aio.AioRpcError, match=r"a\.yaml"):
        await running.start("bootstrap", wanted)
    texts = [f"apiVersion: v1\nkind: Namespace\nmetadata: {{name: {name}}}\n" for name in ("net-a", "net-b")]
    network = Addon("pod-network", stored_manifests(running, *texts), wait=False)
    state = await running.start("bootstrap", arguments(hosts, pod_network="manifest", addons=(network,)))
    await running.join("cp-1", "control-plane")
    assert (await running.end(state.id)).status == "succeeded"
    names = [each["metadata"]["name"] for each in running.fakes.kubernetes.objects]
    assert [name for name in names if name.startswith("net-")] == ["net-a", "net-b"]


async def test_concurrent_inits_merge_if_equal_and_conflict_otherwise(running: Running) -> None:
    one, other = (
        arguments((HostEntry("cp-1", "control-plane"),)),
        arguments((HostEntry("cp-1", "control-plane"),), name="b"),
    )
    same = await asyncio.gather(running.start("bootstrap", one), running.start("bootstrap", one))
    assert {state.id for state in same} == {"bootstrap-1"}
    with pytest.raises(grpc.aio.AioRpcError, match="is running") as caught:
        await running.start("bootstrap", other)
    assert "`kfctl operation abort bootstrap-1`" in identity.as_error(caught.value).hint
    await running.join("cp-1", "control-plane")
    assert (await running.end("bootstrap-1")).status == "succeeded"


async def test_join_names_the_operation_it_waits_for(running: Running) -> None:
    state = await running.start("bootstrap", arguments((HostEntry("cp-1", "control-plane"),)))
    _, id = await running.join("w-1", "worker")
    (waits, *_) = running.world.server.runner.state(id).phases
    assert "bootstrap-1" in waits.waiting_for
    await running.join("cp-1", "control-plane")
    assert (await running.end(state.id)).status == "succeeded"
    assert (await running.end(id)).status == "succeeded"


async def test_hosts_join_a_running_cluster_one_after_another(running: Running) -> None:
    await running.bootstrap((HostEntry("cp-1", "control-plane"),))
    joins = [await running.join("cp-2", "control-plane"), await running.join("w-1", "worker")]
    for _, id in joins:
        assert (await running.end(id)).status == "succeeded"
    host = joins[1][0]
    async with host.stub() as stub:
        states = [each async for each in stub.WatchOwnOperation(fleet_pb2.WatchOwnOperationRequest())]
    assert document.decode(states[-1].operation, OperationState, "own").title == "Join w-1"


async def test_unhealthy_etcd_member_blocks_a_join(running: Running) -> None:
    await running.bootstrap((HostEntry("cp-1", "control-plane"),))
    running.fakes.etcd.sick.add("https://192.0.2.1:2379")
    _, id = await running.join("cp-2", "control-plane")
    runner = running.world.server.runner
    await running.world.until(lambda: any("etcd has no quorum" in each.waiting_for for each in runner.state(id).phases))
    assert running.fakes.etcd.log == []
    running.fakes.etcd.sick.clear()
    assert (await running.end(id)).status == "succeeded"


async def test_dry_run_lists_the_phases_and_starts_nothing(running: Running) -> None:
    state = await running.start("bootstrap", arguments(), dry_run=True)
    assert (StartFirstControlPlane.name, "cp-1") in [(phase.name, phase.host) for phase in state.phases]
    assert running.world.coordinator.records.operations() == []
    assert running.world.coordinator.records.cluster() is None


async def test_artifact_download_resumes_from_an_offset(running: Running) -> None:
    await running.start("bootstrap", arguments())
    host, _ = await running.join("cp-1", "control-plane")
    artifact = running.world.coordinator.publisher.artifacts()[0]
    async with host.stub() as stub:
        request = fleet_pb2.FetchArtifactRequest(sha256=artifact.sha256, offset=artifact.size - 3)
        assert b"".join([answer.chunk async for answer in stub.FetchArtifact(request)]) == b"6.2"
        with pytest.raises(grpc.aio.AioRpcError, match="no bundle has"):
            [each async for each in stub.FetchArtifact(fleet_pb2.FetchArtifactRequest(sha256="../../etc/passwd"))]
