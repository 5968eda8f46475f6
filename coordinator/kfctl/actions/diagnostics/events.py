"""Print and follow events, across restarts of the coordinator."""

from __future__ import annotations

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


def line(event: Event) -> str:
    """Format an event, with its diff quoted below it."""
    sign = "!" if event.kind == "Warning" else " "
    first = (
        f"{clock(event.time)} {sign} {event.source:<11} {event.host:<12} {event.reason:<16} {event.message}".rstrip()
    )
    return "\n".join(printable(each, 5000) for each in (first, *(f"{'':20}| {text}" for text in event.diff)))


async def show_events(config: Path, host: str, follow: bool, output: Output) -> None:
    """Print events. With `follow`, continue until interrupted, without repeating events after a reconnect."""
    shown: dict[Event, None] = {}  # in arrival order; timestamps are unordered because each host has its own clock
    pauses = backoff(0.5, 5.0)
    received = False
    while True:
        try:
            async with connect(config) as client:
                async for event in client.events(host, follow):
                    received, pauses = True, backoff(0.5, 5.0)
                    if event in shown:
                        continue
                    shown[event] = None
                    if len(shown) > MAX_REMEMBERED:
                        del shown[next(iter(shown))]
                    click.echo(json.dumps(with_defaults(event)) if output == "json" else line(event))
        except Unavailable as error:
            if not (follow and received):
                raise
            click.echo(f"{error.message}; retrying", err=True)
        if not follow:
            return
        await asyncio.sleep(next(pauses))
