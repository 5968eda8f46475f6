"""What `nodes`, `status` and `doctor` show about power, with a real coordinator and real BMC emulators."""

import asyncio
from pathlib import Path

import pytest
from kubefort.diagnosis.cluster import diagnose
from kubefort.model import document
from kubefort.model.operations.power_record import Fence, PowerRecord
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import Overview
from kubefort.model.reports.power_refusal import PowerRefusal
from kubefort.model.settings.power import Bmc, Fencing, PowerReading
from kubefort.v1 import control_pb2
from kubefort_coordinator.features.power import view as power_view
from kubefort_coordinator.features.power.memory import PowerMemory
from msgspec.structs import replace

from tests.support.bmc import UUID, running_bmc
from tests.support.coordinator.running import Running, arguments
from tests.support.coordinator.upgrade import ENTRIES
from tests.support.coordinator.world import LONG

NOWHERE = Bmc("ipmi://127.0.0.1:1", "admin", "missing")
UUIDS = {"w-1": UUID, "w-2": "7d1f3a52-9c0e-4b6a-8e21-5f4c3b2a1908"}


async def cluster(running: Running, fencing: bool = False) -> None:
    state = await running.start("bootstrap", arguments(ENTRIES, fencing=Fencing(fencing)))
    for entry in ENTRIES:
        await running.join(entry.name, entry.role, product_uuid=UUIDS.get(entry.name, ""))
    assert (await running.end(state.id)).status == "succeeded"


async def shown(running: Running, doctor: bool = False) -> tuple[str, dict[str, Finding]]:
    """Return the state of w-1, and the findings."""
    async with running.world.control() as stub:
        request = control_pb2.GetOverviewRequest(check_health=doctor, thorough=doctor)
        overview = document.decode((await stub.GetOverview(request, timeout=LONG)).overview, Overview, "overview")
    state = next(host.state for host in overview.hosts if host.name == "w-1")
    return state, {each.reason: each for each in diagnose(overview)}


def set_bmc(running: Running, name: str, address: str, username: str, password: str) -> None:
    coordinator = running.world.coordinator
    coordinator.publisher.update_host(name, bmc=Bmc(address, username, coordinator.pki.store_file(password.encode())))


async def disconnect(running: Running) -> None:
    await next(host for host in running.world.hosts if host.name == "w-1").stop()


async def test_each_known_cause_replaces_unreachable(running: Running) -> None:
    await cluster(running)
    coordinator = running.world.coordinator
    await disconnect(running)
    now = coordinator.clock()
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
        coordinator.publisher.update_host("w-1", bmc=NOWHERE, power=record)
        coordinator.memory(PowerMemory).readings["w-1"] = NOWHERE, reading
        found, problems = await shown(running)
        assert found == state
        assert reason is None or "w-1" in problems[reason].command

    coordinator.publisher.update_host("w-1", power=PowerRecord())
    coordinator.memory(PowerMemory).fence_refusals["w-1"] = PowerRefusal("TooManyMissing", "why", "what to run")
    found, problems = await shown(running)
    refusal = problems["HostNotFenced"]
    assert (found, refusal.subject, refusal.detail, refusal.command) == ("Off", "TooManyMissing", "why", "what to run")
    coordinator.clock = lambda: now + power_view.MAX_AGE_S + 1
    assert (await shown(running))[0] == "Unreachable"


async def test_only_a_missing_host_is_polled_and_a_failed_login_is_not_repeated(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster(running)
    coordinator = running.world.coordinator
    monkeypatch.setattr(power_view, "MISSING_S", 0.0)
    coordinator.publisher.update_host("w-1", bmc=NOWHERE)
    assert power_view.due(coordinator) == []
    await disconnect(running)
    now = coordinator.clock()
    coordinator.clock = lambda: now + 100
    coordinator.memory(PowerMemory).readings["w-1"] = NOWHERE, PowerReading(failure="unreachable", time=now)
    assert [host.name for host in power_view.due(coordinator)] == ["w-1"]
    coordinator.memory(PowerMemory).readings["w-1"] = NOWHERE, PowerReading(failure="login", time=now)
    assert power_view.due(coordinator) == []


async def test_a_host_whose_power_is_cut_is_shown_as_off(
    running: Running, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster(running)
    coordinator = running.world.coordinator
    monkeypatch.setattr(power_view, "MISSING_S", 0.0)
    with running_bmc(tmp_path / "w-1", "ipmi") as bmc:
        set_bmc(running, "w-1", bmc.address, bmc.username, bmc.password)
        bmc.set_power(on=False)
        running.world.start_controller("power-readings")
        await disconnect(running)
        await running.world.until(lambda: "w-1" in coordinator.memory(PowerMemory).readings)
        assert ((await shown(running))[0], bmc.requests()) == ("Off", [])


@pytest.mark.slow
async def test_doctor_checks_each_bmc(running: Running, tmp_path: Path) -> None:
    await cluster(running, fencing=True)
    with running_bmc(tmp_path / "w-1", "ipmi") as bmc:
        for name in ("w-1", "w-2", "cp-2"):
            set_bmc(running, name, bmc.address, bmc.username, bmc.password)
        running.world.coordinator.publisher.update_host("cp-3", bmc=NOWHERE)
        _, problems = await shown(running, doctor=True)
    assert {reason: {*each.hosts} for reason, each in problems.items() if reason.startswith("BMC")} == {
        "BMCMismatch": {"w-2", "cp-2"},
        "BMCFailed": {"cp-3"},
        "BMCMissing": {"cp-1"},
    }
    assert "CoordinatorCannotBePoweredOn" in problems


async def test_doctor_accepts_a_missing_uuid_that_is_not_required(running: Running) -> None:
    await cluster(running)
    coordinator = running.world.coordinator
    for name, required in (("w-1", True), ("w-2", False)):
        coordinator.publisher.update_host(name, bmc=(bmc := replace(NOWHERE, require_uuid=required)))
        coordinator.memory(PowerMemory).readings[name] = (
            bmc,
            PowerReading("on", time=coordinator.clock(), trusted=not required),
        )
    problems = await power_view.BmcCheck().problems(coordinator, {"w-1", "w-2"})
    assert [(each.reason, each.hosts) for each in problems] == [("BMCUnverified", ("w-1",))]


async def test_doctor_repeats_no_refused_login_and_only_warns_of_a_timeout(running: Running) -> None:
    await cluster(running)
    coordinator = running.world.coordinator
    refused = PowerReading(failure="login", time=coordinator.clock() - 600)
    for name, reading in (("w-1", refused), ("w-2", PowerReading(failure="timeout", time=coordinator.clock()))):
        coordinator.publisher.update_host(name, bmc=NOWHERE)
        coordinator.memory(PowerMemory).readings[name] = NOWHERE, reading
    problems = await power_view.BmcCheck().problems(coordinator, {"w-1", "w-2"})
    assert {each.hosts: each.severity for each in problems} == {("w-1",): "error", ("w-2",): "warning"}
    assert coordinator.memory(PowerMemory).readings["w-1"][1] is refused


async def test_doctor_reports_the_bmcs_that_it_had_no_time_for(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster(running)
    coordinator = running.world.coordinator
    monkeypatch.setattr(power_view, "CHECK_S", 0.05)
    coordinator.publisher.update_host("w-1", bmc=NOWHERE)
    async with coordinator.memory(PowerMemory).locks.setdefault(("127.0.0.1", 1), asyncio.Lock()):
        _, problems = await shown(running, doctor=True)
    assert problems["BMCNotChecked"].hosts == ("w-1",)
    assert "CoordinatorCannotBePoweredOn" not in problems
