"""The records of the extended suite and of the gate, with real git and pytest processes in a small repository."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.gate import runner
from tests.gate.__main__ import route
from tests.gate.journeys import JOURNEYS
from tests.gate.runner import Gate, Route
from tests.lab import Lab, notes
from tests.lab.shell import run
from tests.support.paths import REPOSITORY
from tests.tools import matrix, record

A, B = "tests/e2e/test_a.py", "tests/e2e/test_b.py"
PASSES = "def test_it(): pass\n"


def commit(top: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(text)
    record.git(top, "add", ".")
    record.git(top, "-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "--message=change")


@pytest.fixture
def top(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in record.SETTINGS:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("PYTHONPATH", str(REPOSITORY))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_PLUGINS", "pytest_timeout")
    monkeypatch.setenv("KUBEFORT_LAB_CACHE", str(tmp_path / "build"))
    record.git(tmp_path, "init")
    commit(tmp_path, {record.RECORD: "{}", ".gitignore": "build\n__pycache__\n", A: PASSES, B: PASSES})
    return tmp_path


def entry(top: Path, path: str) -> record.Entry:
    return next(each for each in record.entries(top) if each.path == path)


def pretend(top: Path, path: str) -> None:
    record.save(top, entry(top, path), record.Result("passed", "c", record.digest(top, path), "d"))


def states(top: Path) -> list[str]:
    return [record.state(record.load(top / record.RECORD).get(path), record.digest(top, path)) for path in (A, B)]


def test_a_run_goes_on_after_a_failure_and_the_next_repeats_only_what_failed(top: Path) -> None:
    observes = "from tests.lab import notes\ndef test_it(): notes.note_probe('etcd etcd Version: 3.5.16')\n"
    commit(top, {A: "def test_it(): assert False\n", B: observes})
    assert record.run(top, [entry(top, A), entry(top, B)]) == 1
    assert states(top) == ["failed", "passed"]
    first = record.load(top / record.RECORD)[B]
    assert first.ran == {"etcd": ["3.5.16"]}
    commit(top, {A: PASSES})
    assert record.run(top, [entry(top, A), entry(top, B)]) == 0
    assert states(top) == ["passed", "passed"]
    assert record.load(top / record.RECORD)[B].commit == first.commit != record.load(top / record.RECORD)[A].commit


@pytest.mark.parametrize(
    ("changed", "stale"),
    [("docs/a.md", ""), (A, "A"), ("agent/a.py", "AB"), ("packaging/a.txt", "AB"), ("tests/lab/a.py", "")],
)
def test_a_result_counts_until_its_code_changes(top: Path, changed: str, stale: str) -> None:
    pretend(top, A)
    pretend(top, B)
    commit(top, {changed: "# changed\n"})
    assert states(top) == ["passed on older code" if name in stale else "passed" for name in "AB"]


@pytest.mark.parametrize(
    "files",
    [
        {A: f"import pytest\n{PASSES}def test_other(): pytest.skip()\n"},
        {A: f"{PASSES}def test_other(): pass\n", "pytest.ini": "[pytest]\naddopts = -k test_it\n"},
    ],
    ids=["skipped", "deselected"],
)
def test_a_run_that_leaves_a_test_out_fails(top: Path, files: dict[str, str]) -> None:
    commit(top, files)
    assert record.run(top, [entry(top, A)]) == 1
    assert "1 passed" in (top / "build/results/e2e/test_a.log").read_text()


def test_an_integration_entry_runs_only_the_slow_tests(top: Path) -> None:
    text = f"import pytest\n@pytest.mark.slow\n{PASSES}def test_fast(): assert False\n"
    commit(top, {"tests/integration/vip/deep/test_c.py": text})
    assert record.run(top, [entry(top, "tests/integration/vip")]) == 0


@pytest.mark.parametrize("how", ["edited meanwhile", "setting"])
def test_a_run_of_something_else_is_not_recorded(top: Path, how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if how == "setting":
        monkeypatch.setenv("CUTS", "1")
    else:
        commit(top, {A: "def test_it(): open(__file__, 'w').close()\n"})
    assert record.run(top, [entry(top, A)]) == 0
    assert record.load(top / record.RECORD) == {}


def test_the_lab_of_a_killed_run_is_removed(top: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    removed = []
    monkeypatch.setattr(Lab, "down", lambda lab: removed.append(lab.name))
    commit(top, {A: "import os\nfrom tests.lab import Lab\ndef test_it():\n with Lab('left'): os.kill(0, 9)\n"})
    assert record.run(top, [entry(top, A)]) == 1
    assert set(removed) == {"left"}


def test_a_run_that_hangs_fails(top: Path) -> None:
    commit(top, {A: "import time\ntime.sleep(600)\n"})
    assert record.run(top, [entry(top, A)], minutes=0.001) == 1
    assert states(top) == ["failed", "never run"]


def gate(top: Path, **journeys: str) -> Gate:
    """Return a gate whose journeys are Python statements. Each adds its name to the file `ran`."""
    note = "print({!r}, file=open('ran', 'a'), flush=True); {}"
    return Gate(top, {name: Route(("-c", note.format(name, code)), code) for name, code in journeys.items()})


def travelled(top: Path) -> list[str]:
    return (top / "ran").read_text().split()


def test_the_gate_goes_on_with_what_has_not_passed_and_reports_the_repeat(
    top: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    flaky = f"import os; print('{record.PROGRESS}drift FAILED'); assert os.path.exists('fixed')"
    assert gate(top, a=flaky, b="pass").run(["a", "b"]) == 1
    shutil.rmtree(top / runner.RESULTS)  # as in another clone
    (top / "fixed").touch()
    assert gate(top, a=flaky, b="pass").run(["a", "b"]) == 0
    assert travelled(top) == ["a", "b", "a"]
    repeats = {name: each.repeats for name, each in record.load(top / runner.RECORD).items()}
    assert repeats == {"a": ("failed in drift",), "b": ()}
    assert re.findall(r"Repeated: (\w+)", capsys.readouterr().out) == ["a"]


def test_an_interrupted_journey_counts_as_repeated(top: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(record, "execute", lambda *_: sys.exit())
        with pytest.raises(SystemExit):
            gate(top, a="pass").run(["a"])
    assert gate(top, a="pass").run(["a"]) == 0
    assert record.load(top / runner.RECORD)["a"].repeats == (runner.INTERRUPTED,)


def test_any_change_of_the_product_voids_every_journey(top: Path) -> None:
    assert gate(top, a="pass", b="pass").run(["a", "b"]) == 0
    commit(top, {"docs/a.md": ""})
    changed = gate(top, a="pass", b="1")
    assert (changed.state("a"), changed.state("b")) == ("passed", "passed on older code")
    (top / "agent").mkdir()
    (top / "agent/uncommitted.py").touch()
    changed = gate(top, a="pass", b="pass")
    assert (changed.state("a"), changed.state("b")) == ("never run", "never run")


def test_a_journey_during_which_the_product_changes_does_not_pass(top: Path) -> None:
    with pytest.raises(SystemExit):
        gate(top, a="open('proto', 'w')").run(["a"])
    (top / "proto").unlink()
    assert gate(top, a="open('proto', 'w')").state("a") == "failed"


def test_results_of_several_machines_pass_the_gate_together(
    top: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    other = shutil.copytree(top, tmp_path_factory.mktemp("other") / "clone")
    assert gate(top, a="pass", b="pass").run(["a"]) == gate(other, a="pass", b="pass").run(["b"]) == 0
    assert gate(top, a="pass", b="pass").state("b") == "never run"
    shutil.copytree(other / runner.RESULTS, top / runner.RESULTS, dirs_exist_ok=True)
    assert gate(top, a="pass", b="pass").run(["a", "b"]) == 0
    assert (travelled(top), [*record.load(top / runner.RECORD)]) == (["a"], ["a", "b"])


def test_a_later_failure_outranks_a_committed_pass(top: Path) -> None:
    once = "import os; os.mkdir('once')"
    assert gate(top, a=once).run(["a"]) == 0
    assert gate(top, a=once).run(["a"], again=True, keep=False) == 1
    assert record.load(top / runner.RECORD)["a"].result == "passed"
    assert gate(top, a=once).state("a") == "failed"


def test_a_failure_from_another_machine_outranks_a_pass_here(top: Path) -> None:
    assert gate(top, a="pass").run(["a"]) == 0
    passed = record.load(top / runner.RECORD)["a"]
    record.write(top / runner.RECORD, {"a": replace(passed, result="failed", reason="failed in drift")})
    assert gate(top, a="pass").state("a") == "failed"


def test_a_failure_is_remembered_across_another_product_and_a_changed_journey(top: Path) -> None:
    flaky = "open('fixed')"
    assert gate(top, a=flaky).run(["a"]) == 1
    (top / "fixed").touch()
    (top / "proto").touch()
    assert gate(top, a=flaky).run(["a"]) == 0
    (top / "proto").unlink()
    assert gate(top, a=flaky).run(["a"]) == gate(top, a="pass", b="pass").run(["b"]) == 0
    assert record.load(top / runner.RECORD)["a"].repeats == ("exit code 1",)


def test_the_matrix_counts_only_the_journeys_as_they_are_now() -> None:
    passed = {each.name: record.Result("passed", "c", route(each).code, "d") for each in JOURNEYS}
    assert "The release suite passed" in matrix.render(passed, {})
    last = passed.pop(JOURNEYS[-1].name)
    for other in ({"deleted": last}, {JOURNEYS[-1].name: replace(last, code="older")}):
        assert "not complete" in matrix.render(passed | other, {})


def test_the_probe_asks_running_processes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(notes.VARIABLE, str(tmp_path / "notes"))
    shutil.copy("/bin/bash", tmp_path / "kubelet")
    with subprocess.Popen([tmp_path / "kubelet"], stdin=subprocess.PIPE) as process:
        only_this_process = f'pgrep() {{ [ "$2" != kubelet ] || echo {process.pid}; }}'
        notes.note_probe(run("sh", "-c", only_this_process + notes.PROBE, "probe", "VM"))
    found = notes.read(tmp_path / "notes")
    assert found.keys() == {"host", "kubelet"}
    assert found["kubelet"] == [run("/bin/bash", "-c", "echo ${BASH_VERSION%%(*}").strip()]


def test_the_matrix_claims_only_what_ran_in_a_test_that_passed() -> None:
    results = {
        A: record.Result("passed", "c", "", "d", ran={"kubelet": ["1.34.10", "1.34.3"]}),
        B: record.Result("failed", "c", "", "d", reason="exit code 1", ran={"kubelet": ["1.35.0"], "etcd": ["3.6.0"]}),
    }
    full = matrix.render({}, results, {})
    assert re.findall(r"\d+\.[\d.]+", full) == ["1.34.3", "1.34.10"]
    assert re.findall(r"tests/[\w/.]+", full) == [B]
    assert "|" not in matrix.render({}, {})
