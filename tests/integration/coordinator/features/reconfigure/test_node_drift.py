"""`kfctl apply` puts back the labels and taints that a Node has lost, and asks before that deletes pods."""

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import grpc.aio
import pytest
from kubefort.errors import Unavailable
from kubefort.kubeadm.documents import merged
from kubefort.kubeadm.node_pools import POOL_LABEL
from kubefort.model import document
from kubefort.model.operations.operation import ApplyArguments, Difference, GateSettings, Plan
from kubefort.model.settings.cluster import HostEntry, Taint
from kubefort.model.versions import ROLE_KEY
from kubefort.v1 import control_pb2 as wire
from kubefort_coordinator.core.state.records.documents import PoolLeftovers
from kubefort_coordinator.features.apply import node_drift, view
from kubefort_coordinator.features.apply.differences import Changes
from kubefort_coordinator.features.reconfigure import evictions

from tests.support.coordinator.fakes import FakeKubernetes
from tests.support.coordinator.running import Running
from tests.support.coordinator.upgrade import pod

IMPATIENT = GateSettings(settle_s=0.0, timeout_s=0.0)
BATCH = {"key": "batch", "effect": "NoExecute"}
OWN = {"key": "own", "effect": "NoSchedule", "value": "1"}
THEIRS = {"key": "theirs", "effect": "NoSchedule"}
STARTUP = {"key": "startup", "effect": "NoExecute", "registrationOnly": True}
POOL: dict[str, Any] = {"name": "batch", "labels": {"tier": "low"}, "taints": [BATCH, STARTUP]}
LABELS = {"tier": "low", "disk": "ssd", POOL_LABEL: "batch"}


async def start(running: Running, settings: dict[str, Any], *, dry_run: bool, **options: Any) -> Plan:
    content = json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}).encode()
    arguments = document.encode(ApplyArguments("f", content, gate=IMPATIENT, **options))
    async with running.world.control() as stub:
        answer = await stub.StartPlan(wire.StartPlanRequest(kind="apply", arguments=arguments, dry_run=dry_run))
    return document.decode(answer.plan, Plan, "the plan")


async def plan(running: Running, **settings: Any) -> Plan:
    return await start(running, settings, dry_run=True)


async def apply(running: Running, confirmed: tuple[str, ...] = (), **settings: Any) -> None:
    (operation,) = (await start(running, settings, dry_run=False, confirmed=confirmed)).operations
    ended = await running.end(operation.id)
    assert (ended.status, ended.error) == ("succeeded", "")


def worker(name: str = "w-1", **settings: Any) -> list[dict[str, Any]]:
    return [{"name": name, "role": "worker", **settings}]


def node(running: Running, name: str = "w-1") -> dict[str, Any]:
    return running.fakes.kubernetes.nodes[name]


def wipe(running: Running) -> None:
    node(running)["metadata"]["labels"] = {}
    node(running)["spec"]["taints"] = []


@pytest.fixture
async def cluster(running: Running, monkeypatch: pytest.MonkeyPatch) -> Running:
    """A cluster whose worker w-1 is in POOL, and has a label and a taint of its own."""

    async def patch_node(api: FakeKubernetes, name: str, patch: dict[str, Any]) -> Any:
        if not api.is_dry:
            api.nodes[name] = merged(api.nodes[name], patch)
        return api.nodes[name]

    monkeypatch.setattr(FakeKubernetes, "patch_node", patch_node)
    await running.bootstrap((HostEntry("cp-1", "control-plane"), HostEntry("w-1", "worker")))
    await apply(running, nodePools=[POOL], hosts=worker(pool="batch", labels={"disk": "ssd"}, taints=[OWN]))
    assert (await plan(running)).operations == ()
    return running


async def test_any_file_restores_the_node_and_leaves_the_record_and_what_others_set(cluster: Running) -> None:
    coordinator = cluster.world.coordinator
    before = coordinator.records.require_host("w-1")
    node(cluster)["metadata"]["labels"] = {"disk": "hdd", "theirs": "1"}
    node(cluster)["spec"]["taints"] = [THEIRS, OWN | {"value": "2"}]

    assert len((await plan(cluster)).differences) == 5
    changes = Changes()
    assert node_drift.add_repairs(changes, coordinator) == []
    assert Difference("nodes.w-1.labels.disk", "hdd", "ssd") in changes.values
    assert Difference("nodes.w-1.taints", None, "batch:NoExecute") in changes.values

    await apply(cluster)
    assert node(cluster)["metadata"]["labels"] == LABELS | {"theirs": "1"}
    assert node(cluster)["spec"]["taints"] == [THEIRS, OWN, BATCH]
    after = coordinator.records.require_host("w-1")
    assert (after.labels, after.taints) == (before.labels, before.taints)
    assert (await plan(cluster)).operations == ()


async def test_a_concurrent_write_stays(cluster: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    wipe(cluster)
    node(cluster)["metadata"]["resourceVersion"] = "1"
    patch_node = FakeKubernetes.patch_node

    async def patch_after_another_writer(api: FakeKubernetes, name: str, patch: dict[str, Any]) -> Any:
        live = api.nodes[name]
        if not api.is_dry and live["metadata"]["resourceVersion"] == "1":
            live["metadata"]["resourceVersion"] = "2"
            live["spec"]["taints"] = [THEIRS]
        version = live["metadata"]["resourceVersion"]
        if patch["metadata"].get("resourceVersion", version) != version:
            raise Unavailable("conflict")
        return await patch_node(api, name, patch)

    monkeypatch.setattr(FakeKubernetes, "patch_node", patch_after_another_writer)
    await apply(cluster)
    assert node(cluster)["spec"]["taints"] == [THEIRS, BATCH, OWN]


async def test_what_the_file_removes_or_changes_is_not_restored(cluster: Running) -> None:
    wipe(cluster)
    cluster.fakes.kubernetes.pods.append(pod("web", "w-1"))
    settings = {"nodePools": [POOL | {"taints": []}], "hosts": worker(labels={"disk": "nvme"}, taints=[])}
    repairs = [line for line in (await plan(cluster, **settings)).differences if line.startswith("nodes.")]
    assert [line.partition(":")[0] for line in repairs] == ["nodes.w-1.labels.tier", f"nodes.w-1.labels.{POOL_LABEL}"]
    await apply(cluster, (await plan(cluster, **settings)).removals, **settings)
    assert (node(cluster)["metadata"]["labels"], node(cluster)["spec"]["taints"]) == (LABELS | {"disk": "nvme"}, [])


async def test_an_unfinished_change_of_the_pool_is_no_drift_but_its_taint_is_a_loss(cluster: Running) -> None:
    wipe(cluster)
    cluster.fakes.kubernetes.pods.append(pod("web", "w-1"))
    cluster.world.coordinator.publisher.update_host("w-1", pool_leftovers=PoolLeftovers())
    planned = await plan(cluster)
    assert not [line for line in planned.differences if line.startswith("nodes.w-1.")]
    assert [loss.kind for loss in planned.operations[0].losses] == ["service"]


async def test_the_taint_of_the_control_plane_stays_removed(cluster: Running) -> None:
    await apply(cluster, hosts=[{"name": "cp-1", "role": "control-plane", "labels": {"a": "b"}}])
    node(cluster, "cp-1")["metadata"]["labels"] = {ROLE_KEY: ""}
    node(cluster, "cp-1")["spec"]["taints"] = []
    await apply(cluster)
    assert node(cluster, "cp-1")["metadata"]["labels"] == {ROLE_KEY: "", "a": "b"}
    assert node(cluster, "cp-1")["spec"]["taints"] == []


@pytest.mark.parametrize("fault", ["error", "silence", "no Node"])
async def test_nodes_that_cannot_be_read_block_nothing(
    cluster: Running, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    async def pages(api: FakeKubernetes, kind: str, **options: object) -> AsyncIterator[list[Any]]:
        if fault == "error":
            raise Unavailable("connection refused")
        if fault == "silence":
            await asyncio.Event().wait()
        yield []

    wipe(cluster)
    monkeypatch.setattr(FakeKubernetes, "pages", pages)
    if fault == "silence":
        monkeypatch.setattr(node_drift, "TIMEOUT_S", 0.01)
    planned = await plan(cluster)
    assert (planned.operations, len(planned.unchecked)) == ((), 1)
    await apply(cluster, etcdSnapshots={"retention": 50})


@pytest.mark.parametrize("cause", ["drift", "own taint", "taint of the pool"])
@pytest.mark.parametrize("few_hosts", [20, 0])
async def test_a_no_execute_taint_needs_consent_that_outlasts_its_pods(
    cluster: Running, monkeypatch: pytest.MonkeyPatch, cause: str, few_hosts: int
) -> None:
    monkeypatch.setattr(evictions, "FEW_HOSTS", few_hosts)
    new = {"key": "new", "effect": "NoExecute"}
    settings: dict[str, Any] = {}
    if cause == "drift":
        wipe(cluster)
    elif cause == "own taint":
        settings["hosts"] = worker(taints=[new])
    else:
        settings["nodePools"] = [POOL | {"taints": [new]}]
    pods = cluster.fakes.kubernetes.pods
    pods += [pod("tolerant", "w-1", tolerations=[{"operator": "Exists"}]), pod("elsewhere", "cp-1")]
    assert (await plan(cluster, **settings)).operations[0].losses == ()

    pods.append(pod("a-while", "w-1", tolerations=[{"operator": "Exists", "tolerationSeconds": 5}]))
    pods += [pod(f"web-{number}\x1b", "w-1") for number in range(30)]
    planned = await plan(cluster, **settings)
    (loss,) = planned.operations[0].losses
    (line,) = [line for line in planned.differences if "default/" in line]
    assert ("default/a-while" in line, line.count("default/"), line.isprintable()) == (True, 10, True)
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await start(cluster, settings, dry_run=False, confirmed=planned.removals)
    assert refused.value.code() == grpc.StatusCode.PERMISSION_DENIED

    pods[:] = [pod("later", "w-1")]
    assert (await start(cluster, settings, dry_run=False, confirmed=(*planned.removals, loss.message))).operations


async def test_pods_that_cannot_be_read_are_a_loss(cluster: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    list_objects = FakeKubernetes.list

    async def list_all_but_pods(api: FakeKubernetes, kind: str, **options: str) -> list[dict[str, Any]]:
        if kind == "Pod":
            raise Unavailable("too many requests")
        return await list_objects(api, kind, **options)

    wipe(cluster)
    monkeypatch.setattr(FakeKubernetes, "list", list_all_but_pods)
    assert [loss.kind for loss in (await plan(cluster)).operations[0].losses] == ["service"]


async def test_only_a_kubelet_sets_a_taint_for_registration(cluster: Running) -> None:
    coordinator = cluster.world.coordinator
    async with cluster.world.control() as stub:
        token = (await stub.CreateToken(wire.CreateTokenRequest(role="worker", pool="batch"))).token
    host = cluster.world.host("w-2")
    answer = await host.enrol(token)
    host.start()
    assert (await cluster.end(answer.operation_id)).status == "succeeded"
    cluster.fakes.kubernetes.pods.append(pod("web", "cp-1"))
    await apply(cluster, hosts=[{"name": "cp-1", "role": "control-plane", "taints": [STARTUP]}])

    for name in ("cp-1", "w-1", "w-2"):
        spec = coordinator.publisher.spec(name)
        assert Taint("startup", "NoExecute") in spec.node.taints
        assert b"registrationOnly" not in document.encode(spec)
        assert "startup" not in json.dumps(node(cluster, name))
    assert (await plan(cluster)).operations == ()

    exported = view.as_file(coordinator.records.require_cluster().cluster, coordinator.hosts.members())
    assert document.encode(exported).count(b'"registrationOnly":true') == 2
