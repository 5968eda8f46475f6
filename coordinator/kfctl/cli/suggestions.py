"""Name the command or the option that an operator probably meant. Nothing is ever run on a guess."""

import difflib
import re
from collections.abc import Iterator, Mapping, Sequence

import click
from kubefort.migrations import removed_names

from kfctl.cli import guesses

_MAX_WORDS = 3  # the longest command, such as `etcd snapshot save`
_HOST_FLAGS = ("--host", "--node", "--nodes", "-n")
_TYPO_SIMILARITY = 0.74  # admits two swapped letters in a word of four


def path_of(ctx: click.Context) -> list[str]:
    """Return the words of the context's command, such as ["node", "drain"], without "kfctl"."""
    if ctx.parent is None:
        return []
    return [*path_of(ctx.parent), ctx.info_name or ""]


def for_command(ctx: click.Context, arguments: Sequence[str]) -> str:
    """Return advice for arguments whose first word is not a command of the context's group."""
    group = path_of(ctx)
    command = " ".join([*group, *arguments[:1]])
    if command in removed_names.COMMANDS:
        return _upgrade_step(f"The command {command!r}", removed_names.COMMANDS[command])

    commands = dict(_all_commands(ctx.find_root()))
    typed = [argument for argument in arguments if not argument.startswith("-")]
    vocabulary = _vocabulary(commands)
    words = [_standard_word(word) for word in group]
    words += [_without_typo(word, vocabulary) for word in typed[:_MAX_WORDS]]

    for key in _keys(words):
        if key in guesses.ADVICE:
            return guesses.ADVICE[key]
        if key in guesses.COMMANDS:
            return _listing(guesses.COMMANDS[key], commands)

    matches = _best_matches(words, group, commands)
    # Several matches mean that none of them has the noun, as in `delete crd`. None of them may be what was meant.
    if words[:1] == ["delete"] and len(matches) > 1:
        return guesses.DELETE_ADVICE
    # A synonym must not hide the command that was typed by its real name: `add` and `save` both mean "create".
    exact_matches = [name for name in matches if name.split()[-1] in typed]
    if matches:
        return _listing(exact_matches or matches, commands)
    if group:
        return _listing([name for name in commands if name.split()[:-1] == group], commands)
    return "To list the commands, run `kfctl --help`."


def for_subcommand_of_plain_command(ctx: click.Context, word: str) -> str | None:
    """Return advice if the first argument of a command without subcommands is meant as one, and otherwise None.

    Without this check, `kfctl backup` would take the word "list" for the file to write.
    """
    path = path_of(ctx)
    root = ctx.find_root()
    if path == ["nodes"]:
        assert isinstance(root.command, click.Group)
        node_group = root.command.get_command(root, "node")
        assert isinstance(node_group, click.Group)
        # Not every synonym counts, because a host may be called "new" or "info".
        if word in node_group.commands or word in ("list", "ls", "get", "describe", "add", "delete", "rm"):
            return for_command(root, ["node", word])
        return None
    key = " ".join([*path, _standard_word(word)])
    if key in guesses.COMMANDS:
        return _listing(guesses.COMMANDS[key], dict(_all_commands(root)))
    return None


def for_option(ctx: click.Context, flag: str) -> str:
    """Return advice for an option that the context's command lacks."""
    command = " ".join(path_of(ctx))
    if (command, flag) in removed_names.OPTIONS:
        return _upgrade_step(f"The option {flag}", removed_names.OPTIONS[command, flag])
    advice = guesses.OPTION_ADVICE.get(f"{command} {flag}".strip())
    if advice is not None:
        return advice
    if flag in _HOST_FLAGS and command in ("reset", "shutdown"):  # without the flag, they would hit other hosts
        return guesses.EXTRA_ARGUMENTS[command]
    if flag in ("--kubeconfig", "--talosconfig"):
        return guesses.KUBECONFIG_ADVICE

    options = {}
    for parameter in ctx.command.get_params(ctx):
        if isinstance(parameter, click.Option) and not parameter.hidden:
            options.update(dict.fromkeys(parameter.opts, parameter))
    names = [name for name in guesses.RENAMED_OPTIONS.get(flag, ()) if name in options]
    names += difflib.get_close_matches(flag, options, n=1, cutoff=_TYPO_SIMILARITY)
    names += [name for name in options if name.startswith(f"{flag}-")]
    if names:
        return f"Did you mean {names[0]}? {options[names[0]].help}"

    if isinstance(ctx.command, click.Group):
        return f"Put options after the command. To list the commands, run `{ctx.command_path} --help`."
    return _for_argument_given_as_option(ctx, flag) or f"To list the options, run `{ctx.command_path} --help`."


def for_old_arguments(ctx: click.Context) -> str:
    """Return the upgrade step for the arguments that the context's command used to take."""
    old = removed_names.ARGUMENTS[" ".join(path_of(ctx))]
    return _upgrade_step(f"The form {old.usage}", old.step)


def _upgrade_step(subject: str, step: str) -> str:
    return f"{subject} was removed; {step}.\nSee {removed_names.WHERE_TO_READ}."


def _for_argument_given_as_option(ctx: click.Context, flag: str) -> str | None:
    usage = " ".join(ctx.command.collect_usage_pieces(ctx))
    if flag in _HOST_FLAGS and "HOST" in usage:
        return f"Pass the host as an argument: {ctx.command_path} {usage}"
    if flag in ("-f", "--file") and re.search("FILE|DIR|BACKUP", usage):
        return f"Pass the path as an argument: {ctx.command_path} {usage}"
    if flag in ("--to", "--version", "--kubernetes-version") and "VERSION" in usage:
        return f"Pass the version as an argument: {ctx.command_path} {usage}"
    return None


def _all_commands(ctx: click.Context) -> Iterator[tuple[str, click.Command]]:
    """Yield the full name of each command and group below the context, with the command. This imports them all."""
    if not isinstance(ctx.command, click.Group):
        return
    for name in ctx.command.list_commands(ctx):
        command = ctx.command.get_command(ctx, name)
        assert command is not None
        child = click.Context(command, parent=ctx, info_name=name)
        yield " ".join(path_of(child)), command
        yield from _all_commands(child)


def _standard_word(word: str) -> str:
    """Return the one spelling that a word shares with its plural and its synonyms."""
    if re.fullmatch(r"v?\d+\.\d+(\.\d+)?", word):
        return guesses.VERSION
    word = word.lower().partition("/")[0]  # kubectl takes KIND/NAME
    singular = word if word.endswith(("ss", "us")) else word.removesuffix("s")
    for standard, synonyms in guesses.SYNONYMS.items():
        if word in synonyms or singular in synonyms:
            return standard
    return singular


def _vocabulary(commands: Mapping[str, click.Command]) -> set[str]:
    words = set(" ".join([*commands, *guesses.COMMANDS, *guesses.ADVICE]).split())
    return words.union(*guesses.SYNONYMS.values())


def _without_typo(word: str, vocabulary: set[str]) -> str:
    """Return the standard form of the word or, if it is unknown, of the most similar known word."""
    standard = _standard_word(word)
    if standard in vocabulary or word in vocabulary:
        return standard
    # Another first letter makes another word, often the opposite: "unfence" is no typo of "fence".
    candidates = [known for known in vocabulary if known[0] == word[:1].lower()]
    similar = difflib.get_close_matches(word.lower(), candidates, n=1, cutoff=_TYPO_SIMILARITY)
    return _standard_word(similar[0]) if similar else standard


def _keys(words: list[str]) -> Iterator[str]:
    """Yield the keys under which the tables of guesses may have these words, the most specific first."""
    yield " ".join(words[:3])
    yield " ".join(words[:2])
    yield " ".join(reversed(words[:2]))
    yield " ".join(words[:1])
    if words[:1] == ["list"]:  # kubectl's `get` goes with every noun
        yield " ".join(words[1:2])


def _best_matches(words: list[str], group: list[str], commands: Mapping[str, click.Command]) -> list[str]:
    """Return the commands that share the most words with the guess, in any order."""
    scores = {}
    for name in commands:
        parts = name.split()
        standard_parts = [_standard_word(part) for part in parts]
        if standard_parts[-1] not in words[len(group) :]:
            continue
        # `node logs` may lead to `logs`, but not `token remove` to `node remove`, nor `etcd reset` to `reset`.
        is_outside_group = parts[: len(group)] != group
        if is_outside_group and (len(parts) > 1 or _makes_changes(commands[name])):
            continue
        shared = len(set(standard_parts) & set(words))
        missing = len(parts) - shared
        scores[name] = (shared, missing == 0)
    best_score = max(scores.values(), default=None)
    return [name for name, score in scores.items() if score == best_score]


def _makes_changes(command: click.Command) -> bool:
    return any(parameter.name == "dry_run" for parameter in command.params)  # see options.mutating


def _listing(lines: Sequence[str], commands: Mapping[str, click.Command]) -> str:
    """Format command lines, each with the summary of its command."""
    width = max(map(len, lines))
    rows = ["Did you mean this?" if len(lines) == 1 else "Did you mean one of these?"]
    for line in lines:
        name = max((name for name in commands if f"{line} ".startswith(f"{name} ")), key=len)
        rows.append(f"  kfctl {line.ljust(width)}  {commands[name].get_short_help_str(200)}")
    return "\n".join(rows)
