"""Render the commands of a click application as a manual page or as Markdown."""

from __future__ import annotations

import inspect
import re
import textwrap
from collections.abc import Iterator

import click

EXAMPLES = "Examples:\n"


def escaped(text: str) -> str:
    """Escape backslashes, hyphens and lines that roff would read as requests."""
    lines = text.replace("\\", "\\e").replace("-", "\\-").splitlines()
    return "\n".join(f"\\&{line}" if line.startswith((".", "'")) else line for line in lines)


def blocks(text: str) -> Iterator[tuple[str, bool]]:
    """Yield each paragraph of a docstring, and whether click's \\b marker makes it preformatted."""
    for block in inspect.cleandoc(text).split("\n\n"):
        first, _, rest = block.partition("\n")
        if first == "\b":
            yield rest, True
        elif block:
            yield block, False


def paragraphs(text: str) -> str:
    """Render a docstring as roff."""
    return "\n.PP\n".join(
        f".nf\n{escaped(block)}\n.fi" if preformatted else escaped(block) for block, preformatted in blocks(text)
    )


def records(command: click.Command, context: click.Context) -> Iterator[tuple[str, str]]:
    """Yield the spelling and the help text of each option except --help."""
    for parameter in command.get_params(context):
        record = parameter.get_help_record(context)
        if record and record[1] and "--help" not in parameter.opts:
            yield record


def root_context(root: click.Command, name: str) -> click.Context:
    """Create the context that click would use to run the application."""
    return click.Context(root, info_name=name, **root.context_settings)


def walk(command: click.Command, context: click.Context) -> Iterator[tuple[click.Command, click.Context]]:
    """Yield the command and all its visible subcommands, in the order of the help page."""
    yield command, context
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            subcommand = command.get_command(context, name)
            if subcommand is not None and not subcommand.hidden:
                yield from walk(subcommand, click.Context(subcommand, info_name=name, parent=context))


def section(command: click.Command, context: click.Context) -> str:
    """Render one command as a subsection of the manual page."""
    usage = " ".join(command.collect_usage_pieces(context))
    parts = [f".SS {context.command_path}", f".B {escaped(context.command_path)} {escaped(usage)}", ".PP"]
    parts.append(paragraphs(command.help or command.short_help or ""))
    parts += [f".TP\n.B {escaped(names)}\n{escaped(text)}" for names, text in records(command, context)]
    return "\n".join(part for part in parts if part)


def manual(root: click.Command, name: str, version: str) -> str:
    """Render the manual page of a click application, with one subsection per command."""
    context = root_context(root, name)
    summary = (root.get_short_help_str(200) or name).rstrip(".")
    head = [
        f'.TH {name.upper()} 1 "" "kubefort {version}" "Kubefort"',
        f".SH NAME\n{name} \\- {escaped(summary)}",
        f".SH SYNOPSIS\n.B {name}\n[options] command ...",
        f".SH DESCRIPTION\n{paragraphs(root.help or '')}",
    ]
    options = [f".TP\n.B {escaped(names)}\n{escaped(text)}" for names, text in records(root, context)]
    commands = [section(*each) for each in walk(root, context) if not isinstance(each[0], click.Group)]
    tail = ".SH SEE ALSO\n.BR kubefort\\-agent (8),\n.BR kubefort\\-coordinator (8)"
    parts = [*head, *([".SH OPTIONS", *options] if options else []), ".SH COMMANDS", *commands, tail]
    return "\n".join(parts) + "\n"


def markdown_text(text: str) -> str:
    """Join the lines of a paragraph, and format flags, paths and patterns that are not code yet as code."""
    pattern = r"(`[^`]*`)|(?<![\w/-])(--[a-z][a-z-]*|\.?/[\w/.*-]*[\w*]|'[^' ]*\*')"
    return re.sub(pattern, lambda match: match[1] or f"`{match[2]}`", " ".join(text.split()))


def markdown_section(command: click.Command, context: click.Context) -> Iterator[str]:
    """Yield the Markdown blocks for one command: heading, usage, description, examples and options."""
    yield f"{'#' * min(3, len(context.command_path.split()))} {context.command_path}"
    (summary, _), *description = blocks(command.help or "")
    yield markdown_text(summary)
    yield f"```text\n{context.command_path} {' '.join(command.collect_usage_pieces(context))}\n```"
    for block, preformatted in description:
        if not preformatted:
            yield markdown_text(block)
        elif block.startswith(EXAMPLES):
            yield f"Examples:\n\n```sh\n{textwrap.dedent(block.removeprefix(EXAMPLES))}\n```"
        else:
            yield f"```text\n{block}\n```"
    if options := list(records(command, context)):
        # Renderers disagree about a "|" inside a code span in a table, so list choices with commas.
        rows = [f"| `{flags.replace('|', ', ')}` | {markdown_text(text)} |" for flags, text in options]
        yield "\n".join(["| Option | Description |", "|---|---|", *rows])
    if isinstance(command, click.Group):
        children = [each for each in walk(command, context) if each[1].parent is context]
        rows = [
            f"| [`{child.command_path}`](#{child.command_path.replace(' ', '-')}) | {each.get_short_help_str(200)} |"
            for each, child in children
        ]
        yield "\n".join(["| Command | Description |", "|---|---|", *rows])


def markdown(root: click.Command, name: str) -> str:
    """Render the reference of a click application as Markdown, with one heading per command."""
    commands = walk(root, root_context(root, name))
    return "\n\n".join(block for each in commands for block in markdown_section(*each)) + "\n"
