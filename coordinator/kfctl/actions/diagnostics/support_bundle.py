"""Collect a support bundle. Each source can fail or hang on its own; the index of the archive then says so."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import time
from collections.abc import AsyncIterator, Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
from kubefort.errors import InvalidInput, KubefortError, Refused, describe
from kubefort.model.hosts import support
from kubefort.model.hosts.log import LogQuery
from kubefort.model.reports import selector
from kubefort.model.reports.fleet import DISCONNECTED, STATES, HostQuery
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.redaction import sources
from kubefort.redaction.settings import outline
from kubefort.system.process import stream_lines

from kfctl.actions.diagnostics import doctor
from kfctl.actions.diagnostics.support_archive import MAX_BYTES, HostFiles, SupportArchive
from kfctl.api.client import Client, connect

AT_ONCE = 8
HOST_TIMEOUT_S = 90.0
REQUEST_TIMEOUT_S = 40.0
AUDIT_ENTRIES = 1000
ROOT = Path("/")

Note = Callable[[str], None]


@dataclass(frozen=True)
class SupportBundleRequest:
    """What to collect. Without `names` and `selector`, the hosts are the control plane and the unhealthy ones."""

    names: tuple[str, ...]
    selector: str
    local: bool
    max_hosts: int
    since_s: float
    tail: int
    timeout_s: float


async def collect(config: Path, request: SupportBundleRequest, note: Note) -> SupportArchive:
    """Collect from the cluster or, if the coordinator cannot be used, from this host.

    Raises InvalidInput for a bad selector, and Refused if only this host remains and kfctl does not run as root.
    """
    selector.parse(request.selector)
    run = _Collection(request, note)
    if not request.local:
        async with run.step("the cluster", request.timeout_s), contextlib.AsyncExitStack() as stack:
            async with asyncio.timeout(min(REQUEST_TIMEOUT_S, request.timeout_s / 3)):
                client = await stack.enter_async_context(connect(config, redact=True, wait_s=0.0))
                overview = await run.choose(client)
            await run.cluster(client, overview, config)
    if not run.bundle.documents:
        await run.alone(config)
    return run.bundle


class _Collection:
    def __init__(self, request: SupportBundleRequest, note: Note) -> None:
        self._request = request
        self._note = note
        self._end = time.monotonic() + request.timeout_s
        self._name = socket.gethostname()
        self.bundle = SupportArchive()

    def _left(self, most: float) -> float:
        return max(0.0, min(most, self._end - time.monotonic()))

    @contextlib.asynccontextmanager
    async def step(self, what: str, timeout: float = REQUEST_TIMEOUT_S) -> AsyncIterator[None]:
        """Bound the enclosed work, and turn its failure into a problem in the index."""
        try:
            async with asyncio.timeout(self._left(timeout)):
                yield
        except (KubefortError, OSError) as error:
            self.bundle.problems.append(f"cannot collect {what}: {_reason(error)}")

    async def choose(self, client: Client) -> Overview:
        """Return the overview with the chosen hosts."""
        request = self._request
        limit = self._request.max_hosts
        if request.names or request.selector:
            overview = await client.overview(HostQuery(request.names, request.selector, limit=limit))
            hosts = overview.hosts
            matched = overview.summary.matched
            if matched <= limit and (unknown := set(request.names) - {host.name for host in hosts}):
                self.bundle.problems.append(f"no matching host is named {', '.join(sorted(unknown))}")
            elif not matched:
                self.bundle.problems.append("no host matches the selector")
        else:
            overview = await client.overview(HostQuery(role="control-plane", limit=limit))
            hosts = overview.hosts
            matched = overview.summary.matched
            # Hosts that can send their logs come first, so that many dead hosts do not take all places.
            answering = tuple(state for state in STATES if state not in ("Ready", *DISCONNECTED))
            for states in (answering, DISCONNECTED):
                more = await client.overview(HostQuery(role="worker", states=states, limit=limit - len(hosts)))
                hosts = (*hosts, *more.hosts)
                matched = matched + more.summary.matched
        if matched > len(hosts):
            self.bundle.problems.append(f"{matched - len(hosts)} more hosts were left out; raise --max-hosts")
        return msgspec.structs.replace(overview, hosts=hosts)

    async def cluster(self, client: Client, overview: Overview, config: Path) -> None:
        documents = self.bundle.documents
        request = self._request
        self.bundle.secrets += sources.in_settings(msgspec.to_builtins(overview.cluster))
        if os.geteuid() == 0:  # the findings can quote this host's logs
            self.bundle.secrets += sources.of_host(ROOT)
        hosts = tuple(map(_without_files, overview.hosts))
        documents["state.json"] = msgspec.structs.replace(
            overview, cluster=None, operations=(), hosts=hosts, other_hosts=()
        )
        documents["settings.json"] = overview.cluster and outline(overview.cluster)
        documents["operations.json"] = overview.operations
        query = LogQuery(support.COMPONENT, tail=request.tail, since=overview.time - request.since_s)
        slots = asyncio.Semaphore(AT_ONCE)

        async def from_hosts(names: Iterable[str]) -> None:
            limit = min(support.MAX_HOST_BYTES, MAX_BYTES // request.max_hosts)
            chosen = [HostFiles(name, limit, error="the time limit was reached") for name in names]
            self.bundle.hosts += chosen
            await asyncio.gather(*(self._from_host(client, each, query, slots) for each in chosen))

        async def findings() -> None:
            named: dict[str, None] = {}
            async with self.step("the findings"):
                documents["findings.json"] = found = await doctor.examine(config, redact=True)
                named = dict.fromkeys(
                    name for each in found if each.severity == "error" for name in (each.host, *each.hosts) if name
                )
            if not request.names and not request.selector:  # only the health check finds a frozen component at once
                new = [name for name in named if name not in {host.name for host in hosts}]
                await from_hosts(new[: request.max_hosts - len(hosts)])

        async def history() -> None:
            async with self.step("the events"):
                documents["events.json"] = [event async for event in client.events("", False)]
            if not overview.redacted:  # only an admin may read it
                async with self.step("the audit log"):
                    documents["audit.json"] = (await client.audit("", 0.0, AUDIT_ENTRIES))[0]

        self._note(f"collecting from the coordinator and {len(hosts)} host(s)")
        await asyncio.gather(from_hosts(host.name for host in hosts), findings(), history())

    async def _from_host(self, client: Client, host: HostFiles, query: LogQuery, slots: asyncio.Semaphore) -> None:
        try:
            async with slots, asyncio.timeout(HOST_TIMEOUT_S):
                async for lines in client.log(host.name, query):
                    for line in lines:
                        host.add(line.text)
            host.error = ""
        except (KubefortError, OSError) as error:
            host.error = _reason(error)
        if host.error and not host.texts and host.name == self._name and os.geteuid() == 0:
            host.problems.append(host.error)
            await self._from_this_host(host)
        self._note(f"{host.name}: {'incomplete' if host.error else 'collected'}")

    async def _from_this_host(self, host: HostFiles) -> None:
        host.source = "local"
        flags = (f"--since={time.time() - self._request.since_s}", f"--tail={self._request.tail}")
        try:
            async with (
                asyncio.timeout(self._left(HOST_TIMEOUT_S)),
                contextlib.aclosing(stream_lines("kubefort-agent", f"--root={ROOT}", "support", *flags)) as lines,
            ):
                async for line in lines:
                    host.add(line)
            host.error = ""
        except (KubefortError, OSError) as error:
            host.error = _reason(error)

    async def alone(self, config: Path) -> None:
        """Collect from this host, including the state of its coordinator if it has one."""
        if os.geteuid() != 0:
            raise Refused(
                "; ".join((*self.bundle.problems, "collecting from this host needs root")),
                "run `sudo kfctl support-bundle --local` on each host that you want to examine",
            )
        self._note(f"collecting only from this host, {self._name}")
        self.bundle.secrets += sources.of_host(ROOT)
        found = {
            "operations.json": stored_operations(ROOT),
            "events.json": sources.stored(ROOT, "SELECT body FROM events ORDER BY number"),
        }
        self.bundle.documents |= {name: value for name, value in found.items() if value}
        self.bundle.hosts.append(host := HostFiles(self._name))
        await self._from_this_host(host)
        async with self.step("the findings"):
            self.bundle.documents["findings.json"] = await doctor.examine_host(config, components=True)


def stored_operations(root: Path) -> list[Any]:
    """Return the operations in this host's database. The progress of each phase is stored in a record of its own."""
    query = "SELECT json_array(name, json(CAST(body AS TEXT))) FROM documents WHERE kind = 'phase'"
    changed = dict(sources.stored(root, query))
    records = sources.stored(root, "SELECT body FROM documents WHERE kind = 'operation' ORDER BY number")
    states = [record.get("state", {}) for record in records]
    for state in states:
        phases = enumerate(state.get("phases", ()))
        state["phases"] = [changed.get(f"{state.get('id')}/{position}", each) for position, each in phases]
    return states


def _without_files(host: HostOverview) -> HostOverview:
    """Leave out the kubelet's files, which a host reports unredacted while it waits to be adopted."""
    return msgspec.structs.replace(host, status=host.status and msgspec.structs.replace(host.status, kubelet=None))


def _reason(error: KubefortError | OSError) -> str:
    return error.message if isinstance(error, KubefortError) else describe(error)


def check_target(path: Path) -> None:
    """Raise InvalidInput unless `path` is a new file in a directory that is writable."""
    if os.path.lexists(path):
        raise InvalidInput(f"{path} already exists", "choose another name with --output-file")
    if not path.parent.is_dir() or not os.access(path.parent, os.W_OK):
        raise InvalidInput(f"cannot write to the directory {path.parent}", "choose another one with --output-file")
