"""Render the commands of a click application as a manual page or as Markdown."""

import inspect
import re
import textwrap
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping

import click

EXAMPLES = "Examples:\n"
SHARED_BY = 5
"""The Markdown describes an option only once if this many commands have it."""
GENERAL = "Options"
COMMON = "Common options"

Option = tuple[str, str]
"""The spelling and the help text."""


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


def option_sections(command: click.Command, context: click.Context) -> dict[str, list[Option]]:
    """Return `records` by the headings of the command's help. Most commands have only one heading."""
    options = list(records(command, context))
    if not hasattr(command, "option_sections"):
        return {GENERAL: options}
    sections = {}
    for heading, members in command.option_sections(context).items():
        sections[heading] = [option for option in members if option in options]
    return sections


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
    sections = option_sections(command, context)
    for heading, options in sections.items():
        if len(sections) > 1:
            parts.append(f".PP\n.I {escaped(heading)}:")
        parts += [f".TP\n.B {escaped(names)}\n{escaped(text)}" for names, text in options]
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
    pattern = r"(`[^`]*`)|(?<![\w/-])(--[a-z][a-z0-9-]*|(?:https:/|[.~])?/[\w/.*-]*[\w*]|'[^' ]*\*')"
    return re.sub(pattern, lambda match: match[1] or f"`{match[2]}`", " ".join(text.split()))


def without_default(option: Option) -> tuple[Option, str]:
    """Split off the default of --timeout, in which alone the commands differ."""
    flags, text = option
    found = re.fullmatch(r"(.*?)\s+\[default: (\w+)\]", text) if flags.startswith("--timeout ") else None
    return ((flags, found[1]), found[2]) if found else (option, "")


def long_flag(option: Option) -> str:
    return next(word for word in option[0].split() if word.startswith("--"))


def shared_options(commands: Iterable[tuple[click.Command, click.Context]]) -> dict[Option, str]:
    """Return the heading of each option that many commands have. Of a flag's help texts, only the usual is shared."""
    users: dict[Option, set[str]] = defaultdict(set)
    headings: dict[Option, str] = {}
    for command, context in commands:
        for heading, options in option_sections(command, context).items():
            for option in options:
                users[without_default(option)[0]].add(context.command_path)
                if heading != GENERAL:
                    headings[option] = heading
    usual = {long_flag(each): each for each in sorted(users, key=lambda each: len(users[each]))}
    return {
        option: headings.get(option, COMMON)
        for option, paths in users.items()
        if len(paths) >= SHARED_BY and option in usual.values()
    }


def options_table(options: Iterable[Option]) -> str:
    # Renderers disagree about a "|" inside a code span in a table, so list choices with commas.
    rows = [f"| `{flags.replace('|', ', ')}` | {markdown_text(text)} |" for flags, text in options]
    return "\n".join(["| Option | Description |", "|---|---|", *rows])


def markdown_options(sections: Mapping[str, list[Option]], shared: Mapping[Option, str]) -> Iterator[str]:
    """Yield a table of a command's own options for each heading, and a line with links to its shared ones."""
    has_own = False
    links = []
    for title, options in sections.items():
        own = []
        for option in options:
            key, default = without_default(option)
            heading = shared.get(key)
            if heading is None:
                own.append(option)
                continue
            # A link to a heading promises all of its options, so name the flag if the command has only that one.
            name = f"`{long_flag(key)}`" if title == GENERAL else heading.lower()
            link = f"[{name}](#{heading.lower().replace(' ', '-')})"
            links.append(f"{link} (default {default})" if default else link)
        if not own:
            continue
        has_own = True
        if title != GENERAL:
            yield f"{title}:"
        yield options_table(own)
    if links:
        yield f"{'Also' if has_own else 'Options'}: {', '.join(dict.fromkeys(links))}."


def markdown_section(command: click.Command, context: click.Context, shared: Mapping[Option, str]) -> Iterator[str]:
    """Yield the Markdown blocks for one command: heading, usage, description, examples and options."""
    yield f"{'#' * min(3, len(context.command_path.split()))} {context.command_path}"
    (summary, _), *description = blocks(command.help or "")
    yield markdown_text(summary)
    usage = command.collect_usage_pieces(context)
    if usage != ["[OPTIONS]"] and not isinstance(command, click.Group):  # otherwise it only repeats the heading
        yield f"```text\n{context.command_path} {' '.join(usage)}\n```"
    for block, preformatted in description:
        if not preformatted:
            yield markdown_text(block)
        elif block.startswith(EXAMPLES):
            yield f"Examples:\n\n```sh\n{textwrap.dedent(block.removeprefix(EXAMPLES))}\n```"
        else:
            yield f"```text\n{block}\n```"
    yield from markdown_options(option_sections(command, context), shared)
    if isinstance(command, click.Group):
        children = [each for each in walk(command, context) if each[1].parent is context]
        rows = [
            f"| [`{child.command_path}`](#{child.command_path.replace(' ', '-')}) | {each.get_short_help_str(200)} |"
            for each, child in children
        ]
        yield "\n".join(["| Command | Description |", "|---|---|", *rows])


def markdown(root: click.Command, name: str) -> str:
    """Render the reference of a click application as Markdown, with one heading per command."""
    commands = list(walk(root, root_context(root, name)))
    shared = shared_options(commands)
    parts = [block for each in commands for block in markdown_section(*each, shared)]
    for heading in sorted({*shared.values()}):
        parts += f"## {heading}", options_table(each for each in shared if shared[each] == heading)
    return "\n\n".join(parts) + "\n"
