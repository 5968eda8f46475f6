"""Run kfctl in tests, list its commands, and fake the binaries that it calls."""

import json
from collections.abc import Callable
from pathlib import Path

import click
from click.testing import Result
from kfctl.main import cli

from pages import walk

Kfctl = Callable[..., Result]


def fake_binary(directory: Path, name: str, script: str) -> None:
    """Create a fake binary in `directory` that runs `script` and logs its arguments to the file $CALLS."""
    (directory / name).write_text(f'#!/bin/sh\necho "{name} $*" >> "$CALLS"\n{script}\n')
    (directory / name).chmod(0o755)


def json_lines(text: str) -> list[dict[str, object]]:
    return [json.loads(line) for line in text.splitlines()]


ROOT_CONTEXT = click.Context(cli, info_name="kfctl")
COMMANDS = {
    context.command_path.removeprefix("kfctl "): (command, context)
    for command, context in walk(cli, ROOT_CONTEXT)
    if not isinstance(command, click.Group)
}
