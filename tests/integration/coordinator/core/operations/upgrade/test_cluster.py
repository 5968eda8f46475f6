"""Upgrades with real streams and fake etcd and API servers: order, gates, drains and coordinator crashes."""

from typing import Any

import grpc.aio
import pytest
from kubefort.model.operations.operation import DrainSettings, GateSettings, NodeArguments
from kubefort.model.settings.cluster import ComponentSettings
from kubefort.v1 import control_pb2
from kubefort_coordinator.features.backups import snapshots
from kubefort_coordinator.features.backups.records import SNAPSHOT_TABLE

from tests.support.coordinator.crash_injection import Killer, live_through
from tests.support.coordinator.running import Running, arguments
from tests.support.coordinator.upgrade import (
    ALL_HOSTS,
    ENTRIES,
    NEW,
    OLD,
    PLANES,
    cluster,
    options,
    pod,
    steps,
    upgrade,
)
from tests.support.coordinator.world import LONG

PARTLY_UNSUPPORTED = {
    "kube-apiserver": ComponentSettings(
        extra_args={"feature-gates": "TopologyAwareHints=true", "audit-log-maxage": "30"}
    )
}
"""Two flags, of which the new version supports only one."""


async def test_the_only_node_keeps_its_pods_and_does_not_get_a_removed_taint_back(running: Running) -> None:
    await cluster(running, ENTRIES[:1])
    api = running.fakes.kubernetes
    api.nodes["cp-1"]["spec"]["taints"].clear()
    api.pods += [pod("web", "cp-1"), pod("bare", "cp-1", owner="")]
    api.budgets["web"] = "no"
    for wanted in (options(PLANES[:1]), options(PLANES[:1], version=OLD, rollback=True)):
        state = await upgrade(running, wanted)
        assert (state.status, state.error, api.log, api.nodes["cp-1"]["spec"]["taints"]) == ("succeeded", "", [], [])


async def test_every_host_passes_each_step_and_reaches_the_new_version(running: Running) -> None:
    await cluster(running)
    state = await upgrade(running, options())
    assert (state.status, state.error) == ("succeeded", "")
    for name in PLANES:
        stages = [f"{OLD} artifacts", f"{OLD} node"]
        assert steps(running, name) == [OLD, *stages, NEW]
    assert steps(running, "w-1") == [OLD, f"{OLD} artifacts", f"{OLD} node", NEW]
    coordinator = running.world.coordinator
    assert coordinator.records.require_cluster().cluster.kubernetes_version == NEW
    spec = coordinator.publisher.spec("w-1")
    assert spec.upgrade is None
    assert {a.ref for a in spec.artifacts if a.name == "kube-proxy"} == {f"registry.k8s.io/kube-proxy:{NEW}"}
    assert not any(host.node_upgrade or host.cordon or host.version for host in coordinator.records.hosts())


async def test_hosts_are_upgraded_one_at_a_time_behind_gates(running: Running) -> None:
    await cluster(running)
    await upgrade(running, options())
    phases = running.world.coordinator.records.operations()[-1].state.phases
    hosts = [(phase.name, phase.host) for phase in phases if phase.host]
    order = ["gate", "record-connectivity", "upgrade-nodes", "check-connectivity"]
    assert hosts == [(name, host) for host in (*PLANES, "w-1", "w-2") for name in order]
    ends = [phase.ended for phase in phases]
    assert ends == sorted(ends)


async def test_the_leader_is_moved_before_its_member_restarts(running: Running) -> None:
    await cluster(running)
    await upgrade(running, options())
    assert running.fakes.etcd.log[0] == "https://192.0.2.2:2380 leads"


async def test_upgrade_saves_an_encrypted_private_snapshot(running: Running) -> None:
    await cluster(running)
    await upgrade(running, options())
    coordinator = running.world.coordinator
    (record,) = SNAPSHOT_TABLE.all(coordinator.records)
    assert (record.name.startswith("before-upgrade-"), record.verified > 0) == (True, True)
    snapshot = snapshots.path(coordinator, record)
    assert b"etcd" * 2 not in snapshot.read_bytes()
    assert snapshot.stat().st_mode & 0o777 == 0o600
    assert [path for path in snapshot.parent.rglob("*") if path.is_file()] == [snapshot]
    async with snapshots.decrypted(coordinator, record) as plain:
        assert plain.read_bytes()[:1024] == b"etcd" * 256
    assert all(host.specs[-1].snapshots == (record.artifact,) for host in running.world.hosts if host.name in PLANES)


async def test_cluster_objects_are_updated_to_the_new_version(running: Running) -> None:
    await cluster(running, components=PARTLY_UNSUPPORTED)
    running.fakes.kubernetes.objects.clear()
    await upgrade(running, options())
    objects = {(o["kind"], o["metadata"]["name"]): o for o in running.fakes.kubernetes.objects}
    configuration = objects[("ConfigMap", "kubeadm-config")]["data"]["ClusterConfiguration"]
    assert NEW in configuration
    assert "audit-log-maxage" in configuration
    assert "TopologyAwareHints" not in configuration
    image = objects[("DaemonSet", "kube-proxy")]["spec"]["template"]["spec"]["containers"][0]["image"]
    assert image.endswith(NEW)


async def test_nodes_are_drained_and_their_cordon_state_is_restored(running: Running) -> None:
    await cluster(running)
    kubernetes = running.fakes.kubernetes
    kubernetes.nodes["w-2"]["spec"]["unschedulable"] = True
    kubernetes.pods += [pod("web", "w-1"), pod("agent", "w-1", "DaemonSet"), pod("job", "w-1")]
    kubernetes.pods[2]["status"]["phase"] = "Succeeded"
    assert (await upgrade(running, options())).status == "succeeded"
    assert [line for line in kubernetes.log if "w-1" in line or "evict" in line or "delete" in line] == [
        "cordon w-1",
        "evict web",
        "uncordon w-1",
    ]
    assert not any("w-2" in line for line in kubernetes.log)
    assert kubernetes.nodes["w-2"]["spec"]["unschedulable"] is True


async def test_drain_names_the_blocking_budget_and_abort_uncordons(running: Running) -> None:
    await cluster(running)
    kubernetes, runner = running.fakes.kubernetes, running.world.server.runner
    kubernetes.pods.append(pod("web", "w-1"))
    kubernetes.budgets["web"] = "The disruption budget web needs 1 healthy pods and has 1 currently"
    id = (await running.start("upgrade", options())).id
    sentence = "pod default/web to be evicted (The disruption budget web needs"
    await running.world.until(lambda: any(sentence in phase.waiting_for for phase in runner.state(id).phases))
    assert steps(running, "w-1")[-1] == f"{OLD} artifacts"
    async with running.world.control() as stub:
        await stub.AbortOperation(control_pb2.AbortOperationRequest(id=id), timeout=LONG)
    await running.world.until(lambda: kubernetes.log[-1] == "uncordon w-1")
    coordinator = running.world.coordinator
    assert coordinator.publisher.spec("cp-1").running.cluster.kubernetes_version == NEW
    assert coordinator.publisher.spec("w-1").running.cluster.kubernetes_version == OLD
    kubernetes.budgets.clear()
    again = await running.start("upgrade", options())
    assert again.id == id
    assert (await running.end(id)).status == "succeeded"
    assert coordinator.publisher.spec("w-1").cluster.kubernetes_version == NEW


@pytest.mark.parametrize(
    ("settings", "status", "words"),
    [
        (DrainSettings(0.0), "paused", "after 0 s waiting for pod default/web"),
        (DrainSettings(0.0, "delete"), "succeeded", "delete web"),
        (DrainSettings(0.0, "ignore"), "succeeded", ""),
    ],
)
async def test_drain_timeout_policies(running: Running, settings: DrainSettings, status: str, words: str) -> None:
    await cluster(running, ENTRIES[:4])
    kubernetes = running.fakes.kubernetes
    kubernetes.pods.append(pod("web", "w-1"))
    kubernetes.budgets["web"] = "no"
    state = await upgrade(running, options(ALL_HOSTS[:4], drain=settings))
    assert state.status == status
    assert words in f"{state.error} {kubernetes.log}"
    await running.world.until(lambda: kubernetes.log[-1] == "uncordon w-1")


async def test_pods_that_would_be_lost_stop_the_drain(running: Running) -> None:
    await cluster(running, ENTRIES[:4])
    kubernetes = running.fakes.kubernetes
    kubernetes.pods += [pod("bare", "w-1", ""), pod("cache", "w-1", volumes=[{"name": "a", "emptyDir": {}}])]
    state = await upgrade(running, options(ALL_HOSTS[:4]))
    assert state.status == "failed"
    assert "default/bare has no controller" in state.error
    assert "default/cache" in state.error
    assert "--yes" in state.error
    allowed = DrainSettings(delete_unmanaged_pods=True, confirmed=True)
    assert (await upgrade(running, options(ALL_HOSTS[:4], drain=allowed))).status == "succeeded"
    assert "evict bare" in kubernetes.log


async def test_workers_are_upgraded_in_batches(running: Running) -> None:
    await cluster(running)
    state = await running.start("upgrade", options(max_unavailable="100%"), dry_run=True)
    assert [phase.title for phase in state.phases if phase.name == "upgrade-nodes"][-1:] == [
        f"Drain and upgrade w-1, w-2 to {NEW}"
    ]
    batches = [(phase.name, phase.batch) for phase in state.phases if phase.batch]
    order = ["gate", "record-connectivity", "upgrade-nodes", "check-connectivity"]
    assert batches == [(name, ("w-1", "w-2")) for name in order]
    assert running.world.coordinator.records.require_cluster().upgrade is None


@pytest.mark.parametrize(
    ("wanted", "words"),
    [
        ({"version": "v1.37.0"}, "no bundle for v1.37.0|one at a time"),
        ({"version": OLD}, "already runs v1.35.6"),
        ({"version": "v1.34.1"}, "older than v1.35.6"),
        ({"hosts": ("cp-1", "cp-9")}, "no host cp-9"),
        ({"max_unavailable": "0"}, "percentage"),
    ],
)
async def test_invalid_upgrades_are_refused(running: Running, wanted: dict[str, Any], words: str) -> None:
    await cluster(running, ENTRIES[:1])
    with pytest.raises(grpc.aio.AioRpcError, match=words):
        await running.start("upgrade", options(**{"hosts": ("cp-1",), **wanted}))


async def test_unsupported_flags_are_reported(running: Running) -> None:
    """Bootstrap refuses them; an upgrade warns and omits them."""
    with pytest.raises(grpc.aio.AioRpcError, match=f"{NEW}.* --feature-gates=TopologyAwareHints=true"):
        await running.start("bootstrap", arguments(ENTRIES[:1], kubernetes_version=NEW, components=PARTLY_UNSUPPORTED))
    await cluster(running, ENTRIES[:1], components=PARTLY_UNSUPPORTED)
    state = await running.start("upgrade", options(("cp-1",)), dry_run=True)
    assert any("TopologyAwareHints=true" in each and "omitted" in each for each in state.warnings)


async def test_bundle_without_binaries_for_systemd_units_is_refused(running: Running) -> None:
    await cluster(running, ENTRIES[:1])
    running.world.coordinator.publisher.update_host("cp-1", run_modes={"kube-controller-manager": "systemd"})
    with pytest.raises(grpc.aio.AioRpcError, match="no binaries, for kube-controller-manager"):
        await running.start("upgrade", options(("cp-1",)))


async def test_unhealthy_etcd_member_blocks_the_upgrade(running: Running) -> None:
    await cluster(running, ENTRIES[:3])
    runner = running.world.server.runner
    running.fakes.etcd.sick.add("https://192.0.2.3:2379")
    id = (await running.start("upgrade", options(PLANES))).id
    await running.world.until(lambda: "etcd on " in runner.state(id).phases[0].waiting_for)
    assert steps(running, "cp-1") == [OLD]
    running.fakes.etcd.sick.clear()
    assert (await running.end(id)).status == "succeeded"


async def test_gate_timeout_pauses_the_upgrade_until_resumed(running: Running) -> None:
    await cluster(running, ENTRIES[:4])
    kubernetes = running.fakes.kubernetes
    ready = {"status": {"conditions": [{"type": "Ready", "status": "True"}]}}
    replacement = pod("web-2", "w-1")
    wanted = options(ALL_HOSTS[:4], gate=GateSettings(0.0, timeout_s=0.0))
    kubernetes.on_evict = lambda: kubernetes.pods.append(replacement)
    kubernetes.pods += [pod("web-1", "cp-2") | ready, pod("old", "w-1", owner="Job")]
    state = await upgrade(running, wanted)
    assert (state.status, state.phases[-1].status) == ("paused", "pending"), state.error
    assert "waiting for the pods of ReplicaSet default/ to be ready again (0 of 1 ready)" in state.error
    assert steps(running, "cp-2")[-1] == f"{OLD} node"
    assert steps(running, "cp-3")[-1] == f"{OLD} artifacts"
    replacement.update(ready)
    kubernetes.on_evict = lambda: None
    assert (await upgrade(running, wanted)).status == "succeeded", "workloads that were already unready are ignored"


async def test_pause_takes_effect_after_the_current_phase(running: Running) -> None:
    await cluster(running, ENTRIES[:4])
    kubernetes, runner = running.fakes.kubernetes, running.world.server.runner
    kubernetes.pods.append(pod("web", "cp-2"))
    kubernetes.budgets["web"] = "no"
    id = (await running.start("upgrade", options(ALL_HOSTS[:4]))).id
    await running.world.until(lambda: any("default/web" in phase.waiting_for for phase in runner.state(id).phases))
    async with running.world.control() as stub:
        await stub.AbortOperation(control_pb2.AbortOperationRequest(id=id, pause=True), timeout=LONG)
    assert runner.state(id).status == "running"
    kubernetes.budgets.clear()
    assert (await running.end(id)).status == "paused"
    assert steps(running, "cp-2")[-1] == f"{OLD} node"
    assert steps(running, "cp-3")[-1] == f"{OLD} artifacts"
    runner.resume(id)
    assert (await running.end(id)).status == "succeeded"


async def test_upgrade_is_refused_during_a_join(running: Running) -> None:
    await cluster(running, ENTRIES[:4])
    host = running.world.host("w-2")
    join = (await host.enrol(await running.world.token("worker"))).operation_id  # its agent is not started yet
    with pytest.raises(grpc.aio.AioRpcError, match=f"is running.*{join}"):
        await running.start("upgrade", options(ALL_HOSTS[:4]))
    host.start()
    assert (await running.end(join)).status == "succeeded"
    assert (await upgrade(running, options())).status == "succeeded"


async def test_host_that_joined_during_a_pause_is_drained_and_upgraded_too(running: Running) -> None:
    await cluster(running, ENTRIES[:4])
    kubernetes, runner = running.fakes.kubernetes, running.world.server.runner
    kubernetes.pods.append(pod("web", "cp-1"))
    kubernetes.budgets["web"] = "no"
    id = (await running.start("upgrade", options(ALL_HOSTS[:4]))).id
    await running.world.until(lambda: any("default/web" in phase.waiting_for for phase in runner.state(id).phases))
    runner.abort(id)
    kubernetes.budgets.clear()
    _, join = await running.join("w-2", "worker")
    assert (await running.end(join)).status == "succeeded"
    runner.resume(id)
    ended = await running.end(id)
    assert (ended.status, "cordon w-2" in kubernetes.log) == ("succeeded", True)
    assert steps(running, "w-2")[:3] == [OLD, f"{OLD} artifacts", f"{OLD} node"]


async def test_dry_run_warns_about_removed_apis(running: Running) -> None:
    await cluster(running, ENTRIES[:1])
    line = 'apiserver_requested_deprecated_apis{group="g",version="v1beta1",resource="things",removed_release="1.36"} 1'
    running.fakes.kubernetes.metrics_ = f"{line}\n{line.replace('1.36', '1.37')}"
    state = await running.start("upgrade", options(("cp-1",)), dry_run=True)
    (warning,) = (each for each in state.warnings if "things" in each)
    assert ("g/v1beta1" in warning, "1.36" in warning) == (True, True)


@pytest.mark.parametrize("rollback", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_upgrade_survives_a_crash_at_every_journal_entry(running: Running, rollback: bool) -> None:
    hosts = (*ENTRIES[:2], ENTRIES[3])
    await cluster(running, hosts)
    world, fakes, killer, names = running.world, running.fakes, Killer(), tuple(entry.name for entry in hosts)
    if rollback:
        await upgrade(running, options(names))
    fakes.kubernetes.pods.append(pod("web", "w-1"))
    await world.stop()
    world.patch = killer.patch(fakes)
    await world.start()
    version = OLD if rollback else NEW
    id = (await running.start("upgrade", options(names, version=version, rollback=rollback))).id
    ended = await live_through(world, id)
    assert (ended.status, ended.error) == ("succeeded", "")
    assert len(killer.seen) == 4 * len(ended.phases)
    assert {world.coordinator.publisher.spec(entry.name).cluster.kubernetes_version for entry in hosts} == {version}
    assert not any(node["spec"].get("unschedulable") for node in fakes.kubernetes.nodes.values())


async def test_drained_node_stays_cordoned_until_uncordoned(running: Running) -> None:
    await cluster(running, (ENTRIES[0], ENTRIES[3]))
    kubernetes = running.fakes.kubernetes
    kubernetes.pods.append(pod("web", "w-1"))
    for kind, expected in (("drain", True), ("uncordon", None), ("cordon", True)):
        state = await running.end((await running.start(kind, NodeArguments("w-1"))).id)
        assert (state.status, state.error) == ("succeeded", "")
        assert kubernetes.nodes["w-1"]["spec"]["unschedulable"] is expected
    assert kubernetes.log == ["cordon w-1", "evict web", "uncordon w-1", "cordon w-1"]
