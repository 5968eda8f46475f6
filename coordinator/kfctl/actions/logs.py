"""Logs of several hosts as one."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import json
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from pathlib import Path

import click
import msgspec
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.log import LogLine, LogQuery
from kubefort.system.retry import backoff

from kfctl.actions.components import hosts_of
from kfctl.api.client import Client, connect
from kfctl.cli.options import Output

QUIET_S = 0.2
"""A host that says nothing for so long is not waited for any more when lines are put in order."""

Lines = tuple[LogLine, ...]


async def show_logs(
    config: Path, query: LogQuery, hosts: tuple[str, ...], *, ago: float | None, timestamps: bool, output: Output
) -> bool:
    """Print a component's log from `hosts`, or all that have it; whether each could be read. `ago`: seconds."""
    async with connect(config) as client:
        overview = await client.overview()
        names = hosts or hosts_of(overview, query.component)
        if ago is not None:  # by the coordinator's clock, for this one may be of a machine far away
            query = msgspec.structs.replace(query, since=overview.time - ago)
        unread: list[str] = []
        logs = {name: _log(client, name, query, unread, alone=len(names) == 1) for name in names}
        silent = True
        async with contextlib.aclosing(merged(logs, QUIET_S if query.follow else None)) as lines:
            async for name, line in lines:
                silent = False
                prefix = f"[{name}] " if len(names) > 1 else ""
                stamp = f"{_rfc3339(line.time)} " if timestamps else ""
                document = {"host": name, "time": line.time, "text": line.text}
                click.echo(json.dumps(document) if output == "json" else f"{prefix}{stamp}{line.text}")
        if silent and not unread:
            click.echo(f"{query.component} said nothing on {', '.join(names)} that was asked for", err=True)
        return not unread


async def _log(client: Client, host: str, query: LogQuery, unread: list[str], *, alone: bool) -> AsyncIterator[Lines]:
    """One host's portions; who follows goes on after an interruption. Of several, one that cannot be read is named."""
    pauses, begun = backoff(0.5, 5.0), False
    while True:
        try:
            async for lines in client.log(host, query):
                pauses, begun = backoff(0.5, 5.0), True
                query = msgspec.structs.replace(query, since=lines[-1].time, tail=-1)
                yield lines
            return
        except KubefortError as error:
            again = query.follow and begun and isinstance(error, Unavailable)
            if alone and not again:
                raise
            click.echo(f"{host}: {error.message}; {'trying again' if again else error.hint}", err=True)
            if not again:
                unread.append(host)
                return
        await asyncio.sleep(next(pauses))


async def merged(
    logs: Mapping[str, AsyncIterator[Lines]], quiet_s: float | None
) -> AsyncGenerator[tuple[str, LogLine], None]:
    """Lines of all logs in the order of their times, with the log's name; at most one portion of each is held.

    After `quiet_s` seconds a log that says nothing is not waited for until it does; None: all are, to their ends.
    """
    held: dict[str, deque[LogLine]] = {}
    asked = {asyncio.ensure_future(_next(log)): name for name, log in logs.items()}
    quiet: set[str] = set()
    try:
        while held or asked:
            if not held or {*asked.values()} - quiet:
                timeout = quiet_s if held else None
                done, _ = await asyncio.wait(asked, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
                quiet = quiet - {asked[task] for task in done} if done else {*asked.values()}
                for task in done:
                    name, lines = asked.pop(task), task.result()
                    if lines:
                        held[name] = deque(lines)
                continue
            name = min(held, key=lambda name: held[name][0].time)
            yield name, held[name].popleft()
            if not held[name]:
                del held[name]
                asked[asyncio.ensure_future(_next(logs[name]))] = name
    finally:
        for task in asked:
            task.cancel()


async def _next(log: AsyncIterator[Lines]) -> Lines:
    """A log's next portion; none at its end."""
    async for lines in log:
        return lines
    return ()


def _rfc3339(time: float) -> str:
    moment = datetime.datetime.fromtimestamp(time, datetime.timezone.utc)
    return moment.isoformat(timespec="microseconds").replace("+00:00", "Z")
