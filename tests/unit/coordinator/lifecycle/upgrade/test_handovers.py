"""What an upgrade does so that Services keep following their pods: it releases leases, and waits for kube-proxy."""

import pytest
from kubefort.model.reports.health import HostHealth
from kubefort_coordinator.core.engine.phase import DONE, Done, Wait
from kubefort_coordinator.core.state.records.documents import NodeUpgradeState
from kubefort_coordinator.lifecycle.hosts import host_health
from kubefort_coordinator.lifecycle.objects.kube_proxy import STALLED_S, UpdateKubeProxy
from kubefort_coordinator.lifecycle.rollout import drain
from kubefort_coordinator.lifecycle.upgrade import leases
from kubefort_coordinator.lifecycle.upgrade.node_phases import UpgradeNodes
from msgspec.structs import replace

from tests.explore import orders, rest
from tests.explore.api_outages import refuse_connections
from tests.explore.objects import pod
from tests.explore.templates import NEW

MANAGER = "kube-controller-manager"


def renew(cluster, name, holder):
    metadata = {"name": name, "namespace": "kube-system"}
    cluster.api.put("leases", {"metadata": metadata, "spec": {"holderIdentity": holder, "renewTime": str(cluster.now)}})


def lease_patches(cluster):
    return [(write.name, write.body) for write in cluster.writes if write.target.resource == "leases"]


def switched(cluster, monkeypatch, *, converged=True):
    """Return the phase after it has prepared cp1, which holds one of the leases, and has given it the new version."""

    async def nothing(*_):
        return ""

    monkeypatch.setattr(drain, "drain_host", nothing)
    monkeypatch.setattr(host_health, "node_blocker", nothing)
    renew(cluster, MANAGER, "cp1_old")
    renew(cluster, "kube-scheduler", "cp2_old")
    phase, coordinator = UpgradeNodes("cp1", NEW), cluster.coordinator
    assert cluster.do(phase.prepare(coordinator, coordinator.records.require_host("cp1"))) is None
    set_step(cluster, "node")
    monkeypatch.setattr(host_health, "not_converged", lambda *_: "" if converged else "cp1")
    return phase


def set_step(cluster, step):
    records = cluster.coordinator.records
    records.put_host(replace(records.require_host("cp1"), node_upgrade=NodeUpgradeState(NEW, step)))


def poll(cluster, phase, times=3):
    for _ in range(times):
        assert cluster.do(phase.health_blocker(cluster.coordinator, "cp1")) == ""
        cluster.wait(leases.STILL_S)


def test_lease_of_a_replaced_process_is_released_once(simulate, monkeypatch):
    cluster = simulate(3, 0)
    phase = switched(cluster, monkeypatch)
    version = cluster.api.get("leases", MANAGER, "kube-system")["metadata"]["resourceVersion"]
    recover = refuse_connections(cluster)
    poll(cluster, phase)
    recover()
    poll(cluster, phase, 5)
    assert lease_patches(cluster) == [
        (MANAGER, {"metadata": {"resourceVersion": version}, "spec": {"holderIdentity": ""}})
    ]


@pytest.mark.parametrize("doubt", ["not converged", "reverted", "renewed", "recent", "new holder", "same hostname"])
def test_lease_is_kept_if_its_holder_may_run(simulate, monkeypatch, doubt):
    cluster = simulate(3, 0)
    if doubt == "same hostname":
        cluster.host("cp2").other_facts["hostname"] = "cp1"
        other = cluster.coordinator.records.require_host("cp2")
        cluster.coordinator.records.put_host(replace(other, facts=replace(other.facts, hostname="cp1")))
    phase = switched(cluster, monkeypatch, converged=doubt != "not converged")
    if doubt == "reverted":
        set_step(cluster, "artifacts")
    if doubt == "new holder":
        renew(cluster, MANAGER, "cp1_new")
    for _ in range(4):
        cluster.do(phase.health_blocker(cluster.coordinator, "cp1"))
        cluster.wait(1.0 if doubt == "recent" else leases.STILL_S)
        if doubt == "renewed":
            renew(cluster, MANAGER, "cp1_old")
    assert lease_patches(cluster) == []


def pin_updated_pods(cluster, count):
    """Have kube-proxy's DaemonSet report this many updated pods of its three."""
    proxy = cluster.api.get("daemonsets", "kube-proxy", "kube-system")
    cluster.api.pin("daemonsets", proxy, {"status": {"updatedNumberScheduled": count}})


@pytest.mark.parametrize("finishes", [True, False])
def test_kube_proxy_rolls_out_alone_for_a_limited_time(cluster, finishes):
    phase = UpdateKubeProxy()
    pin_updated_pods(cluster, 2)
    for _ in range(2):
        assert isinstance(cluster.do(phase.run(cluster.coordinator)), Wait)
    written = [write.target.resource for write in cluster.writes]
    assert (written.count("daemonsets"), written.count("deployments")) == (1, 0)
    pin_updated_pods(cluster, 2 + finishes)
    cluster.wait(STALLED_S)
    outcome = cluster.do(phase.run(cluster.coordinator))
    assert isinstance(outcome, Done)
    assert (outcome == DONE) == finishes


@pytest.mark.parametrize(
    "at_first", [orders.health(HostHealth(proxy_stale=True)), orders.no_answer], ids=["stale", "silent"]
)
@pytest.mark.parametrize("syncs", [True, False])
def test_a_ready_kube_proxy_counts_once_it_has_synced_its_rules(cluster, at_first, syncs):
    def run():
        return cluster.do(phase.run(cluster.coordinator))

    def add_proxy(name, node, **metadata):
        changes = {"metadata": {"labels": {"k8s-app": "kube-proxy"}, **metadata}}
        cluster.api.add(rest.merged(pod(name, node, "DaemonSet", "kube-system"), changes), pinned=True)

    phase = UpdateKubeProxy()
    add_proxy("old", "w1", deletionTimestamp="2027-01-01T00:00:00Z", finalizers=["test"])
    add_proxy("foreign", "not-enrolled")
    add_proxy("unscheduled", "")
    assert run() == Wait("kube-proxy on w1 to sync its rules", 2.0)
    cluster.api.remove("pods", "old", "kube-system")
    cluster.host("w1").answers["health"] = at_first
    assert run() == Wait("kube-proxy on w1 to sync its rules", 2.0)
    if syncs:
        cluster.host("w1").answers.clear()
        assert run() == DONE
    else:
        cluster.wait(STALLED_S)
        assert run() == Done("no confirmation that kube-proxy on w1 has synced its rules")
    assert [[kind for kind, _ in host.orders].count("health") for host in cluster.hosts] == [1, 2, 1]
