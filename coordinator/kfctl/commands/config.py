"""kfctl config: create, view, edit and validate cluster.yaml files."""

from collections.abc import Callable
from pathlib import Path
lazy import json

import click
lazy from kubefort.config import loader
lazy from kubefort.config.kubectl_yaml import dump
lazy from kubefort.config.template import defaults

from kfctl.cli.options import ClusterFileOption, Output, output_option, run
from kfctl.commands.apply import apply_options
lazy from kfctl.actions.settings.edit import edit as edit_cluster
lazy from kfctl.actions.settings.validate import validate as check
lazy from kfctl.api.client import call
lazy from kfctl.output.formatting import print_result


@click.group()
def command() -> None:
    """Create, view, edit and validate cluster.yaml files.

    Only `kfctl config view` and `kfctl config edit` contact the coordinator.
    """


@command.command()
@click.option(
    "-o", "--output", type=click.Choice(["yaml", "json"]), default="yaml", show_default=True, help="Output format."
)
@click.pass_obj
def view(config: Path, output: str) -> None:
    """Print the running cluster as a cluster.yaml.

    The output has every host, and every setting that differs from its default, including the changes of other
    commands. Applying it changes nothing. It has `complete: true`, so applying it later undoes the changes made since.

    Copied files, add-on values, environment variables and credentials appear as references, such as stored:3f2a... A
    reference works from any machine, but only for this cluster, and until you replace its value. The command needs the
    role admin.

    \b
    Examples:
      # Save the configuration, to edit and apply it
      kfctl config view > cluster.yaml
    """
    data = call(config, lambda client: client.cluster_file())
    text = json.dumps(data, indent=2, ensure_ascii=False) if output == "json" else dump(data, sort_keys=False)
    click.echo(text.rstrip("\n"))


@command.command()
@output_option
@apply_options
@click.pass_obj
def edit(config: Path, output: Output, apply_file: Callable[[Path, Output], bool]) -> None:
    """Edit the settings of the running cluster, and apply them.

    The command opens the output of `kfctl config view` in the editor that KUBE_EDITOR, VISUAL or EDITOR names. When you
    save the file and close the editor, it does the same as `kfctl apply`. If that fails, and after --dry-run, your
    file is kept.

    If you delete a setting, the command asks and then resets it to its default. Deleting lines never removes a host,
    data or a key. Use absolute paths for files. If you keep your own cluster.yaml, make the same change there.

    \b
    Examples:
      # Change a setting, such as loadBalancer, store or a runMode
      kfctl config edit
      # Preview a change
      kfctl config edit --dry-run
    """
    edit_cluster(config, output, apply_file)


@command.command("print-defaults")
def print_defaults() -> None:
    """Print a commented cluster.yaml with all defaults.

    \b
    Examples:
      # Start a new configuration file
      kfctl config print-defaults > cluster.yaml
    """
    click.echo(defaults(), nl=False)


@command.command()
@click.argument("file", type=click.Path(path_type=Path), required=False, metavar="FILE")
@click.option("-f", "flag_file", cls=ClusterFileOption, type=click.Path(path_type=Path), hidden=True)
@click.option(
    "--bundle",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Bundle directory. Component flags that Kubefort does not know are checked against the binaries in it.",
)
@output_option
def validate(file: Path | None, flag_file: Path | None, bundle: Path | None, output: Output) -> None:
    """Validate a cluster.yaml file.

    The command checks the structure, host names, addresses and subnets, and the flags, volumes and patches of the
    components. It reports every error with its line and column.

    \b
    Examples:
      # Validate a file before you apply it
      kfctl config validate cluster.yaml
      # Also accept flags that are newer than this version of Kubefort
      kfctl config validate cluster.yaml --bundle /root/bundle
    """
    if file is not None and flag_file is not None:
        raise click.UsageError(f"found both {file} and {flag_file}, expected one file")
    file = file or flag_file
    if file is None:
        raise click.UsageError("Missing argument 'FILE'.")
    warnings = run(check(file, bundle))
    for warning in warnings:
        click.echo(f"warning: {warning}", err=True)
    print_result(output, f"{file} is valid", "valid", warnings=warnings)


@command.command()
def schema() -> None:
    """Print the JSON Schema of cluster.yaml.

    Editors can use the schema for completion and validation.

    \b
    Examples:
      # Save the schema
      kfctl config schema > cluster.schema.json
    """
    click.echo(loader.schema(), nl=False)
