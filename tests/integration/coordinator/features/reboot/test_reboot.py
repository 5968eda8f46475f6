"""Rolling reboots: order, exactly one reboot each, pauses, crashes and the schedule."""

from functools import partial

import pytest
from kubefort.errors import KubefortError
from kubefort.model.hosts import reasons
from kubefort.model.hosts.status import Pending
from kubefort.model.operations.operation import DrainSettings
from kubefort.model.operations.reboot import RebootArguments
from kubefort_coordinator.features.reboot.schedule import due
from kubefort_coordinator.lifecycle.rollout import cordon
from kubefort_coordinator.lifecycle.rollout.cordon_record import CORDON
from msgspec.structs import replace

from tests.explore import rest
from tests.explore.crashes import Killer
from tests.explore.objects import budget, cordons, evictions, pod

DAY_S = 86400.0
ALWAYS = {"windows": ["00:00-00:00"]}
NOT_READY = {"status": {"conditions": [{"type": "Ready", "status": "False", "message": "no network"}]}}


class Machines:
    """Logs each update and reboot. Updates fail on `broken` hosts, and `dead` ones do not return from a reboot."""

    def __init__(self, cluster, **required):
        self.log, self.broken, self.dead = [], set(), set()
        self.after_update, self.after_boot = {}, {}
        self._cluster, self._updates = cluster, set()
        for host in cluster.hosts:
            host.on_apply, host.edit_status = partial(self._act, host), partial(self._status, host)
            host.reboot_required = tuple(required.get(host.name, "").split())
        cluster.wait()

    def _act(self, host, spec):
        request = spec.reboot
        if request and request.action == "update" and (host.name, request.id) not in self._updates:
            self._updates.add((host.name, request.id))
            self._record("update", host.name)
            host.reboot_required = tuple(self.after_update.get(host.name, "").split())
        if request and request.action == "reboot" and request.boot_id == host.boot_id:
            self._record("reboot", host.name)
            host.lost = host.name in self.dead

    def _status(self, host, spec, status):
        if spec.reboot and spec.reboot.action == "update" and host.name in self.broken:
            return replace(status, converged=False, pending=(Pending("", reasons.PACKAGE_INSTALL_FAILED, "E: 404"),))
        if host.boots > 1 and host.name in self.after_boot:
            return replace(status, reboot_required=tuple(self.after_boot[host.name].split()))
        return status

    def _record(self, action, name):
        is_cordoned = self._cluster.node(name)["spec"].get("unschedulable")
        self.log.append(f"{action} {name}" + ("" if is_cordoned else " without a drain"))


def reboot(cluster, *hosts, **options):
    return cluster.run("reboot", RebootArguments(hosts=hosts, all=not hosts, **options))


def scheduled(cluster):
    cluster.wait()
    return cluster.do(due(cluster.coordinator))


def follow_schedule(cluster):
    while (arguments := scheduled(cluster)) is not None:
        cluster.run("reboot", arguments)


def test_the_only_node_reboots_without_a_drain_unless_a_pod_would_be_lost(simulate):
    cluster = simulate(1, 0)
    machines = Machines(cluster)
    for added in (pod("web", "cp1"), budget("web"), pod("bare", "cp1", owner="")):
        cluster.api.add(added)
    state = reboot(cluster)
    assert (state.status, "default/bare" in state.error, machines.log) == ("failed", True, [])

    cluster.api.remove("pods", "bare", "default")
    assert cluster.resume().status == "succeeded"
    assert (machines.log, cordons(cluster.writes), evictions(cluster.writes)) == (
        ["reboot cp1 without a drain"],
        [],
        [],
    )


def test_each_host_reboots_once_in_order_and_gets_its_cordon_state_back(simulate):
    cluster, names = simulate(3, 2), ("cp2", "cp3", "cp1", "w1", "w2")  # cp1 leads etcd and holds the virtual IP
    machines = Machines(cluster)
    cluster.api.patch("nodes", cluster.node("w1"), {"spec": {"unschedulable": True}})
    assert cluster.kfctl("node reboot --all --yes").exit_code == 0
    assert machines.log == [f"reboot {name}" for name in names]
    assert cordons(cluster.writes) == [f"{verb} {n}" for n in names if n != "w1" for verb in ("cordon", "uncordon")]
    assert not any(cluster.coordinator.publisher.spec(name).reboot for name in names)
    reboot(cluster, "w2")
    assert machines.log[5:] == ["reboot w2"]


def test_if_required_is_decided_after_the_update(cluster):
    machines = Machines(cluster, w2="kernel")
    assert reboot(cluster, if_required=True).status == "succeeded"
    assert (machines.log, cordons(cluster.writes)) == (["reboot w2"], ["cordon w2", "uncordon w2"])
    assert reboot(cluster, if_required=True).id == ""
    machines.after_update["w1"] = "kernel"
    assert reboot(cluster, if_required=True, update=True).status == "succeeded"
    assert machines.log[1:] == ["update cp1", "update w1", "reboot w1", "update w2"]


def test_a_failed_update_pauses_with_its_output_and_is_repeated_by_a_resume(cluster):
    machines = Machines(cluster)
    machines.broken.add("w1")
    state = reboot(cluster, "w1", "w2", update=True)
    assert (state.status, "E: 404" in state.error, machines.log) == ("paused", True, ["update w1"])
    machines.broken.clear()
    assert cluster.resume().status == "succeeded"
    assert machines.log[1:] == ["update w1", "reboot w1", "update w2", "reboot w2"]


def test_a_host_that_does_not_return_pauses_and_is_not_rebooted_again(cluster):
    machines = Machines(cluster)
    machines.dead.add("w1")
    assert (reboot(cluster, "w1", "w2").status, machines.log) == ("paused", ["reboot w1"])
    assert cluster.coordinator.publisher.spec("w1").reboot is None
    assert (cordon.orphaned(cluster.coordinator), cordons(cluster.writes)) == ([], ["cordon w1"])

    cluster.host("w1").lost = False
    cluster.power_on("w1")
    cluster.wait_until(lambda: "uncordon w1" in cordons(cluster.writes))
    assert (cluster.resume().status, machines.log) == ("succeeded", ["reboot w1", "reboot w2"])


@pytest.mark.parametrize(("timeout", "status"), [("2m", "paused"), ("2h", "succeeded")])
def test_a_host_has_the_reboot_timeout_to_return(cluster, timeout, status):
    def start_w1():
        cluster.host("w1").lost = False
        cluster.power_on("w1")

    Machines(cluster).dead.add("w1")
    cluster.kfctl(f"node reboot w1 --yes --reboot-timeout={timeout} --timeout=1s")
    cluster.later(3600, start_w1)
    assert cluster.finish().status == status


def test_a_refused_uncordon_is_tried_until_the_drain_timeout_and_then_in_the_background(cluster):
    def refuse_uncordon(request):
        is_uncordon = not request.is_dry_run and cordons([request]) == ["uncordon w1"]
        return rest.status(500, "InternalError") if is_uncordon else None

    accept = cluster.intercept(refuse_uncordon)
    state = reboot(cluster, "w1", drain=DrainSettings(timeout_s=90.0))
    assert (state.status, "--on-drain-timeout=ignore" in state.hint) == ("paused", True)
    cluster.wait(600)
    assert cluster.node("w1")["spec"].get("unschedulable")
    accept()
    cluster.wait_until(lambda: not cluster.node("w1")["spec"].get("unschedulable"), within=60)


def test_a_drain_keeps_the_cordon_that_a_stopped_reboot_left(cluster):
    machines = Machines(cluster)
    machines.dead.add("w1")
    cluster.start("reboot", RebootArguments(hosts=("w1",)))
    cluster.wait_until(lambda: machines.log)
    cluster.abort()
    assert cluster.kfctl("node drain w1").exit_code == 0
    assert CORDON.of(cluster.coordinator.records.require_host("w1")) is None
    assert cordons(cluster.writes) == ["cordon w1"]


def test_a_resumed_batch_passes_its_gate_again(cluster):
    machines = Machines(cluster)
    machines.broken.update(("w1", "w2"))
    state = reboot(cluster, "w1", "w2", update=True, max_unavailable="2")
    machines.broken.clear()
    cluster.api.pin("nodes", cluster.node("cp1"), NOT_READY)
    cluster.call("ResumeOperation", id=state.id)
    cluster.wait(30)
    assert [phase.name for phase in cluster.operation().phases if phase.waiting_for] == ["gate"]
    cluster.api.unpin("nodes", cluster.node("cp1"))
    assert cluster.finish().status == "succeeded"


def test_a_delayed_reboot_is_withdrawn_while_another_etcd_member_is_down(simulate):
    cluster = simulate(3, 0)
    machines, host = Machines(cluster), cluster.host("cp3")
    host.is_stuck = True  # an inhibitor delays it
    cluster.start("reboot", RebootArguments(hosts=("cp3",)))
    cluster.wait_until(lambda: host.spec.reboot)
    cluster.host("cp1").member.errors = ("corrupt",)
    cluster.wait_until(lambda: not host.spec.reboot)
    host.is_stuck = False
    cluster.wait(30)
    assert machines.log == []
    cluster.host("cp1").member.errors = ()
    assert (cluster.finish().status, machines.log) == ("succeeded", ["reboot cp3"])


@pytest.mark.parametrize(("later", "abort", "reboots"), [(60, False, 1), (60, True, 2), (7 * DAY_S, False, 2)])
def test_the_same_command_resumes_only_a_recent_pause(cluster, later, abort, reboots):
    machines = Machines(cluster)
    machines.broken.add("w2")
    reboot(cluster, "w1", "w2", update=True)
    if abort:
        cluster.abort()
    machines.broken.clear()
    cluster.wait(later)
    assert reboot(cluster, "w1", "w2", update=True).status == "succeeded"
    assert (machines.log.count("reboot w1"), machines.log.count("reboot w2")) == (reboots, 1)


def test_an_aborted_request_does_not_reach_a_host_that_returns_later(cluster):
    machines, host = Machines(cluster), cluster.host("w1")
    host.is_stuck = True
    cluster.start("reboot", RebootArguments(hosts=("w1",)))
    cluster.wait_until(lambda: host.spec.reboot)
    cluster.stop_agent("w1")
    cluster.abort()
    cluster.start_agent("w1")
    host.is_stuck = False
    cluster.settle()
    assert machines.log == []
    assert (cluster.resume().status, machines.log) == ("succeeded", ["reboot w1"])


def test_a_coordinator_that_dies_at_every_write_reboots_each_host_once(simulate):
    cluster = simulate(1, 1)
    machines = Machines(cluster)
    killer = Killer(cluster, hosts=True)
    assert killer.run("reboot", RebootArguments(hosts=("cp1",), update=True)).status == "succeeded"
    assert machines.log == ["update cp1", "reboot cp1"]
    assert sum(place[-1].startswith("reboot") for place in killer.seen) == 2 * 7
    assert cordons(cluster.writes) == ["cordon cp1", "uncordon cp1"]


def test_warnings_refusals_and_unreachable_workers(cluster):
    machines = Machines(cluster)
    for names, count in ((("cp1",), 1), (("w1",), 0)):
        assert len(cluster.start("reboot", RebootArguments(hosts=names), dry_run=True).warnings) == count
    for arguments in (RebootArguments(), RebootArguments(hosts=("w1",), all=True), RebootArguments(hosts=("w9",))):
        with pytest.raises(KubefortError):
            cluster.start("reboot", arguments)
    cluster.stop_agent("w1")
    assert (reboot(cluster, skip_unreachable=True).status, machines.log) == ("succeeded", ["reboot cp1", "reboot w2"])


def test_the_schedule_needs_a_window_and_health(cluster):
    Machines(cluster, w1="kernel")
    assert scheduled(cluster) is None
    assert cluster.apply({"rebootSchedule": ALWAYS}).exit_code == 0
    assert not cluster.host("cp1").spec.cluster.reboot_schedule.windows
    assert scheduled(cluster) is not None

    cluster.api.pin("nodes", cluster.node("w2"), NOT_READY)
    assert scheduled(cluster) is None
    cluster.api.unpin("nodes", cluster.node("w2"))
    cluster.host("w2").other_facts["time"] = cluster.now - 7200.0
    cluster.wait(10)
    assert scheduled(cluster) is None, "the window may be open only by a wrong clock"


def test_the_schedule_never_loops(cluster):
    machines = Machines(cluster, w1="kernel", w2="kernel")
    machines.after_boot["w1"] = "kernel"  # for example, the boot loader's default is an older one
    cluster.apply({"rebootSchedule": ALWAYS})
    follow_schedule(cluster)
    cluster.wait(DAY_S)
    follow_schedule(cluster)
    assert machines.log == ["reboot w1", "reboot w2"]

    cluster.apply({"rebootSchedule": {**ALWAYS, "update": True}})
    follow_schedule(cluster)
    assert machines.log[2:] == ["update cp1", "update w1", "update w2"]
    machines.broken.add("cp1")
    for _ in range(2):
        cluster.wait(DAY_S)
        follow_schedule(cluster)
    assert machines.log[5:] == ["update cp1"]


def test_the_schedule_reboots_a_pinned_host_only_for_a_new_reason(cluster):
    machines = Machines(cluster, w1="kernel-a kernel-b")
    cluster.apply({"rebootSchedule": ALWAYS})
    for required, reboots in (("kernel-a kernel-b", 1), ("kernel-b", 1), ("kernel-b glibc", 2)):
        machines.after_boot["w1"] = required
        cluster.wait(DAY_S)
        follow_schedule(cluster)
        assert machines.log == ["reboot w1"] * reboots


def test_a_pod_that_stops_the_schedule_is_announced_and_the_named_setting_helps(cluster):
    machines, setting = Machines(cluster, w1="kernel"), "rebootSchedule.deleteEmptydirData"

    def apply(allowed):
        return cluster.apply({"rebootSchedule": {**ALWAYS, "deleteEmptydirData": allowed}}).output

    assert setting + " " not in apply(False)
    cluster.api.add(pod("metrics-server", "w1", volumes=[{"emptyDir": {}}]))
    warning = apply(False)
    assert ("metrics-server" in warning, setting in warning) == (True, True)
    state = cluster.run("reboot", scheduled(cluster))
    assert (state.status, setting in state.error, machines.log) == ("failed", True, [])
    assert "metrics-server" not in apply(True)
    assert (cluster.resume("reboot").status, machines.log) == ("succeeded", ["reboot w1"])
