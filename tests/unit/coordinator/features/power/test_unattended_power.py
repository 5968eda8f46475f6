"""What the coordinator does about missing hosts by itself, if `fencing.enabled` is set."""

import asyncio
from datetime import UTC, datetime
from functools import partial

import pytest
from kubefort.model.operations.power_record import Fence, PowerArguments, PowerRecord
from kubefort.model.operations.reboot import RebootArguments
from kubefort.model.settings.cluster import RebootSchedule
from kubefort.model.settings.power import Fencing
from kubefort.v1.fleet_pb2 import ReportProbeRequest
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings
from kubefort_coordinator.features.power import announcements, evidence
from kubefort_coordinator.features.power.memory import PowerMemory
from kubefort_coordinator.features.power.records import POWER_RECORD
from kubefort_coordinator.lifecycle.backups.records import LEFT_OUT, LeftOut
from kubefort_coordinator.lifecycle.workloads import out_of_service
from msgspec.structs import replace

from tests.explore import rest
from tests.explore.bmcs import Bmcs

BOOT_S = 300
FOREVER = 4e9
FENCED_AND_STARTED = ["off", "taint", "on"]
SETTINGS = {
    "replicated": True,
    "controllers": ("power", "returned-hosts"),
    "fencing": Fencing(enabled=True),
    "reboot_schedule": RebootSchedule(reboot_timeout_minutes=BOOT_S // 60),
}


class Rack:
    """Five hosts with BMCs. The log of each machine also gets "taint" and "untaint" for its node.

    Attributes:
        life: Host → what the probes find, if that is not the truth.
        renewing: The hosts whose kubelet renews its lease whatever has happened.
        on_probe: Called once for each round of probes.
    """

    def __init__(self, cluster):
        self.cluster, self.machines = cluster, Bmcs(cluster)
        self.life, self.renewing, self.probes = {}, set(), set()
        self.on_probe = lambda: None
        cluster.intercept(self._serve)
        cluster.replace("kubefort.model.bounds.bounded", lambda value, *_: value)  # it takes half of each wait
        for host in cluster.hosts:
            host.answers["probe"] = self._probe
            cluster.do(self.machines[host.name].register)
        cluster.wait(40)  # a coordinator that has just started fences no host

    @property
    def operations(self):
        return [state for state in self.cluster.operations if state.kind in ("node-power", "node-fence")]

    def host(self, name):
        return self.cluster.coordinator.records.require_host(name)

    def update(self, name="w1", **changes):
        self.cluster.coordinator.publisher.update_host(name, **changes)

    def set_fencing(self, *, enabled):
        coordinator = self.cluster.coordinator
        settings = coordinator.records.require_cluster().cluster
        coordinator.publisher.update_cluster(cluster=replace(settings, fencing=Fencing(enabled=enabled)))

    def logs(self, *names):
        return [self.machines[name].log for name in names]

    def refusal(self, name):
        return self.cluster.coordinator.memory(PowerMemory).fence_refusals[name].reason

    def events(self, reason):
        return [event.host for _, event in self.cluster.coordinator.records.events() if event.reason == reason]

    def wait(self, seconds):
        """Let time pass in steps, so that no poll is more than a few seconds late."""
        for _ in range(seconds // 10):
            self.cluster.wait(10)

    def fail(self, *names, on=True):
        """Let hosts hang or, unless they stay `on`, go off. The coordinator loses their agents at once."""
        for name in names:
            self.machines[name].on = on
            self.machines[name].log.clear()
        self.cluster.stop_agent(*names)
        self.cluster.power_off(*names)

    def reset_bmcs(self, *names, seconds=30):
        """Let these BMCs lose power for a while."""
        for name in names:
            self.machines[name].fault = "unreachable"
        self.wait(seconds)
        for name in names:
            self.machines[name].fault = None

    def lose_power(self, *names):
        """Cut the power of these hosts and their BMCs for 30 s. The hosts stay off."""
        self.fail(*names, on=False)
        self.reset_bmcs(*names)

    def outage(self, seconds=0):
        """Cut the power of all hosts. Those that were running boot after this time."""
        running = [host.name for host in self.cluster.hosts if host.up]
        self.cluster.power_off(*running)
        self.cluster.wait(seconds)
        self.cluster.power_on(*running)
        self.cluster.wait(10)

    def boot(self, name):
        self.wait(10)
        machine, booted = self.machines[name], self.cluster.now
        machine.host.edit_status = lambda _, status: replace(status, booted=booted)
        machine.boot()
        self.wait(20)

    async def _probe(self, agent, stub, order):
        if (probe := (self.cluster.now, order.address, len(self.operations))) not in self.probes:
            self.probes.add(probe)
            self.on_probe()
        host = agent.simulation.machine(order.address)
        life = self.life.get(host.name, "alive" if host.up else "gone")
        await stub.ReportProbe(ReportProbeRequest(id=order.id, life=life, detail=life))

    def _serve(self, request):
        if request.target.namespace == "kube-node-lease" and self.cluster.host(request.host).serves_api:
            silent_since = None if request.name in self.renewing else self.cluster.host(request.name).heard
            renewed = datetime.fromtimestamp((silent_since or self.cluster.now) // 10 * 10, UTC)
            return 200, {"spec": {"renewTime": renewed.isoformat()}}
        if (request.method, request.target.resource) == ("PATCH", "nodes") and "taints" in request.body.get("spec", ()):
            self.machines[request.name].log.append("taint" if out_of_service.taint_of(request.body) else "untaint")
        return None


@pytest.fixture
def no_shutdown(monkeypatch):
    """Keep a stopping coordinator from asking this machine's systemd whether the host shuts down."""
    monkeypatch.setattr(announcements.shutdown, "under_way", partial(asyncio.sleep, 0))


@pytest.fixture
def rack(no_shutdown, simulate):
    """The only coordinator runs on cp1."""
    return Rack(simulate(3, 2, store="sqlite", **SETTINGS))


def test_a_host_is_fenced_as_soon_as_kubernetes_marks_it_and_is_powered_on_only_once(rack):
    w1, cluster = rack.machines["w1"], rack.cluster
    rack.fail("w1")
    cluster.exact = True
    cluster.wait(49)
    assert w1.log == []
    cluster.wait_until(lambda: w1.log == FENCED_AND_STARTED, within=3)
    cluster.exact = False
    assert (rack.events("FencingRefused"), rack.events("HostLost")) == ([], ["w1"])
    rack.boot("w1")
    earlier = rack.events("FencingRefused")
    rack.fail("w1")
    rack.wait(2 * BOOT_S)
    assert (w1.log, rack.refusal("w1")) == (["off", "taint"], "HeldOff")
    assert rack.events("FencingRefused") == [*earlier, "w1"]

    rack.fail("w2")  # a host that is held off counts as missing
    rack.wait(100)
    assert (rack.machines["w2"].log, rack.refusal("w2")) == ([], "TooManyMissing")
    rack.boot("w2")
    cluster.start("node-power", PowerArguments("w1", "on"))
    rack.wait(100)
    assert (w1.on, rack.refusal("w1")) == (True, "Booting")
    rack.boot("w1")
    rack.fail("w1")
    rack.wait(60)
    assert w1.log == FENCED_AND_STARTED


def test_a_host_that_does_not_come_back_gets_time_to_boot_also_under_a_new_leader(rack):
    rack.lose_power("w1")
    rack.wait(30)
    rack.cluster.crash_coordinator()
    rack.wait(BOOT_S - 20)
    assert (rack.machines["w1"].log, rack.refusal("w1")) == (["taint", "on"], "Booting")
    rack.wait(BOOT_S)
    assert (rack.machines["w1"].log, rack.refusal("w1")) == (["taint", "on", "off"], "HeldOff")


def test_the_count_lapses_after_a_day(rack):
    rack.fail("w1")
    rack.wait(60)
    assert rack.machines["w1"].log == FENCED_AND_STARTED
    rack.boot("w1")
    rack.cluster.wait(evidence.LAPSE_S)
    rack.fail("w1")
    rack.wait(60)
    assert rack.machines["w1"].log == FENCED_AND_STARTED


@pytest.mark.usefixtures("no_shutdown")
@pytest.mark.parametrize(("errors", "log"), [((), FENCED_AND_STARTED), (("alarm",), [])])
def test_a_new_leader_fences_the_old_one_if_the_others_have_quorum(simulate, errors, log):
    rack = Rack(simulate(3, 2, **SETTINGS))
    cluster = rack.cluster
    cluster.host("cp3").member.errors = errors
    rack.fail("cp1")
    cluster.wait_until(lambda: cluster.simulation.has_leader, within=120)
    rack.wait(20)
    assert (rack.machines["cp1"].log, rack.refusal("cp1")) == ([], "JustElected")
    rack.wait(50)
    assert rack.machines["cp1"].log == log
    assert log or rack.refusal("cp1") == "QuorumAtRisk"


@pytest.mark.parametrize("second_loss", ["BMCs", "cluster", "only the hosts"])
def test_hosts_that_stay_off_are_powered_on_without_an_api(rack, second_loss):
    names = ("cp2", "cp3")
    rack.fail(*names, on=False)
    rack.outage()
    rack.wait(40)
    assert rack.logs(*names) == [["on"], ["on"]]
    for name in names:
        rack.boot(name)
    rack.fail(*names, on=False)
    if second_loss == "cluster":
        rack.outage()
    if second_loss == "BMCs":
        rack.reset_bmcs(*names, seconds=60)
    rack.wait(60)
    heals = second_loss != "only the hosts"
    assert [(rack.machines[name].on, POWER_RECORD.of(rack.host(name)).held_off) for name in names] == [
        (heals, not heals)
    ] * 2


@pytest.mark.parametrize("later", ["nothing", "a new leader", "a reboot", "a power loss of the BMCs"])
def test_hung_members_that_a_person_switches_off_stay_off(rack, later):
    rack.fail("cp2", "cp3")
    rack.wait(60)
    rack.machines["cp2"].on = rack.machines["cp3"].on = False
    if later == "a new leader":
        rack.cluster.crash_coordinator()
    rack.wait(100)
    if later == "a reboot":
        rack.outage()
    if later == "a power loss of the BMCs":
        rack.reset_bmcs("cp2", "cp3", seconds=60)
    rack.wait(100)
    assert (rack.logs("cp2", "cp3"), rack.refusal("cp2")) == ([[], []], "HeldOff")


@pytest.mark.parametrize("during_the_fence", [False, True])
def test_a_worker_that_a_person_switches_off_is_fenced_and_stays_off(rack, during_the_fence):
    w1 = rack.machines["w1"]
    rack.fail("w1", on=during_the_fence)
    rack.cluster.coordinator.records.watchers.append(lambda kind, _: w1.cut() if kind == "operation" else None)
    rack.wait(300)
    assert (w1.log, rack.refusal("w1")) == (["taint"], "HeldOff")


@pytest.mark.parametrize(
    ("changes", "reason"),
    [({"key_hashes": ()}, "Revoked"), ({"parts": LEFT_OUT.entry(LeftOut())}, "BeforeRestore")],
)
def test_an_outage_does_not_power_on_every_host(rack, changes, reason):
    rack.fail("w1", "w2", on=False)
    rack.update(**changes)
    rack.outage()
    rack.wait(100)
    assert (rack.logs("w1", "w2"), rack.refusal("w1")) == ([[], ["on"]], reason)


@pytest.mark.parametrize("case", ["an outage", "fencing was off", "a pause has expired", "long ago"])
def test_a_boot_of_the_coordinators_host_is_not_always_an_outage(rack, case):
    rack.set_fencing(enabled=case != "fencing was off")
    rack.update(paused_until=rack.cluster.now + 60 if case == "a pause has expired" else 0.0)
    rack.fail("w1", on=False)
    rack.cluster.intercept(lambda _: rest.status(503, "ServiceUnavailable"))
    rack.outage(100)
    if case == "long ago":
        rack.set_fencing(enabled=False)
        rack.cluster.wait(evidence.OUTAGE_S)
    rack.set_fencing(enabled=True)
    rack.wait(200)
    expected = (["on"], "Booting") if case == "an outage" else ([], "HeldOff")
    assert (rack.machines["w1"].log, rack.refusal("w1")) == expected


@pytest.mark.parametrize("after", ["a hung reboot", "a failed fence"])
def test_a_host_that_a_person_switches_off_stays_off_after(rack, after):
    w1 = rack.machines["w1"]
    rack.update(parts=POWER_RECORD.entry(PowerRecord(announced="reboot" if after == "a hung reboot" else "")))
    rack.fail("w1")
    w1.fault = "cannot switch"
    rack.wait(100)
    w1.on, w1.fault = False, None
    rack.wait(BOOT_S)
    rack.cluster.crash_coordinator()
    rack.wait(BOOT_S + 20)
    assert (w1.on, rack.refusal("w1")) == (False, "HeldOff")


def test_a_slow_host_is_not_cycled_while_it_boots_after_a_common_power_loss(rack):
    rack.fail("w1", "w2")
    rack.boot("w2")
    rack.wait(100)
    assert (rack.machines["w1"].log, rack.refusal("w1")) == ([], "Booting")


def test_a_host_that_keeps_rebooting_delays_the_fence_of_another_only_for_a_while(rack):
    rack.fail("w1")
    for _ in range(2 * BOOT_S // 130 + 2):
        rack.fail("w2")
        rack.boot("w2")
        rack.wait(100)
    assert rack.machines["w1"].log == FENCED_AND_STARTED


def _record(**changes):
    return lambda rack: rack.update(**changes)


def _machine(**changes):
    return lambda rack: vars(rack.machines["w1"]).update(changes)


def _probes_find(life):
    return lambda rack: rack.life.update(w1=life)


def _kubelet_renews(rack):
    rack.renewing.add("w1")


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (_kubelet_renews, "SignsOfLife"),
        (_probes_find("alive"), "SignsOfLife"),
        (_probes_find("unknown"), "NoEvidence"),
        (_machine(uuid="9b2f6c1e-77aa-4d03-a1c5-0e84d2b6f319", on=False), "WrongBMC"),
        (_machine(fault="unreachable"), "BMCUnconfirmed"),
        (_record(paused_until=FOREVER), "Paused"),
        (_record(leaving=True), "InOperation"),
        (_record(parts=POWER_RECORD.entry(PowerRecord(off_by="operator/a"))), "SwitchedOff"),
        (_record(parts=POWER_RECORD.entry(PowerRecord(announced="shutdown"))), "SwitchedOff"),
        (lambda rack: rack.cluster.stop_agent("w2"), "TooManyMissing"),
        (lambda rack: rack.cluster.coordinator.publisher.update_cluster(unconfirmed=True), "Unconfirmed"),
        (lambda rack: rack.cluster.coordinator.records.put_settings(CoordinatorSettings("192.0.2.4")), "OwnHost"),
    ],
)
def test_a_refusal_is_recorded_once(rack, change, reason):
    rack.fail("w1")
    change(rack)
    rack.wait(150)
    assert (rack.machines["w1"].log, rack.refusal("w1"), rack.events("FencingRefused").count("w1")) == ([], reason, 1)


def test_a_host_that_vanishes_while_it_updates_its_packages_is_left_alone(rack):
    def hang(spec):
        if spec.reboot and spec.reboot.action == "update":
            worker.is_silent = True

    worker = rack.cluster.host("w1")
    worker.on_apply = hang
    rack.cluster.start("reboot", RebootArguments(hosts=("w1",), update=True))
    rack.cluster.wait_until(lambda: worker.is_silent, within=300)
    rack.fail("w1")
    rack.wait(150)
    assert (rack.machines["w1"].log, rack.refusal("w1"), rack.events("FencingRefused")) == ([], "InOperation", ["w1"])


def test_a_host_that_answers_only_some_probes_is_slow_and_not_dead(rack):
    rack.fail("w1")
    rack.on_probe = lambda: rack.life.update(w1="gone" if rack.life.get("w1") == "alive" else "alive")
    rack.cluster.exact = True
    rack.wait(120)
    assert (rack.machines["w1"].log, rack.operations, rack.refusal("w1")) == ([], [], "SignsOfLife")


def test_a_host_that_an_operator_switched_off_does_not_count(rack):
    rack.update("w2", parts=POWER_RECORD.entry(PowerRecord(off_by="operator/a")))
    rack.lose_power("w1", "w2")
    rack.wait(100)
    assert rack.logs("w1", "w2") == [["taint", "on"], []]


def test_nothing_is_asked_without_the_setting_or_about_a_host_whose_kubelet_runs(rack):
    rack.cluster.stop_agent("w1")
    rack.wait(100)
    rack.set_fencing(enabled=False)
    rack.fail("w2", on=False)
    rack.wait(100)
    assert (rack.machines.calls, rack.probes, rack.cluster.coordinator.memory(PowerMemory).fence_refusals) == (
        0,
        set(),
        {},
    )
    rack.set_fencing(enabled=True)
    rack.wait(30)
    assert rack.machines.calls


@pytest.mark.parametrize(
    "change", [_probes_find("alive"), _kubelet_renews, _record(paused_until=FOREVER), lambda rack: rack.fail("w2")]
)
def test_the_operation_checks_again(rack, change):
    rack.fail("w1")
    rack.on_probe = lambda: change(rack) if rack.operations else None
    rack.wait(70)
    assert (rack.machines["w1"].log, [state.status for state in rack.operations]) == ([], ["failed"])
    rack.on_probe = lambda: None
    rack.boot("w1")
    assert rack.operations[0].status == "aborted"


def test_a_failed_attempt_is_repeated_ever_more_slowly_until_an_operator_aborts_it(rack):
    rack.fail("w1")
    rack.machines["w1"].fault = "cannot switch"
    rack.wait(400)
    assert (len(rack.operations), rack.refusal("w1")) == (3, "AttemptFailed")
    rack.cluster.abort()
    rack.machines["w1"].fault = None
    rack.wait(400)
    assert (rack.machines["w1"].log, rack.refusal("w1")) == ([], "InOperation")


@pytest.mark.parametrize("requested", [True, False])
def test_a_reboot_that_hangs_gets_one_power_cycle(rack, requested):
    w1, cluster = rack.machines["w1"], rack.cluster
    if requested:
        w1.host.lost = True
        cluster.start("reboot", RebootArguments(hosts=("w1",), timeout_s=100.0))
        cluster.wait_until(lambda: not w1.host.up, within=300)
    else:
        rack.fail("w1")
    cluster.coordinator.publisher.update_part("w1", POWER_RECORD, PowerRecord(announced="reboot"))
    rack.wait((100 if requested else BOOT_S) - 10)
    assert (w1.log, rack.refusal("w1")) == ([], "Rebooting")
    rack.wait(70)
    assert w1.log == ["off", "on"]
    if requested:  # the rollout still waits for the host
        assert cluster.operation("reboot").status == "running"
    rack.wait(2 * BOOT_S)
    assert (w1.log, rack.refusal("w1")) == (["off", "on", "off", "taint"], "HeldOff")


def test_a_power_on_counts_although_the_answer_of_the_bmc_is_lost(rack):
    w1 = rack.machines["w1"]
    rack.fail("w1")
    w1.fault = "loses answers"
    rack.wait(60)
    rack.cluster.crash_coordinator()
    rack.wait(BOOT_S - 20)
    assert (w1.log, rack.refusal("w1")) == (FENCED_AND_STARTED, "Booting")
    rack.wait(BOOT_S)
    assert (w1.log, rack.refusal("w1")) == ([*FENCED_AND_STARTED, "off"], "HeldOff")


def test_a_fault_that_resets_the_bmc_at_every_power_on_causes_no_loop(rack):
    w1 = rack.machines["w1"]
    rack.lose_power("w1")
    rack.wait(30)
    w1.on = False
    rack.reset_bmcs("w1", seconds=60)
    rack.wait(60)
    assert (w1.log, rack.refusal("w1")) == (["taint", "on"], "HeldOff")


def test_a_booting_host_is_not_cut_when_the_clock_is_set_forward(rack):
    rack.fail("w1")
    rack.wait(60)
    rack.cluster.coordinator.clock = lambda: rack.cluster.now + 3600
    rack.wait(100)
    assert (rack.machines["w1"].log, rack.refusal("w1")) == (FENCED_AND_STARTED, "Booting")


def test_a_host_that_an_operator_switched_off_stays_off_when_the_clock_is_set_back(rack):
    rack.fail("w1", on=False)
    rack.update(parts=POWER_RECORD.entry(PowerRecord(off_by="operator/a", off_at=rack.cluster.now - 3600)))
    rack.wait(20)
    assert POWER_RECORD.of(rack.host("w1")).off_by
    rack.boot("w1")
    assert not POWER_RECORD.of(rack.host("w1")).off_by


def test_a_host_that_vanished_while_paused_is_left_alone_after_the_pause(rack):
    rack.update(paused_until=rack.cluster.now + 20)
    rack.fail("w1", on=False)
    rack.wait(200)
    rack.cluster.crash_coordinator()
    rack.wait(200)
    assert (rack.machines["w1"].log, rack.refusal("w1")) == ([], "Paused")
    rack.update(paused_until=0.0)
    rack.wait(60)
    assert rack.machines["w1"].log == ["taint"]


@pytest.mark.parametrize("change", [_record(paused_until=FOREVER), _record(leaving=True)])
def test_a_host_that_is_paused_or_reset_during_its_fence_stays_off(rack, change):
    rack.cluster.intercept(lambda request: change(rack) if str(request) == "PATCH nodes/w1" else None)
    rack.fail("w1")
    rack.wait(200)
    assert rack.machines["w1"].log == ["off", "taint"]


def test_the_taint_goes_from_a_rebooted_node_that_needs_a_pod_to_become_ready(rack):
    rack.fail("w1")
    rack.wait(60)
    status = {"conditions": [{"type": "Ready", "status": "False"}], "nodeInfo": {"bootID": "another"}}
    rack.cluster.api.pin("nodes", rack.cluster.node("w1"), {"status": status})
    rack.boot("w1")
    assert rack.machines["w1"].log == [*FENCED_AND_STARTED, "untaint"]


def test_a_refused_login_is_not_repeated_until_the_account_is_locked(rack):
    rack.machines["w1"].fault = "refuses logins"
    rack.fail("w1")
    rack.wait(600)
    assert rack.machines["w1"].log == ["login"]
    rack.machines["w1"].fault = None
    rack.wait(400)
    assert rack.machines["w1"].log == ["login", *FENCED_AND_STARTED]


def test_an_unexpected_answer_stops_no_loop(rack):
    nonsense = 200, {"spec": None, "status": {"conditions": [None]}}
    undo = rack.cluster.intercept(lambda request: nonsense if str(request).startswith("GET nodes/") else None)
    rack.update("w2", parts=POWER_RECORD.entry(PowerRecord(fence=Fence(pods_gone=True))))
    rack.fail("w1")
    rack.wait(20)
    undo()
    assert len(rack.cluster.take_errors()) >= 2
    rack.wait(120)
    assert (rack.machines["w1"].log, POWER_RECORD.of(rack.host("w2")).fence) == (FENCED_AND_STARTED, None)
