"""`make demo` and `make test` name everything that a machine lacks, before they change it."""

import os
import shutil
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from tests.lab.shell import CommandResult, run, run_coded
from tests.support.paths import REPOSITORY

KIB_PER_GB = 10**9 / 1024
CHECKOUT = [".python-version", "Makefile", "packaging", "tests"]


@dataclass(frozen=True)
class FakeMachine:
    """The default is the README's machine. `cached_gb` is what an earlier run has left, or None before the first."""

    user_id: int = 0
    architecture: str = "x86_64"
    release: str | None = 'ID=debian\nVERSION_ID="12"'
    memory_gb: float = 15.2
    free_gb: float = 40
    free_in_var_gb: float | None = None
    cached_gb: float | None = None
    has_chromium: bool = False
    python: str | None = "3.15"

    def make(self, directory: Path, *arguments: str) -> CommandResult:
        """Run make in an empty checkout, with a PATH that has only the fakes and basic tools."""
        for name in ("bin", "etc", "proc", "var/lib", "checkout"):
            (directory / name).mkdir(parents=True)
        for name in CHECKOUT:
            (directory / "checkout" / name).symlink_to(REPOSITORY / name)
        for name in ("make", "sh", "awk", "cat", "dirname", "tail", "grep"):
            (directory / "bin" / name).symlink_to(str(shutil.which(name)))
        for name, script in self._scripts().items():
            (directory / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
            (directory / "bin" / name).chmod(0o755)
        if self.release is not None:
            (directory / "etc/os-release").write_text(self.release)
        (directory / "proc/meminfo").write_text(f"MemTotal: {self.memory_gb * KIB_PER_GB:.0f} kB\nMemFree: 1 kB\n")
        if self.cached_gb is not None:
            (directory / "cache/lab").mkdir(parents=True)
            (directory / "checkout/.venv").mkdir()
        variables = (f"PATH={directory}/bin", f"MACHINE_ROOT={directory}", f"KUBEFORT_LAB_CACHE={directory}/cache/lab")
        command = ("env", "--ignore-environment", *variables, "make", *arguments)
        return run_coded(*command, cwd=directory / "checkout", check=False)

    def _scripts(self) -> dict[str, str]:
        df = f"echo header; echo /dev/a 0 0 {self.free_gb * KIB_PER_GB:.0f} 0% /"
        if self.free_in_var_gb is not None:
            df += f"\ncase $2 in */var/lib) echo /dev/b 0 0 {self.free_in_var_gb * KIB_PER_GB:.0f} 0% /var ;; esac"
        scripts = {
            "id": f"echo {self.user_id}",
            "uname": f"echo {self.architecture}",
            "df": df,
            "du": f"echo {(self.cached_gb or 0) * KIB_PER_GB:.0f} $2",
        }
        if self.has_chromium:
            scripts["chromium"] = ""
        if self.python is not None:
            scripts["python3.15"] = f"echo {self.python}"
        return scripts


README = FakeMachine()
UBUNTU = replace(README, release='ID=ubuntu\nVERSION_ID="24.04"')


def lacking(result: CommandResult) -> list[str]:
    subjects = [line[4:].partition(":")[0] for line in result.output.splitlines() if line.startswith("  - ")]
    assert bool(subjects) == bool(result.code), result.output
    return subjects


@pytest.mark.parametrize(
    ("machine", "arguments", "expected"),
    [
        (README, "check-demo", []),
        (README, "check-test", []),
        (replace(README, release='ID=debian\nVERSION_ID="13"'), "check-test", []),
        (replace(README, release='ID=debian\nVERSION_ID="11"'), "check-demo", ["Distribution"]),
        (replace(README, release="ID=debian\nVERSION_CODENAME=forky"), "check-demo", ["Distribution"]),
        (replace(README, release=None), "check-demo", ["Distribution"]),
        (replace(README, python=None), "check-test", ["Python"]),
        (replace(README, python="3.13"), "check-demo", ["Python"]),
        (README, "check-demo BASE_PYTHON=/opt/python", ["Python"]),
        (UBUNTU, "check-demo", []),
        (UBUNTU, "check-test", ["Browser"]),
        (replace(UBUNTU, has_chromium=True), "check-test", []),
        (replace(README, memory_gb=7.7), "check-demo", ["Memory"]),
        (replace(README, memory_gb=7.7), "check-test", []),
        (replace(README, memory_gb=3.9, free_gb=16), "check-demo HOSTS=1", []),
        (replace(README, free_gb=29), "check-demo", ["Disk space"]),
        (replace(README, free_in_var_gb=1), "check-demo", ["Disk space"]),
        # The first run began with 30 GB, and used 5 GB outside the cache.
        (replace(README, free_gb=15, cached_gb=10), "check-demo", []),
        (replace(README, free_gb=5, cached_gb=20), "check-test", []),
        # The lab would refuse to create five hosts, but not one.
        (replace(README, free_gb=10, cached_gb=40), "check-demo", ["Disk space"]),
        (replace(README, free_gb=10, cached_gb=40), "check-demo HOSTS=1", []),
        (replace(README, memory_gb=1), "check-demo CHECK=no", []),
    ],
)
def test_what_a_machine_lacks(machine: FakeMachine, arguments: str, expected: list[str], tmp_path: Path) -> None:
    assert lacking(machine.make(tmp_path, *arguments.split())) == expected


@pytest.mark.parametrize("target", ["demo", "test"])
def test_everything_is_named_at_once_and_nothing_is_changed(target: str, tmp_path: Path) -> None:
    machine = FakeMachine(user_id=1000, architecture="aarch64", release="ID=fedora", memory_gb=2, free_gb=5)
    assert lacking(machine.make(tmp_path, target)) == ["User", "Architecture", "Distribution", "Memory", "Disk space"]
    assert sorted(os.listdir(tmp_path / "checkout")) == CHECKOUT
    assert not (tmp_path / "cache").exists()


@pytest.mark.parametrize("hosts", ["2", "five"])
def test_a_number_of_hosts_that_the_demo_cannot_use_is_refused(hosts: str, tmp_path: Path) -> None:
    assert README.make(tmp_path, "check-demo", f"HOSTS={hosts}").code != 0


def test_a_demo_with_one_host_is_not_advised_to_use_one_host(tmp_path: Path) -> None:
    result = replace(README, memory_gb=2).make(tmp_path, "check-demo", "HOSTS=1")
    assert lacking(result) == ["Memory"]
    assert "HOSTS=1" not in result.output


def test_the_check_needs_no_home_variable(tmp_path: Path) -> None:
    script = REPOSITORY / "tests/tools/check-machine"
    result = run_coded("env", "-u", "HOME", "-u", "KUBEFORT_LAB_CACHE", "sh", script, "test", check=False, cwd=tmp_path)
    assert result.code == 0 or lacking(result)


def test_after_plain_su_recipes_find_sbin_and_git_reads_another_users_checkout(tmp_path: Path) -> None:
    run("git", "init", "--quiet", tmp_path)
    for name in ("Makefile", "tests"):
        (tmp_path / name).symlink_to(REPOSITORY / name)
    after_su = ("env", "--ignore-environment", "PATH=/usr/bin:/bin", "GIT_TEST_ASSUME_DIFFERENT_OWNER=1")
    assert run_coded(*after_su, "git", "status", cwd=tmp_path, check=False).code != 0
    run(*after_su, "make", "--eval=probe: ; git status && command -v ldconfig", "probe", cwd=tmp_path)
