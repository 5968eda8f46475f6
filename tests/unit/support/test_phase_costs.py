"""The CPU seconds that the benchmarks attribute to each phase."""

from tests.bench.phases import CpuLog


def test_cpu_time_is_divided_between_the_phases() -> None:
    cpu = CpuLog()
    cpu.samples = [(100.0, 50.0), (102.0, 54.0), (110.0, 56.0)]
    phases = [{"title": "a", "started": 101.0, "ended": 102.0}, {"title": "a", "started": 102.0, "ended": 106.0}]
    costs = cpu.of_phases({"created": 101.0, "phases": phases})
    assert [*costs.values()] == [(1.0, 2.0), (1.0, 2.0), (4.0, 1.0), (4.0, 1.0)]
    assert cpu.total == (10.0, 6.0)
    assert cpu.cost(0.0, 200.0).cpu_s == 6.0
