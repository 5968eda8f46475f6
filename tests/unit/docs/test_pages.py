"""The commands, settings, ports and paths in the documentation exist in the code."""

import ast
import os
import re
import shlex
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path
from textwrap import dedent

import click
import pytest
from kfctl.main import cli
from kubefort.config import loader
from kubefort.config.flag_check import name_problems
from kubefort.config.loader import ClusterFile
from kubefort.kubeadm.ports import TABLE
from kubefort.model.versions import pinned
from links import broken_links
from msgspec.structs import replace

from tests.support.paths import REPOSITORY

GENERATED_FROM_HELP = REPOSITORY / "docs/reference/kfctl.md"
PAGES = sorted({*REPOSITORY.glob("*.md"), *REPOSITORY.glob("docs/**/*.md")} - {GENERATED_FROM_HELP})
FENCE = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
SHELLS = ("shell", "sh", "bash", "console")
# Other placeholders, such as HOST, are valid values as they are.
PLACEHOLDERS = {"COMPONENT": "etcd", "DURATION": "1h", "FILE": os.devnull, "N": "1", "URL": "https://a.example"}
every_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(REPOSITORY)))


def blocks(page: Path, *languages: str) -> list[str]:
    return [dedent(text) for name, text in FENCE.findall(page.read_text()) if name in languages]


def inline_code(page: Path) -> list[str]:
    return [" ".join(code.split()) for code in re.findall(r"`([^`]+)`", FENCE.sub("", page.read_text()))]


def commands(script: str) -> Iterator[list[str]]:
    """Yield the arguments of each call of kfctl in a shell script, also after a pipe, sudo or ssh."""
    for line in script.replace("\\\n", " ").splitlines():
        if "kfctl " not in line:
            continue
        lexer = shlex.shlex(re.sub(r" \d>", " >", line), posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        words = list(lexer)
        for index, word in enumerate(words):
            if word == "kfctl":
                yield list(takewhile(lambda each: not re.fullmatch("[();<>|&]+", each), words[index + 1 :]))
            elif "kfctl " in word:  # a quoted command
                yield from commands(word)


def parse(words: list[str], *, may_be_a_name: bool) -> None:
    """Parse the arguments as kfctl does, without running the command. Raises click.UsageError.

    Text can name a command or a flag, as in `kfctl init --config`. As soon as it gives a value, it must be complete.
    """
    words = [PLACEHOLDERS.get(word, word) for word in words]
    context = click.Context(cli, info_name="kfctl", **cli.context_settings)
    if words[:1] in (["--kfctl-config"], ["--context"]):
        del words[:2]
    while isinstance(group := context.command, click.Group) and words and not words[0].startswith("-"):
        name, command, words = group.resolve_command(context, words)
        assert command is not None
        context = click.Context(command, parent=context, info_name=name)
    if (may_be_a_name or "--help" in words) and set(words) <= flags(context):
        return
    if isinstance(context.command, click.Group):
        context.fail("Missing command.")
    context.command.make_context(context.info_name, words, parent=context.parent).close()


def command_problems(page: Path) -> Iterator[str]:
    output = re.findall(r"(?:^ *|: |`)(kfctl [^`\n]+)", "".join(blocks(page, "text", "")), re.MULTILINE)
    for may_be_a_name, scripts in ((False, blocks(page, *SHELLS)), (True, inline_code(page) + output)):
        for words in commands("\n".join(scripts)):
            try:
                parse(words, may_be_a_name=may_be_a_name)
            except click.UsageError as error:
                yield f"kfctl {shlex.join(words)}: {error.format_message()}"


async def yaml_problems(page: Path) -> list[str]:
    """Validate each YAML block as a cluster.yaml. A setting in the text lacks its context, so only its type counts."""
    header, found = "apiVersion: kubefort.dev/v1\nkind: Cluster\n", list[str]()
    for text in blocks(page, "yaml", "yml"):
        file, errors, _ = loader.problems(text if "kind: Cluster\n" in text else header + text, page.name)
        found += errors
        if file and not errors:
            cluster = replace(file.cluster(), kubernetes_version=pinned(file.kubernetes_version))
            names = await name_problems(cluster, lambda _: None, strict=True)
            found += (str(each) for each in names if each.severity == "error")
    settings = set(ClusterFile.__struct_encode_fields__) - {"apiVersion", "kind"}
    for code in inline_code(page):
        if ": " in code and code.partition(": ")[0] in settings:
            file, errors, _ = loader.problems(header + code, code)
            found += [] if file else errors
    return found


def flags(context: click.Context) -> set[str]:
    return {name for each in context.command.get_params(context) for name in (*each.opts, *each.secondary_opts)}


def all_flags(context: click.Context) -> Iterator[str]:
    yield from flags(context)
    if isinstance(group := context.command, click.Group):
        for command in filter(None, (group.get_command(context, name) for name in group.list_commands(context))):
            yield from all_flags(click.Context(command, parent=context))


@every_page
def test_kfctl_accepts_the_commands(page: Path) -> None:
    assert list(command_problems(page)) == []


@every_page
async def test_yaml_examples_are_valid_cluster_files(page: Path) -> None:
    assert await yaml_problems(page) == []


@pytest.mark.parametrize(
    ("template", "right", "wrong"),
    [
        ("```shell\nkfctl node drain %s\n```", "HOST", ""),
        ("```bash\nsudo kfctl node %s\n```", "drain w1 2>&1", ""),
        ("```sh\nssh cp1 'kfctl status -o %s' | jq .\n```", "json", "xml"),
        ("1. Run:\n\n    ```shell\n    true && kfctl token create \\\n      --ttl %s\n    ```", "DURATION", "soon"),
        ("```shell\nsource <(kfctl %s bash)  # isn't kfctl fine\n```", "completion", "complete"),
        ("```text\nTo proceed, run: kfctl upgrade %s v1.36.7\n```", "apply", "start"),
        ("Run `kfctl init\n%s`.", "--config", "--cluster-file"),
        ("Run `kfctl address set %s`.", "", "cp1"),
        ("```yaml\n%s: etcd\n```", "store", "storage"),
        ("```yaml\nvip: {address: %s}\n```", "10.0.0.100", "10.0.0.300"),
        ("```yaml\ncomponents: {kube-apiserver: {extraArgs: {%s: '3'}}}\n```", "audit-log-maxage", "audit-log-age"),
        ("Set `store: %s`.", "etcd", "mysql"),
    ],
)
async def test_a_wrong_example_is_found(tmp_path: Path, template: str, right: str, wrong: str) -> None:
    page = tmp_path / "page.md"
    for value, count in ((right, 0), (wrong, 1)):
        page.write_text(template % value)
        assert len([*command_problems(page), *await yaml_problems(page)]) == count


def test_kfctl_accepts_the_commands_that_messages_suggest() -> None:
    def texts(node: ast.AST) -> Iterator[str]:
        if isinstance(node, ast.JoinedStr):
            yield "".join(str(each.value) if isinstance(each, ast.Constant) else "VALUE" for each in node.values)
        elif isinstance(node, ast.Constant):
            yield str(node.value)
        else:
            for child in ast.iter_child_nodes(node):
                yield from texts(child)

    problems = list[str]()
    for path in (each for top in ("agent", "coordinator", "proto") for each in (REPOSITORY / top).rglob("*.py")):
        for text in texts(ast.parse(path.read_text())) if "kfctl " in path.read_text() else ():
            problems += (f"{path.name}: {each}" for each in suggestion_problems(text))
    for path in (
        each for top in ("man", "monitoring", "scripts") for each in (REPOSITORY / "packaging" / top).iterdir()
    ):
        problems += (f"{path.name}: {each}" for each in suggestion_problems(path.read_text()))
    assert problems == []


def suggestion_problems(text: str) -> Iterator[str]:
    """Check the commands in a message, a help text or a manual page. Other sentences can also start with "kfctl"."""
    quoted = [" ".join(each.split()) for each in re.findall(r"`(kfctl [^`]+)(?:`|\Z)", text)]
    bare = re.findall(
        r"(?:^|: |\brun |^\.B )(kfctl (?!knows|as |with |-)[^`\n;()]+?)(?: +#.*|[;(].*)?$", text, re.MULTILINE
    )
    for words in commands(
        "\n".join((*quoted, *(each for each in bare if not re.search(r"""[.,:]( |$)|\w['"]""", each))))
    ):
        try:
            parse(words, may_be_a_name=True)
        except click.UsageError as error:
            if not re.search("'(VALUE|COMMAND)'", error.format_message()):  # known only at run time
                yield f"kfctl {shlex.join(words)}: {error.format_message()}"


@pytest.mark.parametrize(
    "template", ["see `kfctl %s`", "kfctl %s    # why", "or: kfctl %s", "fix it, or run kfctl %s", ".B kfctl %s"]
)
def test_a_wrong_suggestion_is_found(template: str) -> None:
    assert [len([*suggestion_problems(template % each)]) for each in ("etcd defrag", "etcd shrink")] == [0, 1]


def test_flags_without_a_command_exist() -> None:
    named = {flag for page in PAGES for code in inline_code(page) for flag in re.findall(r"^--[a-z0-9-]+", code)}
    of_other_tools = {"--kubelet-insecure-tls", "--fail-open", "--config-dir", "--hostname-override"}
    assert named - set(all_flags(click.Context(cli))) <= of_other_tools


@every_page
def test_repository_paths_exist(page: Path) -> None:
    code = "\n".join([*inline_code(page), *blocks(page, *SHELLS)])
    paths = re.findall(r"(?<![\w/-])(?:agent|coordinator|proto|packaging|tests|docs)/[\w./-]+", code)
    assert [path for path in paths if not (REPOSITORY / path).exists()] == []


def test_the_ports_page_lists_the_table_of_ports() -> None:
    page = (REPOSITORY / "docs/reference/ports.md").read_text()
    rows = [line.strip("| ").split(" | ") for line in re.findall(r"^\| (?:\d|None).*", page, re.MULTILINE)]
    assert [(row[0], row[1].split()[0].lower(), *row[3:]) for row in rows] == [
        (port.numbers or "None", port.protocol, *filter(None, (port.clients, port.purpose))) for port in TABLE
    ]


def test_the_home_page_lists_the_tasks_in_the_order_of_the_navigation() -> None:
    navigation = re.findall(r"tasks/[\w-]+\.md", (REPOSITORY / "mkdocs.yml").read_text())
    home = re.findall(r"^- \[.*\]\((tasks/.*)\)$", (REPOSITORY / "docs/index.md").read_text(), re.MULTILINE)
    assert home == navigation
    assert home[0] == "tasks/install.md"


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
