"""What the leader reports about the cluster and its hosts."""

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from kubefort import __version__
from kubefort.model.hosts.status import CertificateState, Check, Condition, NodeStatus, ServiceAddressStatus
from kubefort.model.network.service_addresses import ServiceAddress
from kubefort.model.operations.operation import OperationState, PhaseState
from kubefort.model.settings.cluster import VirtualIP
from kubefort.system import files
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import OperationRecord, ServicesRecord
from kubefort_coordinator.features.metrics import collect, hosts
from kubefort_coordinator.lifecycle.backups.records import SNAPSHOT_TABLE, SnapshotRecord
from kubefort_coordinator.main import setup
from kubefort_coordinator.registry import with_features
from msgspec.structs import replace

from tests.support.fleet import cluster
from tests.support.vip.status import ACTIVE

HOSTS = 12


@pytest.fixture
def coordinator(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Coordinator]:
    """Yield a coordinator whose hosts are all connected and healthy."""
    monkeypatch.setattr(collect, "BATCH", 5)
    monkeypatch.setattr(collect, "_VERSIONS", hosts.Versions())
    setup(tmp_path / "state", "127.0.0.1", None, None)
    made = with_features(Coordinator(tmp_path / "state"))
    for name in cluster.populate(made, tmp_path / "bundles", HOSTS):
        made.sessions.connected(name)
        report(made, name)
    yield made
    made.close()


def report(coordinator: Coordinator, name: str, **changes: Any) -> None:
    status = NodeStatus(
        coordinator.publisher.generation(name),
        True,
        coordinator.records.require_host(name).facts,
        conditions=(Condition("kubelet", True), Condition("kube-proxy", True)),
        certificates=(CertificateState("ca", "", "", 0, 9000), CertificateState("kubelet", "", "", 0, 5000)),
        version=__version__,
    )
    coordinator.sessions.status(name, replace(status, **changes))


async def scrape(coordinator: Coordinator) -> dict[str, float]:
    """Return each series without the prefix kubefort_. Fails if a series or a header is repeated."""
    lines = (await collect.fleet(coordinator)).decode().splitlines()
    assert len(lines) == len({*lines})
    pairs = (line.removeprefix("kubefort_").rsplit(" ", 1) for line in lines if not line.startswith("#"))
    return {series: float(value) for series, value in pairs}


def of(found: dict[str, float], host: str) -> dict[str, float]:
    return {series.partition("{")[0]: value for series, value in found.items() if f'host="{host}"' in series}


async def test_each_state_of_a_host(coordinator: Coordinator) -> None:
    report(coordinator, "w-0002", observed_generation=0)
    report(coordinator, "w-0003", conditions=(Condition("kubelet", False),), reboot_required=("kernel",))
    report(coordinator, "w-0004", certificates=(CertificateState("etcd", "", "", 0, 9000, "another", 100),))
    coordinator.sessions.disconnected("w-0005")
    coordinator.publisher.update_host("w-0006", paused_until=time.time() + 600)
    found = await scrape(coordinator)
    expiry = "host_certificate_expiration_timestamp_seconds"
    well = {"host_info": 1, "host_connected": 1, "host_converged": 1, "host_healthy": 1, expiry: 5000}
    well["host_drift_repairs_total"] = 0
    assert of(found, "w-0001") == well
    assert of(found, "w-0002") == well | {"host_converged": 0}
    assert of(found, "w-0003") == well | {"host_healthy": 0, "host_component_healthy": 0, "host_reboot_required": 1}
    assert of(found, "w-0004") == well | {expiry: 100}
    assert of(found, "w-0005")["host_connected"] == 0
    assert not of(found, "w-0005").keys() & {"host_converged", "host_healthy"}
    assert of(found, "w-0006")["host_paused"] == 1
    assert found['host_component_healthy{component="kubelet",host="cp-1"}'] == 1
    states = {"Ready": 5, "Converging": 1, "NotReady": 1, "Unreachable": 1, "Paused": 1, "Unknown": 0}
    assert {each: found[f'hosts{{role="worker",state="{each}"}}'] for each in states} == states


async def test_a_host_cannot_add_series_without_limit(coordinator: Coordinator) -> None:
    seen = set[str]()
    for number in range(40):
        conditions = tuple(Condition(f'x{number}"\n{each}', False) for each in range(20))
        report(coordinator, "w-0001", conditions=conditions, version=f"1.2.{number}" if number else '"}\n')
        seen |= {series for series in await scrape(coordinator) if "w-0001" in series}
    assert len(seen) == 6 + hosts.MAX_VERSIONS
    assert 'host_component_healthy{component="other",host="w-0001"}' in seen


async def test_other_work_runs_between_batches_and_can_remove_a_host(coordinator: Coordinator) -> None:
    running = asyncio.create_task(scrape(coordinator))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    coordinator.records.delete_host("w-0009")
    coordinator.sessions.forget("w-0009")
    assert not running.done()
    assert of(await running, "w-0008")
    assert not of(await scrape(coordinator), "w-0009")


async def test_operations_snapshots_and_backup(coordinator: Coordinator) -> None:
    phases = (PhaseState("a", "", "done", 10, 20), PhaseState("b", "", "running", 25), PhaseState("c", ""))
    for state in (
        OperationState("drain-1", "drain", "", "failed", ()),
        OperationState("drain-2", "drain", "", "succeeded", ()),
        OperationState("join-3", "join", "", "failed", ()),
        OperationState("upgrade-4", "upgrade", "", "running", phases, 5),
    ):
        coordinator.records.put_operation(OperationRecord(state, {}, ("w-0001",)))
    for name in ("s100", "s200"):  # the file of s300 is gone
        files.write(coordinator.directory / f"snapshots/{name}.tar", "")
    for created, verified in ((100, 101), (200, 0), (300, 301)):
        SNAPSHOT_TABLE.put(
            coordinator.records,
            SnapshotRecord(f"s{created}", created, verified, 1, 1, 1, "", sha256="", data_size=1, data_sha256=""),
        )
    expected = {
        'operations{kind="drain",status="failed"}': 1,
        'operation_failed{kind="drain"}': 0,
        'operation_failed{kind="join"}': 1,
        'operation_phases{kind="upgrade",status="pending"}': 1,
        'operation_progress_timestamp_seconds{kind="upgrade"}': 25,
        "etcd_snapshot_timestamp_seconds": 100,
        "etcd_snapshot_interval_seconds": 6 * 3600,
        "backup_timestamp_seconds": 0,
        'problem{reason="BackupMissing",severity="warning"}': 1,
        'problem{reason="SnapshotTooOld",severity="warning"}': 1,
    }
    assert expected.items() <= (await scrape(coordinator)).items()


async def test_holders_of_addresses(coordinator: Coordinator) -> None:
    record = coordinator.records.require_cluster()
    pool = {"serviceLoadBalancer": {"addresses": ["192.0.2.64/28"]}}
    settings = msgspec.convert(msgspec.to_builtins(record.cluster) | pool, type(record.cluster))
    report(coordinator, "cp-1", vip=msgspec.to_builtins(ACTIVE))
    report(coordinator, "w-0001", service_addresses=ServiceAddressStatus(held=("192.0.2.65",)))
    coordinator.sessions.disconnected("cp-3")
    coordinator.records.put_cluster(replace(record, cluster=replace(settings, vip=VirtualIP("192.0.2.1"))))
    candidates = (coordinator.records.require_host("w-0001").address,)
    addresses = (ServiceAddress(address=f"192.0.2.{n}", service=f"a/s{n}", candidates=candidates) for n in (65, 66))
    coordinator.records.put_services(ServicesRecord(tuple(addresses)))
    expected = {
        "cluster_vip_holders": 1,
        'host_vip_holder{host="cp-1"}': 1,
        'host_vip_holder{host="cp-2"}': 0,
        'service_address_holders{address="192.0.2.65",service="a/s65"}': 1,
        'service_address_holders{address="192.0.2.66",service="a/s66"}': 0,
        'service_address_problems{reason="AddressNotHeld"}': 1,
    }
    assert expected.items() <= (await scrape(coordinator)).items()


async def test_errors_that_no_other_metric_shows(coordinator: Coordinator, monkeypatch: pytest.MonkeyPatch) -> None:
    facts = coordinator.records.require_host("w-0001").facts
    report(coordinator, "w-0001", facts=replace(facts, time=time.time() + 3600, addresses=("192.0.2.9",)))
    failed = tuple(Check(name, "error", "") for name in ("ContainerRuntimeUnhealthy", "a", "b"))
    report(coordinator, "w-0002", checks=failed)
    report(coordinator, "w-0003", checks=(Check("DNSTimeout", "error", ""), Check("a", "warning", "")))
    report(coordinator, "w-0004", checks=failed)
    coordinator.sessions.disconnected("w-0004")
    coordinator.sessions.session("w-0005").refused = "another machine"
    monkeypatch.setattr(coordinator.terms, "diverged_fields", lambda name: ["spec"] if name == "w-0006" else [])
    coordinator.sessions.forget("w-0007")
    coordinator.sessions.connected("w-0007")
    found = await scrape(coordinator)
    assert {tuple(each.split('"')[1::2]) for each in found if each.startswith("host_error")} == {
        ("w-0001", "ClockSkew"),
        ("w-0001", "AddressLost"),
        ("w-0002", "ContainerRuntimeUnhealthy"),
        ("w-0002", "other"),
        ("w-0005", "HostRefused"),
        ("w-0006", "HostDiverged"),
        ("w-0007", "NoStatus"),
    }
