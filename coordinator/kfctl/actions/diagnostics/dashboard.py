"""Run the dashboard's server, and print its one-time URLs."""

from __future__ import annotations

import asyncio
import contextlib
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
    credentials.load(config)
    source = DashboardSource(config)
    sessions = Sessions()
    with server.listen(port) as listener:
        port = listener.getsockname()[1]

        def print_url() -> None:
            # A browser does not send the fragment, so a link preview or a prefetch cannot use up the ticket.
            url = f"http://127.0.0.1:{port}/#ticket={sessions.new_ticket()}"
            text = f"Open this URL within {duration(TICKET_S)}. It works once:\n\n  {url}\n"
            click.echo(json.dumps({"url": url, "port": port}) if output == "json" else text)

        def opened() -> None:
            click.echo(f"{clock(time.time())} a browser has used the URL", err=True)

        app = server.application(source, sessions, opened)
        print_url()
        if output == "text":
            if "SSH_CONNECTION" in os.environ:
                click.echo(f"On your own machine, first run: ssh -N -L {port}:127.0.0.1:{port} THIS_HOST")
            click.echo(f"Press {'Enter for a new URL, or ' if _is_foreground() else ''}Ctrl-C to stop.")
        if _is_foreground():
            asyncio.get_running_loop().add_reader(STDIN, _on_enter, print_url)
        try:
            await server.server(app).serve([listener])
        finally:
            await source.close()


def _is_foreground() -> bool:
    """Return whether standard input is a terminal that this process may read without being stopped."""
    with contextlib.suppress(OSError):
        return os.tcgetpgrp(STDIN) == os.getpgrp()
    return False


def _on_enter(action: Callable[[], None]) -> None:
    if _is_foreground() and os.read(STDIN, 4096):
        action()
    else:
        asyncio.get_running_loop().remove_reader(STDIN)
