"""Bootstrap and join."""

import asyncio

import grpc.aio
import pytest
from kfctl.api import credentials
from kubefort.config import addon_files, manifests
from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model import document
from kubefort.model.hosts.status import Check
from kubefort.model.operations.operation import OperationState
from kubefort.model.settings.addons import Addon
from kubefort.model.settings.cluster import HostEntry
from kubefort.pki import identity
from kubefort.v1 import control_pb2, fleet_pb2
from kubefort.v1.control_pb2_grpc import ControlServiceStub
from kubefort.v1.fleet_pb2_grpc import FleetServiceStub
from kubefort_coordinator.lifecycle.join.control_plane import StartFirstControlPlane
from msgspec.structs import replace

from tests.explore.rollouts import (
    bootstrap,
    wait_for,
)
from tests.explore.simulation import VIP
from tests.explore.templates import OLD, bootstrap_arguments, entries


def start(cluster, control_planes=1, workers=0, **settings):
    return cluster.start("bootstrap", bootstrap_arguments(entries(control_planes, workers), **settings))


def own_operation(cluster, host, **fields):
    """Follow the join of a host, as `kfctl join` does."""
    return document.decode(cluster.call("WatchOwnOperation", host, **fields)[-1].operation, OperationState, "own")


def test_bootstrap_creates_a_cluster_of_all_hosts(simulate):
    cluster = simulate(0, 0)
    state = bootstrap(cluster, (*entries(3, 0), HostEntry("w1", "worker", labels={"a": "b"})), vip=None)
    assert (state.status, state.error) == ("succeeded", "")
    assert [member.learner for member in cluster.etcd.members] == [False, False, False]
    assert cluster.etcd.log == [], "etcd starts with all members, so none is added"
    nodes = cluster.api.all("nodes")
    assert {node["metadata"]["name"] for node in nodes} == {"cp1", "cp2", "cp3", "w1"}
    assert len({node["spec"]["podCIDR"] for node in nodes}) == 4
    spec = cluster.host("cp2").spec
    assert (spec.stage, spec.cluster.endpoint, spec.etcd.initial_cluster_state) == ("node", "192.0.2.1:6443", "new")
    assert spec.etcd.initial_cluster == tuple((f"cp{i}", f"https://192.0.2.{i}:2380") for i in (1, 2, 3))
    assert {peer.name for peer in spec.peers} == {"cp1", "cp3"}
    assert cluster.host("w1").spec.node.labels == {"a": "b"}


def test_kubelet_starts_when_its_api_server_responds_and_bootstrap_ends_when_that_is_ready(simulate):
    def respond(request):
        if request.host == "cp2" and server == "stopped":
            raise Unavailable("connection refused")
        if request.host == "cp2" and server == "starting" and request.target.path.startswith("/readyz"):
            return 500, b"[-]poststarthook/rbac/bootstrap-roles failed: reason withheld"
        return None

    cluster, server = simulate(0, 0), "stopped"
    cluster.intercept(respond)
    start(cluster, 2)
    _, second = (cluster.join(name, "control-plane") for name in ("cp1", "cp2"))
    wait_for(cluster, "connection refused")
    assert second.spec.stage == "control-plane"
    server = "starting"
    wait_for(cluster, "rbac/bootstrap-roles")
    assert second.spec.stage == "node"
    server = "ready"
    assert cluster.finish().status == "succeeded"


def test_second_bootstrap_is_refused(simulate):
    cluster = simulate(1, 0)
    generation = cluster.coordinator.publisher.spec("cp1").generation
    with pytest.raises(Refused, match="exists on cp1"):
        start(cluster, 3, 1)
    assert cluster.coordinator.publisher.spec("cp1").generation == generation


def test_bootstrap_names_the_hosts_it_waits_for(simulate):
    cluster = simulate(0, 0)
    start(cluster, 3, 1)
    cluster.join("cp1", "control-plane")
    assert "cp2, cp3, w1 to join" in cluster.operation().phases[0].waiting_for
    with pytest.raises(Refused, match="is running"):
        start(cluster)


def test_failed_checks_are_reported_together_and_can_be_retried(simulate):
    cluster = simulate(0, 0)
    state = start(cluster, 2)
    bad = (Check("Swap", "error", "swap is on", "swapoff -a"), Check("NumCPU", "warning", "few"))
    first, second = (cluster.join(name, "control-plane", preflight=bad) for name in ("cp1", "cp2"))
    ended = cluster.finish()
    assert ended.status == "failed"
    assert ended.error.splitlines() == [
        "preflight found 1 error:",
        "  cp1, cp2: [Swap] swap is on",
        "    swapoff -a",
        "1 warning:",
        "  cp1, cp2: [NumCPU] few",
        "    add CPUs to cp1",
    ]
    assert {host.stage for host in cluster.coordinator.records.hosts()} == {"enrolled"}
    first.preflight = second.preflight = ()
    assert start(cluster, 2).id == state.id
    assert cluster.finish().status == "succeeded"


def test_preflight_warnings_are_shown_and_recorded_as_events(simulate):
    cluster = simulate(0, 0)
    start(cluster)
    cluster.join("cp1", "control-plane", preflight=(Check("NumCPU", "warning", "one CPU", "add one"),))
    ended = cluster.finish()
    assert ended.status == "succeeded"
    assert [each.warnings for each in ended.phases if each.warnings] == [
        "1 warning:\n  cp1: [NumCPU] one CPU\n    add one"
    ]
    recorded = [(each.host, each.reason, each.message) for each in cluster.events()]
    assert ("cp1", "PreflightWarning", "[NumCPU] one CPU; add one") in recorded


def test_hosts_are_compared_before_anything_is_changed(simulate):
    """One clock drifts after enrolment, and the two hosts are clones of one virtual machine."""

    def fall_behind(_, status):
        return replace(status, facts=replace(status.facts, time=cluster.now - 40))

    cluster = simulate(0, 0)
    start(cluster, 2)
    cluster.join("cp1", "control-plane", other_facts={"product_uuid": "ABC"})
    late = cluster.join("cp2", "control-plane", other_facts={"product_uuid": "abc"}, edit_status=fall_behind)
    error = cluster.finish().error
    assert "found 1 error:\n  cp2: [ClockSkew] the clock of cp2 is" in error
    assert "s behind the coordinator's\n    synchronize" in error
    assert "cp2: [ProductUUID] product_uuid abc is also used by cp1" in error
    late.edit_status = None
    start(cluster, 2)
    assert cluster.finish().status == "succeeded"


def test_host_resumes_a_failed_join_with_ignored_checks(simulate):
    cluster = simulate(1, 0)
    host = cluster.join("w1", preflight=(Check("Swap", "error", "swap is on"),))
    failed = cluster.finish()
    assert failed.status == "failed"
    assert cluster.coordinator.records.require_host("w1").stage == "enrolled"  # it downloads from the next stage
    last = own_operation(cluster, host, resume=True, ignored_checks=["swap"])
    assert (last.id, last.status, host.spec.ignored_checks) == (failed.id, "succeeded", ("swap",))


def test_virtual_ip_sets_the_endpoint_and_creates_a_key(cluster):
    host = cluster.host("cp1")
    assert host.spec.cluster.endpoint == f"{VIP}:6443"
    assert len(cluster.call("FetchSecret", host, name=host.spec.vip_keys[0].secret).content) == 32


def test_agent_of_the_previous_minor_version_joins(cluster, monkeypatch):
    monkeypatch.setattr("kubefort_coordinator.core.api.fleet.PROTOCOL", 2)
    cluster.join("w3", version="0.0.9")
    assert cluster.finish("join").status == "succeeded"


@pytest.mark.parametrize(("protocol", "hint"), [(2, "upgrade the coordinator"), (0, "upgrade the agent on w1")])
def test_protocol_mismatch_is_refused_and_recorded_once(simulate, protocol, hint):
    async def hello():
        yield fleet_pb2.ConnectRequest(hello=fleet_pb2.Hello(version="9.9.9", protocol=protocol, time=cluster.now))

    async def connect():
        channel = cluster.simulation.channel(host.certificate, [host.coordinator])
        await anext(FleetServiceStub(channel).Connect(hello()))

    cluster = simulate(1, 0)
    host = cluster.join("w1", version="9.9.9", protocol=protocol)
    for _ in range(2):
        with pytest.raises(grpc.aio.AioRpcError, match=f"9.9.9 on w1 .* protocol {protocol}") as caught:
            cluster.do(connect)
        assert identity.as_error(caught.value).hint == hint
    assert [each.reason for each in cluster.events()].count("ProtocolMismatch") == 1
    host.protocol = 1
    assert cluster.finish().status == "succeeded"


def test_the_manifests_of_a_pod_network_are_applied_in_order(simulate):
    cluster = simulate(0, 0)
    with pytest.raises(KubefortError, match=r"a\.yaml"):
        start(cluster, pod_network="manifest", addons=(Addon("pod-network", ("a.yaml", "b.yaml")),))
    texts = [f"apiVersion: v1\nkind: Namespace\nmetadata: {{name: {name}}}\n" for name in ("net-a", "net-b")]
    stored = [cluster.coordinator.pki.store_file(addon_files.pack(manifests.objects(text, "test"))) for text in texts]
    network = Addon("pod-network", tuple(stored), wait=False)
    assert bootstrap(cluster, entries(1, 0), pod_network="manifest", addons=(network,)).status == "succeeded"
    assert [write.name for write in cluster.writes if write.name.startswith("net-")] == ["net-a", "net-b"]


def test_concurrent_inits_merge_if_equal_and_conflict_otherwise(simulate):
    async def start_twice():
        request = control_pb2.StartOperationRequest(
            kind="bootstrap", arguments=document.encode(bootstrap_arguments(entries(1, 0)))
        )
        admin = credentials.read(cluster.admin_config)
        stub = ControlServiceStub(identity.channel(admin.address, admin.identity))
        return await asyncio.gather(stub.StartOperation(request), stub.StartOperation(request))

    cluster = simulate(0, 0)
    ids = [document.decode(answer.operation, OperationState, "operation").id for answer in cluster.do(start_twice)]
    assert ids == ["bootstrap-1"] * 2
    with pytest.raises(Refused, match="is running") as caught:
        start(cluster, name="b")
    assert "`kfctl operation abort bootstrap-1`" in caught.value.hint
    cluster.join("cp1", "control-plane")
    assert cluster.finish("bootstrap-1").status == "succeeded"


def test_join_names_the_operation_it_waits_for(simulate):
    cluster = simulate(0, 0)
    start(cluster)
    cluster.join("w1")
    assert "bootstrap-1" in cluster.operation("join").phases[0].waiting_for
    cluster.join("cp1", "control-plane")
    assert [cluster.finish(kind).status for kind in ("bootstrap", "join")] == ["succeeded"] * 2


def test_hosts_join_a_running_cluster_one_after_another(simulate):
    cluster = simulate(1, 0)
    joins = [own_operation(cluster, host) for host in (cluster.join("cp2", "control-plane"), cluster.join("w1"))]
    assert [(join.title, join.status) for join in joins] == [("Join cp2", "succeeded"), ("Join w1", "succeeded")]


def test_unhealthy_etcd_member_blocks_a_join(simulate):
    cluster = simulate(1, 0)
    cluster.host("cp1").member.errors = ("corrupt",)
    cluster.join("cp2", "control-plane")
    wait_for(cluster, "etcd has no quorum")
    assert cluster.etcd.log == []
    cluster.host("cp1").member.errors = ()
    assert cluster.finish().status == "succeeded"
    assert cluster.etcd.log == ["add https://192.0.2.2:2380", "promote cp2"]


def test_dry_run_lists_the_phases_and_starts_nothing(simulate):
    cluster = simulate(0, 0)
    state = cluster.start("bootstrap", bootstrap_arguments(entries(3, 1)), dry_run=True)
    assert (StartFirstControlPlane.name, "cp1") in [(phase.name, phase.host) for phase in state.phases]
    assert (cluster.operations, cluster.coordinator.records.cluster()) == ([], None)


def test_artifact_download_resumes_from_an_offset(cluster):
    host, artifact = cluster.host("cp1"), cluster.coordinator.publisher.artifacts()[0]
    answers = cluster.call("FetchArtifact", host, sha256=artifact.sha256, offset=artifact.size - 3)
    assert b"".join(answer.chunk for answer in answers) == OLD[-3:].encode()
    with pytest.raises(KubefortError, match="no bundle has"):
        cluster.call("FetchArtifact", host, sha256="../../etc/passwd")
