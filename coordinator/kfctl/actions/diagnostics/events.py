"""Print and follow events, across restarts of the coordinator."""

import asyncio
import json
from pathlib import Path

import click
from kubefort.errors import Unavailable
from kubefort.model.hosts.status import Event
from kubefort.model.text import printable
from kubefort.system.retry import backoff

from kfctl.api.client import connect
from kfctl.cli.options import Output
from kfctl.output.formatting import clock, with_defaults

MAX_REMEMBERED = 5000
"""How many events to deduplicate. Exceeds the number that the coordinator keeps and resends after a reconnect."""


_DIFF_INDENT = " " * 20
_MAX_LINE_LENGTH = 5000


def line(event: Event) -> str:
    """Format an event, with its diff quoted below it."""
    sign = "!" if event.kind == "Warning" else " "
    heading = f"{clock(event.time)} {sign} {event.source:<11} {event.host:<12} {event.reason:<16} {event.message}"
    lines = [heading.rstrip()]
    lines += [f"{_DIFF_INDENT}| {text}" for text in event.diff]
    return "\n".join(printable(text, _MAX_LINE_LENGTH) for text in lines)


async def show_events(config: Path, host: str, output: Output, *, follow: bool) -> None:
    """Print the events of a host, or with "" of all hosts.

    With `follow`, continue until interrupted, without repeating events after a reconnect.
    """
    # An ordered set. Timestamps cannot tell which events are new, because each host has its own clock.
    printed: dict[Event, None] = {}
    delays = backoff(0.5, 5.0)
    while True:
        try:
            async with connect(config) as client:
                async for event in client.events(host, follow=follow):
                    delays = backoff(0.5, 5.0)
                    if event not in printed:
                        _remember(event, printed)
                        click.echo(json.dumps(with_defaults(event)) if output == "json" else line(event))
        except Unavailable as error:
            # Retry only a connection that has worked before.
            if not follow or not printed:
                raise
            click.echo(f"{error.message}; retrying", err=True)
        if not follow:
            return
        await asyncio.sleep(next(delays))


def _remember(event: Event, printed: dict[Event, None]) -> None:
    """Add an event to `printed`, and drop the oldest one beyond MAX_REMEMBERED."""
    printed[event] = None
    if len(printed) > MAX_REMEMBERED:
        oldest = next(iter(printed))
        del printed[oldest]
