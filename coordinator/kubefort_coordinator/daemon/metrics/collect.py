"""Collect the samples of the coordinator and the cluster. Only memory and the local database are read."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

import kubefort
from kubefort.errors import Refused
from kubefort.model import health
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.fleet import STATES, host_state
from kubefort.model.overview import HostOverview
from kubefort.system import paths

from kubefort_coordinator.cluster import backup_coverage, fleet_ca, vip
from kubefort_coordinator.cluster.services import holders
from kubefort_coordinator.cluster.snapshots import listed
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.daemon.metrics import catalog, hosts
from kubefort_coordinator.daemon.metrics.catalog import Sample
from kubefort_coordinator.daemon.metrics.page import Page
from kubefort_coordinator.daemon.server import Server
from kubefort_coordinator.desired.render import running_version
from kubefort_coordinator.engine import journal
from kubefort_coordinator.state.records import ClusterRecord, OperationRecord

BATCH = 100
"""Hosts that are rendered before the event loop runs other work."""
FAILURES_CHECKED = 10
"""The newest failed operations of each kind that count. Each one is compared with the whole journal."""

_VERSIONS = hosts.Versions()
_ADDRESS_FAULTS = (health.ADDRESS_NOT_HELD, health.ADDRESS_HELD_TWICE, health.ADDRESS_CONFLICT, health.POOL_EXHAUSTED)


def own(directory: Path, server: Server | None, client_expiry: float) -> Iterator[Sample]:
    """Yield the samples of this process. `server` is None on a follower."""
    standalone = (directory / paths.DATABASE.name).exists()
    database, size = (paths.DATABASE if standalone else paths.REPLICA).name, 0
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
    page, cluster = Page(), coordinator.records.cluster()
    page.add([(catalog.FLEET_CA_EXPIRY, min(each.not_after for each in fleet_ca.certificates(coordinator)), ())])
    page.add((catalog.APPLIED, count, (reason,)) for reason, count in coordinator.events.applied.items())
    await _add_hosts(page, coordinator, cluster)
    await _add_operations(page, coordinator)
    if cluster is not None:
        for part in (_vip, _service_addresses, _recovery):
            await asyncio.sleep(0)
            page.add(part(coordinator, cluster))
        page.add([(catalog.CLUSTER, 1, (cluster.cluster.name, cluster.cluster.kubernetes_version))])
    return page.pieces()


async def _add_hosts(page: Page, coordinator: Coordinator, cluster: ClusterRecord | None) -> None:
    states = Counter({(role, state): 0 for role in (CONTROL_PLANE, "worker") for state in STATES})
    every = [(record, coordinator.sessions.session(record.name)) for record in coordinator.records.hosts()]
    for start in range(0, len(every), BATCH):
        await asyncio.sleep(0)
        found, now = list[Sample](), coordinator.clock()
        for record, session in every[start : start + BATCH]:
            try:
                generation = coordinator.publisher.generation(record.name) if cluster else 0
                diverged = tuple(coordinator.fencing.diverged_fields(record.name))
            except Refused:  # the host was removed during this scrape
                continue
            host = HostOverview(
                record.name,
                record.role,
                record.address,
                record.stage,
                generation,
                connected=session.connections > 0,
                last_seen=session.last_seen,
                status=session.status,
                kubernetes_version=running_version(cluster, record) if cluster else "",
                paused_until=record.paused_until,
                identity=record.identity(now),
                refusal=session.refused,
                contested=record.contested,
                diverged=diverged,
            )
            states[record.role, host_state(host, now)] += 1
            found += hosts.samples(host, record, session.drift_repairs, _VERSIONS, now)
        page.add(found)
    page.add((catalog.HOSTS, count, labels) for labels, count in states.items())


async def _add_operations(page: Page, coordinator: Coordinator) -> None:
    await asyncio.sleep(0)
    every, kinds = coordinator.records.operations(), defaultdict[str, list[OperationRecord]](list)
    for record in every:
        kinds[record.state.kind].append(record)
    for kind, records in kinds.items():
        await asyncio.sleep(0)
        statuses = Counter(each.state.status for each in records)
        found: list[Sample] = [(catalog.OPERATIONS, count, (kind, status)) for status, count in statuses.items()]
        failed = [each for each in records if each.state.status == "failed"][-FAILURES_CHECKED:]
        found.append(
            (catalog.OPERATION_FAILED, not all(journal.superseded_by(each, every) for each in failed), (kind,))
        )
        if running := [each.state for each in records if each.state.status == "running"]:
            phases = Counter(phase.status for state in running for phase in state.phases)
            found += [(catalog.PHASES, phases[each], (kind, each)) for each in ("pending", "running", "done")]
            moved = (max([each.created, *(max(one.started, one.ended) for one in each.phases)]) for each in running)
            found.append((catalog.PROGRESS, min(moved), (kind,)))
        page.add(found)


def _vip(coordinator: Coordinator, cluster: ClusterRecord) -> Iterator[Sample]:
    held = unknown = 0
    candidates = vip.candidates(coordinator)
    for host in candidates:
        session, status = coordinator.sessions.session(host.name), vip.reported(coordinator, host.name)
        if session.connections > 0 and session.status is not None and not session.status.vip_unknown:
            holds = status is not None and status.holder
            held += holds
            yield catalog.VIP_HOLDER, holds, (host.name,)
        else:
            unknown += 1
    if candidates:
        yield catalog.VIP_HOLDERS, held, ()
        yield catalog.VIP_UNKNOWN, unknown, ()


def _service_addresses(coordinator: Coordinator, cluster: ClusterRecord) -> Iterator[Sample]:
    if cluster.cluster.service_load_balancer is None:
        return
    for each in holders.overview(coordinator):
        yield catalog.ADDRESS_HOLDERS, len(each.holders), (each.address, each.service)
    reasons = Counter(dict.fromkeys(_ADDRESS_FAULTS, 0))
    reasons.update(each.reason for each in (*holders.notices(coordinator), *coordinator.services.notices))
    for reason, count in reasons.items():
        yield catalog.ADDRESS_PROBLEMS, count, (reason,)


def _recovery(coordinator: Coordinator, cluster: ClusterRecord) -> Iterator[Sample]:
    if not cluster.bootstrapped:
        return
    settings, snapshots = cluster.cluster.etcd_snapshots, listed(coordinator.directory, coordinator.records)
    yield catalog.SNAPSHOT, max((each.created for each in snapshots if each.verified), default=0.0), ()
    yield catalog.SNAPSHOT_INTERVAL, settings.interval_hours * 3600, ()
    if settings.s3 is not None:
        yield catalog.UPLOAD, max((each.created for each in snapshots if each.uploaded), default=0.0), ()
    backup = backup_coverage.last_backup(coordinator.directory, coordinator.records)
    yield catalog.BACKUP, backup.created if backup else 0, ()
    yield catalog.BACKUP_OUTDATED, backup is None or bool(backup.missing_keys or backup.changed), ()
