"""`kfctl backup` passes the secret to kubefort-coordinator only on standard input."""

import os
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from kfctl.main import cli

from tests.support.kfctl.cli import fake_binary


def run_command(tmp_path: Path, *words: str, input: str = "") -> Result:
    return CliRunner().invoke(cli, ["--kfctl-config", str(tmp_path / "kfctl.json"), *words], input=input)


@pytest.fixture
def stdin_file(binaries: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The file that receives the standard input of the fake kubefort-coordinator."""
    fake_binary(binaries, "kubefort-coordinator", f"cat > {tmp_path}/stdin")
    monkeypatch.delenv("KUBEFORT_PASSPHRASE", raising=False)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    return tmp_path / "stdin"


def test_backup_prompts_to_confirm_the_passphrase(stdin_file: Path, tmp_path: Path) -> None:
    result = run_command(tmp_path, "backup", str(tmp_path / "file"), input="one\nother\none\none\n")
    assert result.exit_code == 0, result.output
    assert stdin_file.read_text() == "one\n"
    assert (tmp_path / "calls").read_text() == f"kubefort-coordinator backup {tmp_path}/file\n"


def test_backup_does_not_prompt_with_recipient_or_environment_passphrase(
    stdin_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert run_command(tmp_path, "backup", "file", "--recipient", "age1xyz", "--recipient", "age1abc").exit_code == 0
    assert stdin_file.read_text() == "age1xyz age1abc\n"
    private = run_command(tmp_path, "backup", "file", "--recipient", "AGE-SECRET-KEY-1ABC")
    assert (private.exit_code != 0, "1ABC" in private.output) == (True, False), "it must not become a passphrase"
    monkeypatch.setenv("KUBEFORT_PASSPHRASE", "quiet")
    assert run_command(tmp_path, "backup", "file").exit_code == 0
    assert stdin_file.read_text() == "quiet\n"
