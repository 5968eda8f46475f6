"""Collect a support bundle. Each source can fail or hang on its own; the index of the archive then says so."""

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
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.redaction import sources
from kubefort.redaction.settings import outline
from kubefort.system import file_status
from kubefort.system.process import stream_lines

from kfctl.actions.diagnostics import doctor
from kfctl.actions.diagnostics.support_archive import MAX_BYTES, HostFiles, SupportArchive
from kfctl.api.client import Client, connect
from kfctl.cli import contexts

AT_ONCE = 8
"""The most hosts that send their files at the same time."""
HOST_TIMEOUT_S = 90.0
REQUEST_TIMEOUT_S = 40.0
AUDIT_ENTRIES = 1000
ROOT = Path("/")

Note = Callable[[str], None]
"""Prints a line about the progress."""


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
    selector.parse(request.selector)  # raises now, because a later error would only be listed in the index
    collector = _SupportBundleCollector(request, config, note)
    if not request.local:
        async with collector.step("the cluster", request.timeout_s), contextlib.AsyncExitStack() as stack:
            # If the coordinator hangs, most of the time must remain for collecting from this host.
            async with asyncio.timeout(min(REQUEST_TIMEOUT_S, request.timeout_s / 3)):
                client = await stack.enter_async_context(connect(config, redact=True, wait_s=0.0))
                overview = await collector.choose_hosts(client)
            await collector.collect_from_cluster(client, overview)
    if not collector.bundle.documents:
        await collector.collect_without_coordinator()
    return collector.bundle


class _SupportBundleCollector:
    """Fills `bundle`, within the time limit of the request."""

    def __init__(self, request: SupportBundleRequest, config: Path, note: Note) -> None:
        self._request = request
        self._config = config
        self._note = note
        self._deadline = time.monotonic() + request.timeout_s
        self._local_host = socket.gethostname()
        self._host_slots = asyncio.Semaphore(AT_ONCE)
        self.bundle = SupportArchive()

    def _timeout(self, limit_s: float) -> asyncio.Timeout:
        """Return a timeout of `limit_s` seconds, or less if the deadline of the whole request is sooner."""
        remaining_s = max(0.0, self._deadline - time.monotonic())
        return asyncio.timeout(min(limit_s, remaining_s))

    @contextlib.asynccontextmanager
    async def step(self, subject: str, timeout: float = REQUEST_TIMEOUT_S) -> AsyncIterator[None]:
        """Limit the time of the enclosed work, and turn its failure into a problem in the index."""
        try:
            async with self._timeout(timeout):
                yield
        except (KubefortError, OSError) as error:
            self.bundle.problems.append(f"cannot collect {subject}: {_describe_error(error)}")

    async def choose_hosts(self, client: Client) -> Overview:
        """Return an overview whose `hosts` are those to collect from."""
        if self._request.names or self._request.selector:
            return await self._choose_requested_hosts(client)
        return await self._choose_default_hosts(client)

    async def _choose_requested_hosts(self, client: Client) -> Overview:
        request = self._request
        overview = await client.overview(HostQuery(request.names, request.selector, limit=request.max_hosts))
        matched = overview.summary.matched
        unlisted_names = set(request.names) - {host.name for host in overview.hosts}
        is_truncated = matched > request.max_hosts
        # In a truncated list, a name may be missing only because of the limit.
        if unlisted_names and not is_truncated:
            self.bundle.problems.append(f"no matching host is named {', '.join(sorted(unlisted_names))}")
        elif not matched:
            self.bundle.problems.append("no host matches the selector")
        self._record_hosts_left_out(matched - len(overview.hosts))
        return overview

    async def _choose_default_hosts(self, client: Client) -> Overview:
        """Choose the control-plane hosts, and then the workers that are not Ready."""
        max_hosts = self._request.max_hosts
        overview = await client.overview(HostQuery(role="control-plane", limit=max_hosts))
        hosts = overview.hosts
        matched = overview.summary.matched
        # Hosts that can send their logs come first, so that many dead hosts do not take all places.
        connected_but_not_ready = tuple(state for state in STATES if state not in ("Ready", "NotJoined", *DISCONNECTED))
        for states in (connected_but_not_ready, DISCONNECTED):
            workers = await client.overview(HostQuery(role="worker", states=states, limit=max_hosts - len(hosts)))
            hosts += workers.hosts
            matched += workers.summary.matched
        self._record_hosts_left_out(matched - len(hosts))
        return msgspec.structs.replace(overview, hosts=hosts)

    def _record_hosts_left_out(self, count: int) -> None:
        if count > 0:
            self.bundle.problems.append(f"{count} more hosts were left out; raise --max-hosts")

    async def collect_from_cluster(self, client: Client, overview: Overview) -> None:
        """Collect the coordinator's state, the findings, the history, and the files of the hosts in the overview."""
        self.bundle.secrets += sources.in_settings(msgspec.to_builtins(overview.cluster))
        if os.geteuid() == 0:  # the findings can quote this host's logs
            self.bundle.secrets += sources.of_host(ROOT)
        hosts = tuple(_without_kubelet_files(host) for host in overview.hosts)
        documents = self.bundle.documents
        documents["state.json"] = msgspec.structs.replace(
            overview, cluster=None, operations=(), hosts=hosts, other_hosts=()
        )
        documents["settings.json"] = outline(overview.cluster) if overview.cluster else None
        documents["operations.json"] = overview.operations

        names = [host.name for host in hosts]
        query = LogQuery(support.COMPONENT, tail=self._request.tail, since=overview.time - self._request.since_s)
        self._note(f"collecting from the coordinator and {len(names)} host(s)")
        await asyncio.gather(
            self._collect_from_hosts(client, names, query),
            self._collect_findings_and_their_hosts(client, names, query),
            self._collect_history(client, is_admin=not overview.redacted),
        )

    async def _collect_findings_and_their_hosts(self, client: Client, chosen: list[str], query: LogQuery) -> None:
        """Collect the findings. Unless the request selects hosts, also collect from further hosts that have errors."""
        problems: tuple[Finding, ...] = ()
        async with self.step("the findings"):
            problems = await doctor.examine(self._config, redact=True)
            self.bundle.documents["findings.json"] = problems
        if self._request.names or self._request.selector:
            return

        # Such hosts may have been Ready in the overview: only the health check finds a frozen component at once.
        hosts_with_errors: list[str] = []
        for finding in problems:
            if finding.severity == "error":
                hosts_with_errors += finding.hosts
        further_hosts = [name for name in dict.fromkeys(hosts_with_errors) if name not in chosen]
        free_places = self._request.max_hosts - len(chosen)
        await self._collect_from_hosts(client, further_hosts[:free_places], query)

    async def _collect_history(self, client: Client, *, is_admin: bool) -> None:
        """Collect the events, and the audit log, which only an admin may read."""
        async with self.step("the events"):
            self.bundle.documents["events.json"] = [event async for event in client.events("", follow=False)]
        if is_admin:
            async with self.step("the audit log"):
                entries, _ = await client.audit(user="", since=0.0, limit=AUDIT_ENTRIES)
                self.bundle.documents["audit.json"] = entries

    async def _collect_from_hosts(self, client: Client, names: Iterable[str], query: LogQuery) -> None:
        limit = min(support.MAX_HOST_BYTES, MAX_BYTES // self._request.max_hosts)
        # This error remains if the deadline cancels the work. A host that finishes replaces it.
        hosts = [HostFiles(name, limit, error="the time limit was reached") for name in names]
        self.bundle.hosts += hosts
        await asyncio.gather(*(self._collect_through_agent(client, host, query) for host in hosts))

    async def _collect_through_agent(self, client: Client, host: HostFiles, query: LogQuery) -> None:
        """Fill `host` from its agent. If that sends nothing and kfctl runs as root on that host, collect locally."""
        try:
            async with self._host_slots, asyncio.timeout(HOST_TIMEOUT_S):
                async for lines in client.log(host.name, query):
                    for line in lines:
                        host.add(line.text)
            host.error = None
        except (KubefortError, OSError) as error:
            host.error = _describe_error(error)
        # Hosts of different clusters may have the same name.
        is_this_host = host.name == self._local_host and not contexts.is_remote()
        can_collect_locally = is_this_host and os.geteuid() == 0
        if host.error and not host.texts and can_collect_locally:
            host.problems.append(host.error)
            await self._collect_locally(host)
        self._note(f"{host.name}: {'incomplete' if host.error else 'collected'}")

    async def _collect_locally(self, host: HostFiles) -> None:
        """Fill `host` from `kubefort-agent support`, which needs no running agent."""
        host.source = "local"
        flags = (f"--since={time.time() - self._request.since_s}", f"--tail={self._request.tail}")
        try:
            async with (
                self._timeout(HOST_TIMEOUT_S),
                contextlib.aclosing(stream_lines("kubefort-agent", f"--root={ROOT}", "support", *flags)) as lines,
            ):
                async for line in lines:
                    host.add(line)
            host.error = None
        except (KubefortError, OSError) as error:
            host.error = _describe_error(error)

    async def collect_without_coordinator(self) -> None:
        """Collect from this host, including the state of its coordinator if it has one. Raises Refused unless root."""
        if contexts.is_remote() or os.geteuid() != 0:
            reason = (
                "this host is not in the cluster" if contexts.is_remote() else "collecting from this host needs root"
            )
            raise Refused(
                "; ".join((*self.bundle.problems, reason)),
                "run `sudo kfctl support-bundle --local` on each host that you want to examine",
            )
        self._note(f"collecting only from this host, {self._local_host}")
        self.bundle.secrets += sources.of_host(ROOT)
        if operations := stored_operations(ROOT):
            self.bundle.documents["operations.json"] = operations
        if events := sources.stored(ROOT, "SELECT body FROM events ORDER BY number"):
            self.bundle.documents["events.json"] = events
        host = HostFiles(self._local_host)
        self.bundle.hosts.append(host)
        await self._collect_locally(host)
        async with self.step("the findings"):
            self.bundle.documents["findings.json"] = await doctor.examine_host(self._config, components=True)


def stored_operations(root: Path) -> list[Any]:
    """Return the operations in this host's database, as JSON data.

    A phase that has made progress has a record of its own, called OPERATION/POSITION, which replaces the planned phase.
    """
    query = "SELECT json_array(name, json(CAST(body AS TEXT))) FROM documents WHERE kind = 'phase'"
    phase_records = dict(sources.stored(root, query))
    records = sources.stored(root, "SELECT body FROM documents WHERE kind = 'operation' ORDER BY number")
    operations = [record.get("state", {}) for record in records]
    for operation in operations:
        phases = []
        for position, planned_phase in enumerate(operation.get("phases", ())):
            phases.append(phase_records.get(f"{operation.get('id')}/{position}", planned_phase))
        operation["phases"] = phases
    return operations


def _without_kubelet_files(host: HostOverview) -> HostOverview:
    """Leave out the kubelet's files, which a host reports unredacted while it waits to be adopted."""
    if host.status is None:
        return host
    return msgspec.structs.replace(host, status=msgspec.structs.replace(host.status, kubelet=None))


def _describe_error(error: KubefortError | OSError) -> str:
    return error.message if isinstance(error, KubefortError) else describe(error)


def check_target(path: Path) -> None:
    """Raise InvalidInput unless `path` is a new file in a directory that is writable."""
    if file_status.is_taken(path):
        raise InvalidInput(f"{path} already exists", "choose another name with --output-file")
    if not file_status.is_dir(path.parent) or not os.access(path.parent, os.W_OK):
        raise InvalidInput(f"cannot write to the directory {path.parent}", "choose another one with --output-file")
