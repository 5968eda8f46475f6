"""Options, parameter types and helpers that several commands share."""

import copy
import re
import sys
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal
lazy import asyncio

import click
from kubefort.errors import Refused

Output = Literal["text", "json"]

SKIP_PROMPT = "Skip the confirmation prompt."
_BYTES_PER_UNIT = {"Mi": 1 << 20, "Gi": 1 << 30}
_SECONDS_PER_UNIT = {"s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}


if TYPE_CHECKING:  # ParamType is generic only since click 8.4, and only for type checkers.
    Parameter = click.ParamType[Any]
else:
    Parameter = click.ParamType


class Duration(Parameter):
    """A positive duration such as 90s, 30m, 1h30m or 2d, converted to seconds. With `allow_zero`, it may also be 0."""

    name = "duration"

    def __init__(self, *, allow_zero: bool = False) -> None:
        self._allow_zero = allow_zero

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, float):  # click also passes values that are already converted
            return value
        text = str(value)
        if self._allow_zero and re.fullmatch("0[smhd]?", text):
            return 0.0
        is_well_formed = re.fullmatch(r"(\d{1,9}[smhd])+", text)
        is_positive = re.search("[1-9]", text)
        if not is_well_formed or not is_positive:
            self.fail(f'"{value}" is not a valid duration; use a value such as 90s, 30m, 24h or 7d', param, ctx)
        parts = re.findall(r"(\d+)([smhd])", text)
        return sum(int(number) * _SECONDS_PER_UNIT[unit] for number, unit in parts)


DURATION = Duration()


class Size(Parameter):
    """A positive size such as 512Mi, 4GiB or a plain number, converted to bytes."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        match = re.fullmatch(r"([1-9][0-9]{0,14})(?:(Mi|Gi)B?)?", str(value))
        if match is None:
            self.fail(f"{value!r} is not a valid size; use a value such as 512Mi or 4Gi", param, ctx)
        number, unit = match.groups()
        return int(number) * _BYTES_PER_UNIT.get(unit, 1)


class Names(Parameter):
    """A comma-separated list of names, converted to a tuple."""

    name = "names"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[str, ...]:
        if isinstance(value, tuple):
            return value
        return tuple(part.strip() for part in str(value).split(",") if part.strip())


def _one_cluster_file(ctx: click.Context, _option: click.Parameter, files: tuple[Path, ...]) -> Path | None:
    """Return the only file, or None. Click alone would ignore all but the last, and take a flag for a file."""
    if not files or ctx.resilient_parsing:
        return None
    if len(files) > 1:
        raise click.BadParameter(f"found {len(files)} files, expected one cluster.yaml")
    if re.fullmatch("--?[a-z][a-z-]*", str(files[0])):
        raise click.BadParameter(f"found the option {files[0]}, expected a cluster.yaml; -f means file, not force")
    return files[0]


class ClusterFileOption(click.Option):
    """The option for a cluster.yaml. It accepts kubectl's and kubeadm's spellings, and shows only the declared ones."""

    def __init__(self, flags: Sequence[str], **kwargs: Any) -> None:
        super().__init__(flags, multiple=True, callback=_one_cluster_file, **kwargs)
        self._declared = list(self.opts)
        self.opts += [flag for flag in ("-f", "--file", "--filename", "--config") if flag not in self._declared]

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        shown = copy.copy(self)
        shown.opts = self._declared
        return click.Option.get_help_record(shown, ctx)


def output_option[F: Callable[..., Any]](function: F) -> F:
    """Add -o/--output, the output format."""
    option = click.option(
        "-o", "--output", type=click.Choice(["text", "json"]), default="text", show_default=True, help="Output format."
    )
    return option(function)


def mutating[F: Callable[..., Any]](
    *, yes: str | None = None, dry_run: str = "Print what would be done, without changing anything."
) -> Callable[[F], F]:
    """Add --dry-run and -y/--yes, which every command that changes something accepts.

    The arguments are the help texts of the two flags. A command that acts on --yes passes `yes` and receives the flag
    as a parameter. The other commands accept and ignore it, so that scripts can pass it everywhere, and leave it out of
    their help.
    """
    acts_on_yes = yes is not None
    yes_option = click.option("-y", "--yes", is_flag=True, expose_value=acts_on_yes, hidden=not acts_on_yes, help=yes)
    dry_run_option = click.option("--dry-run", is_flag=True, help=dry_run)
    return lambda function: dry_run_option(yes_option(function))


def timeout_option[F: Callable[..., Any]](default: str) -> Callable[[F], F]:
    """Add --timeout, which limits how long kfctl waits. The command receives seconds."""
    text = "How long kfctl waits. The operation continues after a timeout."
    return click.option("--timeout", type=DURATION, default=default, show_default=True, help=text)


def operation_options[F: Callable[..., Any]](timeout: str, **help_texts: str) -> Callable[[F], F]:
    """Add the flags of a command that runs an operation: --timeout with this default, those of `mutating`, and -o."""
    add_timeout = timeout_option(timeout)
    add_dry_run_and_yes = mutating(**help_texts)
    return lambda function: add_timeout(add_dry_run_and_yes(output_option(function)))


def ignore_option[F: Callable[..., Any]](function: F) -> F:
    """Add --ignore-preflight-errors. The command receives the names as `ignored`."""
    option = click.option(
        "--ignore-preflight-errors",
        "ignored",
        type=Names(),
        default="",
        metavar="NAME,...",
        help='Preflight checks whose errors are shown as warnings, such as "NumCPU,Mem". Use "all" for every check.',
    )
    return option(function)


def confirm(question: str) -> None:
    """Ask a yes/no question and raise Refused unless the answer is yes.

    The prompt goes to standard error, because a script may be parsing standard output.
    """
    click.echo(f"{question} [y/N]: ", nl=False, err=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise Refused("aborted: not confirmed", "pass --yes to skip the prompt")


def run[T](work: Coroutine[Any, Any, T]) -> T:
    """Run the asynchronous part of a command. asyncio is imported here to keep help and completion fast."""
    return asyncio.run(work)


phases_option = click.option("--show-phases", is_flag=True, help="List the steps of each operation in the plan.")
