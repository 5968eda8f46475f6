"""The record of the slow suites, with real git and pytest processes in a small repository."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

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
    record.save(top, entry(top, path), record.Result("passed", "c", record.digest(top, entry(top, path)), "d"))


def states(top: Path) -> list[str]:
    return [record.state(record.load(top).get(path), record.digest(top, entry(top, path))) for path in (A, B)]


def test_a_run_goes_on_after_a_failure_and_the_next_repeats_only_what_failed(top: Path) -> None:
    observes = "from tests.lab import notes\ndef test_it(): notes.note_probe('etcd etcd Version: 3.5.16')\n"
    commit(top, {A: "def test_it(): assert False\n", B: observes})
    assert record.run(top, [entry(top, A), entry(top, B)]) == 1
    assert states(top) == ["failed", "passed"]
    first = record.load(top)[B]
    assert first.ran == {"etcd": ["3.5.16"]}
    commit(top, {A: PASSES})
    assert record.run(top, [entry(top, A), entry(top, B)]) == 0
    assert states(top) == ["passed", "passed"]
    assert record.load(top)[B].commit == first.commit != record.load(top)[A].commit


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


@pytest.mark.parametrize("how", ["uncommitted", "edited meanwhile", "setting"])
def test_a_run_of_something_else_is_not_recorded(top: Path, how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if how == "uncommitted":
        (top / "tests/conftest.py").touch()
    elif how == "setting":
        monkeypatch.setenv("CUTS", "1")
    else:
        commit(top, {A: "def test_it(): open('requirements.txt', 'w').close()\n"})
    assert record.run(top, [entry(top, A)]) == 0
    assert record.load(top) == {}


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


@pytest.mark.parametrize(
    ("candidate", "changed", "code"), [("HEAD~2", "a.md", 0), ("HEAD~1", "a.md", 1), ("HEAD~2", A, 1)]
)
def test_an_unchanged_entry_counts_if_it_passed_since_the_candidate(
    top: Path, candidate: str, changed: str, code: int, capsys: pytest.CaptureFixture[str]
) -> None:
    commit(top, {"tests/fuzz/a.py": "", "tests/tools/soak.py": ""})
    for each in record.entries(top):
        passed = record.Result("passed", record.git(top, "rev-parse", "HEAD")[:12], record.digest(top, each), "d")
        record.save(top, each, passed)
    commit(top, {changed: "# changed\n"})
    commit(top, {"agent/a.py": ""})
    assert record.status(top) == 1
    assert record.status(top, candidate) == code
    assert capsys.readouterr().out.count("Fix since the candidate") == 1
    (top / "agent/a.py").write_text("# uncommitted\n")
    assert record.status(top, candidate) == 1


def test_a_candidate_that_is_not_an_ancestor_is_refused(top: Path) -> None:
    commit(top, {"agent/a.py": ""})
    record.git(top, "tag", "later")
    record.git(top, "reset", "--hard", "HEAD~")
    with pytest.raises(SystemExit):
        record.status(top, "later")


def test_the_status_fails_until_every_entry_has_passed_or_has_a_reason(top: Path) -> None:
    commit(top, {"tests/fuzz/a.py": "", "tests/tools/soak.py": ""})
    for path in (A, "tests/fuzz", "tests/tools/soak.py"):
        pretend(top, path)
    assert record.status(top) == 1
    record.save(top, entry(top, B), record.Result("cannot run", "c", "", "d", reason="needs the internet"))
    assert record.status(top) == 0
    commit(top, {A: ""})
    assert record.status(top) == 1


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
    full, short = (matrix.render(results, short=short) for short in (False, True))
    assert re.findall(r"\d+\.[\d.]+", full) == ["1.34.3", "1.34.10"]
    assert re.findall(r"\d+\.[\d.]+", short) == ["1.34"]
    assert re.findall(r"tests/[\w/.]+", full) == [B]
    assert "|" not in matrix.render({}, short=False)
