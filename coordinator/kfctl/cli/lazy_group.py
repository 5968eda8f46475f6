"""The outermost group: its commands are modules that are imported only when they are called, and end in a sentence."""

from __future__ import annotations

import errno
import importlib
from collections.abc import Mapping
from typing import Any

import click
from kubefort.errors import KubefortError, Unavailable

from kfctl.cli.exit_codes import FAILED, INTERRUPTED, UNREACHABLE

_WATCH = "; what was begun goes on, watch it: `kfctl operation watch`"
_GOES_ON = {
    "init": f"{_WATCH}, or type `kfctl init` again",
    "join": "; the join goes on, type the same command again to watch it",
    "apply": f"{_WATCH}; after it, `kfctl apply` does what is left",
}


def _waits(command: click.Command | None) -> bool:
    """Whether it has --timeout, as has what waits for an operation, or a command below it has."""
    below = command.commands.values() if isinstance(command, click.Group) else ()
    return command is not None and (any(each.name == "timeout" for each in command.params) or any(map(_waits, below)))


class Program(click.Group):
    """Commands: name → one line of help; each is `command` in a module of kfctl.commands, which `--help` does not read.

    Turns errors into a sentence, a hint and an exit code.
    """

    def __init__(self, *args: Any, lazy: Mapping[str, str], **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.lazy = lazy

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.lazy)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in self.lazy:
            return None
        command = importlib.import_module(f"kfctl.commands.{cmd_name.replace('-', '_')}").command
        assert isinstance(command, click.Command)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([*self.lazy.items()])

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[Any]:
        from click.shell_completion import CompletionItem

        names = [CompletionItem(n, help=text) for n, text in self.lazy.items() if n.startswith(incomplete)]
        return names + click.Command.shell_complete(self, ctx, incomplete)

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except KubefortError as error:
            click.echo(f"error: {error.message}", err=True)
            for line in error.hint.splitlines():
                click.echo(f"  {line}", err=True)
            ctx.exit(UNREACHABLE if isinstance(error, Unavailable) else FAILED)
        except OSError as error:
            if error.errno == errno.EPIPE:  # who read our output has enough: click ends without a word
                raise
            click.echo(f"error: {error.filename or ctx.invoked_subcommand}: {error.strerror or error}", err=True)
            ctx.exit(FAILED)
        except KeyboardInterrupt:
            name = ctx.invoked_subcommand or ""
            goes_on = _GOES_ON.get(name, _WATCH if _waits(self.get_command(ctx, name)) else "")
            click.echo(f"\ninterrupted{goes_on}", err=True)
            ctx.exit(INTERRUPTED)
