"""A short run of `make bench-years`, and faults that each of its measurements must notice."""

import shutil
from collections.abc import Iterator

import pytest
from kubefort.model.settings.patches import PatchSettings

from tests.bench import years, years_cluster, years_sizes
from tests.bench.years_cluster import DAY_S, AgingSimulation, simulated


@pytest.fixture
def simulation() -> Iterator[AgingSimulation]:
    with simulated(apart=True) as started:
        yield started


def test_four_short_months_need_no_person_and_leave_few_bundles(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(years, "MONTH_S", 3.6 * DAY_S)  # two weeks in all, of which the second has reboots
    monkeypatch.setattr(years_cluster, "PATCHES", PatchSettings(windows=("00:00-00:00",), delay_hours=0))
    result = years.run(coordinators=3, months=4)
    assert (result.stops, result.refused) == ([], {})
    assert (result.version, result.upgrades, result.replacements) == ("v1.30.0", 5, 4)
    assert result.reboots >= 3
    assert result.snapshots
    assert result.bundles <= 3


def test_certificates_are_renewed_in_time_or_else_a_person_is_needed(simulation: AgingSimulation) -> None:
    result = years.Run(coordinators=1)
    owner = years.Owner(simulation, result)
    simulation.loop.run_for(DAY_S)
    simulation.power_off(simulation.host("w2"))
    for _ in range(2):
        simulation.loop.block(260 * DAY_S)
        simulation.loop.run_for(DAY_S)
    simulation.power_on(simulation.host("w2"))
    simulation.settle()

    connected = [host.name for host in simulation.hosts if simulation.agents[host].follows]
    assert connected == ["cp1", "cp2", "cp3", "w1"]
    assert not owner.ask_doctor()
    assert len(result.stops) == 1


def test_a_snapshot_is_unrestorable_without_its_bundle_or_its_key(
    simulation: AgingSimulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    coordinator = simulation.coordinator
    assert not years.refused_snapshots(simulation)
    with monkeypatch.context() as patches:
        patches.setattr(coordinator.pki, "encryption_key_names", lambda _: set())
        assert years.refused_snapshots(simulation)
    shutil.rmtree(coordinator.directory / "bundles")
    assert years.refused_snapshots(simulation)


def test_a_leak_shows_as_growth_but_the_audit_log_does_not(simulation: AgingSimulation) -> None:
    class Leak(list[bytes]):
        __module__ = "kubefort_coordinator.leak"

    coordinator = simulation.coordinator
    result = years.Run(coordinators=1)
    early = years_sizes.measure(simulation)
    coordinator.records.store.put("audit/changes/root", "large", bytes(1 << 20))
    years.compare(early, years_sizes.measure(simulation), result)
    assert max(result.growth.values()) <= years.GROWTH_GOAL

    (coordinator.directory / "leak").write_bytes(bytes(1 << 20))
    coordinator.records.store.put("leak", "large", bytes(1 << 20))
    coordinator.memory(Leak).append(bytes(1 << 20))
    years.compare(early, years_sizes.measure(simulation), result)
    assert min(result.growth.values()) > years.GROWTH_GOAL
    assert {"files/leak", "records/leak", "memory/Leak"} <= result.grown.keys()
