"""Print a component's logs from several hosts, merged by time."""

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
from kubefort.errors import InvalidInput, KubefortError, Unavailable
from kubefort.model import bounds
from kubefort.model.hosts.log import LogLine, LogQuery
from kubefort.model.reports.fleet import BRIEF_HOSTS, NO_HOSTS
from kubefort.model.reports.overview import Overview
from kubefort.model.text import printable
from kubefort.system.retry import backoff

from kfctl.api.client import Client, connect
from kfctl.cli.options import Output

QUIET_S = 0.2
"""How long the merge waits for an idle host before it prints the lines of the others."""

Lines = tuple[LogLine, ...]


async def show_logs(
    config: Path, query: LogQuery, hosts: tuple[str, ...], *, ago: float | None, timestamps: bool, output: Output
) -> bool:
    """Print a component's logs from `hosts` (default: all that run it). Return whether every log could be read.

    `ago` limits the output to that many of the most recent seconds.
    """
    async with connect(config) as client:
        overview = await client.overview(NO_HOSTS if hosts else BRIEF_HOSTS)
        names = hosts or hosts_of(overview, query.component)
        if ago is not None:  # use the coordinator's clock, because the local one may be skewed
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
                click.echo(json.dumps(document) if output == "json" else f"{prefix}{stamp}{_shown(line.text)}")
        if silent and not unread:
            click.echo(f"no matching log lines for {query.component} on {', '.join(names)}", err=True)
        return not unread


async def _log(client: Client, host: str, query: LogQuery, unread: list[str], *, alone: bool) -> AsyncIterator[Lines]:
    """Yield one host's log in batches, reconnecting if following. Unless `alone`, add a failed host to `unread`."""
    pauses = backoff(0.5, 5.0)
    started = False
    while True:
        try:
            async for lines in client.log(host, query):
                pauses = backoff(0.5, 5.0)
                started = True
                query = msgspec.structs.replace(query, since=lines[-1].time, tail=-1)
                yield lines
            return
        except KubefortError as error:
            retry = query.follow and started and isinstance(error, Unavailable)
            if alone and not retry:
                raise
            click.echo(f"{host}: {error.message}; {'retrying' if retry else error.hint}", err=True)
            if not retry:
                unread.append(host)
                return
        await asyncio.sleep(next(pauses))


async def merged(
    logs: Mapping[str, AsyncIterator[Lines]], quiet_s: float | None
) -> AsyncGenerator[tuple[str, LogLine], None]:
    """Yield (log name, line) from all logs in time order, buffering at most one batch per log.

    A log that is idle for `quiet_s` seconds is skipped until it has new lines. With None, wait for every log.
    """
    buffered: dict[str, deque[LogLine]] = {}
    pending = {asyncio.ensure_future(_next(log)): name for name, log in logs.items()}
    quiet: set[str] = set()
    try:
        while buffered or pending:
            if not buffered or set(pending.values()) - quiet:
                timeout = quiet_s if buffered else None
                done, _ = await asyncio.wait(pending, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
                quiet = quiet - {pending[task] for task in done} if done else set(pending.values())
                for task in done:
                    name, lines = pending.pop(task), task.result()
                    if lines:
                        buffered[name] = deque(lines)
                continue
            name = min(buffered, key=lambda name: buffered[name][0].time)
            yield name, buffered[name].popleft()
            if not buffered[name]:
                del buffered[name]
                pending[asyncio.ensure_future(_next(logs[name]))] = name
    finally:
        for task in pending:
            task.cancel()


async def _next(log: AsyncIterator[Lines]) -> Lines:
    """Return the next batch of a log, or an empty tuple at its end."""
    async for lines in log:
        return lines
    return ()


def _shown(text: str) -> str:
    """Return a log line that cannot control the terminal or start another line. Tabs stay, as in Go's stack traces."""
    return "\t".join(printable(part, bounds.MAX_LOG_BYTES) for part in text.split("\t"))


def _rfc3339(time: float) -> str:
    moment = datetime.datetime.fromtimestamp(time, datetime.timezone.utc)
    return moment.isoformat(timespec="microseconds").replace("+00:00", "Z")


def hosts_of(overview: Overview, component: str) -> tuple[str, ...]:
    """Return the hosts that run `component`. Raises InvalidInput if there are none."""
    found = tuple(host.name for host in overview.hosts if component in host.run_modes)
    if not found:
        known = dict.fromkeys(name for host in overview.hosts for name in host.run_modes)
        hint = f"use one of {', '.join(known)}" if known else "run `kfctl status`: the cluster has no hosts yet"
        raise InvalidInput(f"no host runs component {component}", f"{hint}; for pods, use kubectl")
    return found
