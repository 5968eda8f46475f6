"""kfctl coordinator: the program that does the work is given the secret on standard input, and nowhere else."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from kfctl.local import coordinator_setup, this_host
from kfctl.main import cli

from tests.support.kfctl.cli import program


def typed(tmp_path: Path, *words: str, input: str = "") -> Result:
    return CliRunner().invoke(cli, ["--kfctl-config", str(tmp_path / "kfctl.json"), "coordinator", *words], input=input)


@pytest.fixture
def said(programs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """What the coordinator's program read from its standard input."""
    program(programs, "kubefort-coordinator", f"cat > {tmp_path}/stdin")
    monkeypatch.delenv("KUBEFORT_PASSPHRASE", raising=False)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    return tmp_path / "stdin"


def test_a_passphrase_is_asked_for_twice(said: Path, tmp_path: Path) -> None:
    result = typed(tmp_path, "backup", str(tmp_path / "file"), input="one\nother\none\none\n")
    assert result.exit_code == 0, result.output
    assert said.read_text() == "one\n"
    assert (tmp_path / "calls").read_text() == f"kubefort-coordinator backup {tmp_path}/file\n"


def test_a_public_key_or_the_environment_asks_nothing(
    said: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert typed(tmp_path, "backup", "file", "--recipient", "age1xyz").exit_code == 0
    assert said.read_text() == "age1xyz\n"
    monkeypatch.setenv("KUBEFORT_PASSPHRASE", "quiet")
    assert typed(tmp_path, "backup", "file").exit_code == 0
    assert said.read_text() == "quiet\n"


def test_a_restored_coordinator_is_started_and_an_operator_admitted(
    said: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun = []

    async def coordinator(address: str, config: Path) -> None:
        begun.append((address, config))

    async def check(address: str) -> str:
        return address

    monkeypatch.setattr(coordinator_setup, "coordinator", coordinator)
    monkeypatch.setattr(this_host, "check_address", check)
    (tmp_path / "key").write_text("# public key: age1\nAGE-SECRET-KEY-1ABC\n")
    words = ("restore", "file", "--identity", str(tmp_path / "key"), "--advertise-address", "10.0.0.2")
    assert typed(tmp_path, *words, "--dry-run").exit_code == 0
    assert begun == []
    result = typed(tmp_path, *words)
    assert (result.exit_code, "The coordinator is at 10.0.0.2" in result.output) == (0, True), result.output
    assert (said.read_text(), begun) == ("AGE-SECRET-KEY-1ABC\n", [("10.0.0.2", tmp_path / "kfctl.json")])
