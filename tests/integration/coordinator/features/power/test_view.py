"""What `nodes`, `status` and `doctor` show about power."""

import asyncio

import pytest
from kubefort.model import document
from kubefort.model.operations.power_record import Fence, PowerRecord
from kubefort.model.reports.overview import Overview
from kubefort.model.reports.power_refusal import PowerRefusal
from kubefort.model.settings.power import Fencing, PowerReading
from kubefort_coordinator.features.power import switch
from kubefort_coordinator.features.power import view as power_view
from kubefort_coordinator.features.power.memory import PowerMemory
from kubefort_coordinator.features.power.records import POWER_RECORD
from msgspec.structs import replace

from tests.explore.bmcs import Bmcs


@pytest.fixture
def bmcs(cluster):
    return Bmcs(cluster)


def shown(cluster, *, doctor=False):
    """Return the state of w1, and the findings."""
    response = cluster.call("GetOverview", check_health=doctor, thorough=doctor)
    overview = document.decode(response.overview, Overview, "overview")
    state = next(host.state for host in overview.hosts if host.name == "w1")
    return state, {finding.reason: finding for finding in overview.findings}


def remember(cluster, name, reading):
    coordinator = cluster.coordinator
    coordinator.memory(PowerMemory).readings[name] = coordinator.records.require_host(name).bmc, reading


def bmc_problems(cluster):
    return cluster.do(power_view.BmcCheck().problems(cluster.coordinator, {"w1", "w2"}))


def test_each_known_cause_replaces_unreachable(cluster, bmcs):
    coordinator = cluster.coordinator
    bmcs["w1"].register()
    cluster.power_off("w1", cleanly=True)
    cluster.wait(5)
    now = cluster.now
    off, on = (PowerReading(state, "matches", time=now, trusted=True) for state in ("off", "on"))
    rebooting = PowerRecord(announced="reboot", announced_at=now)
    for record, reading, state, reason in (
        (PowerRecord(), off, "Off", "HostPoweredOff"),
        (PowerRecord(), replace(off, trusted=False), "Unreachable", None),
        (PowerRecord(), replace(off, time=now - 60), "Unreachable", None),  # the agent has reported since
        (PowerRecord(off_by="admin"), on, "Unreachable", None),
        (rebooting, on, "Rebooting", "HostRebooting"),
        (replace(rebooting, announced_at=now - 3600), on, "Unreachable", None),
        (PowerRecord(fence=Fence()), off, "Fenced", "HostFenced"),
        (PowerRecord(fence=Fence(), held_off=True), off, "HeldOff", "HostHeldOff"),
    ):
        coordinator.publisher.update_part("w1", POWER_RECORD, record)
        remember(cluster, "w1", reading)
        found, problems = shown(cluster)
        assert found == state
        assert reason is None or "w1" in problems[reason].command

    coordinator.publisher.update_host("w1", parts=POWER_RECORD.entry(PowerRecord()))
    coordinator.memory(PowerMemory).fence_refusals["w1"] = PowerRefusal("TooManyMissing", "why", "what to run")
    found, problems = shown(cluster)
    refusal = problems["HostNotFenced"]
    assert (found, refusal.subject, refusal.detail, refusal.command) == ("Off", "TooManyMissing", "why", "what to run")
    cluster.wait(power_view.MAX_AGE_S + 1)
    assert shown(cluster)[0] == "Unreachable"


@pytest.mark.parametrize(("fault", "calls"), [("unreachable", 4), ("refuses logins", 1)])
def test_only_a_missing_host_is_polled_and_a_failed_login_is_not_repeated(cluster, bmcs, fault, calls):
    bmcs["w1"].register().fault = fault
    cluster.exact = True
    cluster.start_controller("power-readings")
    cluster.wait(60)
    assert bmcs.calls == 0
    cluster.stop_agent("w1")
    cluster.wait(60)
    assert bmcs.calls == calls


def test_a_host_whose_power_is_cut_is_shown_as_off(cluster, bmcs):
    bmc = bmcs["w1"].register()
    cluster.start_controller("power-readings")
    bmc.cut()
    cluster.wait(20)
    cluster.wait(20)
    assert (shown(cluster)[0], bmc.log) == ("Off", [])


def test_doctor_checks_each_bmc(simulate):
    cluster = simulate(3, 2)
    bmcs, coordinator = Bmcs(cluster), cluster.coordinator
    settings = coordinator.records.require_cluster().cluster
    coordinator.publisher.update_cluster(cluster=replace(settings, fencing=Fencing(enabled=True)))
    for name in ("w1", "w2", "cp2", "cp3"):
        bmcs[name].register()
    bmcs["w2"].uuid = bmcs["cp2"].uuid = bmcs["w1"].uuid
    bmcs["cp3"].fault = "unreachable"
    _, problems = shown(cluster, doctor=True)
    assert {reason: set(finding.hosts) for reason, finding in problems.items() if reason.startswith("BMC")} == {
        "BMCMismatch": {"w2", "cp2"},
        "BMCFailed": {"cp3"},
        "BMCMissing": {"cp1"},
    }
    assert "CoordinatorCannotBePoweredOn" in problems


def test_doctor_accepts_a_missing_uuid_that_is_not_required(cluster, bmcs):
    for name, required in (("w1", True), ("w2", False)):
        bmcs[name].register(require_uuid=required).uuid = ""
    assert [(finding.reason, finding.hosts) for finding in bmc_problems(cluster)] == [("BMCUnverified", ("w1",))]


def test_doctor_repeats_no_refused_login_and_only_warns_of_a_timeout(cluster, bmcs):
    for name, failure, age_s in (("w1", "login", 600), ("w2", "timeout", 0)):
        bmcs[name].register()
        remember(cluster, name, PowerReading(failure=failure, time=cluster.now - age_s))
    severities = {finding.hosts: finding.severity for finding in bmc_problems(cluster)}
    assert (severities, bmcs.calls) == ({("w1",): "error", ("w2",): "warning"}, 0)


def test_doctor_reports_the_bmcs_that_it_had_no_time_for(cluster, bmcs):
    bmcs["w1"].register()
    cluster.replace(f"{switch.__name__}.call", lambda _: asyncio.Event().wait())
    _, problems = shown(cluster, doctor=True)
    assert problems["BMCNotChecked"].hosts == ("w1",)
    assert "CoordinatorCannotBePoweredOn" not in problems
