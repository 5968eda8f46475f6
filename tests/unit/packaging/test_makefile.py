"""Test targets install the tools that a minimal Debian lacks before they run pytest, and the demo announces its own."""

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
