"""The root command group, which imports subcommands on demand and turns errors into messages and exit codes."""

import errno
import importlib
from collections.abc import Callable, Mapping
from typing import Any

import click
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.text import printable_lines
lazy from click.shell_completion import CompletionItem

from kfctl.cli import hints
from kfctl.cli.command_classes import KfctlCommand, KfctlGroup
from kfctl.cli.exit_codes import FAILED, INTERRUPTED, UNREACHABLE

_WATCH_HINT = "; an operation that has started keeps running. To follow it, run `kfctl operation watch`"
# Command -> the text that follows "interrupted" after Ctrl-C, for the commands that do not follow the usual rule.
_INTERRUPT_HINTS = {
    "init": f"{_WATCH_HINT} or run `kfctl init` again",
    "support-bundle": "",
    "restore": "; to continue, run the same command again",
    "join": "; the join keeps running. To follow it, run the same command again",
}


def _waits_for_operation(command: click.Command | None) -> bool:
    """Return whether the command or one of its subcommands waits for an operation, that is, has --timeout."""
    if command is None:
        return False
    if isinstance(command, click.Group):
        return any(_waits_for_operation(subcommand) for subcommand in command.commands.values())
    return any(parameter.name == "timeout" for parameter in command.params)


def _pass_to_root(ctx: click.Context, option: click.Parameter, value: object) -> None:
    """Treat a global option that follows a command as if it came before. Raises UsageError if both places differ."""
    if value is None or ctx.resilient_parsing:
        return
    assert option.name is not None
    root_values = ctx.find_root().params
    earlier = root_values.get(option.name)
    if earlier not in (None, value):
        raise click.BadParameter(f"found both {earlier} and {value}, expected one", ctx, option)
    root_values[option.name] = value


def _prepared(
    command: click.Command, hook: Callable[[click.Context], None], global_options: list[click.Option]
) -> click.Command:
    """Return a command, or a group and its commands, as kfctl runs it.

    The result also accepts `global_options`, and calls `hook` after parsing the arguments.
    """
    settings: dict[str, Any] = {
        "name": command.name,
        "context_settings": command.context_settings,
        "params": [*command.params, *global_options],
        "help": command.help,
        "short_help": command.short_help,
        "epilog": command.epilog,
        "hidden": command.hidden,
    }
    if isinstance(command, click.Group):
        commands = {name: _prepared(child, hook, global_options) for name, child in command.commands.items()}
        return KfctlGroup(commands=commands, callback=command.callback, **settings)

    def callback(**parameters: Any) -> Any:
        hook(click.get_current_context())
        assert command.callback is not None
        return command.callback(**parameters)

    return KfctlCommand(callback=callback, **settings)


class LazyGroup(KfctlGroup):
    """A group whose subcommand NAME is the attribute `command` of the module `kfctl.commands.NAME`.

    `sections` maps each heading of the help page to its commands and their summaries. `before_command` receives the
    context of a command that is about to run; it is not called for --help or after a usage error.
    """

    def __init__(
        self,
        *args: Any,
        sections: Mapping[str, Mapping[str, str]],
        before_command: Callable[[click.Context], None],
        **kwargs: Any,
    ) -> None:
        super().__init__(*args, **kwargs)
        self._before_command = before_command
        self.sections = sections
        self.summaries: dict[str, str] = {}
        for section in sections.values():
            self.summaries.update(section)

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.summaries)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in self.summaries:
            return None
        module_name = cmd_name.replace("-", "_")
        command = importlib.import_module(f"kfctl.commands.{module_name}").command
        assert isinstance(command, click.Command)
        return _prepared(command, self._before_command, self._global_options())

    def _global_options(self) -> list[click.Option]:
        """Return hidden copies of this group's options, so that they can also follow a command, as with kubectl."""
        return [
            click.Option(option.opts, type=option.type, hidden=True, expose_value=False, callback=_pass_to_root)
            for option in self.params
            if option.expose_value
        ]

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, self.summaries))
        for heading, section in self.sections.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), summary) for name, summary in section.items()])

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[Any]:
        commands = [
            CompletionItem(name, help=summary)
            for name, summary in self.summaries.items()
            if name.startswith(incomplete)
        ]
        # Skip click.Group's method, which would import each of these commands.
        options = click.Command.shell_complete(self, ctx, incomplete)
        return commands + options

    def invoke(self, ctx: click.Context) -> Any:
        """Run the subcommand, and turn an error or Ctrl-C into a message and an exit code."""
        has_failed = False
        try:
            return super().invoke(ctx)
        except KubefortError as error:
            has_failed = True
            click.echo(f"error: {printable_lines(error.message)}", err=True)
            for line in printable_lines(error.hint).splitlines():
                click.echo(f"  {line}", err=True)
            raise click.exceptions.Exit(UNREACHABLE if isinstance(error, Unavailable) else FAILED) from None
        except OSError as error:
            if error.errno == errno.EPIPE:  # The reader closed the pipe. Click exits silently.
                raise
            click.echo(f"error: {error.filename or ctx.invoked_subcommand}: {error.strerror or error}", err=True)
            raise click.exceptions.Exit(FAILED) from None
        except KeyboardInterrupt:
            has_failed = True
            click.echo(f"\ninterrupted{self._interrupt_hint(ctx)}", err=True)
            raise click.exceptions.Exit(INTERRUPTED) from None
        finally:  # ctx.exit would have forgotten the chosen cluster by now
            hints.print_cluster_note(has_failed=has_failed)

    def _interrupt_hint(self, ctx: click.Context) -> str:
        """Return the text to append to "interrupted". It is empty if the command leaves nothing running."""
        name = ctx.invoked_subcommand
        if name is None:
            return ""
        if name in _INTERRUPT_HINTS:
            return _INTERRUPT_HINTS[name]
        return _WATCH_HINT if _waits_for_operation(self.get_command(ctx, name)) else ""
