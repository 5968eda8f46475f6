"""The sources of the token of `kfctl join`."""

import os
from pathlib import Path

import pytest
from click.testing import CliRunner
from kfctl.actions.setup import join as action
from kfctl.commands.join import TOKEN_VARIABLE, command

TOKEN, OTHER = "abcdef.0123456789abcdef", "zzzzzz.0123456789abcdef"


@pytest.mark.parametrize(
    ("flags", "variable", "used"),
    [
        (["--token-file=token"], OTHER, [TOKEN]),
        (["--token-file=-"], "", [TOKEN]),
        ([f"--token={TOKEN}"], OTHER, [TOKEN]),
        ([], TOKEN, [TOKEN]),
        ([], "", []),
        (["--token-file=token", f"--token={TOKEN}"], "", []),
        (["--token-file=missing"], TOKEN, []),
    ],
)
def test_token_comes_from_one_source_and_children_do_not_inherit_it(
    flags: list[str], variable: str, used: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = []

    async def join(options: action.JoinOptions, *_: object) -> None:
        assert TOKEN_VARIABLE not in os.environ
        seen.append(options.target.token)

    monkeypatch.setattr("kfctl.commands.join.join", join)
    monkeypatch.setenv(TOKEN_VARIABLE, variable)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "token").write_bytes(f"{TOKEN}\r\n".encode())
    result = CliRunner().invoke(command, ["10.0.0.1", f"--ca-cert-hash=sha256:{'0' * 64}", *flags], f"{TOKEN}\n")
    assert (seen, result.exit_code) == (used, 0 if used else 2)
