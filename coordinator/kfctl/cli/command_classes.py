"""How every command and group of kfctl lays out its options, and answers a command line that it does not know."""

import click

lazy from kfctl.cli import guesses, suggestions

_GROUPED_FROM = 13
"""The help of a command with this many options has them under headings."""
_GENERAL = "Options"
OPTION_HEADINGS = {
    "Network options": (
        *("--advertise-address", "--vip", "--endpoint", "--load-balancer", "--pod-network-cidr", "--service-cidr"),
        *("--node-cidr-mask-size-ipv4", "--node-cidr-mask-size-ipv6", "--service-addresses"),
    ),
    "Add-on options": ("--remove-pod-network", "--skip-delete-hooks"),
    "Backup options": ("--identity", "--ca-cert-hash", "--allow-unverified-backup", "--s3-endpoint"),
    "User data options": ("--packages", "--package-url", "--preinstalled", "--hostname-prefix"),
    "Version options": ("--etcd", "--containerd", "--runc", "--cni-plugins", "--helm"),
    "Rollout options": ("--max-unavailable", "--canary", "--soak", "--group", "--window", "--on-unreachable"),
    "Health check options": (
        *("--min-healthy-time", "--min-pod-uptime", "--gate-timeout", "--ignore-gates", "--ignore-workloads"),
        "--gate-command",
    ),
    "Drain options": (
        *("--drain-timeout", "--on-drain-timeout", "--delete-emptydir-data", "--delete-unmanaged-pods"),
        "--ignore-admission-errors",
    ),
    "Download options": (
        *("--bundle", "--bandwidth", "--registry", "--binaries-url", "--github-url", "--helm-url"),
        *("--registry-mirror", "--release"),
    ),
}
"""A heading in the help → the flags under it. All other flags come first, under "Options"."""


def _with_advice(ctx: click.Context, message: str, advice: str | None) -> click.UsageError:
    return click.UsageError(message if advice is None else f"{message}\n\n{advice}", ctx)


class KfctlCommand(click.Command):
    """A command that groups a long list of options, and adds advice to usage errors."""

    def option_sections(self, ctx: click.Context) -> dict[str, list[tuple[str, str]]]:
        """Return each heading of the help, with the spelling and the help text of its options."""
        visible = []
        for parameter in self.get_params(ctx):
            record = parameter.get_help_record(ctx)
            if isinstance(parameter, click.Option) and record is not None:
                visible.append((parameter.opts[0], record))

        sections: dict[str, list[tuple[str, str]]] = {_GENERAL: []}
        grouped = []
        if len(visible) >= _GROUPED_FROM:
            for heading, flags in OPTION_HEADINGS.items():
                records = [record for flag, record in visible if flag in flags]
                if len(records) > 1:  # a single one may mean something else, as --packages does for self-upgrade
                    sections[heading] = records
                    grouped += records
        sections[_GENERAL] = [record for _, record in visible if record not in grouped]
        return sections

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for heading, records in self.option_sections(ctx).items():
            with formatter.section(heading):
                formatter.write_dl(records)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        starts_with_word = bool(args) and not args[0].startswith("-")
        if starts_with_word and not isinstance(self, click.Group) and not ctx.resilient_parsing:
            if args == ["help"]:  # otherwise, the command `backup` would write a file called "help"
                return super().parse_args(ctx, ["--help"])
            self._refuse_subcommand(ctx, args[0])
        try:
            return super().parse_args(ctx, args)
        except click.UsageError as error:
            advice = _advice_for(ctx, error)
            if advice is None:
                raise
            # For an unknown option, format_message would add click's own guesses, such as --yes for --nodes.
            message = error.message if isinstance(error, click.NoSuchOption) else error.format_message()
            raise _with_advice(ctx, message, advice) from error

    def _refuse_subcommand(self, ctx: click.Context, word: str) -> None:
        advice = suggestions.for_subcommand_of_plain_command(ctx, word)
        if advice is not None:
            message = f"`{ctx.command_path}` has no command {word!r}. If that is a name, put -- before it."
            raise _with_advice(ctx, message, advice)


def _advice_for(ctx: click.Context, error: click.UsageError) -> str | None:
    """Return what to run instead, or None if click's message is all that there is to say."""
    if isinstance(error, click.NoSuchOption):
        return suggestions.for_option(ctx, error.option_name)
    if isinstance(error, click.BadParameter):
        has_text_format = error.param is not None and error.param.name == "output" and error.param.default == "text"
        return guesses.OUTPUT_ADVICE if has_text_format else None
    if type(error) is click.UsageError:  # click has no subclass for extra arguments
        return guesses.EXTRA_ARGUMENTS.get(" ".join(suggestions.path_of(ctx)))
    return None


class KfctlGroup(KfctlCommand, click.Group):
    """A group that understands `help [COMMAND]`, and names the likely commands in place of an unknown one."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        super().format_options(ctx, formatter)
        self.format_commands(ctx, formatter)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if ctx.resilient_parsing:  # shell completion
            return super().resolve_command(ctx, args)
        if args[0] == "help":
            topic = [word for word in args if word != "help" and not word.startswith("-")]
            if not topic:
                click.echo(ctx.get_help())
                ctx.exit()
            args = [*topic, "--help"]
        if args[0] not in self.list_commands(ctx):
            raise _with_advice(ctx, f"No such command {args[0]!r}.", suggestions.for_command(ctx, args))
        return super().resolve_command(ctx, args)
