"""`make bench-release`, with small Python processes in place of the benchmarks."""

import json
import sys

import kubefort
import pytest

from tests.tools import bench_record, bench_tables, suite
from tests.tools.bench_tables import Benchmark, Figure, Row

ROWS = (Row("Rounds", Figure("rounds")),)
PRINTS = """
import json, os
print(json.dumps({"bench": "a", "rounds": int(os.environ.get("BENCH_ROUNDS", 1)), "detail": [1, 2]}))
print("a late warning")
"""
EARLIER = {"version": "0.0.1", "machine": "another machine", "figures": {"rounds": 7}}


@pytest.fixture
def measure(tmp_path, monkeypatch):
    """Return a function that gives the benchmark `a-a` its code, runs some, and returns the exit code and results."""
    monkeypatch.delenv("BENCH_ROUNDS", raising=False)
    monkeypatch.setattr(suite, "REPOSITORY", tmp_path)
    results = tmp_path / "results.json"
    results.write_text(json.dumps({"a-a": EARLIER, "b": EARLIER}))
    (tmp_path / "tests/bench").mkdir(parents=True)
    (tmp_path / "tests/__init__.py").touch()
    (tmp_path / "tests/bench/b.py").write_text(PRINTS)

    def run(code, *benchmarks):
        (tmp_path / "tests/bench/a_a.py").write_text(code)
        return bench_record.run(benchmarks, results, tmp_path / "build"), bench_tables.load(results)

    return run


def rounds(results):
    return {name: measurement.figures["rounds"] for name, measurement in results.items()}


def test_a_run_replaces_only_its_own_figures_and_keeps_no_details(measure):
    code, results = measure(PRINTS, Benchmark("a-a", ROWS, {"BENCH_ROUNDS": "3"}))
    assert code == 0
    assert results == {
        "a-a": bench_tables.Measurement(kubefort.__version__, bench_record.machine(), {"rounds": 3}),
        "b": bench_tables.Measurement(**EARLIER),
    }


@pytest.mark.parametrize("source", ["", f"{PRINTS}raise SystemExit(1)"], ids=["no JSON", "exit code"])
def test_a_failure_is_not_saved_and_the_next_benchmark_runs_without_its_settings(measure, source):
    code, results = measure(source, Benchmark("a-a", ROWS, {"BENCH_ROUNDS": "3"}), Benchmark("b", ROWS))
    assert (code, rounds(results)) == (1, {"a-a": 7, "b": 1})


@pytest.mark.parametrize(("source", "saved"), [(PRINTS, 1), ("", 7)], ids=["bad figure", "crash"])
def test_a_bad_figure_is_saved_and_fails_the_run(measure, source, saved):
    code, results = measure(f"{source}raise SystemExit(1)", Benchmark("a-a", ROWS, exits_on_bad_figure=True))
    assert (code, rounds(results)["a-a"]) == (1, saved)


@pytest.mark.parametrize("variable", ["HOSTS", "BENCH_ROUNDS"])
def test_a_variable_that_changes_a_benchmark_is_refused(monkeypatch, capsys, variable):
    monkeypatch.setenv(variable, "1")
    monkeypatch.setattr(sys, "argv", ["bench_record"])
    monkeypatch.setattr(bench_record, "run", lambda *_: pytest.fail("the benchmarks have started"))
    with pytest.raises(SystemExit):
        bench_record.main()
    assert variable in capsys.readouterr().err
