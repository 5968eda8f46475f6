"""Collect the samples of the coordinator and the cluster, and render them in the Prometheus text format.

Only memory and local files are read, a batch at a time, so that no step is long.
"""

import asyncio
import contextlib
import ipaddress
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path

import kubefort
from kubefort import findings
from kubefort.diagnosis import vip
from kubefort.model.operations.operation import OperationState
from kubefort.model.reports.fleet import ABSENCES, STATES
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import Overview
from kubefort.model.settings.cluster import CONTROL_PLANE, WORKER, EtcdSnapshots
from kubefort.system import file_status, paths
from msgspec.structs import replace
from prometheus_client import ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric as Family

from kubefort_coordinator.core.api.access import short_name
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.daemon.server import Server
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.core.feature import installed_features
from kubefort_coordinator.core.state.records.documents import ClusterRecord, OperationRecord
from kubefort_coordinator.features.metrics import catalog, hosts
from kubefort_coordinator.features.metrics.catalog import Metric, MetricSample
from kubefort_coordinator.lifecycle.health.assessment import Assessment

BATCH = 100
"""Hosts that are collected before the event loop runs other work."""
STOPPED_CHECKED = 10
"""The newest failed or paused operations of each kind that count. Each one is compared with the whole journal."""

_VERSIONS = hosts.Versions()
_ADDRESS_FAULTS = (
    findings.ADDRESS_NOT_HELD.id,
    findings.ADDRESS_HELD_TWICE.id,
    findings.ADDRESS_CONFLICT.id,
    findings.POOL_EXHAUSTED.id,
)


class Page:
    """Samples, grouped by their metric: a collector that prometheus_client can render."""

    def __init__(self) -> None:
        self._families: dict[Metric, CounterMetricFamily | GaugeMetricFamily] = {}

    def add(self, samples: Iterable[MetricSample]) -> Page:
        """Add the samples, and return this page."""
        for metric, value, label_values in samples:
            if metric not in self._families:
                family_class = CounterMetricFamily if metric.kind == "counter" else GaugeMetricFamily
                self._families[metric] = family_class(metric.name, metric.help, labels=metric.labels)
            self._families[metric].add_metric(label_values, value)
        return self

    def collect(self) -> Iterable[Family]:
        return self._families.values()

    def text(self) -> bytes:
        return generate_latest(self)


def process() -> bytes:
    """Return the standard metrics of this process."""
    return generate_latest(ProcessCollector(registry=None))


def coordinator_samples(directory: Path, server: Server | None, client_expiry: float) -> Iterator[MetricSample]:
    """Yield the samples of this process. `server` is None on a follower."""
    is_standalone = file_status.exists(directory / paths.DATABASE.name)
    database_name = paths.DATABASE.name if is_standalone else paths.REPLICA.name
    store_bytes = 0
    for name in (database_name, f"{database_name}-wal"):
        with contextlib.suppress(FileNotFoundError):
            store_bytes += (directory / name).stat().st_size
    yield catalog.BUILD.sample(1, kubefort.__version__)
    yield catalog.LEADER.sample(server is not None)
    yield catalog.STORE.sample(1, "sqlite" if is_standalone else "etcd")
    yield catalog.STORE_SIZE.sample(store_bytes)
    yield catalog.CLIENT_EXPIRY.sample(client_expiry)
    if server is not None:
        yield from _server_samples(server)


def _server_samples(server: Server) -> Iterator[MetricSample]:
    for port, count in server.connections().items():
        yield catalog.CONNECTIONS.sample(count, port)
    rpcs = server.rpcs
    for method, count in rpcs.started.items():
        yield catalog.RPCS.sample(count, short_name(method))
    for method, count in rpcs.timed.items():
        yield catalog.RPCS_TIMED.sample(count, short_name(method))
    for method, seconds in rpcs.seconds.items():
        yield catalog.RPC_SECONDS.sample(seconds, short_name(method))
    for (method, code), count in rpcs.errors.items():
        yield catalog.RPC_ERRORS.sample(count, short_name(method), code)


async def fleet(coordinator: Coordinator) -> bytes:
    """Return the text for the cluster and its hosts. Raises Unavailable if the store closes meanwhile.

    Each `asyncio.sleep(0)`, here and in the helpers, lets the event loop run other work.
    """
    page = Page()
    record = coordinator.records.cluster()
    page.add(catalog.APPLIED.sample(count, reason) for reason, count in coordinator.events.applied.items())
    assessment = Assessment(coordinator)
    await _add_hosts(page, coordinator, record, assessment)
    operations = await _add_operations(page, coordinator)
    await asyncio.sleep(0)
    overview, problems = assessment.conclude(operations)
    page.add(_problem_samples(overview, problems))
    page.add([catalog.FLEET_CA_EXPIRY.sample(min(ca.not_after for ca in overview.fleet_cas))])
    if record is not None:
        await asyncio.sleep(0)
        cluster = record.cluster
        page.add([catalog.CLUSTER.sample(1, cluster.name, cluster.kubernetes_version)])
        if cluster.vip:
            page.add(_vip_samples(overview))
        if cluster.service_load_balancer:
            page.add(_service_address_samples(coordinator, overview))
        if record.bootstrapped:
            page.add(_recovery_samples(overview, cluster.etcd_snapshots))
    return await asyncio.to_thread(page.text)


async def _add_hosts(
    page: Page, coordinator: Coordinator, cluster: ClusterRecord | None, assessment: Assessment
) -> None:
    """Add the samples of all hosts, a batch at a time, and show each host to `assessment`."""
    host_counts = _zero_host_counts()
    names = [record.name for record in coordinator.records.hosts()]
    bgp_peers = _bgp_peer_addresses(cluster)
    for start in range(0, len(names), BATCH):
        await asyncio.sleep(0)
        samples: list[MetricSample] = []
        now = coordinator.clock()
        for name in names[start : start + BATCH]:
            record = coordinator.records.host(name)
            if record is None:  # removed during this scrape
                continue
            host, problems = assessment.examine(record, now)
            host_counts[record.role, host.state] += 1
            drift_repairs = coordinator.sessions.session(name).drift_repairs
            samples += hosts.samples(host, problems, record, drift_repairs=drift_repairs, versions=_VERSIONS, now=now)
            samples += hosts.bgp_samples(host, bgp_peers)
        page.add(samples)
    page.add(catalog.HOSTS.sample(count, role, state) for (role, state), count in host_counts.items())


def _zero_host_counts() -> Counter[tuple[str, str]]:
    """Return a count of 0 for each (role, state) that has a series even if no host is in that state."""
    counts: Counter[tuple[str, str]] = Counter()
    for role in (CONTROL_PLANE, WORKER):
        for state in STATES:
            if state not in ABSENCES:
                counts[role, state] = 0
    return counts


def _bgp_peer_addresses(record: ClusterRecord | None) -> set[str]:
    if record is None or record.cluster.bgp is None:
        return set()
    return {str(ipaddress.ip_address(peer.address)) for peer in record.cluster.bgp.peers}


async def _add_operations(page: Page, coordinator: Coordinator) -> list[OperationState]:
    """Add the samples of the operations. Return the states in which to look for problems, in the journal's order.

    Of the failed or paused operations of each kind, only the newest STOPPED_CHECKED are returned.
    """
    await asyncio.sleep(0)
    all_operations = coordinator.records.operations()
    states_by_id = {operation.state.id: operation.state for operation in all_operations}
    operations_by_kind: defaultdict[str, list[OperationRecord]] = defaultdict(list)
    for operation in all_operations:
        operations_by_kind[operation.state.kind].append(operation)
    for kind, operations in operations_by_kind.items():
        await asyncio.sleep(0)
        stopped = [operation for operation in operations if operation.state.status in ("failed", "paused")]
        older_stopped = stopped[:-STOPPED_CHECKED]
        newest_stopped = stopped[-STOPPED_CHECKED:]
        for operation in older_stopped:
            del states_by_id[operation.state.id]
        for operation in newest_stopped:
            successor = journal.superseded_by(operation, all_operations)
            states_by_id[operation.state.id] = replace(operation.state, superseded_by=successor)
        page.add(_operation_samples(kind, [operation.state for operation in operations]))
    return list(states_by_id.values())


def _operation_samples(kind: str, states: list[OperationState]) -> Iterator[MetricSample]:
    """Yield the samples of all operations of one kind."""
    for status, count in Counter(state.status for state in states).items():
        yield catalog.OPERATIONS.sample(count, kind, status)
    running = [state for state in states if state.status == "running"]
    if not running:
        return
    phase_counts = Counter(phase.status for state in running for phase in state.phases)
    for phase_status in ("pending", "running", "done"):
        yield catalog.PHASES.sample(phase_counts[phase_status], kind, phase_status)
    yield catalog.PROGRESS.sample(min(_last_progress(state) for state in running), kind)


def _last_progress(state: OperationState) -> float:
    """Return when an operation last started or ended a phase, or else when it was created."""
    times = [state.created]
    for phase in state.phases:
        times += [phase.started, phase.ended]
    return max(times)


def _problem_samples(overview: Overview, problems: Iterable[Finding]) -> Iterator[MetricSample]:
    for finding in overview.findings or ():
        if finding.reason == findings.PATCH_AVAILABLE.id:
            yield catalog.PATCH.sample(1, finding.subject)
    distinct_problems = dict.fromkeys((finding.reason, finding.severity) for finding in problems)
    for reason, severity in distinct_problems:
        yield catalog.PROBLEM.sample(1, reason, severity)
    failed_kinds = {operation.kind for operation in overview.failed}
    for kind in dict.fromkeys(operation.kind for operation in overview.operations):
        yield catalog.OPERATION_FAILED.sample(kind in failed_kinds, kind)


def _vip_samples(overview: Overview) -> Iterator[MetricSample]:
    members = vip.members(overview)
    if not members:
        return
    count_metric = catalog.VIP_ANNOUNCERS if members[0].anycast else catalog.VIP_HOLDERS
    yield count_metric.sample(len(vip.holders(overview)))
    for member in members:
        if member.known:
            yield catalog.VIP_HOLDER.sample(member.holds, member.name)


def _service_address_samples(coordinator: Coordinator, overview: Overview) -> Iterator[MetricSample]:
    for entry in overview.service_addresses:
        yield catalog.ADDRESS_HOLDERS.sample(len(entry.holders), entry.address, entry.service)
    counts = Counter(dict.fromkeys(_ADDRESS_FAULTS, 0))
    for feature in installed_features(coordinator):
        counts.update(problem.reason for problem in feature.service_problems(coordinator))
    for reason, count in counts.items():
        yield catalog.ADDRESS_PROBLEMS.sample(count, reason)


def _recovery_samples(overview: Overview, settings: EtcdSnapshots) -> Iterator[MetricSample]:
    """Yield the times of the newest snapshot, upload and backup. Each is 0 if there is none."""
    newest = overview.newest_snapshot
    yield catalog.SNAPSHOT.sample(newest.created if newest else 0)
    yield catalog.SNAPSHOT_INTERVAL.sample(settings.interval_hours * 3600)
    if settings.s3 is not None:
        uploaded_times = [snapshot.created for snapshot in overview.snapshots if snapshot.uploaded]
        yield catalog.UPLOAD.sample(max(uploaded_times, default=0.0))
    yield catalog.BACKUP.sample(overview.backup.created if overview.backup else 0)
