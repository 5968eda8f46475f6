"""`kfctl backup` passes the secret to kubefort-coordinator only on standard input."""

import os
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from kfctl.actions.recovery.backup import secret_to_decrypt
from kfctl.main import cli
from kubefort.errors import InvalidInput
from kubefort.system import paths, user_files

from tests.support.kfctl.cli import fake_binary


def run_command(tmp_path: Path, *words: str, input: str = "") -> Result:
    return CliRunner().invoke(cli, ["--kfctl-config", str(tmp_path / "kfctl.json"), *words], input=input)


@pytest.fixture
def stdin_file(binaries: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The file that receives the standard input of the fake kubefort-coordinator."""
    fake_binary(binaries, "kubefort-coordinator", f"cat > {tmp_path}/stdin")
    monkeypatch.delenv("KUBEFORT_PASSPHRASE", raising=False)
    monkeypatch.setattr(paths, "DATABASE", tmp_path / "kubefort.db")
    paths.DATABASE.touch()
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    return tmp_path / "stdin"


def test_backup_prompts_to_confirm_the_passphrase(stdin_file: Path, tmp_path: Path) -> None:
    result = run_command(tmp_path, "backup", str(tmp_path / "file"), input="one\nother\none\none\n")
    assert result.exit_code == 0, result.output
    assert stdin_file.read_text() == "one\n"
    command = f"kubefort-coordinator backup {tmp_path}/file"
    assert (tmp_path / "calls").read_text() == f"{command} --dry-run\n{command}\n"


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


@pytest.mark.parametrize("passphrase", ["first\nsecond", "\nsecond", "caf\udce9"])
def test_a_passphrase_is_never_cut_or_changed(
    stdin_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, passphrase: str
) -> None:
    monkeypatch.setenv("KUBEFORT_PASSPHRASE", passphrase)
    result = run_command(tmp_path, "backup", "file")
    assert (result.exit_code, stdin_file.read_text(), "second" in result.output) == (1, "", False)


def test_every_line_of_a_recipient_counts(stdin_file: Path, tmp_path: Path) -> None:
    assert run_command(tmp_path, "backup", "file", "--recipient", "age1xyz\r\nage1abc\r").exit_code == 0
    assert stdin_file.read_text() == "age1xyz age1abc\n"
    assert run_command(tmp_path, "backup", "file", "--recipient", "").exit_code == 1


def test_the_flag_for_a_backup_without_etcd_reaches_the_coordinator(stdin_file: Path, tmp_path: Path) -> None:
    assert run_command(tmp_path, "backup", "file", "--recipient=age1xyz", "--allow-missing-etcd-data").exit_code == 0
    assert (tmp_path / "calls").read_text().endswith(" --allow-missing-etcd-data\n")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_an_identity_file_is_read_as_people_save_it(tmp_path: Path, encoding: str, newline: str) -> None:
    text = "AGE-SECRET-KEY-1A\n# public key: age1b\n  AGE-SECRET-KEY-1B \n"
    (tmp_path / "key").write_text(text, encoding=encoding, newline=newline)
    assert secret_to_decrypt(tmp_path / "key") == "AGE-SECRET-KEY-1A AGE-SECRET-KEY-1B"


@pytest.mark.parametrize(
    "content",
    ["AGE-SECRET-KEY-1A\n".encode("utf-16"), b"AGE-SECRET-KEY-1A\n".ljust(user_files.MAX_KEY_BYTES + 1), b"age1b\n"],
    ids=["utf-16", "too-large", "public"],
)
def test_an_unusable_identity_file_is_refused(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "key").write_bytes(content)
    with pytest.raises(InvalidInput):
        secret_to_decrypt(tmp_path / "key")
