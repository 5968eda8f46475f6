"""Generate the kfctl reference and the golden file of all --help pages.

`python packaging/reference.py` rewrites both files. With --check, it writes nothing and exits with 1 if one is stale.
"""

import argparse
import os
import sys
from collections.abc import Iterator
from pathlib import Path

from kfctl.main import cli
from kubefort_agent import main as agent
from kubefort_coordinator import main as coordinator

from pages import markdown, root_context, walk

TOP = Path(__file__).resolve().parents[1]
REFERENCE = TOP / "docs/reference/kfctl.md"
GOLDEN = TOP / "tests/unit/packaging/help.golden.txt"
WIDTH = 120
NOTICE = "<!-- Generated from the help text by `make generate`. Do not edit. -->"


def parser_pages(parser: argparse.ArgumentParser) -> Iterator[tuple[str, str]]:
    """Yield the command line and the help page of an argparse parser and of its subcommands."""
    yield parser.prog, parser.format_help()
    for action in parser._actions:
        if isinstance(action.choices, dict):
            for subcommand in action.choices.values():
                yield from parser_pages(subcommand)


def help_pages() -> Iterator[tuple[str, str]]:
    """Yield the command line and the help page of every command of every Kubefort binary."""
    root = root_context(cli, "kfctl")
    root.terminal_width = WIDTH
    for command, context in walk(cli, root):
        yield context.command_path, command.get_help(context)
    yield from parser_pages(agent.parser())
    yield from parser_pages(coordinator.parser())
    # Import last: this module blocks later imports of typing_extensions.
    from kubefort_agent.vip.main import USAGE

    yield "kubefort-vip", USAGE


def main() -> None:
    os.environ["COLUMNS"] = str(WIDTH)  # argparse wraps to this width.
    wanted = {
        REFERENCE: f"{NOTICE}\n\n{markdown(cli, 'kfctl')}",
        GOLDEN: "\n".join(f"$ {command} --help\n{page.rstrip()}\n" for command, page in help_pages()),
    }
    stale = [path for path, text in wanted.items() if not path.exists() or path.read_text() != text]
    if stale and sys.argv[1:] == ["--check"]:
        sys.exit(f"out of date: {', '.join(str(path.relative_to(TOP)) for path in stale)}; run `make generate`")
    for path in stale:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(wanted[path])
        print(f"wrote {path.relative_to(TOP)}")


if __name__ == "__main__":
    main()
