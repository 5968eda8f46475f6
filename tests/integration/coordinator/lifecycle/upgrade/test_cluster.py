"""Upgrades: order, gates, drains and coordinator crashes."""

import hashlib
from functools import partial

import pytest
from kubefort.errors import KubefortError, Refused
from kubefort.model.operations.operation import DrainSettings, GateSettings, NodeArguments
from kubefort.model.settings.cluster import ComponentSettings
from kubefort_coordinator.lifecycle.backups import snapshots
from kubefort_coordinator.lifecycle.backups.records import SNAPSHOT_TABLE
from kubefort_coordinator.lifecycle.rollout.cordon_record import CORDON

from tests.explore import rest
from tests.explore.crashes import Killer
from tests.explore.objects import cordons, evictions, pod
from tests.explore.rollouts import (
    cordoned,
    protect_pod,
    roll_back,
    runs,
    steps,
    upgrade,
    upgrade_arguments,
    wait_for,
)
from tests.explore.templates import NEW, OLD, bootstrap_arguments, entries

PARTLY_UNSUPPORTED = {
    "kube-apiserver": ComponentSettings(
        extra_args={"feature-gates": "TopologyAwareHints=true", "audit-log-maxage": "30"}
    )
}
"""Two flags, of which the new version supports only one."""
PLANES = ("cp2", "cp3", "cp1")
"""In the order of a rollout: cp1 holds the virtual IP."""
NOT_READY = {"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "False"}]}}


def deletions(cluster):
    deleted = [write for write in cluster.writes if write.method == "DELETE"]
    return [write.name for write in deleted if (write.target.resource, write.target.namespace) == ("pods", "default")]


def test_the_only_node_keeps_its_pods_and_does_not_get_a_removed_taint_back(simulate):
    cluster = simulate(1, 0)
    cluster.api.patch("nodes", cluster.node("cp1"), {"spec": {"taints": []}})
    protect_pod(cluster, "web", "cp1")
    cluster.api.add(pod("bare", "cp1", owner=""))
    for change in (upgrade, roll_back):
        state = change(cluster)
        assert (state.status, state.error, cluster.node("cp1")["spec"]["taints"]) == ("succeeded", "", [])
    assert (cordons(cluster.writes), evictions(cluster.writes), deletions(cluster)) == ([], [], [])


def test_every_host_passes_each_step_in_turn_and_reaches_the_new_version(simulate):
    cluster, names = simulate(3, 2), (*PLANES, "w1", "w2")
    leaders = {}

    def note_leader(host, spec):
        if runs(spec) == NEW:
            leaders.setdefault(host.name, cluster.etcd.leader == host.member.id)

    for name in PLANES:
        cluster.host(name).on_apply = partial(note_leader, cluster.host(name))
    state = upgrade(cluster)
    assert (state.status, state.error) == ("succeeded", "")
    for name in names:
        assert steps(cluster, name) == [OLD, f"{OLD} artifacts", f"{OLD} node", NEW]
    order = ["gate", "record-connectivity", "upgrade-nodes", "check-connectivity"]
    phases = [(phase.name, phase.host) for phase in state.phases if phase.host and phase.name != "hand-over-vip"]
    assert phases == [(phase, name) for name in names for phase in order]
    ends = [phase.ended for phase in state.phases]
    assert ends == sorted(ends)
    assert leaders == dict.fromkeys(PLANES, False), "no member restarts while it leads"
    assert cluster.etcd.log[0] == "cp2 leads"

    records, spec = cluster.coordinator.records, cluster.host("w1").spec
    assert records.require_cluster().cluster.kubernetes_version == NEW
    assert spec.upgrade is None
    assert {a.ref for a in spec.artifacts if a.name == "kube-proxy"} == {f"registry.k8s.io/kube-proxy:{NEW}"}
    assert not any(host.node_upgrade or CORDON.of(host) or host.version for host in records.hosts())
    (snapshot,) = SNAPSHOT_TABLE.all(records)
    assert all(cluster.host(name).spec.snapshots == (snapshot.artifact,) for name in PLANES)


def test_upgrade_saves_an_encrypted_private_snapshot(simulate):
    async def decrypt():
        async with snapshots.decrypted(cluster.coordinator, record) as plain:
            return plain.read_bytes()

    cluster = simulate(1, 0)
    upgrade(cluster)
    (record,) = SNAPSHOT_TABLE.all(cluster.coordinator.records)
    assert (record.name.startswith("before-upgrade-"), record.verified > 0) == (True, True)
    snapshot, plain = snapshots.path(cluster.coordinator, record), cluster.do(decrypt)
    assert hashlib.sha256(plain).hexdigest() in cluster.etcd.snapshots
    assert plain[:16] not in snapshot.read_bytes()
    assert snapshot.stat().st_mode & 0o777 == 0o600
    assert [path for path in snapshot.parent.rglob("*") if path.is_file()] == [snapshot]


def test_cluster_objects_are_updated_to_the_new_version(simulate):
    cluster = simulate(1, 0, components=PARTLY_UNSUPPORTED)
    upgrade(cluster)
    configuration = cluster.api.get("configmaps", "kubeadm-config", "kube-system")["data"]["ClusterConfiguration"]
    assert NEW in configuration
    assert "audit-log-maxage" in configuration
    assert "TopologyAwareHints" not in configuration
    proxy = cluster.api.get("daemonsets", "kube-proxy", "kube-system")
    assert proxy["spec"]["template"]["spec"]["containers"][0]["image"].endswith(NEW)


def test_nodes_are_drained_and_their_cordon_state_is_restored(cluster):
    cluster.api.patch("nodes", cluster.node("w2"), {"spec": {"unschedulable": True}})
    cluster.api.add(pod("web", "w1"))
    cluster.api.add(pod("agent", "w1", "DaemonSet"))
    cluster.api.add(pod("job", "w1") | {"status": {"phase": "Succeeded"}}, pinned=True)
    assert upgrade(cluster).status == "succeeded"
    assert drain_log(cluster) == ["cordon cp1", "uncordon cp1", "cordon w1", "evict web", "uncordon w1"]
    assert (deletions(cluster), cordoned(cluster)) == ([], {"w2"})


def drain_log(cluster):
    """Return the cordons, and the evictions in the default namespace, in order."""
    lines = []
    for write in cluster.writes:
        lines += cordons([write])
        if write.target.namespace == "default":
            lines += [f"evict {name}" for name in evictions([write])]
    return lines


def test_drain_names_the_blocking_budget_and_abort_uncordons(simulate):
    cluster = simulate(1, 1)
    allow = protect_pod(cluster, "web", "w1")
    id = cluster.start("upgrade", upgrade_arguments()).id
    wait_for(cluster, "pod default/web to be evicted (The disruption budget web needs")
    assert (steps(cluster, "w1")[-1], cordoned(cluster)) == (f"{OLD} artifacts", {"w1"})
    cluster.abort()
    cluster.wait_until(lambda: not cordoned(cluster), within=60)
    assert [runs(host.spec) for host in cluster.hosts] == [NEW, OLD]
    allow()
    state = upgrade(cluster)
    assert (state.id, state.status, cluster.host("w1").spec.cluster.kubernetes_version) == (id, "succeeded", NEW)


@pytest.mark.parametrize(
    ("on_timeout", "status", "deleted"),
    [("stop", "paused", []), ("delete", "succeeded", ["web"]), ("ignore", "succeeded", [])],
)
def test_drain_timeout_policies(simulate, on_timeout, status, deleted):
    cluster = simulate(1, 1)
    protect_pod(cluster, "web", "w1")
    state = upgrade(cluster, drain=DrainSettings(30.0, on_timeout))
    assert (state.status, deletions(cluster)) == (status, deleted)
    assert ("after 30 s waiting for pod default/web" in state.error) == (status == "paused")
    cluster.wait_until(lambda: cordons(cluster.writes)[-1] == "uncordon w1", within=60)


def test_pods_that_would_be_lost_stop_the_drain(simulate):
    cluster = simulate(1, 1)
    cluster.api.add(pod("bare", "w1", ""))
    cluster.api.add(pod("cache", "w1", volumes=[{"name": "a", "emptyDir": {}}]))
    state = upgrade(cluster)
    assert state.status == "failed"
    assert all(fact in state.error for fact in ("default/bare has no controller", "default/cache", "--yes"))
    assert upgrade(cluster, drain=DrainSettings(delete_unmanaged_pods=True, confirmed=True)).status == "succeeded"
    assert "bare" in evictions(cluster.writes)


def test_workers_are_upgraded_in_batches(simulate):
    cluster = simulate(1, 2)
    state = cluster.start("upgrade", upgrade_arguments(max_unavailable="100%"), dry_run=True)
    assert [phase.title for phase in state.phases if phase.name == "upgrade-nodes"][-1:] == [
        f"Drain and upgrade w1, w2 to {NEW}"
    ]
    batches = [(phase.name, phase.batch) for phase in state.phases if phase.batch]
    order = ["gate", "record-connectivity", "upgrade-nodes", "check-connectivity"]
    assert batches == [(name, ("w1", "w2")) for name in order]
    assert cluster.coordinator.records.require_cluster().upgrade is None


@pytest.mark.parametrize(
    ("wanted", "words"),
    [
        ({"version": "v1.37.0"}, "no bundle for v1.37.0|one at a time"),
        ({"version": OLD}, "already runs v1.35.6"),
        ({"version": "v1.34.1"}, "older than v1.35.6"),
        ({"hosts": ("cp1", "cp9")}, "no host cp9"),
        ({"max_unavailable": "0"}, "percentage"),
    ],
)
def test_invalid_upgrades_are_refused(simulate, wanted, words):
    cluster = simulate(1, 0)
    with pytest.raises(KubefortError, match=words):
        cluster.start("upgrade", upgrade_arguments(**wanted))


def test_unsupported_flags_are_reported(simulate):
    """Bootstrap refuses them; an upgrade warns and omits them."""
    arguments = bootstrap_arguments(entries(1, 0), kubernetes_version=NEW, components=PARTLY_UNSUPPORTED)
    with pytest.raises(KubefortError, match=f"{NEW}.* --feature-gates=TopologyAwareHints=true"):
        simulate(0, 0).start("bootstrap", arguments)
    state = simulate(1, 0, components=PARTLY_UNSUPPORTED).start("upgrade", upgrade_arguments(), dry_run=True)
    assert any("TopologyAwareHints=true" in each and "omitted" in each for each in state.warnings)


def test_bundle_without_binaries_for_systemd_units_is_refused(simulate):
    cluster = simulate(1, 0)
    cluster.coordinator.publisher.update_host("cp1", run_modes={"kube-controller-manager": "systemd"})
    with pytest.raises(KubefortError, match="no binaries, for kube-controller-manager"):
        cluster.start("upgrade", upgrade_arguments())


def test_unhealthy_etcd_member_blocks_the_upgrade(simulate):
    cluster = simulate(3, 0)
    cluster.host("cp3").member.errors = ("corrupt",)
    cluster.start("upgrade", upgrade_arguments())
    cluster.wait(10)
    assert "etcd on " in cluster.operation().phases[0].waiting_for
    assert [steps(cluster, name) for name in PLANES] == [[OLD]] * 3
    cluster.host("cp3").member.errors = ()
    assert cluster.finish().status == "succeeded"


def test_gate_timeout_pauses_the_upgrade_until_resumed(cluster):
    def replace_with_unready_pod(request):
        if (request.name, request.target.part, request.is_dry_run) == ("web-1", "eviction", False):
            cluster.api.add(replacement, pinned=True)

    original = pod("web-1", "w1")
    replacement = rest.merged(original, {"metadata": {"name": "web-2"}, "spec": {"nodeName": "cp1"}, **NOT_READY})
    cluster.api.add(original)
    cluster.api.add(pod("old", "cp1", owner="DaemonSet") | NOT_READY, pinned=True)
    cluster.intercept(replace_with_unready_pod)
    gate = GateSettings(0.0, timeout_s=30.0)
    state = upgrade(cluster, gate=gate)
    assert (state.status, state.phases[-1].status) == ("paused", "pending"), state.error
    assert "waiting for the pods of ReplicaSet default/web-1 to be ready again (0 of 1 ready)" in state.error
    assert [steps(cluster, name)[-1] for name in ("w1", "w2")] == [f"{OLD} node", f"{OLD} artifacts"]
    cluster.api.unpin("pods", cluster.api.get("pods", "web-2", "default"))
    assert upgrade(cluster, gate=gate).status == "succeeded", "workloads that were already unready are ignored"


def test_pause_takes_effect_after_the_current_phase(cluster):
    allow = protect_pod(cluster, "web", "cp1")
    id = cluster.start("upgrade", upgrade_arguments()).id
    wait_for(cluster, "default/web")
    cluster.call("AbortOperation", id=id, pause=True)
    assert cluster.operation().status == "running"
    allow()
    assert cluster.finish().status == "paused"
    assert [steps(cluster, host.name)[-1] for host in cluster.hosts] == [f"{OLD} node", *[f"{OLD} artifacts"] * 2]
    assert cluster.resume().status == "succeeded"


def test_upgrade_is_refused_during_a_join(simulate):
    cluster = simulate(1, 0)
    host = cluster.join("w1", is_stuck=True)
    with pytest.raises(Refused, match=f"is running.*{cluster.operation('join').id}"):
        upgrade(cluster)
    host.is_stuck = False
    assert cluster.finish("join").status == "succeeded"
    assert upgrade(cluster).status == "succeeded"


def test_host_that_joined_during_a_pause_is_drained_and_upgraded_too(simulate):
    cluster = simulate(1, 1)
    allow = protect_pod(cluster, "web", "cp1")
    cluster.start("upgrade", upgrade_arguments())
    wait_for(cluster, "default/web")
    cluster.abort()
    allow()
    cluster.join("w2")
    assert cluster.finish("join").status == "succeeded"
    assert (cluster.resume("upgrade").status, "cordon w2" in cordons(cluster.writes)) == ("succeeded", True)
    assert steps(cluster, "w2")[:3] == [OLD, f"{OLD} artifacts", f"{OLD} node"]


def test_dry_run_warns_about_removed_apis(simulate):
    cluster = simulate(1, 0)
    line = 'apiserver_requested_deprecated_apis{group="g",version="v1beta1",resource="things",removed_release="1.36"} 1'
    metrics = f"{line}\n{line.replace('1.36', '1.37')}".encode()
    cluster.intercept(lambda request: (200, metrics) if request.target.path == "/metrics" else None)
    state = cluster.start("upgrade", upgrade_arguments(), dry_run=True)
    (warning,) = (each for each in state.warnings if "things" in each)
    assert ("g/v1beta1" in warning, "1.36" in warning) == (True, True)


@pytest.mark.parametrize("rollback", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_upgrade_survives_a_crash_at_every_journal_entry(simulate, rollback):
    cluster, version = simulate(2, 1), OLD if rollback else NEW
    if rollback:
        upgrade(cluster)
    cluster.api.add(pod("web", "w1"))
    killer = Killer(cluster)
    ended = killer.run("upgrade", upgrade_arguments(version=version, rollback=rollback))
    assert (ended.status, ended.error) == ("succeeded", "")
    assert len(killer.seen) == 4 * len(ended.phases)
    assert {cluster.coordinator.publisher.spec(host.name).cluster.kubernetes_version for host in cluster.hosts} == {
        version
    }
    assert cordoned(cluster) == set()


def test_drained_node_stays_cordoned_until_uncordoned(cluster):
    cluster.api.add(pod("web", "w1"))
    for kind, expected in (("drain", {"w1"}), ("uncordon", set()), ("cordon", {"w1"})):
        state = cluster.run(kind, NodeArguments("w1"))
        assert (state.status, state.error, cordoned(cluster)) == ("succeeded", "", expected)
    assert drain_log(cluster) == ["cordon w1", "evict web", "uncordon w1", "cordon w1"]
