"""Node pools with real streams and a fake API server: who may join one, and how `kfctl apply` changes it."""

import json
from typing import Any

import grpc
import pytest
from kfctl.output import status
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.documents import merged
from kubefort.kubeadm.node_pools import POOL_LABEL
from kubefort.model import document
from kubefort.model.operations.operation import (
    ApplyArguments,
    ConfigureArguments,
    GateSettings,
    LabelArguments,
    NodeArguments,
    NodeChange,
    OperationState,
    ResetArguments,
)
from kubefort.model.reports.overview import Overview
from kubefort.model.settings.cluster import HostEntry, HostFile, NodePool
from kubefort.model.settings.host_files import secret_name, sources
from kubefort.pki.identity import Identity
from kubefort.v1 import control_pb2 as wire
from kubefort.v1 import fleet_pb2
from kubefort_coordinator.core.checks import startup
from kubefort_coordinator.core.engine.planner import Steps
from kubefort_coordinator.core.operations import bootstrap
from kubefort_coordinator.core.operations.reset import DeleteHost
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.apply import planner, view
from kubefort_coordinator.features.nodes import labels
from kubefort_coordinator.features.reconfigure import node_pools
from kubefort_coordinator.features.reconfigure.settings import OPERATION_TYPE

from tests.support.coordinator.faults import crashing, reporting
from tests.support.coordinator.operators import add_operator, status_of
from tests.support.coordinator.running import Running, arguments

OK = grpc.StatusCode.OK
DENIED = grpc.StatusCode.PERMISSION_DENIED
IMPATIENT = GateSettings(settle_s=0.0, timeout_s=0.0)
FIRST = HostEntry("cp-1", "control-plane")
HOSTS = ("cp-1", "gpu-1", "gpu-2", "disk-1", "plain-1")

LICENSE = {"path": "/etc/gpu/license", "source": "license"}
GPU_TAINT = {"key": "gpu", "effect": "NoSchedule"}
GPU = {"name": "gpu", "labels": {"card": "a"}, "taints": [GPU_TAINT], "kubelet": {"maxPods": 30}, "files": [LICENSE]}
DISK = {"name": "disk", "labels": {"disk": "ssd"}, "files": [{"path": "/etc/disk/key", "content": "INLINE-DISK"}]}


def plan(running: Running, settings: dict[str, Any], license: bytes = b"LICENSE-1", **options: Any) -> Steps:
    coordinator = running.world.coordinator
    content = json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}).encode()
    stored = {"license": coordinator.pki.store_file(license)}
    return planner.plan(ApplyArguments("f", content, stored, gate=IMPATIENT, **options), coordinator)


def exported(running: Running) -> dict[str, Any]:
    return dict(json.loads(json.dumps(view.of_cluster(running.world.coordinator))))


async def run(running: Running, kind: str, request: Any) -> OperationState:
    return await running.end((await running.start(kind, request)).id)


async def apply(running: Running, settings: dict[str, Any], license: bytes = b"LICENSE-1", **options: Any) -> None:
    ((kind, request),) = plan(running, settings, license, **options).operations
    ended = await run(running, kind, request)
    assert (ended.status, ended.error) == ("succeeded", "")


async def token(running: Running, pool: str = "", creator: Identity | None = None, host: str = "") -> str:
    async with running.world.control(creator) as stub:
        answer = await stub.CreateToken(wire.CreateTokenRequest(role="worker", pool=pool, host=host))
    return str(answer.token)


async def join(running: Running, name: str, pool: str = "") -> None:
    host = running.world.host(name)
    answer = await host.enrol(await token(running, pool))
    host.start()
    assert (await running.end(answer.operation_id)).status == "succeeded"


async def resume(running: Running, operation_id: str) -> None:
    async with running.world.control() as stub:
        await stub.ResumeOperation(wire.ResumeOperationRequest(id=operation_id))
    ended = await running.end(operation_id)
    assert (ended.status, ended.error) == ("succeeded", "")


async def stop_at(running: Running, name: str, settings: dict[str, Any]) -> str:
    """Apply settings that fail on one host, and return the ID of the paused operation. A retry would succeed."""
    failing = running.world.host_named(name)
    healthy = failing.fault
    before = running.world.coordinator.publisher.spec(name).cluster.kubelet
    failing.fault = crashing("kubelet", lambda spec: spec.cluster.kubelet != before)
    async with reporting(running.world):
        paused = await run(running, *plan(running, settings).operations[0])
    assert paused.status == "paused"
    failing.fault = healthy
    return paused.id


def record(running: Running, name: str) -> HostRecord:
    return running.world.coordinator.records.require_host(name)


def on_node(running: Running, name: str) -> tuple[dict[str, str], list[str]]:
    """Return the labels of a Node, and the keys of its taints."""
    node = running.fakes.kubernetes.nodes[name]
    return node["metadata"].get("labels", {}), [taint["key"] for taint in node["spec"].get("taints", ())]


def max_pods(running: Running, name: str) -> object:
    return running.world.coordinator.publisher.spec(name).cluster.kubelet.get("maxPods")


def generations(running: Running) -> dict[str, int]:
    return {name: running.world.coordinator.publisher.generation(name) for name in HOSTS}


def worker(name: str, **settings: Any) -> dict[str, Any]:
    return {"name": name, "role": "worker", **settings}


@pytest.fixture
async def empty(running: Running, monkeypatch: pytest.MonkeyPatch) -> Running:
    """A cluster of one host, whose API server merges the labels in a patch."""

    async def patch_node(api: Any, name: str, patch: dict[str, Any]) -> Any:
        if not api.is_dry:
            api.nodes[name] = merged(api.nodes[name], patch)
        return api.nodes[name]

    monkeypatch.setattr(type(running.fakes.kubernetes), "patch_node", patch_node)
    monkeypatch.setattr(startup, "CRASH_LOOP_S", 0.0)
    await running.bootstrap((FIRST,))
    return running


@pytest.fixture
async def pools(empty: Running) -> Running:
    """A cluster with HOSTS, each in the pool that its name starts with."""
    await apply(empty, {"nodePools": [GPU, DISK]})
    for name, pool in (("gpu-1", "gpu"), ("gpu-2", "gpu"), ("disk-1", "disk"), ("plain-1", "")):
        await join(empty, name, pool)
    return empty


async def test_host_has_its_pool_in_every_spec_and_the_overview_shows_it(pools: Running) -> None:
    for spec in pools.world.host_named("gpu-1").specs:
        assert (spec.cluster.kubelet["maxPods"], [taint.key for taint in spec.node.taints]) == (30, ["gpu"])
        assert spec.node.registration_labels == {"card": "a", POOL_LABEL: "gpu"}
    assert on_node(pools, "gpu-1") == ({"card": "a", POOL_LABEL: "gpu"}, ["gpu"])

    async with pools.world.control(add_operator(pools.world, "vera", "viewer")) as stub:
        encoded = (await stub.GetOverview(wire.GetOverviewRequest())).overview
    overview = document.decode(encoded, Overview, "the overview")
    assert {host.name: host.pool for host in overview.hosts if host.pool} == {
        "gpu-1": "gpu",
        "gpu-2": "gpu",
        "disk-1": "disk",
    }
    heading, *rows = [line.split() for line in status.hosts(overview).splitlines()]
    assert (heading[-1], {row[0]: row[-1] for row in rows}["disk-1"]) == ("POOL", "disk")
    assert b"INLINE-DISK" not in encoded


async def test_host_gets_no_file_of_another_pool(pools: Running) -> None:
    spec = pools.world.coordinator.publisher.spec
    (license_source,) = sources(spec("gpu-1").cluster)
    for name in HOSTS:
        encoded = document.encode(spec(name))
        assert (b"INLINE-DISK" in encoded) == (name == "disk-1")
        assert (b"/etc/gpu" in encoded) == name.startswith("gpu")
        async with pools.world.host_named(name).stub() as stub:
            fetched = await status_of(stub.FetchSecret(fleet_pb2.FetchSecretRequest(name=secret_name(license_source))))
        assert (fetched is OK) == name.startswith("gpu")


async def test_change_of_a_pool_reaches_only_its_hosts(pools: Running) -> None:
    before = generations(pools)
    changed = {"nodePools": [{**GPU, "labels": {"vendor": "b"}, "taints": [], "kubelet": {"maxPods": 40}}, DISK]}
    assert "nodePools.gpu.kubelet.maxPods: 30 -> 40" in plan(pools, changed).differences
    await apply(pools, changed)
    assert [name for name in HOSTS if generations(pools)[name] != before[name]] == ["gpu-1", "gpu-2"]
    assert (max_pods(pools, "gpu-2"), on_node(pools, "gpu-2")) == (40, ({"vendor": "b", POOL_LABEL: "gpu"}, []))
    assert plan(pools, changed).operations == ()


async def test_changed_file_restarts_only_a_kubelet_that_uses_it_and_the_old_one_is_deleted(pools: Running) -> None:
    await apply(pools, {"nodePools": [GPU, DISK]}, b"LICENSE-2")
    assert record(pools, "gpu-1").restarts == {}
    assert len(pools.world.coordinator.pki.stored_files()) == 1
    await apply(pools, {"nodePools": [{**GPU, "files": [{**LICENSE, "components": ["kubelet"]}]}, DISK]})
    assert list(record(pools, "gpu-1").restarts) == ["kubelet"]


async def test_host_overrides_its_pool_which_overrides_the_cluster(pools: Running) -> None:
    own = worker("gpu-1", kubelet={"maxPods": 20}, labels={"card": "own"})
    await apply(pools, {"kubelet": {"maxPods": 50}, "hosts": [own]})
    assert [max_pods(pools, name) for name in ("gpu-1", "gpu-2", "plain-1")] == [20, 30, 50]
    assert on_node(pools, "gpu-1")[0]["card"] == "own"
    await run(pools, "label", LabelArguments("gpu-1", NodeChange(labels={"card": None})))
    assert on_node(pools, "gpu-1")[0]["card"] == "a"
    for change in (NodeChange(labels={"card": None}), NodeChange(untaint=("gpu",))):
        with pytest.raises(Refused):
            labels.check(LabelArguments("gpu-1", change), pools.world.coordinator)


async def test_moved_host_loses_what_its_pool_gave_it_and_keeps_its_own(pools: Running) -> None:
    await apply(pools, {"hosts": [worker("gpu-2", labels={"card": "own"}, taints=[GPU_TAINT])]})
    await apply(pools, {"hosts": [worker("gpu-1", pool="disk"), worker("gpu-2", pool="")]})
    assert on_node(pools, "gpu-1") == ({"disk": "ssd", POOL_LABEL: "disk"}, [])
    assert on_node(pools, "gpu-2") == ({"card": "own"}, ["gpu"])
    spec = pools.world.coordinator.publisher.spec
    assert [file.path for file in spec("gpu-1").cluster.files] == ["/etc/disk/key"]
    assert (spec("gpu-2").cluster.files, max_pods(pools, "gpu-2")) == ((), None)


async def test_unknown_pool_and_removal_of_a_pool_in_use_are_refused(pools: Running) -> None:
    with pytest.raises(InvalidInput):
        plan(pools, {"hosts": [worker("plain-1", pool="cpu")]})
    assert await status_of(token(pools, "cpu")) is grpc.StatusCode.INVALID_ARGUMENT
    with pytest.raises(Refused):
        plan(pools, {"nodePools": [GPU]})
    removal = {"nodePools": [GPU], "hosts": [worker("disk-1", pool="")]}
    with pytest.raises(Refused):
        plan(pools, removal, skipped=("disk-1",))
    unused = await token(pools, "disk")
    with pytest.raises(Refused):
        plan(pools, removal)
    pools.world.coordinator.records.delete_token(unused[:6])
    await apply(pools, removal)
    assert pools.world.coordinator.records.require_cluster().cluster.node_pool("disk") is None


async def test_view_changes_nothing_and_omissions_follow_the_usual_rules(pools: Running) -> None:
    viewed = exported(pools)
    assert "INLINE-DISK" in json.dumps(viewed)
    assert plan(pools, viewed).operations == ()
    assert plan(pools, {"hosts": [worker("gpu-1")]}).operations == ()

    del viewed["nodePools"]
    without_pools = plan(pools, viewed)
    assert (without_pools.operations, [line.partition(":")[0] for line in without_pools.kept]) == ((), ["nodePools"])
    del next(host for host in viewed["hosts"] if host["name"] == "gpu-1")["pool"]
    assert plan(pools, viewed).removals == ("hosts.gpu-1.pool",)
    changed_content = {**DISK, "files": [{"path": "/etc/disk/key", "content": "INLINE-NEW"}]}
    assert "+INLINE-NEW" in "".join(plan(pools, {"nodePools": [GPU, changed_content]}).differences)


async def test_skipped_host_keeps_its_pool_and_its_file_until_the_next_apply(pools: Running) -> None:
    changed = {"nodePools": [{**GPU, "kubelet": {"maxPods": 40}}, DISK]}
    await apply(pools, changed, b"LICENSE-2", skipped=("gpu-2",))
    assert (max_pods(pools, "gpu-1"), max_pods(pools, "gpu-2")) == (40, 30)
    assert len(pools.world.coordinator.pki.stored_files()) == 2
    await apply(pools, {})
    assert (max_pods(pools, "gpu-2"), plan(pools, {}).operations) == (40, ())


async def test_failed_host_is_reverted_and_a_host_that_joins_meanwhile_is_included(pools: Running) -> None:
    paused = await stop_at(pools, "gpu-1", {"nodePools": [{**GPU, "labels": {}, "kubelet": {"maxPods": 40}}, DISK]})
    assert (max_pods(pools, "gpu-1"), on_node(pools, "gpu-1")[0]["card"]) == (30, "a")
    await join(pools, "gpu-3", "gpu")
    await resume(pools, paused)
    for name in ("gpu-1", "gpu-2", "gpu-3"):
        assert (max_pods(pools, name), on_node(pools, name)[0]) == (40, {POOL_LABEL: "gpu"})


async def test_name_in_a_queued_move_selects_no_pool(pools: Running) -> None:
    ((kind, queued),) = plan(pools, {"hosts": [worker("plain-1", pool="gpu"), worker("disk-1", pool="gpu")]}).operations
    assert (await run(pools, "reset", ResetArguments("plain-1"))).status == "succeeded"
    await pools.world.host_named("plain-1").stop()
    await join(pools, "plain-1")
    assert isinstance(queued, ConfigureArguments)
    # The engine replans a queued operation when it starts.
    replanned = OPERATION_TYPE.replanning.replan(queued, pools.world.coordinator)
    assert (await run(pools, kind, replanned)).status == "succeeded"
    assert (record(pools, "plain-1").pool_name, record(pools, "disk-1").pool_name) == ("", "gpu")


async def test_hosts_keep_their_taints_while_they_trade_them_for_those_of_a_pool(empty: Running) -> None:
    names = ("gpu-1", "gpu-2")
    for name in names:
        await join(empty, name)
    await apply(empty, {"hosts": [worker(name, labels={"card": "a", "x": ""}, taints=[GPU_TAINT]) for name in names]})
    moved = exported(empty) | {"nodePools": [GPU], "hosts": [worker(name, pool="gpu") for name in names]}
    paused = await stop_at(empty, "gpu-2", moved)
    assert on_node(empty, "gpu-2") == ({"card": "a"}, ["gpu"])
    await resume(empty, paused)
    for name in names:
        assert on_node(empty, name) == ({"card": "a", POOL_LABEL: "gpu"}, ["gpu"])
    assert plan(empty, moved).operations == ()


async def test_skipped_host_keeps_the_taint_that_its_new_pool_would_give_it(pools: Running) -> None:
    await apply(pools, {"hosts": [worker("plain-1", taints=[GPU_TAINT])]})
    await apply(pools, {"hosts": [worker("plain-1", pool="gpu", taints=[])]}, skipped=("plain-1",))
    assert on_node(pools, "plain-1") == ({}, ["gpu"])


async def test_rollout_resumes_after_it_has_removed_a_label_that_hid_the_pools(pools: Running) -> None:
    await apply(pools, {"hosts": [worker("gpu-2", labels={"card": "own"})]})
    without_label = exported(pools) | {"kubelet": {"maxPods": 50}, "hosts": [worker("gpu-2", pool="gpu")]}
    paused = await stop_at(pools, "plain-1", without_label)
    await resume(pools, paused)
    assert on_node(pools, "gpu-2")[0]["card"] == "a"


async def test_node_of_a_host_that_must_rejoin_loses_what_its_pool_no_longer_has(pools: Running) -> None:
    # This is the record of a host that has enrolled again with an empty disk.
    pools.world.coordinator.publisher.update_host("gpu-2", stage="enrolled", joined=False)
    await apply(pools, {"nodePools": [{**GPU, "labels": {}, "taints": []}, DISK]})
    assert on_node(pools, "gpu-2") == ({POOL_LABEL: "gpu"}, [])


async def test_plan_names_the_hosts_that_get_files_and_the_token_for_a_missing_host(pools: Running) -> None:
    coordinator = pools.world.coordinator
    changed = {"nodePools": [{**GPU, "labels": {}}, DISK], "hosts": [worker("plain-1", pool="gpu")]}
    ((_, move),) = plan(pools, changed).operations
    assert isinstance(move, ConfigureArguments)
    assert [warning.partition(";")[0] for warning in node_pools.warnings(move, coordinator)] == [
        "the files of the pool gpu will go to plain-1"
    ]
    with pytest.raises(InvalidInput, match="token create --pool gpu"):
        plan(pools, {"hosts": [worker("gpu-9", pool="gpu")]})


async def test_host_that_has_only_enrolled_gets_the_new_settings(empty: Running) -> None:
    await apply(empty, {"nodePools": [GPU]})
    answer = await empty.world.host("gpu-1").enrol(await token(empty, "gpu"))
    async with empty.world.control() as stub:
        await stub.AbortOperation(wire.AbortOperationRequest(id=answer.operation_id))
    await empty.end(answer.operation_id)
    await apply(empty, {"nodePools": [{**GPU, "kubelet": {"maxPods": 40}}]})
    assert max_pods(empty, "gpu-1") == 40


async def test_name_in_the_bootstrap_selects_no_pool(running: Running) -> None:
    secret = NodePool("gpu", files=(HostFile("/etc/gpu/license", content="x"),))
    entries = (FIRST, HostEntry("gpu-1", "worker", pool="gpu"), HostEntry("plain-1", "worker"))
    await running.start("bootstrap", arguments(entries, node_pools=(secret, NodePool("disk"))))
    host = running.world.host("gpu-1")
    for pool in ("", "disk"):
        assert await status_of(host.enrol(await token(running, pool))) is DENIED
    assert await status_of(running.world.host("plain-1").enrol(await token(running, "gpu"))) is DENIED
    await host.enrol(await token(running, "gpu"))
    assert record(running, "gpu-1").pool == secret

    # Nor does a name that the operator lists only after a host has taken it.
    await running.world.host("gpu-2").enrol(await token(running))
    coordinator = running.world.coordinator
    bootstrap.check(arguments((*entries, HostEntry("gpu-2", "worker")), node_pools=(secret,)), coordinator)
    in_pool = arguments((*entries, HostEntry("gpu-2", "worker", pool="gpu")), node_pools=(secret,))
    with pytest.raises(Refused):
        bootstrap.check(in_pool, coordinator)


async def test_name_of_a_removed_host_selects_no_pool_and_a_readmitted_host_keeps_its_own(pools: Running) -> None:
    assert (await run(pools, "reset", ResetArguments("gpu-1"))).status == "succeeded"
    await pools.world.host("gpu-1").enrol(await token(pools, host="gpu-1"))
    assert (record(pools, "gpu-1").pool, record(pools, "gpu-1").node_labels) == (None, {})

    host = pools.world.host_named("gpu-2")
    assert await status_of(host.enrol(await token(pools, "disk", host="gpu-2"))) is DENIED
    await host.enrol(await token(pools, host="gpu-2"))
    assert record(pools, "gpu-2").pool_name == "gpu"


async def test_name_of_a_removed_host_is_reserved_for_its_pool(pools: Running) -> None:
    listed = {"hosts": [worker("gpu-1", pool="gpu")]}
    assert (await run(pools, "reset", ResetArguments("gpu-1"))).status == "succeeded"
    await pools.world.host_named("gpu-1").stop()
    await apply(pools, {"hosts": [worker("plain-1", pool="disk")]})  # another file may still list gpu-1
    unknown_host = pools.world.host("gpu-1")
    for pool in ("", "disk"):
        assert await status_of(unknown_host.enrol(await token(pools, pool))) is DENIED
    with pytest.raises(InvalidInput):
        plan(pools, listed)
    await join(pools, "gpu-1", "gpu")
    assert plan(pools, listed).operations == ()


async def test_names_of_a_replaced_host_and_of_its_successor_are_reserved(pools: Running) -> None:
    await pools.world.host_named("gpu-1").stop()
    await DeleteHost("gpu-1", successor="gpu-3").run(pools.world.coordinator)
    for name in ("gpu-1", "gpu-3"):
        assert await status_of(pools.world.host(name).enrol(await token(pools))) is DENIED
    await pools.world.host("gpu-3").enrol(await token(pools, "gpu", host="gpu-3"))
    assert record(pools, "gpu-3").pool_name == "gpu"


async def test_name_from_the_bootstrap_is_reserved_until_its_host_or_its_pool_is_taken_out(pools: Running) -> None:
    entries = [HostEntry(name, "worker", pool="gpu") for name in ("gpu-1", "gpu-9")]
    pools.world.coordinator.publisher.update_cluster(expected=(FIRST, *entries, HostEntry("old", "worker", pool="old")))
    assert await status_of(pools.world.host("gpu-9").enrol(await token(pools))) is DENIED
    await apply(pools, {"hosts": [worker("gpu-1", pool="")]})
    assert (await run(pools, "reset", ResetArguments("gpu-1"))).status == "succeeded"
    await pools.world.host_named("gpu-1").stop()
    for name in ("gpu-1", "old"):
        await join(pools, name)


async def test_paused_worker_blocks_only_a_change_that_reaches_it(pools: Running) -> None:
    coordinator = pools.world.coordinator
    coordinator.publisher.update_host("disk-1", paused_until=coordinator.clock() + 3600)
    changed = {"nodePools": [{**GPU, "kubelet": {"maxPods": 40}}, DISK]}
    for settings in (
        {**changed, "kubelet": {"maxPods": 50}},
        {"nodePools": [GPU, {**DISK, "labels": {}}]},
        {"hosts": [worker("disk-1", pool="gpu")]},
    ):
        with pytest.raises(Refused):
            plan(pools, settings)
    await apply(pools, changed)
    assert max_pods(pools, "gpu-1") == 40


async def test_pool_with_files_needs_an_admins_token(empty: Running) -> None:
    operator = add_operator(empty.world, "otto", "operator")
    privileged: list[dict[str, Any]] = [
        GPU,
        {"name": "trusted", "labels": {"node-restriction.kubernetes.io/vault": ""}},
        {"name": "names-file", "kubelet": {"resolvConf": "/etc/private/resolv.conf"}},
        {"name": "header", "kubelet": {"staticPodURLHeader": {"Authorization": ["Bearer abc"]}}},
    ]
    files = [{"path": "/etc/private/resolv.conf", "content": ""}]
    await apply(empty, {"files": files, "nodePools": [*privileged, {"name": "disk"}]})
    for pool in privileged:
        assert await status_of(token(empty, pool["name"], operator)) is DENIED
    await empty.world.host("disk-1").enrol(await token(empty, "disk", operator))
    assert record(empty, "disk-1").pool_name == "disk"


async def test_operators_token_ends_when_its_pool_starts_to_get_files(empty: Running) -> None:
    await apply(empty, {"nodePools": [{"name": "disk"}]})
    await join(empty, "disk-1", "disk")
    early_token = await token(empty, "disk", add_operator(empty.world, "otto", "operator"))
    await empty.world.host_named("disk-1").stop()  # this holds up the rollout
    rollout = await empty.start(*plan(empty, {"nodePools": [DISK]}).operations[0])
    assert await status_of(empty.world.host("disk-2").enrol(early_token)) is DENIED
    empty.world.host_named("disk-1").start()
    assert (await empty.end(rollout.id)).status == "succeeded"
    assert await status_of(empty.world.host("disk-3").enrol(early_token)) is DENIED


async def test_operator_cannot_move_a_host_or_set_the_label_of_a_pool(pools: Running) -> None:
    await apply(pools, {"nodePools": [GPU, {**DISK, "labels": {"node-restriction.kubernetes.io/vault": ""}}]})
    ((_, move),) = plan(pools, {"hosts": [worker("plain-1", pool="gpu")]}).operations
    relabel = LabelArguments("plain-1", NodeChange(labels={POOL_LABEL: "gpu"}))
    async with pools.world.control(add_operator(pools.world, "otto", "operator")) as stub:
        for kind, request in (("configure", move), ("label", relabel), ("cordon", NodeArguments("disk-1"))):
            call = stub.StartOperation(wire.StartOperationRequest(kind=kind, arguments=document.encode(request)))
            assert await status_of(call) is (grpc.StatusCode.INVALID_ARGUMENT if kind == "label" else DENIED)
        labelled = wire.CreateTokenRequest(role="worker", labels={POOL_LABEL: "gpu"})
        assert await status_of(stub.CreateToken(labelled)) is grpc.StatusCode.INVALID_ARGUMENT
