"""The commands, settings, ports and paths in the documentation exist in the code."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from textwrap import dedent

import click
import pytest
from kfctl.main import cli
from kubefort.config import loader
from kubefort.kubeadm.ports import TABLE
from links import broken_links

from tests.support.paths import REPOSITORY

GENERATED_FROM_HELP = REPOSITORY / "docs/reference/kfctl.md"
PAGES = sorted({*REPOSITORY.glob("*.md"), *REPOSITORY.glob("docs/**/*.md")} - {GENERATED_FROM_HELP})
FENCE = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
every_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(REPOSITORY)))


def blocks(page: Path, language: str) -> list[str]:
    return [dedent(text) for name, text in FENCE.findall(page.read_text()) if name == language]


def inline_code(page: Path) -> list[str]:
    return re.findall(r"`([^`]+)`", FENCE.sub("", page.read_text()))


def resolve(line: str) -> tuple[click.Context, list[str]]:
    """Return the context of the command that `line` names, and the remaining words."""
    words = shlex.split(line.partition(" > ")[0], comments=True)[1:]
    context = click.Context(cli, info_name="kfctl")
    while isinstance(context.command, click.Group) and words and not words[0].startswith("-"):
        name = words.pop(0)
        command = context.command.get_command(context, name)
        assert command is not None, f"{line}: unknown command {name}"
        context = click.Context(command, parent=context, info_name=name)
    return context, words


def flags(context: click.Context) -> set[str]:
    return {name for each in context.command.get_params(context) for name in (*each.opts, *each.secondary_opts)}


def all_flags(context: click.Context) -> Iterator[str]:
    yield from flags(context)
    if isinstance(context.command, click.Group):
        for name in context.command.list_commands(context):
            yield from all_flags(resolve(f"{context.command_path} {name}")[0])


@every_page
def test_kfctl_accepts_the_commands_in_shell_blocks(page: Path) -> None:
    for line in re.findall(r"^kfctl .*", "".join(blocks(page, "shell")), re.MULTILINE):
        context, words = resolve(line)
        assert not isinstance(context.command, click.Group), line
        context.command.make_context(context.info_name, words, parent=context.parent)


@every_page
def test_commands_and_flags_in_the_text_exist(page: Path) -> None:
    for line in (code for code in inline_code(page) if code.startswith("kfctl ")):
        context, words = resolve(line)
        assert {word.partition("=")[0] for word in words if word.startswith("-")} <= flags(context), line


def test_flags_without_a_command_exist() -> None:
    named = {flag for page in PAGES for code in inline_code(page) for flag in re.findall(r"^--[a-z-]+", code)}
    of_other_tools = {"--kubelet-insecure-tls", "--fail-open"}
    assert named - set(all_flags(resolve("kfctl")[0])) == of_other_tools


@every_page
def test_yaml_examples_are_valid_cluster_files(page: Path) -> None:
    for text in blocks(page, "yaml"):
        header = "" if text.startswith("apiVersion") else "apiVersion: kubefort.dev/v1\nkind: Cluster\n"
        assert loader.problems(header + text, page.name)[1] == []


@every_page
def test_repository_paths_exist(page: Path) -> None:
    code = "\n".join([*inline_code(page), *blocks(page, "shell")])
    paths = re.findall(r"(?<![\w/-])(?:agent|coordinator|proto|packaging|tests|docs)/[\w./-]+", code)
    assert [path for path in paths if not (REPOSITORY / path).exists()] == []


def test_the_ports_page_lists_the_table_of_ports() -> None:
    page = (REPOSITORY / "docs/reference/ports.md").read_text()
    rows = [line.strip("| ").split(" | ") for line in re.findall(r"^\| (?:\d|None).*", page, re.MULTILINE)]
    assert [(row[0], row[1].split()[0].lower(), *row[3:]) for row in rows] == [
        (port.numbers or "None", port.protocol, *filter(None, (port.clients, port.purpose))) for port in TABLE
    ]


def test_the_readme_has_at_most_900_words() -> None:
    assert len([word for word in (REPOSITORY / "README.md").read_text().split() if re.search(r"\w", word)]) <= 900


def test_the_link_check_finds_missing_files_and_anchors(tmp_path: Path) -> None:
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs/a.md").touch()
    (tmp_path / "build/site/a").mkdir(parents=True)
    (tmp_path / "build/site/a/index.html").write_text('<h2 id="good">')
    (tmp_path / "README.md").write_text("[1](docs/a.md#good) [2](docs/a.md#bad) [3](docs/b.md) [4](https://a.example)")
    assert [message.split(": ")[1] for message in broken_links(tmp_path)] == ["docs/a.md#bad", "docs/b.md"]


def test_the_security_model_names_only_tests_that_exist() -> None:
    sources = "".join(path.read_text() for path in REPOSITORY.glob("tests/**/test_*.py"))
    named = {each for each in inline_code(REPOSITORY / "docs/security.md") if each.startswith("test_")}
    assert named
    assert named - set(re.findall(r"def (test_\w+)\(", sources)) == set()
