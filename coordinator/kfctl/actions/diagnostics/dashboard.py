"""Run the dashboard's server, and print its one-time URLs."""

import asyncio
import contextlib
import functools
import json
import os
import time
from collections.abc import Callable
from pathlib import Path

import click

from kfctl.api import credentials
from kfctl.cli.options import Output
from kfctl.dashboard import server
from kfctl.dashboard.guard import TICKET_S, Sessions
from kfctl.dashboard.source import DashboardSource
from kfctl.output.formatting import clock, duration

STDIN = 0


async def serve(config: Path, port: int, output: Output) -> None:
    """Serve until interrupted. The page, not this function, reports a coordinator that is unavailable."""
    credentials.load(config)  # raises now if there are none, before a URL is printed
    source = DashboardSource(config)
    sessions = Sessions()
    with server.listen(port) as listener:
        bound_port = listener.getsockname()[1]
        print_url = functools.partial(_print_url, sessions, bound_port, output)
        app = server.application(source, sessions, _print_url_was_used)
        print_url()
        if output == "text":
            _print_instructions(bound_port)
        if _is_foreground():
            asyncio.get_running_loop().add_reader(STDIN, _on_enter, print_url)
        try:
            await server.server(app).serve([listener])
        finally:
            await source.close()


def _print_url(sessions: Sessions, port: int, output: Output) -> None:
    """Create a ticket, and print the URL that contains it."""
    # A browser does not send the fragment, so a link preview or a prefetch cannot use up the ticket.
    url = f"http://127.0.0.1:{port}/#ticket={sessions.new_ticket()}"
    if output == "json":
        click.echo(json.dumps({"url": url, "port": port}))
    else:
        click.echo(f"Open this URL within {duration(TICKET_S)}. It works once:\n\n  {url}\n")


def _print_url_was_used() -> None:
    click.echo(f"{clock(time.time())} a browser has used the URL", err=True)


def _print_instructions(port: int) -> None:
    if "SSH_CONNECTION" in os.environ:
        click.echo(f"On your own machine, first run: ssh -N -L {port}:127.0.0.1:{port} THIS_HOST")
    if _is_foreground():
        click.echo("Press Enter for a new URL, or Ctrl-C to stop.")
    else:
        click.echo("Press Ctrl-C to stop.")


def _is_foreground() -> bool:
    """Return whether standard input is a terminal that this process may read without being stopped."""
    with contextlib.suppress(OSError):
        return os.tcgetpgrp(STDIN) == os.getpgrp()
    return False


def _on_enter(action: Callable[[], None]) -> None:
    """Call `action` for a line on standard input. Stop reading at its end, or once the process is in the background."""
    if _is_foreground() and os.read(STDIN, 4096):
        action()
    else:
        asyncio.get_running_loop().remove_reader(STDIN)
