"""The manual page and Markdown reference of a click application, and the files that are generated from kfctl."""

import subprocess
import sys
from pathlib import Path

import click

import pages
from pages import escaped, manual, markdown


@click.group()
def app() -> None:
    """Does things."""


@app.command()
@click.argument("host")
@click.option("--dry-run", is_flag=True, help="Only say what would be done.")
def join(host: str, dry_run: bool) -> None:
    """Join a host.

    \b
    prog join HOST
    .prog is not a request
    """


@app.command(hidden=True)
def secret() -> None:
    """Not for people."""


@app.group()
def token() -> None:
    """Tokens."""


@token.command("list")
def list_tokens() -> None:
    """All tokens."""


def test_manual_has_each_visible_command_with_its_options() -> None:
    page = manual(app, "prog", "1.2")
    assert page.startswith('.TH PROG 1 "" "kubefort 1.2" "Kubefort"\n')
    sections = [line.removeprefix(".SS ") for line in page.splitlines() if line.startswith(".SS ")]
    assert sections == ["prog join", "prog token list"]
    assert ".B \\-\\-dry\\-run\nOnly say what would be done." in page
    assert "secret" not in page


def test_roff_control_characters_are_escaped() -> None:
    assert escaped(".so /etc/passwd\n'x\na-b\\c") == "\\&.so /etc/passwd\n\\&'x\na\\-b\\ec"
    assert "\n\\&.prog is not a request" in manual(app, "prog", "1")


def test_markdown_has_a_heading_and_an_options_table_per_visible_command() -> None:
    page = markdown(app, "prog")
    headings = [line for line in page.splitlines() if line.startswith("#")]
    assert headings == ["# prog", "## prog join", "## prog token", "### prog token list"]
    assert "| `--dry-run` | Only say what would be done. |" in page
    assert "| [`prog token list`](#prog-token-list) | All tokens. |" in page
    assert "```text\nprog join HOST\n.prog is not a request\n```" in page


def test_markdown_describes_a_shared_option_once_and_keeps_what_differs() -> None:
    def command(name: str, text: str) -> click.Command:
        option = click.Option(["--timeout"], default=f"{len(name)}m", show_default=True, help=text)
        return click.Command(name, params=[option], help="Do it.")

    sharing = [command("a" * (n + 1), "How long to wait.") for n in range(pages.SHARED_BY)]
    page = markdown(click.Group(commands=[*sharing, command("b", "How long to collect.")], help="All."), "prog")
    assert page.count("How long to wait.") == page.partition("## Common options")[2].count("How long to wait.") == 1
    assert "## prog aa\n\nDo it.\n\nOptions: [`--timeout`](#common-options) (default 2m).\n" in page
    assert "| `--timeout TEXT` | How long to collect. [default: 1m] |" in page


def test_help_pages_match_the_golden_file_and_the_reference() -> None:
    generator = Path(pages.__file__).with_name("reference.py")
    result = subprocess.run([sys.executable, generator, "--check"], capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, "")
