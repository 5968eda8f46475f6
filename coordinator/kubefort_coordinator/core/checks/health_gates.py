"""Cluster-wide health gates that must pass before a rollout continues with the next host.

Each gate returns what it is waiting for, or "" if it passes. To add one, write a function, list it in CONDITIONS, and
add its name to kubefort.model.settings.rollout_defaults.GateName. The gate `pods` has a module of its own.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import tempfile
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

import msgspec
from kubefort.errors import KubefortError
from kubefort.model.operations.operation import GateSettings
from kubefort.model.settings.rollout_defaults import GateName
from kubefort.system import files
from kubefort.system.paths import KUBERNETES
from kubefort.system.process import CommandFailed, run

from kubefort_coordinator.core.artifacts.uploads import UPLOADS
from kubefort_coordinator.core.checks.etcd_members import list_members, member_health
from kubefort_coordinator.core.clients.kubernetes import metrics
from kubefort_coordinator.core.clients.kubernetes.client import readiness
from kubefort_coordinator.core.clients.kubernetes.metrics import Requests
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import HealthBaseline, HostRecord

T = TypeVar("T")

ERROR_RATIO_MARGIN = 0.01
"""Fraction of API requests that may fail in addition to the baseline error ratio."""
COMMAND_TIMEOUT_S = 60.0
MEASURE_TIMEOUT_S = 30.0
MEASURE_RETRIES_S = (0.5, 2.0)
TOLERATED_FAILURES = 3
"""Number of failed requests that is always tolerated, so that a small sample does not fail the gate."""


def _skipped(coordinator: Coordinator) -> set[str]:
    upgrade = coordinator.records.require_cluster().upgrade
    skipped = set(upgrade.skipped) if upgrade else set()
    for each in coordinator.records.operations():
        if each.state.status == "running":
            skipped.update(msgspec.convert(each.arguments.get("skipped", ()), tuple[str, ...]))
    return skipped


def participants(coordinator: Coordinator) -> list[HostRecord]:
    """Return the members, except those that the last upgrade or a running rollout skips: they may be offline."""
    skipped = _skipped(coordinator)
    return [host for host in coordinator.hosts.members() if host.name not in skipped]


async def _readiness(coordinator: Coordinator) -> dict[str, tuple[bool, str] | None]:
    """Return whether each node that the sample chooses is Ready, or None if it has not registered."""
    sample = coordinator.node_sample
    kubernetes = coordinator.kubernetes()
    skipped = _skipped(coordinator)
    planes = [host.name for host in coordinator.hosts.control_planes()]
    if sample.has_changed(planes):  # a change to a control-plane host can break any node
        sample.reset()
    names = sample.to_read({*planes, *coordinator.sessions.troubled} - skipped, coordinator.monotonic())
    if names is None:
        found = {node["metadata"]["name"]: readiness(node) async for page in kubernetes.pages("Node") for node in page}
        sample.listed(len(found), coordinator.monotonic())
        return {host.name: found.get(host.name) for host in participants(coordinator)}
    members = [
        host.name for host in filter(None, map(coordinator.records.host, sorted(names - skipped))) if host.joined
    ]
    read = await asyncio.gather(*(kubernetes.get("Node", name) for name in members))
    return {name: readiness(node) if node else None for name, node in zip(members, read, strict=True)}


async def _unready_nodes(coordinator: Coordinator) -> dict[str, str]:
    return {
        name: f"node {name} to register" if found is None else f"node {name} to be Ready ({found[1]})"
        for name, found in (await _readiness(coordinator)).items()
        if found is None or not found[0]
    }


async def _unready_api_servers(coordinator: Coordinator) -> dict[str, str]:
    names = [host.name for host in coordinator.hosts.control_planes()]
    answers = await asyncio.gather(*(coordinator.kubernetes(name).ready() for name in names))
    return {name: why for name, (ready, why) in zip(names, answers, strict=True) if not ready}


async def _unhealthy_members(coordinator: Coordinator) -> list[str]:
    async with coordinator.etcd() as client:
        health = await member_health(client, await list_members(client, coordinator.records))
    return [view.name for view in health if view.learner or not view.healthy]


async def nodes_blocker(coordinator: Coordinator, baseline: HealthBaseline) -> str:
    """Check that the nodes and all API servers are ready. In a large cluster, not every call reads every node."""
    known = set(baseline.nodes)
    waits = {name: wait for name, wait in (await _unready_nodes(coordinator)).items() if name not in known}
    coordinator.node_sample.found(waits)
    if waits:
        return next(iter(waits.values()))
    unready = [
        why for name, why in (await _unready_api_servers(coordinator)).items() if name not in baseline.api_servers
    ]
    return f"all API servers to be ready ({unready[0]})" if unready else ""


async def etcd_blocker(coordinator: Coordinator, baseline: HealthBaseline) -> str:
    """Check that every etcd member responds, has a leader, and is a voting member."""
    unhealthy = [name for name in await _unhealthy_members(coordinator) if name not in baseline.etcd_members]
    return f"etcd on {', '.join(unhealthy)} to be healthy" if unhealthy else ""


CONDITIONS: Mapping[GateName, Callable[[Coordinator, HealthBaseline], Awaitable[str]]] = {
    "nodes": nodes_blocker,
    "etcd": etcd_blocker,
}


async def command_blocker(coordinator: Coordinator, gate: GateSettings, hosts: Sequence[str]) -> str:
    """Check that the operator's command exits with 0. KUBEFORT_HOSTS lists the next hosts, separated by commas."""
    environment = {"KUBECONFIG": str(KUBERNETES / "admin.conf"), "KUBEFORT_HOSTS": ",".join(hosts)}
    try:
        files.make_directory(coordinator.directory / UPLOADS, 0o700)
        with tempfile.TemporaryDirectory(dir=coordinator.directory / UPLOADS) as directory:
            executable = gate.command[0]
            if gate.script and not _has_content(executable, gate.script):
                files.write(Path(executable := f"{directory}/gate"), gate.script, 0o700)
            await run(executable, *gate.command[1:], timeout=COMMAND_TIMEOUT_S, env=environment)
    except CommandFailed as error:
        return f"the health gate command to succeed ({' '.join(error.message.split())[:300]})"
    return ""


def _has_content(path: str, text: str) -> bool:
    """Return whether the script itself is on this host, where it finds the files that lie next to it."""
    with contextlib.suppress(OSError):
        return (
            os.path.isfile(path)
            and os.path.getsize(path) == len(text.encode())
            and Path(path).read_bytes() == text.encode()
        )
    return False


async def requests(coordinator: Coordinator) -> dict[str, Requests]:
    """Return the current request counters of each API server, by host."""
    names = [host.name for host in coordinator.hosts.control_planes()]
    texts = await asyncio.gather(*(coordinator.kubernetes(name).metrics() for name in names))
    return dict(zip(names, map(metrics.requests, texts), strict=True))


def errors_blocker(now: Mapping[str, Requests], then: Mapping[str, Requests], baseline: HealthBaseline) -> str:
    """Check that the API error ratio between two samples does not exceed the baseline."""
    interval = sum((now[name].since(then.get(name, Requests())) for name in now), Requests())
    allowed = max(TOLERATED_FAILURES, interval.answered * (ERROR_RATIO_MARGIN + baseline.error_ratio))
    if interval.failed <= allowed:
        return ""
    return f"the API error rate to drop ({interval.failed} of {interval.answered} requests had a server error)"


async def measure_baseline(coordinator: Coordinator) -> HealthBaseline:
    """Return the problems that a cluster with healthy nodes already has, so that no gate blames the operation."""
    return HealthBaseline(await _error_ratio(coordinator))


async def measure_problems(coordinator: Coordinator, ignored: Sequence[GateName]) -> HealthBaseline:
    """Return the problems of a cluster in any state. A check that gets no answer is `unmeasured`."""
    found: dict[str, Any] = {}
    unmeasured: set[str] = set()

    async def measure(gate: GateName, field: str, read: Callable[[Coordinator], Awaitable[Any]]) -> None:
        try:
            if gate not in ignored:
                found[field] = await measured(read, coordinator)
        except (KubefortError, TimeoutError):
            unmeasured.add(gate)

    coordinator.node_sample.reset()
    await asyncio.gather(
        measure("nodes", "nodes", _unready_nodes),
        measure("nodes", "api_servers", _unready_api_servers),
        measure("etcd", "etcd_members", _unhealthy_members),
        measure("errors", "error_ratio", _error_ratio),
    )
    names = {field: tuple(found.pop(field, ())) for field in ("nodes", "api_servers", "etcd_members")}
    return HealthBaseline(**{**found, **names}, unmeasured=tuple(sorted(unmeasured)))


async def measured(read: Callable[[Coordinator], Awaitable[T]], coordinator: Coordinator) -> T:
    """Repeat a failed read, so that one lost request does not turn off a gate. Raises its error, or TimeoutError."""
    async with asyncio.timeout(MEASURE_TIMEOUT_S):
        for pause in MEASURE_RETRIES_S:
            with contextlib.suppress(KubefortError):
                return await read(coordinator)
            await asyncio.sleep(pause)
        return await read(coordinator)


async def _error_ratio(coordinator: Coordinator) -> float:
    total = sum((await requests(coordinator)).values(), Requests())
    return total.failed / max(1, total.answered)
