"""Rules that hold for every kfctl command: summaries, examples, shared flags and dry runs."""

import pkgutil
import shlex

import click
import pytest
from kfctl import commands as kfctl_commands
from kfctl.main import SECTIONS, cli
from kubefort.model.hosts.status import Check

from pages import EXAMPLES, blocks, manual, root_context, walk
from tests.support.kfctl import calls
from tests.support.kfctl.cli import COMMANDS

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


def test_yes_is_accepted_by_a_command_that_does_not_prompt(cluster):
    assert cluster.kfctl("token create --yes").exit_code == 0
    assert len(cluster.json("token list")) == 1


def test_dry_run_describes_the_change_without_making_it(cluster, tmp_path, monkeypatch):
    def state():
        return cluster.json("token list"), cluster.json("operator list"), cluster.operations

    monkeypatch.chdir(tmp_path)
    token = cluster.json("token create")["token"][:6]
    cluster.add_operator("alice", "admin")
    cluster.join("w3", preflight=(Check("Swap", "error", "swap is on"),))
    failed = cluster.finish("join").id
    before, requests = state(), calls.record(cluster, "AbortOperation", "ResumeOperation")
    for arguments, fact in (
        ("token create --role control-plane --ttl 2h", "control-plane token, valid for 2h"),
        (f"token delete {token}", f"would delete token {token}"),
        ("operator revoke alice", "would revoke alice"),
        (f"operation abort {failed}", "would abort"),
        (f"operation pause {failed}", "would pause"),
        (f"operation resume {failed}", "would resume"),
        ("bundle create v1.36.2 --image example.org/x:1", "would download Kubernetes v1.36.2 for amd64"),
    ):
        result = cluster.kfctl(f"{arguments} --dry-run")
        assert (result.exit_code, fact in result.output) == (0, True), result.output
    assert (state(), requests) == (before, [])
    assert not list(tmp_path.glob("bundle-*"))


def test_dry_run_fails_for_an_unknown_name(cluster):
    for arguments in ("token delete zzzzzz", "operator revoke unknown", "operation abort none-9"):
        result = cluster.kfctl(f"{arguments} --dry-run")
        assert result.exit_code == 1
        assert arguments.split()[-1] in result.stderr


def test_node_dry_run_is_planned_by_the_coordinator(cluster):
    assert cluster.kfctl("node cordon w2").exit_code == 0
    for command in ("cordon w1", "uncordon w2", "drain w1", "remove w1"):
        assert cluster.json(f"node {command} --dry-run")["phases"]
    assert calls.started(cluster) == ["cordon"]
