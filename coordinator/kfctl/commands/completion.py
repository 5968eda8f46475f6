"""kfctl completion: print a shell completion script."""

import click
lazy from click.shell_completion import get_completion_class


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def command(context: click.Context, shell: str) -> None:
    """Print a shell completion script.

    The kfctl package already installs completion for bash, zsh and fish. Use this command if you installed kfctl in
    another way.

    \b
    Examples:
      # Enable completion in the current bash session
      source <(kfctl completion bash)
    """
    completion_class = get_completion_class(shell)
    assert completion_class is not None
    completion = completion_class(context.find_root().command, {}, "kfctl", "_KFCTL_COMPLETE")
    click.echo(completion.source_template % completion.source_vars())
