"""Rules that hold for every kfctl command: summaries, examples, shared flags and dry runs."""

import json
import pkgutil
import shlex
from pathlib import Path

import click
import pytest
from kfctl import commands as kfctl_commands
from kfctl.main import SECTIONS, cli
from kubefort.model.reports.overview import Overview

from pages import EXAMPLES, blocks, manual, root_context, walk
from tests.support.kfctl.cli import COMMANDS, Kfctl
from tests.support.kfctl.fake_coordinator import FakeCoordinator, operation

ROOT = root_context(cli, "kfctl")
PRINTS_A_DOCUMENT = {"config print-defaults", "config schema", "kubeconfig", "completion"}
READ_ONLY = {
    "token list",
    "certs csr",
    "status",
    "nodes",
    "events",
    "audit",
    "logs",
    "vip status",
    "node power status",
    "plan",
    "doctor",
    "dashboard",
    "support-bundle",
    "operation list",
    "operation watch",
    "certs list",
    "upgrade plan",
    "upgrade status",
    "config print-defaults",
    "config validate",
    "config view",
    "config schema",
    "verify",
    "bundle list",
    "etcd snapshot list",
    "kubeconfig",
    "operator list",
    "completion",
    "version",
}


@pytest.mark.parametrize("path", sorted(COMMANDS))
def test_every_command_has_commented_examples_that_parse(path: str) -> None:
    *_, (block, preformatted) = blocks(COMMANDS[path][0].help or "")
    assert preformatted
    assert block.startswith(EXAMPLES)
    lines = [line.strip() for line in block.removeprefix(EXAMPLES).splitlines()]
    shown = []
    for comment, example in zip(lines[::2], lines[1::2], strict=True):
        assert comment.startswith("# ")
        line = example.partition(" > ")[0].removeprefix("source <(").removesuffix(")")
        line = line.replace("kfctl --context prod ", "kfctl ")
        (name,) = (each for each in COMMANDS if f"{line} ".startswith(f"kfctl {each} "))
        command, context = COMMANDS[name]
        command.make_context(name, shlex.split(line.removeprefix(f"kfctl {name}")), parent=context.parent)
        shown.append(name)
    assert path in shown


def test_the_manual_page_includes_the_examples() -> None:
    assert "\n  kfctl vip move cp2\n.fi" in manual(cli, "kfctl", "1")


def test_the_main_help_lists_every_command_module_once_with_its_summary() -> None:
    listed = [entry for section in SECTIONS.values() for entry in section.items()]
    modules = {module.name.replace("_", "-") for module in pkgutil.iter_modules(kfctl_commands.__path__)}
    assert sorted(name for name, _ in listed) == sorted(modules)
    summaries = {
        context.info_name: each.get_short_help_str(200) for each, context in walk(cli, ROOT) if context.parent is ROOT
    }
    assert dict(listed) == summaries


def flags(path: str) -> dict[str, click.Option]:
    """Map each spelling of the command's options to the option."""
    return {name: each for each in COMMANDS[path][0].params if isinstance(each, click.Option) for name in each.opts}


@pytest.mark.parametrize("path", sorted(COMMANDS))
def test_exactly_the_mutating_commands_accept_yes_and_dry_run(path: str) -> None:
    shared = {"-y", "--yes", "--dry-run"}
    assert shared & flags(path).keys() == (set() if path in READ_ONLY else shared)


@pytest.mark.parametrize("path", sorted(COMMANDS))
def test_output_flag_always_selects_the_format(path: str) -> None:
    found = flags(path)
    if path in PRINTS_A_DOCUMENT:
        assert not {"-o", "--output"} & found.keys()
    else:
        assert found["-o"] is found["--output"]
        assert isinstance(found["-o"].type, click.Choice)
        own = {"token create": ["text", "json", "cloud-init"], "config view": ["yaml", "json"]}
        assert list(found["-o"].type.choices) == own.get(path, ["text", "json"])


@pytest.mark.parametrize("path", sorted(COMMANDS))
def test_every_option_has_a_help_sentence(path: str) -> None:
    visible = {name: option for name, option in flags(path).items() if not option.hidden}
    assert [name for name, option in visible.items() if not (option.help or "").endswith(".")] == []


def test_yes_is_accepted_by_a_command_that_does_not_prompt(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    assert kfctl("token", "create", "--yes").exit_code == 0
    assert len(fake.requests("CreateToken")) == 1


@pytest.mark.parametrize(
    ("arguments", "fact"),
    [
        ("token create --role control-plane --ttl 2h", "control-plane token, valid for 2h"),
        ("token delete abcdef", "would delete token abcdef"),
        ("operator revoke admin@laptop", "would revoke admin@laptop"),
        ("operation abort op-1", "would abort"),
        ("operation pause op-1", "would pause"),
        ("operation resume op-1", "would resume"),
        ("bundle create v1.36.2 --image example.org/x:1", "would download Kubernetes v1.36.2 for amd64"),
    ],
)
def test_dry_run_describes_the_change_without_making_it(
    kfctl: Kfctl, fake: FakeCoordinator, arguments: str, fact: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    fake.overview = Overview("1", 0.0, None, (), (operation("failed"),))
    result = kfctl(*arguments.split(), "--dry-run")
    assert (result.exit_code, fact in result.output) == (0, True), result.output
    for name in ("CreateToken", "DeleteToken", "AbortOperation", "ResumeOperation"):
        assert not fake.requests(name)
    assert all(each.dry_run for each in fake.requests("RevokeOperator"))
    assert not list(tmp_path.glob("bundle-*"))


@pytest.mark.parametrize("arguments", ["token delete zzzzzz", "operator revoke unknown", "operation abort none-9"])
def test_dry_run_fails_for_an_unknown_name(kfctl: Kfctl, arguments: str) -> None:
    result = kfctl(*arguments.split(), "--dry-run")
    assert result.exit_code == 1
    assert arguments.split()[-1] in result.stderr


@pytest.mark.parametrize("command", ["cordon", "uncordon", "drain", "remove"])
def test_node_dry_run_is_planned_by_the_coordinator(kfctl: Kfctl, fake: FakeCoordinator, command: str) -> None:
    fake.states = [operation("running")]
    result = kfctl("node", command, "w1", "--dry-run", "-o", "json")
    assert [request.dry_run for request in fake.requests("StartOperation")] == [True]
    assert json.loads(result.stdout)["phases"]
