"""Help has an example of every command that the command itself understands; what changes something can be rehearsed."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

import click
import pytest
from click.testing import CliRunner
from kfctl.main import cli
from kubefort.model.overview import Overview

from pages import manual
from tests.support.kfctl.cli import COMMANDS, Kfctl
from tests.support.kfctl.fake_coordinator import FakeCoordinator, operation

PRINTS_A_DOCUMENT = {"config print-defaults", "config schema", "kubeconfig", "completion"}
ONLY_LOOK = {
    "token list",
    "certs csr",
    "status",
    "nodes",
    "events",
    "logs",
    "vip status",
    "plan",
    "doctor",
    "operation list",
    "operation watch",
    "certs list",
    "upgrade plan",
    "upgrade status",
    "config print-defaults",
    "config validate",
    "config schema",
    "bundle verify",
    "bundle list",
    "etcd snapshot list",
    "kubeconfig",
    "operator list",
    "completion",
    "version",
}


@pytest.mark.parametrize("path", sorted(COMMANDS))
def test_an_example_is_understood_and_shown(path: str) -> None:
    command, context = COMMANDS[path]
    assert command.epilog
    shown = command.epilog.splitlines()[-1].strip()
    typed = shown.partition(" > ")[0].removeprefix("source <(").removesuffix(")")
    words = shlex.split(typed)
    begin = ["kfctl", *path.split()]
    assert words[: len(begin)] == begin
    command.make_context(path, words[len(begin) :], parent=context.parent)
    said = CliRunner().invoke(cli, [*path.split(), "--help"]).output
    assert f"Example:\n\n    {shown}\n" in said


def test_the_manual_page_has_them_too() -> None:
    assert "\n.nf\n  kfctl vip move cp2\n.fi" in manual(cli, "kfctl", "1")


def flags(path: str) -> dict[str, click.Option]:
    """Map each spelling of the command's options to the option."""
    return {name: each for each in COMMANDS[path][0].params if isinstance(each, click.Option) for name in each.opts}


@pytest.mark.parametrize("path", sorted(COMMANDS))
def test_exactly_the_mutating_commands_accept_yes_and_dry_run(path: str) -> None:
    shared = {"-y", "--yes", "--dry-run"}
    assert shared & flags(path).keys() == (set() if path in ONLY_LOOK else shared)


@pytest.mark.parametrize("path", sorted(COMMANDS))
def test_output_flag_always_selects_the_format(path: str) -> None:
    found = flags(path)
    if path in PRINTS_A_DOCUMENT:
        assert not {"-o", "--output"} & found.keys()
    else:
        assert found["-o"] is found["--output"]
        assert isinstance(found["-o"].type, click.Choice)
        assert list(found["-o"].type.choices) == ["text", "json"]


@pytest.mark.parametrize("path", sorted(COMMANDS))
def test_every_option_has_a_help_sentence(path: str) -> None:
    assert [name for name, option in flags(path).items() if not (option.help or "").endswith(".")] == []


def test_yes_is_accepted_by_a_command_that_does_not_prompt(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    assert kfctl("token", "create", "--yes").exit_code == 0
    assert len(fake.requests("CreateToken")) == 1


@pytest.mark.parametrize(
    ("typed", "says"),
    [
        ("token create --role control-plane --ttl 2h", "would make a token for the role control-plane, good for 2 h"),
        ("token delete abcdef", "would delete token abcdef"),
        ("operator revoke admin@laptop", "would revoke admin@laptop"),
        ("operation abort op-1", "would abort"),
        ("operation pause op-1", "would pause"),
        ("operation resume op-1", "would resume"),
        ("bundle create v1.36.2 --image example.org/x:1", "would download Kubernetes v1.36.2 for amd64"),
    ],
)
def test_a_rehearsal_says_what_would_be_done_and_changes_nothing(
    kfctl: Kfctl, fake: FakeCoordinator, typed: str, says: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    fake.overview = Overview("1", 0.0, None, (), (operation("failed"),))
    result = kfctl(*typed.split(), "--dry-run")
    assert (result.exit_code, says in result.output) == (0, True), result.output
    for name in ("CreateToken", "DeleteToken", "RevokeOperator", "AbortOperation", "ResumeOperation"):
        assert not fake.requests(name)
    assert not list(tmp_path.glob("bundle-*"))


@pytest.mark.parametrize("typed", ["token delete zzzzzz", "operator revoke nobody", "operation abort none-9"])
def test_a_rehearsal_fails_where_the_deed_would(kfctl: Kfctl, typed: str) -> None:
    result = kfctl(*typed.split(), "--dry-run")
    assert result.exit_code == 1
    assert "there is no" in result.stderr


@pytest.mark.parametrize("command", ["cordon", "uncordon", "drain", "remove"])
def test_a_node_s_rehearsal_is_the_coordinator_s(kfctl: Kfctl, fake: FakeCoordinator, command: str) -> None:
    fake.states = [operation("running")]
    result = kfctl("node", command, "w1", "--dry-run", "-o", "json")
    assert [request.dry_run for request in fake.requests("StartOperation")] == [True]
    assert json.loads(result.stdout)["phases"]
