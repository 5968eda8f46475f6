"""Rolling restarts."""

import calendar
import time

import pytest
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.operations.operation import RestartArguments
from kubefort_coordinator.lifecycle.hosts.host_health import not_converged
from kubefort_coordinator.lifecycle.rollout import health_gates

from tests.explore.crashes import Killer
from tests.support.coordinator.plans import IMPATIENT, QUICK_GATE, at_each_restart, succeeds, waiting_for

CONTROL_PLANES = ("cp1", "cp2", "cp3")
NOT_READY = {"status": {"conditions": [{"type": "Ready", "status": "False", "message": "PLEG is not healthy"}]}}


def restart(component, *hosts, gate=QUICK_GATE, **options):
    return RestartArguments(component, hosts=hosts, gate=gate, **options)


def restart_times(cluster, component):
    """Return the time of the component's restart request in each control-plane host's spec."""
    return [cluster.host(name).spec.restarts.get(component, "") for name in CONTROL_PLANES]


def test_restart_is_rolling_and_repeatable(simulate):
    cluster = simulate(3, 1)

    def others_not_converged(restarting):
        others = [name for name in CONTROL_PLANES if name != restarting.name]
        return restarting.name, [name for name in others if not_converged(cluster.coordinator, name)]

    order = at_each_restart(cluster, others_not_converged)
    first = succeeds(cluster.run("restart", restart("etcd", *CONTROL_PLANES)))
    assert order == [("cp2", []), ("cp3", []), ("cp1", [])]  # cp1 holds the virtual IP
    assert cluster.etcd.log == ["cp2 leads"]
    (requested_at,) = set(restart_times(cluster, "etcd"))

    began = int(cluster.now)
    assert succeeds(cluster.run("restart", restart("etcd", *CONTROL_PLANES))).id != first.id
    (requested_again,) = set(restart_times(cluster, "etcd"))
    assert requested_again != requested_at
    assert began <= calendar.timegm(time.strptime(requested_again, "%Y-%m-%dT%H:%M:%SZ")) <= cluster.now
    assert [host.starts["etcd"] for host in cluster.hosts[:3]] == [3, 3, 3]


def test_restart_waits_if_etcd_would_lose_quorum(simulate):
    cluster = simulate(3, 1)
    cluster.host("cp2").member.errors = ("corrupt",)
    cluster.start("restart", restart("etcd", "cp1"))
    cluster.wait(60)
    assert "2 are needed" in waiting_for(cluster)
    assert restart_times(cluster, "etcd") == ["", "", ""]
    cluster.host("cp2").member.errors = ()
    succeeds(cluster.finish())
    assert restart_times(cluster, "etcd")[0]


def test_invalid_restarts_are_refused(cluster):
    for wanted, words in (
        (restart("kubefort-agent", "w1"), "systemctl restart kubefort-agent"),
        (restart("etcd", "w1"), "w1 does not run etcd"),
        (restart("coredns", "cp1"), "cp1 does not run coredns"),
        (restart("kubelet", "cp9"), "there is no host cp9"),
        (restart("coredns"), "coredns"),
    ):
        with pytest.raises(KubefortError, match=words):
            cluster.start("restart", wanted)


def test_restarting_a_worker_kubelet_needs_no_quorum(simulate):
    cluster = simulate(3, 1)
    cluster.host("cp2").member.errors = ("corrupt",)
    ended = succeeds(cluster.run("restart", RestartArguments("kubelet", hosts=("w1",))))
    phases = ["record-health", "record-connectivity", "restart", "check-connectivity", "gate"]
    assert [phase.name for phase in ended.phases] == phases


def test_no_gate_blocks_the_restart_of_a_sick_etcd_member(simulate):
    cluster = simulate(3, 1)
    cluster.host("cp2").member.errors = ("corrupt",)
    for node in cluster.api.all("nodes"):
        cluster.api.pin("nodes", node, NOT_READY)
    cluster.start("restart", restart("etcd", "cp2"))
    cluster.wait_until(lambda: restart_times(cluster, "etcd")[1], within=60)
    cluster.host("cp2").member.errors = ()
    succeeds(cluster.finish())


def test_one_lost_request_does_not_turn_off_a_gate(cluster):
    failures = [Unavailable("connection reset")]

    def lose(request):
        if failures and request.target.resource == "nodes":
            raise failures.pop()

    cluster.intercept(lose)
    found = cluster.do(health_gates.measure_problems(cluster.coordinator, ()))
    assert (failures, found.unmeasured) == ([], ())
    failures += [Unavailable("connection refused")] * 100
    assert cluster.do(health_gates.measure_problems(cluster.coordinator, ())).unmeasured == ("nodes",)


def test_workers_restart_in_batches_and_a_failed_gate_stops_the_rest(simulate):
    cluster = simulate(1, 3)
    member, workers = cluster.host("cp1").member, ("w1", "w2", "w3")

    def restarted():
        return ["kubelet" in cluster.host(name).applied.restarts for name in workers]

    def break_etcd(spec):
        if spec.restarts:
            member.errors = ("corrupt",)

    cluster.host("w1").on_apply = break_etcd
    state = cluster.run("restart", restart("kubelet", *workers, max_unavailable="2", gate=IMPATIENT))
    assert (state.status, restarted()) == ("paused", [True, True, False])
    cluster.host("w1").on_apply, member.errors = None, ()
    assert (cluster.resume().status, restarted()) == ("succeeded", [True, True, True])


def test_each_host_restarts_once_despite_a_crash_at_every_journal_entry(simulate):
    cluster = simulate(3, 1)
    planes, killer = cluster.hosts[:3], Killer(cluster)
    ended = succeeds(killer.run("restart", restart("kube-apiserver", *CONTROL_PLANES)))
    assert len(killer.seen) >= 4 * len(ended.phases)
    assert len(set(restart_times(cluster, "kube-apiserver"))) == 1
    assert [host.starts["kube-apiserver"] for host in planes] == [2, 2, 2]


def test_a_restart_costs_each_host_one_generation(simulate):
    cluster = simulate(3, 1)
    generations = [host.spec.generation for host in cluster.hosts[:3]]
    succeeds(cluster.run("restart", restart("kube-scheduler", *CONTROL_PLANES)))
    assert [host.spec.generation - 1 for host in cluster.hosts[:3]] == generations
