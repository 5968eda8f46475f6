"""Cluster-wide health gates that must pass before a rollout continues with the next host.

Each gate returns what it is waiting for, or None if it passes. To add one, write a function, list it in CONDITIONS,
and add its name to kubefort.model.settings.rollout_defaults.GateName. The gate `pods` has a module of its own.
"""

import asyncio
import contextlib
import tempfile
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path

import msgspec
from kubefort.errors import KubefortError
from kubefort.model.operations.operation import GateSettings
from kubefort.model.settings.rollout_defaults import GateName
from kubefort.system import file_status, files
from kubefort.system.paths import KUBERNETES
from kubefort.system.process import CommandFailed, run

from kubefort_coordinator.core.artifacts.uploads import UPLOADS
from kubefort_coordinator.core.clients.kubernetes.client import readiness
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import HealthBaseline, HostRecord
from kubefort_coordinator.lifecycle.hosts.etcd_members import list_members, member_health
from kubefort_coordinator.lifecycle.rollout import api_metrics as metrics
from kubefort_coordinator.lifecycle.rollout.api_metrics import Requests
from kubefort_coordinator.lifecycle.rollout.node_sample import NodeSample

ERROR_RATIO_MARGIN = 0.01
"""Fraction of API requests that may fail in addition to the baseline error ratio."""
COMMAND_TIMEOUT_S = 60.0
MEASURE_TIMEOUT_S = 30.0
MEASURE_RETRIES_S = (0.5, 2.0)
"""The pause before each retry of a failed read."""
MAX_COMMAND_ERROR_LENGTH = 300
TOLERATED_FAILURES = 3
"""Number of failed requests that is always tolerated, so that a small sample does not fail the gate."""


def _skipped_hosts(coordinator: Coordinator) -> set[str]:
    upgrade = coordinator.records.require_cluster().upgrade
    skipped = set(upgrade.skipped) if upgrade else set()
    for operation in coordinator.records.operations():
        if operation.state.status == "running":
            skipped.update(msgspec.convert(operation.arguments.get("skipped", ()), tuple[str, ...]))
    return skipped


def participants(coordinator: Coordinator) -> list[HostRecord]:
    """Return the members, except those that the last upgrade or a running rollout skips: they may be offline."""
    skipped = _skipped_hosts(coordinator)
    return [host for host in coordinator.hosts.members() if host.name not in skipped]


async def _read_readiness(coordinator: Coordinator) -> dict[str, tuple[bool, str] | None]:
    """Return node → whether it is Ready and why not, or None if it has not registered.

    In a large cluster, most calls read only some nodes, which the NodeSample chooses.
    """
    sample = coordinator.memory(NodeSample)
    kubernetes = coordinator.kubernetes()
    skipped = _skipped_hosts(coordinator)
    control_planes = [host.name for host in coordinator.hosts.control_planes()]
    if sample.has_changed(control_planes):  # a change to a control-plane host can break any node
        sample.reset()
    always_read = {*control_planes, *coordinator.sessions.troubled} - skipped
    sampled_names = sample.to_read(always_read, coordinator.monotonic())

    if sampled_names is None:  # it is time to list all nodes
        readiness_by_node = {}
        async for page in kubernetes.pages("Node"):
            for node in page:
                readiness_by_node[node["metadata"]["name"]] = readiness(node)
        sample.listed(len(readiness_by_node), coordinator.monotonic())
        return {host.name: readiness_by_node.get(host.name) for host in participants(coordinator)}

    hosts = [coordinator.records.host(name) for name in sorted(sampled_names - skipped)]
    members = [host.name for host in hosts if host is not None and host.joined]
    nodes = await asyncio.gather(*(kubernetes.get("Node", name) for name in members))
    return {name: readiness(node) if node else None for name, node in zip(members, nodes, strict=True)}


async def _unready_nodes(coordinator: Coordinator) -> dict[str, str]:
    """Return node → what to wait for, for each node that was read and is not Ready."""
    waits = {}
    readiness_by_node = await _read_readiness(coordinator)
    for name, node_readiness in readiness_by_node.items():
        if node_readiness is None:
            waits[name] = f"node {name} to register"
            continue
        is_ready, reason = node_readiness
        if not is_ready:
            waits[name] = f"node {name} to be Ready ({reason})"
    return waits


async def _unready_api_servers(coordinator: Coordinator) -> dict[str, str]:
    """Return host → why its API server is not ready."""
    names = [host.name for host in coordinator.hosts.control_planes()]
    answers = await asyncio.gather(*(coordinator.kubernetes(name).ready() for name in names))
    return {name: reason for name, (ready, reason) in zip(names, answers, strict=True) if not ready}


async def _unhealthy_members(coordinator: Coordinator) -> list[str]:
    async with coordinator.etcd() as client:
        health = await member_health(client, await list_members(client, coordinator.records))
    return [member.name for member in health if member.learner or not member.healthy]


async def nodes_blocker(coordinator: Coordinator, baseline: HealthBaseline) -> str | None:
    """Check that the nodes and all API servers are ready. In a large cluster, not every call reads every node."""
    tolerated_nodes = set(baseline.nodes)
    unready_nodes = await _unready_nodes(coordinator)
    waits = {name: wait for name, wait in unready_nodes.items() if name not in tolerated_nodes}
    coordinator.memory(NodeSample).found(waits)  # tells the sample which nodes are not Ready
    if waits:
        return next(iter(waits.values()))

    unready_api_servers = await _unready_api_servers(coordinator)
    for name, reason in unready_api_servers.items():
        if name not in baseline.api_servers:
            return f"all API servers to be ready ({reason})"
    return None


async def etcd_blocker(coordinator: Coordinator, baseline: HealthBaseline) -> str | None:
    """Check that every etcd member responds, has a leader, and is a voting member."""
    unhealthy = [name for name in await _unhealthy_members(coordinator) if name not in baseline.etcd_members]
    return f"etcd on {', '.join(unhealthy)} to be healthy" if unhealthy else None


CONDITIONS: Mapping[GateName, Callable[[Coordinator, HealthBaseline], Awaitable[str | None]]] = {
    "nodes": nodes_blocker,
    "etcd": etcd_blocker,
}


async def command_blocker(coordinator: Coordinator, gate: GateSettings, hosts: Sequence[str]) -> str | None:
    """Check that the operator's command exits with 0. KUBEFORT_HOSTS lists the next hosts, separated by commas."""
    environment = {"KUBECONFIG": str(KUBERNETES / "admin.conf"), "KUBEFORT_HOSTS": ",".join(hosts)}
    try:
        files.make_directory(coordinator.directory / UPLOADS, 0o700)
        with tempfile.TemporaryDirectory(dir=coordinator.directory / UPLOADS) as directory:
            executable = gate.command[0]
            if gate.script and not _has_content(executable, gate.script):
                # Prefer the original, which finds the files that lie next to it. Otherwise run the journalled copy.
                executable = f"{directory}/gate"
                files.write(Path(executable), gate.script, 0o700)
            await run(executable, *gate.command[1:], timeout=COMMAND_TIMEOUT_S, env=environment)
    except CommandFailed as error:
        one_line = " ".join(error.message.split())
        return f"the health gate command to succeed ({one_line[:MAX_COMMAND_ERROR_LENGTH]})"
    return None


def _has_content(path: str, text: str) -> bool:
    """Return whether this host has a file at `path` with exactly this text."""
    content = text.encode()
    try:
        file = Path(path)
        return file_status.is_file(file) and file.stat().st_size == len(content) and file.read_bytes() == content
    except OSError:
        return False


async def requests(coordinator: Coordinator) -> dict[str, Requests]:
    """Return the current request counters of each API server, by host."""
    names = [host.name for host in coordinator.hosts.control_planes()]
    texts = await asyncio.gather(*(coordinator.kubernetes(name).metrics() for name in names))
    return {name: await asyncio.to_thread(metrics.requests, text) for name, text in zip(names, texts, strict=True)}


def errors_blocker(now: Mapping[str, Requests], then: Mapping[str, Requests], baseline: HealthBaseline) -> str | None:
    """Check that the API error ratio between two samples of `requests` does not exceed the baseline."""
    interval = Requests()
    for name, counters in now.items():
        interval += counters.since(then.get(name, Requests()))
    allowed = max(TOLERATED_FAILURES, interval.answered * (ERROR_RATIO_MARGIN + baseline.error_ratio))
    if interval.failed <= allowed:
        return None
    return f"the API error rate to drop ({interval.failed} of {interval.answered} requests had a server error)"


async def measure_baseline(coordinator: Coordinator) -> HealthBaseline:
    """Return the problems that a cluster with healthy nodes already has, so that no gate blames the operation."""
    return HealthBaseline(await _error_ratio(coordinator))


async def measure_problems(coordinator: Coordinator, ignored: Sequence[GateName]) -> HealthBaseline:
    """Return the problems of a cluster in any state. A check that gets no answer is `unmeasured`."""
    unmeasured: set[str] = set()

    async def measure[T](gate: GateName, read: Callable[[Coordinator], Awaitable[T]]) -> T | None:
        if gate in ignored:
            return None
        try:
            return await measured(read, coordinator)
        except KubefortError, TimeoutError:
            unmeasured.add(gate)
            return None

    coordinator.memory(NodeSample).reset()
    nodes, api_servers, etcd_members, error_ratio = await asyncio.gather(
        measure("nodes", _unready_nodes),
        measure("nodes", _unready_api_servers),
        measure("etcd", _unhealthy_members),
        measure("errors", _error_ratio),
    )
    return HealthBaseline(
        error_ratio=error_ratio or 0.0,
        nodes=tuple(nodes or ()),
        api_servers=tuple(api_servers or ()),
        etcd_members=tuple(etcd_members or ()),
        unmeasured=tuple(sorted(unmeasured)),
    )


async def measured[T](read: Callable[[Coordinator], Awaitable[T]], coordinator: Coordinator) -> T:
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
