"""The controller and the real operations, on a simulated clock. BMCs, probes, etcd and Kubernetes are simulated."""

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from kubefort.errors import Unavailable
from kubefort.model.hosts.spec import EtcdMembership
from kubefort.model.hosts.status import Facts, NodeStatus
from kubefort.model.operations.operation import OperationState
from kubefort.model.operations.power_record import Fence, PowerArguments, PowerRecord
from kubefort.model.operations.reboot import RebootArguments
from kubefort.model.reports.health import Life
from kubefort.model.settings.cluster import Cluster, RebootSchedule
from kubefort.model.settings.power import Bmc, Fencing, PowerReading
from kubefort.system import reachability
from kubefort.system.supervisor import Supervisor
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import (
    ClusterRecord,
    CoordinatorSettings,
    HostRecord,
    OperationRecord,
    RebootState,
)
from kubefort_coordinator.features.host_failure import witnesses
from kubefort_coordinator.features.power import controller, evidence, fence, outage, returned_hosts
from kubefort_coordinator.features.power import switch as power
from kubefort_coordinator.features.power.memory import PowerMemory
from kubefort_coordinator.features.reboot import operation as reboot
from kubefort_coordinator.features.registry import with_features
from msgspec.structs import replace

from tests.support.coordinator.kinds import OPERATION_TYPES
from tests.support.coordinator.simulated_hosts import Etcd

NAMES = ("cp1", "cp2", "cp3", "w1", "w2")
BOOT_S = 300
FENCED_AND_STARTED = ["off", "taint", "on"]


@dataclass
class Machine:
    """`kubelet_stopped` is a time. `log` has what was done to the machine and its node."""

    on: bool = True
    life: Life = "alive"
    kubelet_stopped: float | None = None
    bmc: str = "works"
    ready: str = "True"
    boots: int = 0
    booted: float = 0.0
    taints: list[Any] = field(default_factory=list)
    log: list[str] = field(default_factory=list)


class Rack:
    """Five hosts with BMCs, and their coordinator. It is also their Kubernetes API."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.now, self.api_works, self.etcd = directory, 1_800_000_000.0, True, Etcd()
        self.machines = {name: Machine() for name in NAMES}
        self.on_probe: Callable[[], None] = lambda: None
        self.calls = 0
        self._open()
        schedule = RebootSchedule(reboot_timeout_minutes=BOOT_S // 60)
        cluster = Cluster("v1.36.2", fencing=Fencing(enabled=True), reboot_schedule=schedule)
        self.coordinator.records.put_cluster(ClusterRecord(cluster, "cp1", bootstrapped=True))
        for index, name in enumerate(NAMES):
            facts, bmc = Facts(name, name, f"192.0.2.{index + 1}"), Bmc(f"ipmi://{name}", "admin", "")
            host = HostRecord(name, "worker", facts.address, facts, index, stage="node", joined=True, bmc=bmc)
            host = replace(host, key_hashes=("key",))
            plane = replace(host, role="control-plane", etcd=EtcdMembership((), "new"))
            self.coordinator.records.put_host(plane if index < 3 else host)
        self._serve("cp1")

    def _open(self) -> None:
        self.coordinator = with_features(
            Coordinator(self.directory, clock=lambda: self.now, monotonic=lambda: self.now)
        )
        vars(self.coordinator).update(kubernetes=lambda *_: self, etcd=lambda *_: self.etcd)

    def _serve(self, leader: str) -> None:
        self.coordinator.records.put_settings(CoordinatorSettings(f"192.0.2.{NAMES.index(leader) + 1}"))
        self.coordinator.publisher.publish()
        self.runner = Runner(self.coordinator, OPERATION_TYPES)
        self.controller = controller.MissingHosts(self.coordinator, self.runner)
        for name in NAMES:
            if self.machines[name].life == "alive":
                self._connect(name)

    def elect(self, leader: str) -> None:
        """Continue from the stored state alone."""
        self.coordinator.close()
        self._open()
        self._serve(leader)

    def _connect(self, name: str) -> None:
        machine, facts = self.machines[name], replace(self.host(name).facts, time=self.now)
        self.coordinator.sessions.connected(name)
        status = NodeStatus(1, True, facts, boot_id=f"{name}-{machine.boots}", booted=machine.booted)
        self.coordinator.sessions.status(name, status)
        outage.record_boot(self.coordinator, name)

    def host(self, name: str) -> HostRecord:
        return self.coordinator.records.require_host(name)

    def disconnect(self, name: str) -> None:
        self.coordinator.sessions.session(name).saw(self.now)
        self.coordinator.sessions.disconnected(name)

    def fail(self, *names: str, on: bool = True) -> None:
        for name in names:
            machine = self.machines[name]
            machine.on, machine.life, machine.kubelet_stopped = on, "gone", self.now
            machine.log.clear()
            self.disconnect(name)

    async def lose_power(self, *names: str) -> None:
        """Cut the power of these hosts and their BMCs for 20 s. The hosts stay off."""
        self.fail(*names, on=False)
        for state, seconds in (("unreachable", 20), ("works", 0)):
            for name in names:
                self.machines[name].bmc = state
            await self.wait(seconds)

    def restart_after_boot(self) -> None:
        for each in self.machines.values():
            each.boots += 1
        self.elect("cp1")

    async def boot(self, name: str) -> None:
        self.now += 10
        machine = self.machines[name]
        machine.on, machine.life, machine.kubelet_stopped, machine.booted = True, "alive", None, self.now
        machine.boots += 1
        self._connect(name)
        await returned_hosts.check(self.coordinator, name)
        await self.wait(20)

    async def wait(self, seconds: int) -> None:
        """Let the time pass, and each operation end as soon as it starts."""
        for _ in range(seconds // 2):
            self.now += 2
            await self.controller.check()
            await asyncio.gather(*self.controller.tasks.values())
            for each in self.runner.states():
                if each.status == "running" and each.kind != "reboot":
                    await asyncio.wait_for(self.runner._executor.execute(each.id), 60)

    def refusal(self, name: str) -> str:
        return self.coordinator.memory(PowerMemory).fence_refusals[name].reason

    def events(self, reason: str) -> list[str]:
        return [each.host for _, each in self.coordinator.records.events() if each.reason == reason]

    def request_reboot(self, name: str, step: Any) -> None:
        arguments = journal.stored(RebootArguments(hosts=(name,), timeout_s=100.0))
        state = OperationState("reboot-1", "reboot", "Reboot", "running", ())
        self.coordinator.records.put_operation(OperationRecord(state, arguments, (name,)))
        self.coordinator.publisher.update_host(name, reboot=RebootState(step, boot_id=f"{name}-0"))

    async def ask_bmc(self, records: object, pki: object, host: HostRecord, action: str) -> PowerReading:
        machine, self.calls = self.machines[host.name], self.calls + 1
        if machine.bmc == "unreachable" or (machine.bmc == "cannot switch" and action != "read"):
            return PowerReading(failure="unreachable")
        if machine.bmc == "refuses logins":
            machine.log.append("login")
            return PowerReading(failure="login")
        swapped = machine.bmc == "swapped"
        before = PowerReading("on" if machine.on else "off", "differs" if swapped else "matches", trusted=not swapped)
        if action != "read":
            machine.on = action == "on"
            machine.log.append(action)
        return PowerReading(failure="unreachable") if (machine.bmc, action) == ("loses answers", "on") else before

    async def probe(self, coordinator: Coordinator, host: HostRecord) -> witnesses.Testimony:
        self.calls += 1
        self.on_probe()
        return witnesses.Testimony((witnesses.Statement("other", self.machines[host.name].life, ""),))

    async def get(self, kind: str, name: str, *_: str) -> dict[str, Any]:
        if not self.api_works:
            raise Unavailable("no API server")
        machine = self.machines[name]
        renewed = machine.kubelet_stopped or self.now // 10 * 10
        if kind == "Lease":
            return {"spec": {"renewTime": datetime.fromtimestamp(renewed, UTC).isoformat()}}
        ready = {"type": "Ready", "status": "Unknown" if self.now - renewed >= 50 else machine.ready}
        status = {"conditions": [ready], "nodeInfo": {"bootID": f"{name}-{machine.boots}"}}
        return {"metadata": {"name": name}, "spec": {"taints": machine.taints}, "status": status}

    async def patch_node(self, name: str, patch: dict[str, Any]) -> None:
        self.machines[name].taints = patch["spec"]["taints"]
        self.machines[name].log.append("taint" if patch["spec"]["taints"] else "untaint")

    async def pages(self, *_: str, **__: str) -> AsyncIterator[tuple[()]]:
        yield ()

    def __getattr__(self, name: str) -> Any:
        if name != "list":  # a method of that name would hide the type
            raise AttributeError(name)
        return lambda *_, **__: asyncio.sleep(0, [])


@pytest.fixture
async def rack(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Rack]:
    found = Rack(tmp_path)
    monkeypatch.setattr(power, "ask_without_leader", found.ask_bmc)
    monkeypatch.setattr(witnesses, "probe", found.probe)
    monkeypatch.setattr(reachability, "is_reachable", lambda address: asyncio.sleep(0, False))
    await found.wait(40)
    yield found
    found.coordinator.close()


async def test_a_host_is_fenced_as_soon_as_kubernetes_marks_it_and_is_powered_on_only_once(rack: Rack) -> None:
    w1 = rack.machines["w1"]
    rack.fail("w1")
    await rack.wait(48)
    assert w1.log == []
    await rack.wait(2)
    assert (w1.log, rack.events("FencingRefused"), rack.events("HostLost")) == (FENCED_AND_STARTED, [], ["w1"])
    await rack.boot("w1")
    rack.fail("w1")
    await rack.wait(2 * BOOT_S)
    assert (w1.log, rack.refusal("w1"), rack.events("FencingRefused")) == (["off", "taint"], "HeldOff", ["w1"])

    rack.fail("w2")  # a host that is held off counts as missing
    await rack.wait(100)
    assert (rack.machines["w2"].log, rack.refusal("w2")) == ([], "TooManyMissing")
    await rack.boot("w2")
    rack.runner.begin("node-power", PowerArguments("w1", "on"), requested_by="operator/a")
    await rack.wait(100)
    assert (w1.on, rack.refusal("w1")) == (True, "Booting")
    await rack.boot("w1")
    rack.fail("w1")
    await rack.wait(50)
    assert w1.log == FENCED_AND_STARTED


async def test_a_host_that_does_not_come_back_gets_time_to_boot_also_under_a_new_leader(rack: Rack) -> None:
    await rack.lose_power("w1")
    await rack.wait(30)
    rack.elect("cp2")
    await rack.wait(BOOT_S - 2)
    assert (rack.machines["w1"].log, rack.refusal("w1")) == (["taint", "on"], "Booting")
    await rack.wait(BOOT_S)
    assert (rack.machines["w1"].log, rack.refusal("w1")) == (["taint", "on", "off"], "HeldOff")


async def test_the_count_lapses_after_a_day(rack: Rack) -> None:
    for _ in range(2):
        rack.fail("w1")
        await rack.wait(50)
        assert rack.machines["w1"].log == FENCED_AND_STARTED
        await rack.boot("w1")
        rack.now += evidence.LAPSE_S


@pytest.mark.parametrize(("sick", "log"), [((1,), FENCED_AND_STARTED), ((1, 3), [])])
async def test_a_new_leader_fences_the_old_one_if_the_others_have_quorum(
    rack: Rack, sick: tuple[int, ...], log: list[str]
) -> None:
    rack.fail("cp1")
    rack.etcd.sick, rack.now = sick, rack.now + 100
    rack.elect("cp2")
    await rack.wait(28)
    assert (rack.machines["cp1"].log, rack.refusal("cp1")) == ([], "JustElected")
    await rack.wait(10)
    assert rack.machines["cp1"].log == log


@pytest.mark.parametrize("second_loss", ["BMCs", "cluster", "only the hosts"])
async def test_hosts_that_stay_off_are_powered_on_without_an_api(rack: Rack, second_loss: str) -> None:
    off = [rack.machines[name] for name in ("cp2", "cp3")]
    rack.api_works = False
    rack.fail("cp2", "cp3", on=False)
    rack.restart_after_boot()
    await rack.wait(40)
    assert [each.log for each in off] == [["on"], ["on"]]
    await rack.boot("cp2")
    await rack.boot("cp3")
    rack.fail("cp2", "cp3", on=False)
    if second_loss == "cluster":
        rack.restart_after_boot()
    for state in ("unreachable", "works") if second_loss == "BMCs" else ("works",):
        off[0].bmc = off[1].bmc = state
        await rack.wait(60)
    heals = second_loss != "only the hosts"
    assert [(each.on, rack.host(name).power.held_off) for each, name in zip(off, NAMES[1:3], strict=True)] == [
        (heals, not heals)
    ] * 2


@pytest.mark.parametrize("later", ["nothing", "a new leader", "a reboot", "a power loss of the BMCs"])
async def test_hung_members_that_a_person_switches_off_stay_off(rack: Rack, later: str) -> None:
    off, rack.api_works = [rack.machines[name] for name in ("cp2", "cp3")], False
    rack.fail("cp2", "cp3")
    await rack.wait(60)
    off[0].on = off[1].on = False
    if later == "a new leader":
        rack.elect("cp1")
    await rack.wait(100)
    if later == "a reboot":
        rack.restart_after_boot()
    for state in ("unreachable", "works") if later == "a power loss of the BMCs" else ("works",):
        off[0].bmc = off[1].bmc = state
        await rack.wait(60)
    assert ([each.log for each in off], rack.refusal("cp2")) == ([[], []], "HeldOff")


@pytest.mark.parametrize("during_the_fence", [False, True])
async def test_a_worker_that_a_person_switches_off_is_fenced_and_stays_off(rack: Rack, during_the_fence: bool) -> None:
    w1 = rack.machines["w1"]
    rack.fail("w1", on=during_the_fence)
    rack.on_probe = lambda: setattr(w1, "on", False) if rack.runner.states() else None
    await rack.wait(300)
    assert (w1.log, rack.refusal("w1")) == (["taint"], "HeldOff")


@pytest.mark.parametrize(
    ("changes", "reason"),
    [({"key_hashes": ()}, "Revoked"), ({"power": PowerRecord(before_restore=True)}, "BeforeRestore")],
)
async def test_an_outage_does_not_power_on_every_host(rack: Rack, changes: dict[str, Any], reason: str) -> None:
    _record(**changes)(rack)
    rack.fail("w1", "w2", on=False)
    rack.restart_after_boot()
    await rack.wait(100)
    assert ([rack.machines[name].log for name in ("w1", "w2")], rack.refusal("w1")) == ([[], ["on"]], reason)


@pytest.mark.parametrize("case", ["fencing was off", "a pause has expired", "long ago"])
async def test_a_boot_of_the_coordinators_host_is_not_always_an_outage(rack: Rack, case: str) -> None:
    def set_fencing(enabled: bool) -> None:
        cluster = rack.coordinator.records.require_cluster().cluster
        rack.coordinator.publisher.update_cluster(cluster=replace(cluster, fencing=Fencing(enabled=enabled)))

    set_fencing(case != "fencing was off")
    _record(paused_until=rack.now + 60 if case == "a pause has expired" else 0.0)(rack)
    rack.fail("w1", on=False)
    rack.now, rack.api_works = rack.now + 100, False
    rack.restart_after_boot()
    rack.now += evidence.OUTAGE_S if case == "long ago" else 0.0
    set_fencing(True)
    await rack.wait(200)
    assert (rack.machines["w1"].log, rack.refusal("w1")) == ([], "HeldOff")


@pytest.mark.parametrize("after", ["a hung reboot", "a failed fence"])
async def test_a_host_that_a_person_switches_off_stays_off_after(rack: Rack, after: str) -> None:
    w1 = rack.machines["w1"]
    _record(power=PowerRecord(announced="reboot" if after == "a hung reboot" else ""))(rack)
    rack.fail("w1")
    w1.bmc = "cannot switch"
    await rack.wait(100)
    w1.on, w1.bmc = False, "works"
    await rack.wait(BOOT_S)
    rack.elect("cp1")
    await rack.wait(BOOT_S + 20)
    assert (w1.on, rack.refusal("w1")) == (False, "HeldOff")


async def test_a_slow_host_is_not_cycled_while_it_boots_after_a_common_power_loss(rack: Rack) -> None:
    rack.fail("w1", "w2")
    await rack.boot("w2")
    await rack.wait(100)
    assert (rack.machines["w1"].log, rack.refusal("w1")) == ([], "Booting")


async def test_a_host_that_keeps_rebooting_delays_the_fence_of_another_only_for_a_while(rack: Rack) -> None:
    rack.fail("w1")
    for _ in range(2 * BOOT_S // 130 + 2):
        rack.fail("w2")
        await rack.boot("w2")
        await rack.wait(100)
    assert rack.machines["w1"].log == FENCED_AND_STARTED


def _record(**changes: Any) -> Callable[[Rack], object]:
    return lambda rack: rack.coordinator.publisher.update_host("w1", **changes)


def _machine(**changes: Any) -> Callable[[Rack], object]:
    return lambda rack: vars(rack.machines["w1"]).update(changes)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (_machine(kubelet_stopped=None), "SignsOfLife"),
        (_machine(life="alive"), "SignsOfLife"),
        (_machine(life="unknown"), "NoEvidence"),
        (_machine(bmc="swapped", on=False), "WrongBMC"),
        (_machine(bmc="unreachable"), "BMCUnconfirmed"),
        (_record(paused_until=2e9), "Paused"),
        (_record(leaving=True), "InOperation"),
        (_record(power=PowerRecord(off_by="operator/a")), "SwitchedOff"),
        (_record(power=PowerRecord(announced="shutdown")), "SwitchedOff"),
        (lambda rack: rack.request_reboot("w1", "updating"), "InOperation"),
        (lambda rack: rack.disconnect("w2"), "TooManyMissing"),
        (lambda rack: rack.coordinator.publisher.update_cluster(unconfirmed=True), "Unconfirmed"),
        (lambda rack: rack.coordinator.records.put_settings(CoordinatorSettings("192.0.2.4")), "OwnHost"),
    ],
)
async def test_a_refusal_is_recorded_once(rack: Rack, change: Callable[[Rack], object], reason: str) -> None:
    rack.fail("w1")
    change(rack)
    await rack.wait(200)
    assert (rack.machines["w1"].log, rack.refusal("w1"), rack.events("FencingRefused").count("w1")) == ([], reason, 1)


async def test_a_host_that_answers_only_some_probes_is_slow_and_not_dead(rack: Rack) -> None:
    w1 = rack.machines["w1"]
    rack.fail("w1")
    rack.on_probe = lambda: setattr(w1, "life", "gone" if w1.life == "alive" else "alive")
    await rack.wait(300)
    assert (w1.log, rack.runner.states()) == ([], [])


async def test_a_host_that_an_operator_switched_off_does_not_count(rack: Rack) -> None:
    rack.coordinator.publisher.update_host("w2", power=PowerRecord(off_by="operator/a"))
    await rack.lose_power("w1", "w2")
    await rack.wait(100)
    assert [rack.machines[name].log for name in ("w1", "w2")] == [["taint", "on"], []]


async def test_nothing_is_asked_without_the_setting_or_about_a_host_whose_kubelet_runs(rack: Rack) -> None:
    rack.disconnect("w1")
    await rack.wait(100)
    cluster = rack.coordinator.records.require_cluster().cluster
    rack.coordinator.publisher.update_cluster(cluster=replace(cluster, fencing=Fencing()))
    rack.fail("w2", on=False)
    await rack.wait(100)
    assert (rack.calls, rack.coordinator.memory(PowerMemory).fence_refusals) == (0, {})


@pytest.mark.parametrize(
    "change",
    [_machine(life="alive"), _machine(kubelet_stopped=None), _record(paused_until=2e9), lambda r: r.fail("w2")],
)
async def test_the_operation_checks_again(rack: Rack, change: Callable[[Rack], object]) -> None:
    rack.fail("w1")
    await rack.wait(48)
    rack.on_probe = lambda: (change(rack), None)[1] if rack.runner.states() else None
    await rack.wait(2)
    assert (rack.machines["w1"].log, [each.status for each in rack.runner.states()]) == ([], ["failed"])
    rack.on_probe = lambda: None
    await rack.boot("w1")
    assert rack.runner.states()[0].status == "aborted"


async def test_a_failed_attempt_is_repeated_ever_more_slowly_until_an_operator_aborts_it(rack: Rack) -> None:
    rack.fail("w1")
    rack.machines["w1"].bmc = "cannot switch"
    await rack.wait(400)
    assert (len(rack.runner.states()), rack.refusal("w1")) == (3, "AttemptFailed")
    rack.runner.abort(rack.runner.states()[-1].id)
    rack.machines["w1"].bmc = "works"
    await rack.wait(400)
    assert (rack.machines["w1"].log, rack.refusal("w1")) == ([], "InOperation")


@pytest.mark.parametrize("requested", [True, False])
async def test_a_reboot_that_hangs_gets_one_power_cycle(rack: Rack, requested: bool) -> None:
    w1 = rack.machines["w1"]
    if requested:
        rack.request_reboot("w1", "rebooting")
    rack.coordinator.publisher.update_host("w1", power=PowerRecord(announced="reboot"))
    rack.fail("w1")
    phase = reboot.RebootNodes("w1", RebootArguments(timeout_s=100.0))
    assert await phase._reboot(rack.coordinator, "w1", rack.host("w1").reboot)
    await rack.wait(100 if requested else BOOT_S)
    assert (w1.log, rack.refusal("w1")) == ([], "Rebooting")
    await rack.wait(100)
    assert w1.log == ["off", "on"]
    if requested:  # the rollout still waits for the host
        assert await phase._reboot(rack.coordinator, "w1", rack.host("w1").reboot)
    await rack.wait(3 * BOOT_S)
    assert (w1.log, rack.refusal("w1")) == (["off", "on", "off", "taint"], "HeldOff")


async def test_a_power_on_counts_although_the_answer_of_the_bmc_is_lost(rack: Rack) -> None:
    w1 = rack.machines["w1"]
    rack.fail("w1")
    w1.bmc = "loses answers"
    await rack.wait(50)
    rack.elect("cp2")
    await rack.wait(BOOT_S - 10)
    assert (w1.log, rack.refusal("w1")) == (FENCED_AND_STARTED, "Booting")
    await rack.wait(BOOT_S)
    assert (w1.log, rack.refusal("w1")) == ([*FENCED_AND_STARTED, "off"], "HeldOff")


async def test_a_fault_that_resets_the_bmc_at_every_power_on_causes_no_loop(rack: Rack) -> None:
    w1 = rack.machines["w1"]
    await rack.lose_power("w1")
    await rack.wait(30)
    w1.on = False
    for w1.bmc in ("unreachable", "works"):
        await rack.wait(60)
    assert (w1.log, rack.refusal("w1")) == (["taint", "on"], "HeldOff")


async def test_a_booting_host_is_not_cut_when_the_clock_is_set_forward(rack: Rack) -> None:
    rack.fail("w1")
    await rack.wait(50)
    rack.coordinator.clock = lambda: rack.now + 3600
    await rack.wait(100)
    assert (rack.machines["w1"].log, rack.refusal("w1")) == (FENCED_AND_STARTED, "Booting")


async def test_a_host_that_an_operator_switched_off_stays_off_when_the_clock_is_set_back(rack: Rack) -> None:
    rack.fail("w1", on=False)
    _record(power=PowerRecord(off_by="operator/a", off_at=rack.now - 3600))(rack)
    await returned_hosts.check(rack.coordinator, "w1")
    assert rack.host("w1").power.off_by


async def test_a_host_that_vanished_while_paused_is_left_alone_after_the_pause(rack: Rack) -> None:
    _record(paused_until=rack.now + 20)(rack)
    rack.fail("w1", on=False)
    await rack.wait(200)
    rack.elect("cp2")
    await rack.wait(200)
    assert (rack.machines["w1"].log, rack.refusal("w1")) == ([], "Paused")
    _record(paused_until=0.0)(rack)
    await rack.wait(60)
    assert rack.machines["w1"].log == ["taint"]


@pytest.mark.parametrize("change", [_record(paused_until=2e9), _record(leaving=True)])
async def test_a_host_that_is_paused_or_reset_during_its_fence_stays_off(
    rack: Rack, change: Callable[[Rack], object], monkeypatch: pytest.MonkeyPatch
) -> None:
    run = fence.RemovePods.run
    monkeypatch.setattr(fence.RemovePods, "run", lambda *arguments: (change(rack), run(*arguments))[1])
    rack.fail("w1")
    await rack.wait(200)
    assert rack.machines["w1"].log == ["off", "taint"]


async def test_the_taint_goes_from_a_rebooted_node_that_needs_a_pod_to_become_ready(rack: Rack) -> None:
    rack.fail("w1")
    await rack.wait(50)
    rack.machines["w1"].ready = "False"
    await rack.boot("w1")
    assert rack.machines["w1"].log == [*FENCED_AND_STARTED, "untaint"]


async def test_a_refused_login_is_not_repeated_until_the_account_is_locked(rack: Rack) -> None:
    rack.machines["w1"].bmc = "refuses logins"
    rack.fail("w1")
    await rack.wait(600)
    assert rack.machines["w1"].log == ["login"]
    rack.machines["w1"].bmc = "works"
    await rack.wait(400)
    assert rack.machines["w1"].log == ["login", *FENCED_AND_STARTED]


async def test_an_unexpected_answer_stops_no_loop(rack: Rack, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rack, "get", lambda *_: asyncio.sleep(0, {"spec": None, "status": {"conditions": [None]}}))
    _record(power=PowerRecord(fence=Fence()))(rack)
    rack.fail("w1")
    await rack.wait(2)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(returned_hosts.ReturnedHosts(rack.coordinator, rack.runner).run(), 0.05)


async def test_the_loop_wakes_for_a_missing_host(rack: Rack) -> None:
    rack.coordinator.memory(Supervisor).time_scale = 0.001
    tasks = [asyncio.create_task(each) for each in (rack.controller.run(), rack.runner.run())]
    await asyncio.sleep(0)
    rack.fail("w1")
    while "on" not in rack.machines["w1"].log:
        assert not any(each.done() for each in tasks)
        rack.now += 0 if rack.runner.states() else 1
        await asyncio.sleep(0.001)
    for each in tasks:
        each.cancel()
    await asyncio.wait(tasks)
    assert rack.machines["w1"].log == FENCED_AND_STARTED
