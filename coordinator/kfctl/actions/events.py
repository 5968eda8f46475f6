"""Events as they come, across a restart of the coordinator."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import click
from kubefort.errors import Unavailable
from kubefort.model.status import Event
from kubefort.system.retry import backoff

from kfctl.api.client import connect
from kfctl.cli.options import Output
from kfctl.output.formatting import clock, with_defaults

REMEMBERED = 5000
"""More than the coordinator keeps, and so sends again when the connection was lost."""


def line(event: Event) -> str:
    """An event as text, its difference indented below."""
    sign = "!" if event.kind == "Warning" else " "
    first = f"{clock(event.time)} {sign} {event.host:<12} {event.reason:<16} {event.message}".rstrip()
    return "\n".join([first, *(f"{'':22}{text}" for text in event.diff)])


async def show_events(config: Path, host: str, follow: bool, output: Output) -> None:
    """Print events; with `follow` until interrupted, without repeating any after the connection was lost."""
    shown: dict[Event, None] = {}  # in this order; events are not in that of their times: each host has its own clock
    pauses, ever = backoff(0.5, 5.0), False
    while True:
        try:
            async with connect(config) as client:
                async for event in client.events(host, follow):
                    ever, pauses = True, backoff(0.5, 5.0)
                    if event in shown:
                        continue
                    shown[event] = None
                    if len(shown) > REMEMBERED:
                        del shown[next(iter(shown))]
                    click.echo(json.dumps(with_defaults(event)) if output == "json" else line(event))
        except Unavailable as error:
            if not (follow and ever):
                raise
            click.echo(f"{error.message}; trying again", err=True)
        if not follow:
            return
        await asyncio.sleep(next(pauses))
