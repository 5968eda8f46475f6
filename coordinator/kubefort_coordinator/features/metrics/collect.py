"""Collect the samples of the coordinator and the cluster, and render them in the Prometheus text format.

Only memory and local files are read, a batch at a time, so that no step is long or needs much memory.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import kubefort
from kubefort import findings
from kubefort.diagnosis import vip
from kubefort.diagnosis.backups import newest_snapshot
from kubefort.diagnosis.cluster import diagnose
from kubefort.diagnosis.host_rows import Row, row_of, with_hosts
from kubefort.model.operations.operation import OperationState
from kubefort.model.reports.fleet import ABSENCES, NO_HOSTS, STATES
from kubefort.model.reports.health import ClusterHealth
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.model.settings.cluster import CONTROL_PLANE, EtcdSnapshots
from kubefort.system import paths
from msgspec.structs import replace
from prometheus_client import ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric as Family

from kubefort_coordinator.core.api import fleet_view
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.daemon.server import Server
from kubefort_coordinator.core.engine import controller, journal
from kubefort_coordinator.core.state.records.documents import ClusterRecord, OperationRecord
from kubefort_coordinator.features.health.cluster import Background
from kubefort_coordinator.features.health.connectivity import reporting as connectivity
from kubefort_coordinator.features.metrics import catalog, hosts
from kubefort_coordinator.features.metrics.catalog import Metric, Sample
from kubefort_coordinator.features.service_addresses import holders
from kubefort_coordinator.features.service_addresses.progress import ServiceProgress

BATCH = 100
"""Hosts that are rendered before the event loop runs other work."""
STOPPED_CHECKED = 10
"""The newest failed or paused operations of each kind that count. Each one is compared with the whole journal."""

_VERSIONS = hosts.Versions()
_ADDRESS_FAULTS = (
    findings.ADDRESS_NOT_HELD.id,
    findings.ADDRESS_HELD_TWICE.id,
    findings.ADDRESS_CONFLICT.id,
    findings.POOL_EXHAUSTED.id,
)


@dataclass
class _Collector:
    family: Family

    def collect(self) -> Iterable[Family]:
        return (self.family,)


class Page:
    """A response in pieces. The format requires that the samples of a metric are adjacent, under one header."""

    def __init__(self) -> None:
        self._pieces: dict[Metric, list[bytes]] = {}

    def add(self, samples: Iterable[Sample]) -> Page:
        families: dict[Metric, CounterMetricFamily | GaugeMetricFamily] = {}
        for metric, value, labels in samples:
            if metric not in families:
                kind = CounterMetricFamily if metric.kind == "counter" else GaugeMetricFamily
                families[metric] = kind(metric.name, metric.help, labels=metric.labels)
            families[metric].add_metric(labels, value)
        for metric, family in families.items():
            text = generate_latest(_Collector(family))
            pieces = self._pieces.setdefault(metric, [])
            pieces.append(text.split(b"\n", 2)[2] if pieces else text)  # without the lines HELP and TYPE
        return self

    def pieces(self) -> list[bytes]:
        return [piece for pieces in self._pieces.values() for piece in pieces]


def process() -> bytes:
    """Return the standard metrics of this process."""
    return generate_latest(ProcessCollector(registry=None))


def own(directory: Path, server: Server | None, client_expiry: float) -> Iterator[Sample]:
    """Yield the samples of this process. `server` is None on a follower."""
    standalone = (directory / paths.DATABASE.name).exists()
    database = (paths.DATABASE if standalone else paths.REPLICA).name
    size = 0
    for name in (database, f"{database}-wal"):
        with contextlib.suppress(FileNotFoundError):
            size += (directory / name).stat().st_size
    yield catalog.BUILD, 1, (kubefort.__version__,)
    yield catalog.LEADER, server is not None, ()
    yield catalog.STORE, 1, ("sqlite" if standalone else "etcd",)
    yield catalog.STORE_SIZE, size, ()
    yield catalog.CLIENT_EXPIRY, client_expiry, ()
    if server is None:
        return
    for port, count in server.connections().items():
        yield catalog.CONNECTIONS, count, (port,)
    rpcs = server.rpcs
    for metric, totals in (
        (catalog.RPCS, rpcs.started),
        (catalog.RPCS_TIMED, rpcs.timed),
        (catalog.RPC_SECONDS, rpcs.seconds),
    ):
        for method, total in totals.items():
            yield metric, total, (method.rpartition("/")[2],)
    for (method, code), count in rpcs.errors.items():
        yield catalog.RPC_ERRORS, count, (method.rpartition("/")[2], code)


async def fleet(coordinator: Coordinator) -> list[bytes]:
    """Return the text for the cluster and its hosts, in pieces. Raises Unavailable if the store closes meanwhile."""
    page = Page()
    cluster = coordinator.records.cluster()
    page.add((catalog.APPLIED, count, (reason,)) for reason, count in coordinator.events.applied.items())
    described, rows = await _add_hosts(page, coordinator, cluster)
    overview = fleet_view.without_hosts(coordinator, await _add_operations(page, coordinator))
    await asyncio.sleep(0)
    overview, _ = with_hosts(overview, rows, NO_HOSTS, described.__getitem__)
    of_pods = connectivity.problems(connectivity.current(coordinator), coordinator.monotonic(), unchecked=False)
    found = (*coordinator.memory(Background).api_problems, *of_pods, *controller.problems(coordinator))
    page.add(_problems(replace(overview, health=ClusterHealth(found))))
    page.add([(catalog.FLEET_CA_EXPIRY, min(each.not_after for each in overview.fleet_cas), ())])
    if cluster is not None:
        await asyncio.sleep(0)
        page.add([(catalog.CLUSTER, 1, (cluster.cluster.name, cluster.cluster.kubernetes_version))])
        page.add(_vip(overview) if cluster.cluster.vip else ())
        page.add(_service_addresses(coordinator, overview) if cluster.cluster.service_load_balancer else ())
        page.add(_recovery(overview, cluster.cluster.etcd_snapshots) if cluster.bootstrapped else ())
    return page.pieces()


async def _add_hosts(
    page: Page, coordinator: Coordinator, cluster: ClusterRecord | None
) -> tuple[dict[str, HostOverview], list[Row]]:
    states = Counter(
        {(role, state): 0 for role in (CONTROL_PLANE, "worker") for state in STATES if state not in ABSENCES}
    )
    every = list(coordinator.records.hosts())
    described = dict[str, HostOverview]()
    rows = list[Row]()
    bgp = cluster.cluster.bgp if cluster else None
    peers = {str(ipaddress.ip_address(peer.address)) for peer in bgp.peers} if bgp else ()
    for start in range(0, len(every), BATCH):
        await asyncio.sleep(0)
        found = list[Sample]()
        now = coordinator.clock()
        for name in (each.name for each in every[start : start + BATCH]):
            if (record := coordinator.records.host(name)) is None:  # removed during this scrape
                continue
            generation = coordinator.publisher.generation(name) if cluster else 0
            described[name] = host = fleet_view.describe(coordinator, cluster, record, now, generation, {})
            rows.append(row := row_of(host, now, kubefort.__version__))
            states[record.role, row.state] += 1
            found += hosts.samples(host, row, record, coordinator.sessions.session(name).drift_repairs, _VERSIONS, now)
            found += hosts.bgp_samples(host, peers)
        page.add(found)
    page.add((catalog.HOSTS, count, labels) for labels, count in states.items())
    return described, rows


async def _add_operations(page: Page, coordinator: Coordinator) -> list[OperationState]:
    """Also return the operations to judge, in the order of the journal."""
    await asyncio.sleep(0)
    every = coordinator.records.operations()
    kinds = defaultdict[str, list[OperationRecord]](list)
    judged = {each.state.id: each.state for each in every}
    for record in every:
        kinds[record.state.kind].append(record)
    for kind, records in kinds.items():
        await asyncio.sleep(0)
        statuses = Counter(each.state.status for each in records)
        found: list[Sample] = [(catalog.OPERATIONS, count, (kind, status)) for status, count in statuses.items()]
        stopped = [each for each in records if each.state.status in ("failed", "paused")]
        for record in stopped[:-STOPPED_CHECKED]:
            del judged[record.state.id]
        for record in stopped[-STOPPED_CHECKED:]:
            judged[record.state.id] = replace(record.state, superseded_by=journal.superseded_by(record, every))
        if running := [each.state for each in records if each.state.status == "running"]:
            phases = Counter(phase.status for state in running for phase in state.phases)
            found += [(catalog.PHASES, phases[each], (kind, each)) for each in ("pending", "running", "done")]
            moved = (max([each.created, *(max(one.started, one.ended) for one in each.phases)]) for each in running)
            found.append((catalog.PROGRESS, min(moved), (kind,)))
        page.add(found)
    return list(judged.values())


def _problems(overview: Overview) -> Iterator[Sample]:
    for labels in dict.fromkeys((finding.reason, finding.severity) for finding in diagnose(overview, advice=True)):
        yield catalog.PROBLEM, 1, labels
    failed = {each.kind for each in overview.failed}
    for kind in dict.fromkeys(operation.kind for operation in overview.operations):
        yield catalog.OPERATION_FAILED, kind in failed, (kind,)


def _vip(overview: Overview) -> Iterator[Sample]:
    if members := vip.members(overview):
        yield catalog.VIP_ANNOUNCERS if members[0].anycast else catalog.VIP_HOLDERS, len(vip.holders(overview)), ()
    yield from ((catalog.VIP_HOLDER, member.holds, (member.name,)) for member in members if member.known)


def _service_addresses(coordinator: Coordinator, overview: Overview) -> Iterator[Sample]:
    for each in overview.service_addresses:
        yield catalog.ADDRESS_HOLDERS, len(each.holders), (each.address, each.service)
    reasons = Counter(dict.fromkeys(_ADDRESS_FAULTS, 0))
    # An overview has only the first of these problems.
    reasons.update(
        each.reason for each in (*holders.faults(coordinator), *coordinator.memory(ServiceProgress).problems)
    )
    for reason, count in reasons.items():
        yield catalog.ADDRESS_PROBLEMS, count, (reason,)


def _recovery(overview: Overview, settings: EtcdSnapshots) -> Iterator[Sample]:
    yield catalog.SNAPSHOT, newest.created if (newest := newest_snapshot(overview)) else 0, ()
    yield catalog.SNAPSHOT_INTERVAL, settings.interval_hours * 3600, ()
    if settings.s3 is not None:
        yield (
            catalog.UPLOAD,
            max((snapshot.created for snapshot in overview.snapshots if snapshot.uploaded), default=0.0),
            (),
        )
    yield catalog.BACKUP, overview.backup.created if overview.backup else 0, ()
