"""Test targets install the tools that a minimal Debian lacks before they run pytest, and the demo announces its own."""

import fcntl
import re
import subprocess

import pytest

from tests.lab import machine
from tests.support.paths import REPOSITORY


@pytest.mark.parametrize(("target", "tools"), [("unit", {"ip", "journalctl"}), ("integration", {"ip", "sysctl"})])
def test_a_target_installs_its_tools_first(target: str, tools: set[str]) -> None:
    plan = subprocess.run(
        ["make", "--dry-run", target], cwd=REPOSITORY, capture_output=True, text=True, check=True
    ).stdout
    assert tools <= set(re.findall(r"(\S+)=\S+", plan.partition("pytest")[0]))


@pytest.mark.parametrize(("lint", "code"), [("help", 0), ("lint-style", 2)])
def test_lint_ends_with_its_result_while_another_process_has_locked_its_output(tmp_path, lint: str, code: int) -> None:
    make = ["make", "--old-file=.venv/.ready", "lint", f"LINTS={lint}", "BIN=/missing"]
    command = ["timeout", "--signal=KILL", "30", *make]  # make ignores SIGTERM while it waits for the lock
    with (tmp_path / "output").open("w") as output:
        fcntl.lockf(output, fcntl.LOCK_EX)
        assert subprocess.run(command, cwd=REPOSITORY, stdout=output, check=False).returncode == code


def test_the_demo_first_names_every_package_that_it_installs() -> None:
    command = ["make", "--dry-run", "--always-make", "--no-print-directory", "BASE_PYTHON="]  # as without Python
    demo, setup = (subprocess.check_output([*command, each], cwd=REPOSITORY, text=True) for each in ("demo", "setup"))
    check, announcement, *_ = demo.splitlines()
    assert "check-machine demo" in check
    assert announcement == "cat tests/tools/demo.txt"
    packages = {*machine.TOOLS.values(), *re.findall(r"=(\S+)", re.findall(r"apt-needs .*", setup)[0])}
    assert packages <= set(re.findall(r"[\w.-]*\w", (REPOSITORY / "tests/tools/demo.txt").read_text()))


@pytest.mark.parametrize(
    ("codename", "package"), [("bookworm", "docker.io"), ("trixie", "docker-cli"), ("noble", "docker.io")]
)
def test_the_docker_client_comes_from_a_package_that_the_release_has(codename: str, package: str) -> None:
    assert machine.docker_client_package(codename) == package
