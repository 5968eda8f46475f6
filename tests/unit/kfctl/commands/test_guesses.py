"""Commands that an operator would guess work, or name the one that does."""

import re
from pathlib import Path

import click
import pytest
from click.testing import CliRunner, Result
from kfctl.cli import guesses, suggestions
from kfctl.cli.command_classes import OPTION_HEADINGS, KfctlCommand
from kfctl.main import cli
from kubefort import __version__

from tests.support.kfctl.cli import COMMANDS, Kfctl


def run(line: str) -> Result:
    return CliRunner().invoke(cli, line.split(), prog_name="kfctl")


def visible_flags(command: click.Command) -> set[str]:
    options = [option for option in command.params if isinstance(option, click.Option) and not option.hidden]
    return {flag for option in options for flag in option.opts}


ALL_FLAGS = {flag for command, _ in COMMANDS.values() for flag in visible_flags(command)}


@pytest.mark.parametrize(
    ("line", "first_suggestion"),
    [
        ("node list", "nodes"),
        ("node ls", "nodes"),
        ("nodes list", "nodes"),
        ("get nodes -o wide", "nodes"),
        ("get ndoes", "nodes"),
        ("describe node w1", "nodes"),
        ("hosts", "nodes"),
        ("drain w1", "node drain"),
        ("nodes drain w1", "node drain"),
        ("cordon w1", "node cordon"),
        ("label node w1 a=b", "node label"),
        ("node delete w1 --yes", "node remove"),
        ("node rm w1", "node remove"),
        ("delete node w1", "node remove"),
        ("node add", "token create"),
        ("node logs w1", "logs"),
        ("token ls", "token list"),
        ("tokens list", "token list"),
        ("get tokens", "token list"),
        ("token remove abcdef", "token delete"),
        ("upgrade v1.36", "upgrade plan VERSION"),
        ("upgrade node", "upgrade plan VERSION"),
        ("rollback", "upgrade rollback"),
        ("certs check-expiration", "certs list"),
        ("certificates renew", "certs renew"),
        ("snapshot save", "etcd snapshot save"),
        ("etcd snapshot restore old", "restore --snapshot NAME"),
        ("etcd members", "status"),
        ("config print init-defaults", "config view"),
        ("validate cluster.yaml", "config validate"),
        ("operation cancel", "operation abort"),
        ("backup list", "etcd snapshot list"),
        ("backup create", "backup FILE"),
        ("restart node w1", "node reboot HOST"),
        ("statsu", "status"),
        ("node drian w1", "node drain"),
        ("help drain", "node drain"),
        ("vip nonsense", "vip move"),
    ],
)
def test_guessed_command_is_named_and_not_run(kfctl: Kfctl, line: str, first_suggestion: str) -> None:
    result = kfctl(*line.split())
    assert result.exit_code == 2
    assert re.findall(r"^  kfctl (.+?)  ", result.stderr, re.MULTILINE)[:1] == [first_suggestion]


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ("get pods", "kubectl"),
        ("delete pod web", "kubectl"),
        ("config use-context prod", "--context NAME"),
        ("token create --print-join-command", "`kfctl token create`"),
        ("join 10.0.0.1 --discovery-token-ca-cert-hash sha256:0", " --ca-cert-hash"),
        ("join 10.0.0.1 --control-plane", "--role control-plane"),
        ("init --control-plane-endpoint api.example.com", "--vip"),
        ("init --pod-network-cdir 10.0.0.0/16", "--pod-network-cidr"),
        ("init cluster.yaml", "--config FILE"),
        ("nodes -o wide", "-o json"),
        ("status -o yaml", "-o json"),
        ("status --node w1", "[HOST]"),
        ("logs kubelet --node w1", "--host"),
        ("backup -f backup.tar", "FILE"),
        ("reset w1", "kfctl node remove"),
        ("-v", "kfctl version"),
    ],
)
def test_usage_error_names_what_works(line: str, named: str) -> None:
    result = run(line)
    assert result.exit_code == 2
    assert named in result.stderr.rpartition("\n\n")[2]


@pytest.mark.parametrize(
    ("line", "harmful"),
    [
        ("stop kubelet", "kfctl shutdown"),
        ("stop etcd", "kfctl shutdown"),
        ("start kubelet", "kfctl init"),
        ("delete crd web", "snapshot delete"),
        ("remove addon cilium", "node remove"),
        ("uninstall cilium", "kfctl reset"),
        ("etcd reset", "kfctl reset"),
        ("node power reset w1", "kfctl reset"),
        ("preset", "kfctl reset"),
        ("node unfence w1", "node fence"),
        ("node undrain w1", "node drain"),
        ("rollout undo deployment/web", "upgrade rollback"),
        ("reset --nodes w1", "--yes"),
        ("shutdown --nodes w1", "--yes"),
        ("node power off w1 --nodes w2", "--yes"),
        ("upgrade apply v1.36 --force", "--delete-unmanaged-pods"),
    ],
)
def test_advice_is_not_more_destructive_than_the_guess(line: str, harmful: str) -> None:
    result = run(line)
    assert result.exit_code == 2
    assert harmful not in result.stderr


@pytest.mark.parametrize(
    ("line", "named"),
    [("init -f --dry-run", "not force"), ("adopt -f -y", "not force"), ("apply -f a.yaml -f b.yaml", "2 files")],
)
def test_cluster_file_is_one_file_and_no_flag(line: str, named: str) -> None:
    result = run(line)
    assert result.exit_code == 2
    assert named in result.stderr


def test_every_suggestion_names_a_command_and_flags_that_exist() -> None:
    lines = [line for lines in guesses.COMMANDS.values() for line in lines]
    for table in (guesses.ADVICE, guesses.EXTRA_ARGUMENTS, guesses.OPTION_ADVICE):
        lines += re.findall(r"`kfctl ([^`]+)`", " ".join(table.values()))
    for line in lines:
        (name,) = (name for name in COMMANDS if f"{line} ".startswith(f"{name} "))
        assert set(re.findall(r" (-[\w-]+)", line)) <= visible_flags(COMMANDS[name][0]), line
    assert {flag for flags in guesses.RENAMED_OPTIONS.values() for flag in flags} <= ALL_FLAGS
    assert guesses.EXTRA_ARGUMENTS.keys() <= COMMANDS.keys()


def test_every_guess_is_spelled_so_that_it_can_match() -> None:
    words = set(" ".join([*guesses.COMMANDS, *guesses.ADVICE]).split()) - {guesses.VERSION}
    assert [word for word in words if suggestions._standard_word(word) != word] == []


def test_version_flag_needs_no_cluster() -> None:
    result = run("--version")
    assert (result.exit_code, result.output) == (0, f"kfctl {__version__}\n")


@pytest.mark.parametrize(
    ("line", "command"),
    [("help", ""), ("help node drain", "node drain"), ("node help", "node"), ("backup help", "backup")],
)
def test_help_is_the_same_as_the_flag(line: str, command: str) -> None:
    result = run(line)
    assert (result.exit_code, result.output) == (0, run(f"{command} --help").output)


@pytest.mark.parametrize("flag", ["-f", "--file", "--config"])
@pytest.mark.parametrize("name", ["init", "adopt", "apply", "plan", "bundle create", "config validate"])
def test_cluster_file_has_the_same_flags_everywhere(name: str, flag: str) -> None:
    command, context = COMMANDS[name]
    assert Path("x.yaml") in command.make_context(name, [flag, "x.yaml"], parent=context.parent).params.values()


def test_validate_takes_exactly_one_file(tmp_path: Path) -> None:
    file = tmp_path / "cluster.yaml"
    file.write_text("apiVersion: kubefort.dev/v1\nkind: Cluster\n")
    assert run(f"config validate -f {file}").exit_code == 0
    assert run(f"config validate {file} -f {file}").exit_code == 2
    assert run("config validate").exit_code == 2


@pytest.mark.parametrize("line", ["token list --kfctl-config {}", "token --kfctl-config={} list"])
def test_global_flag_may_follow_the_command(tmp_path: Path, line: str) -> None:
    result = run(line.format(tmp_path / "none.json"))
    assert result.exit_code == 4
    assert str(tmp_path / "none.json") in result.stderr


def test_two_different_clusters_are_refused() -> None:
    assert run("--context test node remove w1 --yes --context prod").exit_code == 2


def test_help_hides_aliases_and_a_yes_without_effect() -> None:
    assert "--yes" not in run("token create --help").output
    assert "--yes" in run("node remove --help").output
    assert "--file" not in run("init --help").output


def test_no_help_has_a_long_block_of_options() -> None:
    assert {flag for flags in OPTION_HEADINGS.values() for flag in flags} <= ALL_FLAGS
    for name, (command, context) in COMMANDS.items():
        assert isinstance(command, KfctlCommand)
        assert max(map(len, command.option_sections(context).values())) <= 13, name
