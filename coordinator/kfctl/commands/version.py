"""kfctl version."""

from __future__ import annotations

import click

from kfctl.cli.options import Output, config_of, example, output_option


@click.command(epilog=example("kfctl version"))
@click.option("--client", "only_client", is_flag=True, help="Do not ask the coordinator.")
@output_option
@click.pass_context
def command(context: click.Context, only_client: bool, output: Output) -> None:
    """Versions of kfctl, and of coordinator and cluster where they can be asked."""
    from kubefort import __version__

    from kfctl.output.formatting import columns, echo_json

    rows = {"kfctl": __version__}
    if not only_client:
        from kubefort.errors import KubefortError

        from kfctl.api.client import ask

        try:
            overview = ask(config_of(context), lambda client: client.overview())
        except KubefortError as error:
            click.echo(f"coordinator not asked: {error.message}", err=True)
        else:
            rows["coordinator"] = overview.version
            if overview.cluster is not None:
                rows["kubernetes"] = overview.cluster.kubernetes_version
    if output == "json":
        echo_json(rows)
    else:
        click.echo(columns(rows.items()))
