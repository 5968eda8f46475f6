"""The root command group, which imports subcommands on demand and turns errors into messages and exit codes."""

from __future__ import annotations

import errno
import importlib
from collections.abc import Mapping
from typing import Any

import click
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.text import printable_lines

from kfctl.cli.exit_codes import FAILED, INTERRUPTED, UNREACHABLE

_WATCH_HINT = "; an operation that has started keeps running. To follow it, run `kfctl operation watch`"
_INTERRUPT_HINTS = {
    "init": f"{_WATCH_HINT} or run `kfctl init` again",
    "support-bundle": "",
    "restore": "; to continue, run the same command again",
    "join": "; the join keeps running. To follow it, run the same command again",
}


def _waits_for_operation(command: click.Command | None) -> bool:
    """Return whether the command or one of its subcommands waits for an operation, that is, has --timeout."""
    if isinstance(command, click.Group):
        return any(map(_waits_for_operation, command.commands.values()))
    return command is not None and any(parameter.name == "timeout" for parameter in command.params)


class LazyGroup(click.Group):
    """A group whose subcommand NAME is the attribute `command` of the module `kfctl.commands.NAME`.

    `sections` maps each heading of the help page to its commands and their summaries.
    """

    def __init__(self, *args: Any, sections: Mapping[str, Mapping[str, str]], **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.sections = sections
        self.summaries = {name: summary for section in sections.values() for name, summary in section.items()}

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.summaries)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in self.summaries:
            return None
        command = importlib.import_module(f"kfctl.commands.{cmd_name.replace('-', '_')}").command
        assert isinstance(command, click.Command)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, self.summaries))
        for heading, section in self.sections.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), summary) for name, summary in section.items()])

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[Any]:
        from click.shell_completion import CompletionItem

        names = [CompletionItem(n, help=text) for n, text in self.summaries.items() if n.startswith(incomplete)]
        return names + click.Command.shell_complete(self, ctx, incomplete)

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except KubefortError as error:
            click.echo(f"error: {printable_lines(error.message)}", err=True)
            for line in printable_lines(error.hint).splitlines():
                click.echo(f"  {line}", err=True)
            ctx.exit(UNREACHABLE if isinstance(error, Unavailable) else FAILED)
        except OSError as error:
            if error.errno == errno.EPIPE:  # The reader closed the pipe. Click exits silently.
                raise
            click.echo(f"error: {error.filename or ctx.invoked_subcommand}: {error.strerror or error}", err=True)
            ctx.exit(FAILED)
        except KeyboardInterrupt:
            name = ctx.invoked_subcommand or ""
            hint = _INTERRUPT_HINTS.get(name, _WATCH_HINT if _waits_for_operation(self.get_command(ctx, name)) else "")
            click.echo(f"\ninterrupted{hint}", err=True)
            ctx.exit(INTERRUPTED)
