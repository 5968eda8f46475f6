"""The runner of the suites, with real Python processes as jobs, and the jobs of the extended suite."""

import contextlib
import re
import shutil
import signal
import subprocess
import sys

import pytest

from tests.lab import Lab, notes
from tests.lab.shell import run
from tests.tools import extended, suite
from tests.tools.suite import Job


def job(name, code, minutes=1.0):
    return Job(name, ("-c", code), minutes)


def noting(line):
    """Return a statement that notes a line as the lab does, without the time that importing the lab takes."""
    return f"import os; print({line!r}, file=open(os.environ[{notes.VARIABLE!r}], 'a'), flush=True)"


def states(directory):
    report = (directory / suite.REPORT).read_text()
    return dict(re.findall(r"^  (\S+) +(passed|FAILED|not finished)", report, re.MULTILINE))


def test_a_run_goes_on_after_a_failure_and_prints_its_report(tmp_path, capsys):
    jobs = [job("tests/e2e/test_a.py", "raise SystemExit('the cause')"), job("b", "print('a detail')")]
    assert suite.run("The suite", jobs, tmp_path) == 1
    assert states(tmp_path) == {"tests/e2e/test_a.py": "FAILED", "b": "passed"}
    printed = capsys.readouterr().out
    assert printed.endswith((tmp_path / suite.REPORT).read_text())
    assert printed.endswith("The suite has not passed: tests/e2e/test_a.py\n")
    assert "the cause" in printed
    assert "a detail" not in printed
    assert {log.name: log.read_text() for log in tmp_path.glob("*.log")} == {
        "e2e-test_a.log": "the cause\n",
        "b.log": "a detail\n",
    }


def test_progress_is_shown(tmp_path, capsys):
    assert suite.run("The suite", [job("a", f"print('{suite.PROGRESS}first step')")], tmp_path) == 0
    assert "\n  first step\n" in capsys.readouterr().out


def test_a_job_that_has_passed_runs_again_and_its_earlier_result_is_gone_meanwhile(tmp_path):
    assert suite.run("The suite", [job("a", "pass")], tmp_path) == 0
    shows_the_report = job("a", f"raise SystemExit(open({str(tmp_path / suite.REPORT)!r}).read())")
    assert suite.run("The suite", [shows_the_report], tmp_path) == 1
    assert "a  not finished" in (tmp_path / "a.log").read_text()


def test_the_report_claims_only_the_versions_of_jobs_that_passed(tmp_path):
    jobs = [job("a", noting("etcd 3.5.16")), job("b", f"{noting('etcd 3.6.0')}; raise SystemExit(1)")]
    suite.run("The suite", jobs, tmp_path)
    assert re.findall(r"etcd: (.*)", (tmp_path / suite.REPORT).read_text()) == ["3.5.16"]


@pytest.fixture
def handled_signals():
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    suite.interrupt_on_signals()
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


def test_a_job_that_hangs_fails(tmp_path, handled_signals):
    outcome = suite.run_job(job("a", "import time; time.sleep(600)", minutes=0.001), tmp_path / "a.log")
    assert outcome.failure == "did not finish in 0.001 minutes"


def test_an_interrupted_job_cleans_up_and_the_report_keeps_the_earlier_results(tmp_path, handled_signals):
    terminal = tmp_path / "terminal"
    # The job stops the runner once that shows its progress, and so is known to wait for it.
    interrupts = f"""
import os, pathlib, signal, time
print("{suite.PROGRESS}under way")
while "under way" not in pathlib.Path({str(terminal)!r}).read_text():
    time.sleep(0.01)
try:
    os.kill(os.getppid(), signal.SIGTERM)
    time.sleep(600)
finally:
    print("cleaned", "up")
"""
    jobs = [job("a", "pass"), job("b", interrupts), job("c", "pass")]
    with terminal.open("w") as output, contextlib.redirect_stdout(output):
        assert suite.run("The suite", jobs, tmp_path) == 130
    assert states(tmp_path) == {"a": "passed", "b": "not finished", "c": "not finished"}
    assert "cleaned up" in (tmp_path / "b.log").read_text()


def test_the_lab_of_a_killed_job_is_removed(tmp_path, monkeypatch):
    monkeypatch.setenv("KUBEFORT_LAB_CACHE", str(tmp_path))
    removed = set()
    monkeypatch.setattr(Lab, "down", lambda lab: removed.add(lab.name))
    killed = job("a", "import os\nfrom tests.lab import Lab\nwith Lab('left'): os.kill(os.getpid(), 9)")
    assert suite.run_job(killed, tmp_path / "a.log").failure == "exit code -9"
    assert removed == {"left"}


def test_the_probe_asks_running_processes(tmp_path, monkeypatch):
    monkeypatch.setenv(notes.VARIABLE, str(tmp_path / "notes"))
    shutil.copy("/bin/bash", tmp_path / "kubelet")
    with subprocess.Popen([tmp_path / "kubelet"], stdin=subprocess.PIPE) as process:
        only_this_process = f'pgrep() {{ [ "$2" != kubelet ] || echo {process.pid}; }}'
        notes.note_probe(run("sh", "-c", only_this_process + notes.PROBE, "probe", "VM"))
    found = notes.read(tmp_path / "notes")
    assert found.keys() == {"host", "kubelet"}
    assert found["kubelet"] == [run("/bin/bash", "-c", "echo ${BASH_VERSION%%(*}").strip()]


@pytest.fixture
def repository(tmp_path, monkeypatch):
    """Give the extended suite a small repository, and replace pytest with a process that prints its arguments."""
    files = {
        "e2e/etcd/test_a.py": "",
        "e2e/etcd/helper.py": "",
        "parity/test_b.py": "",
        "integration/vip/deep/test_c.py": "@pytest.mark.slow",
        "integration/agent/test_d.py": "",
    }
    for name, text in files.items():
        (tmp_path / "tests" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "tests" / name).write_text(text)
    monkeypatch.setattr(extended, "REPOSITORY", tmp_path)
    monkeypatch.setattr(extended, "PYTEST", ("-c", "import sys; print(*sys.argv[1:])"))
    return tmp_path


def test_the_extended_suite_runs_each_file_and_only_the_slow_integration_tests(repository, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["extended"])
    assert extended.main() == 0
    assert {log.read_text().strip() for log in repository.glob("build/extended/*.log")} == {
        "tests/e2e/etcd/test_a.py",
        "tests/parity/test_b.py",
        "-m slow tests/integration/vip",
    }


def test_paths_select_a_part_of_the_extended_suite(repository, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["extended", "tests/e2e", "tests/e2e/etcd/test_a.py"])
    assert extended.main() == 0
    assert states(repository / "build/extended") == {"tests/e2e/etcd/test_a.py": "passed"}


def test_a_path_without_a_job_is_refused_before_any_job_runs(repository, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["extended", "tests/e2e", "tests/integration/agent"])
    with pytest.raises(SystemExit):
        extended.main()
    assert not (repository / "build").exists()
