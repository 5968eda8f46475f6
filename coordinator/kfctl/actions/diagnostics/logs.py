"""Print a component's logs from several hosts, merged by time."""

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

_ALL_LINES = -1
"""The value of LogQuery.tail that sets no limit."""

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
        is_only_host = len(names) == 1
        failed_hosts: list[str] = []
        logs = {name: _read_log(client, name, query, failed_hosts, is_only_host=is_only_host) for name in names}

        has_printed = False
        async with contextlib.aclosing(merged(logs, QUIET_S if query.follow else None)) as lines:
            async for name, line in lines:
                has_printed = True
                click.echo(_format_line(name, line, output, with_host=not is_only_host, with_time=timestamps))
        if not has_printed and not failed_hosts:
            click.echo(f"no matching log lines for {query.component} on {', '.join(names)}", err=True)
        return not failed_hosts


async def _read_log(
    client: Client, host: str, query: LogQuery, failed_hosts: list[str], *, is_only_host: bool
) -> AsyncIterator[Lines]:
    """Yield one host's log in batches. When following, reconnect to a host that has already sent lines.

    Any other error is raised for the only host. For one of several, it is printed and the host joins `failed_hosts`.
    """
    delays = backoff(0.5, 5.0)
    has_received = False
    while True:
        try:
            async for lines in client.log(host, query):
                delays = backoff(0.5, 5.0)
                has_received = True
                # After a reconnect, continue behind the last line.
                query = msgspec.structs.replace(query, since=lines[-1].time, tail=_ALL_LINES)
                yield lines
            return
        except KubefortError as error:
            if query.follow and has_received and isinstance(error, Unavailable):
                click.echo(f"{host}: {error.message}; retrying", err=True)
            elif is_only_host:
                raise
            else:
                click.echo(f"{host}: {error.message}; {error.hint}", err=True)
                failed_hosts.append(host)
                return
        await asyncio.sleep(next(delays))


async def merged(
    logs: Mapping[str, AsyncIterator[Lines]], quiet_s: float | None
) -> AsyncGenerator[tuple[str, LogLine]]:
    """Yield (log name, line) from all logs in time order, buffering at most one batch per log.

    A log that is idle for `quiet_s` seconds is skipped until it has new lines. With None, wait for every log.
    """
    # Each log that has not ended is either in `buffered`, or has a read in `reads`.
    buffered: dict[str, deque[LogLine]] = {}
    reads = {asyncio.ensure_future(_next_batch(log)): name for name, log in logs.items()}
    idle_logs: set[str] = set()
    try:
        while buffered or reads:
            # A log that is being read could still have an earlier line than the buffered ones, unless it is idle.
            awaits_active_log = any(name not in idle_logs for name in reads.values())
            if buffered and not awaits_active_log:
                earliest = min(buffered, key=lambda name: buffered[name][0].time)
                yield earliest, buffered[earliest].popleft()
                if not buffered[earliest]:
                    del buffered[earliest]
                    reads[asyncio.ensure_future(_next_batch(logs[earliest]))] = earliest
                continue

            timeout = quiet_s if buffered else None
            done, _ = await asyncio.wait(reads, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            if not done:
                idle_logs = set(reads.values())
            for read in done:
                name = reads.pop(read)
                idle_logs.discard(name)
                if lines := read.result():  # without lines, the log has ended
                    buffered[name] = deque(lines)
    finally:
        for read in reads:
            read.cancel()


async def _next_batch(log: AsyncIterator[Lines]) -> Lines:
    """Return the next batch of a log, or an empty tuple at its end."""
    async for lines in log:
        return lines
    return ()


def _format_line(host: str, line: LogLine, output: Output, *, with_host: bool, with_time: bool) -> str:
    if output == "json":
        return json.dumps({"host": host, "time": line.time, "text": line.text})
    prefix = f"[{host}] " if with_host else ""
    if with_time:
        prefix += f"{_rfc3339(line.time)} "
    return prefix + _printable_line(line.text)


def _printable_line(text: str) -> str:
    """Return a log line that cannot control the terminal or start another line. Tabs stay, as in Go's stack traces."""
    return "\t".join(printable(part, bounds.MAX_LOG_BYTES) for part in text.split("\t"))


def _rfc3339(time: float) -> str:
    moment = datetime.datetime.fromtimestamp(time, datetime.UTC)
    return moment.isoformat(timespec="microseconds").replace("+00:00", "Z")


def hosts_of(overview: Overview, component: str) -> tuple[str, ...]:
    """Return the hosts that run `component`. Raises InvalidInput if there are none."""
    names = tuple(host.name for host in overview.hosts if component in host.run_modes)
    if names:
        return names
    components = dict.fromkeys(name for host in overview.hosts for name in host.run_modes)
    hint = f"use one of {', '.join(components)}" if components else "run `kfctl status`: the cluster has no hosts yet"
    raise InvalidInput(f"no host runs component {component}", f"{hint}; for pods, use kubectl")
