"""The record of the headline benchmarks, with real git and Python processes in a small repository."""

from pathlib import Path

import pytest

from tests.tools import bench_record, record
from tests.tools.bench_record import Benchmark

A, B = Benchmark("a-a", {"BENCH_ROUNDS": "3"}), Benchmark("b")
COUNTS = """
import json, os
print("x", end="", file=open("runs", "a"), flush=True)
print(json.dumps({"bench": "a", "run": os.path.getsize("runs"), "rounds": os.environ.get("BENCH_ROUNDS")}))
print("a late warning")
"""


def write(top: Path, name: str, text: str) -> None:
    (top / name).parent.mkdir(parents=True, exist_ok=True)
    (top / name).write_text(text)


@pytest.fixture
def top(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.delenv("BENCH_ROUNDS", raising=False)
    record.git(tmp_path, "init")
    for name, text in (("__init__", ""), ("bench/a_a", COUNTS), ("bench/b", COUNTS)):
        write(tmp_path, f"tests/{name}.py", text)
    return tmp_path


def runs(top: Path) -> dict[str, int]:
    return {name: each.line["run"] for name, each in bench_record.load(top).items()}


def test_a_benchmark_runs_once_for_each_product_with_its_own_settings(top: Path) -> None:
    assert bench_record.run(top, [A]) == bench_record.run(top, [A, B]) == 0
    assert runs(top) == {"a-a": 1, "b": 2}
    a, b = bench_record.load(top).values()
    assert (a.command, a.line["rounds"], b.line["rounds"]) == ("BENCH_ROUNDS=3 make bench-a-a", "3", None)
    bench_record.run(top, [B], again=True)
    write(top, "agent/a.py", "")
    bench_record.run(top, [A])
    assert runs(top) == {"a-a": 4, "b": 3}
    assert [each.product for each in bench_record.load(top).values()] == [record.digest(top), b.product]


@pytest.mark.parametrize("code", ["", f"{COUNTS}raise SystemExit(1)"], ids=["no JSON", "exit code"])
def test_a_failure_is_not_recorded_and_the_run_goes_on(top: Path, code: str) -> None:
    write(top, "tests/bench/a_a.py", code)
    assert bench_record.run(top, [A, B]) == 1
    assert [*runs(top)] == ["b"]


@pytest.mark.parametrize(("code", "recorded"), [(COUNTS, ["b"]), ("", [])], ids=["missed goal", "crash"])
def test_a_missed_goal_is_recorded_and_fails_the_run(top: Path, code: str, recorded: list[str]) -> None:
    write(top, "tests/bench/b.py", f"{code}raise SystemExit(1)")
    assert bench_record.run(top, [Benchmark("b", fails_on_missed_goal=True)]) == 1
    assert list(runs(top)) == recorded


def test_a_result_counts_those_that_it_has_replaced_for_the_same_product(top: Path) -> None:
    for replaced in range(3):
        bench_record.run(top, [B], again=True)
        assert bench_record.load(top)["b"].replaced == replaced
    write(top, "agent/a.py", "")
    bench_record.run(top, [B])
    assert bench_record.load(top)["b"].replaced == 0


def test_nothing_is_recorded_if_the_product_changes_meanwhile(top: Path) -> None:
    write(top, "tests/bench/b.py", f"{COUNTS}os.mkdir('agent'); open('agent/a.py', 'w')")
    with pytest.raises(SystemExit):
        bench_record.run(top, [B])
    assert runs(top) == {}
