"""`status`, `doctor`, the dashboard, the metrics and the documentation have the same findings."""

import asyncio
import json
import re
import sys
import time
from pathlib import Path
from typing import Any

import pytest
from kfctl.api import credentials
from kfctl.dashboard import source, views
from kubefort.diagnosis.hosts import EXPIRES_SOON_S
from kubefort.findings import CATALOGUE
from kubefort.model.operations.operation import OperationState
from kubefort.model.settings.cluster import HostEntry, VirtualIP
from kubefort.system.process import run
from kubefort_coordinator.core.api.fleet_view import FleetView
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.features.metrics import collect
from msgspec.structs import replace

from tests.support.coordinator.running import CONTROL_PLANES, Running
from tests.support.paths import REPOSITORY
from tests.support.waiting import until


async def kfctl(config: Path, command: str) -> Any:
    binary = str(Path(sys.executable).with_name("kfctl"))
    result = await run(binary, "--kfctl-config", str(config), command, "-o", "json", check=False, timeout=120)
    return json.loads(result.stdout)


async def dashboard(config: Path) -> Any:
    shared = source.DashboardSource(config)
    try:
        return await views.state(shared, {"view": "findings"})
    finally:
        await shared.close()


async def test_all_presenters_agree(running: Running, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(source, "PAGE_WAIT_S", 600.0)
    await running.bootstrap(
        (*(HostEntry(name, "control-plane") for name in CONTROL_PLANES), HostEntry("w-1", "worker"))
    )
    coordinator, config = running.world.coordinator, tmp_path / "kfctl.json"
    credentials.save(config, credentials.admitted(running.world.fleet_address, running.world.operator))
    records, cluster = coordinator.records, coordinator.records.require_cluster()
    records.put_cluster(replace(cluster, cluster=replace(cluster.cluster, vip=VirtualIP("192.0.2.1"))))
    (created,) = (each for each in records.operations() if each.state.kind == "bootstrap")
    records.put_operation(replace(created, state=replace(created.state, ended=time.time() - 3600)))
    records.put_operation(
        OperationRecord(OperationState("restart-99", "restart", "Restart", "failed", ()), {}, ("w-1",))
    )
    coordinator.publisher.update_host("w-1", paused_until=time.time() + 600)
    view = FleetView(coordinator)
    await until(lambda: all(row.state != "Converging" for row in view.rows()))  # the hosts take the virtual IP

    status, doctor, page = await asyncio.gather(kfctl(config, "status"), kfctl(config, "doctor"), dashboard(config))
    scrape = b"".join(await collect.fleet(coordinator)).decode()

    def reasons(found: list[dict[str, str]]) -> set[tuple[str, str]]:
        """Leave out what depends on the load of this machine, or on the date in another process."""
        late = ("HealthCheckPending", "AgentNotResponding", "HealthUnknown")
        dated = ("KubernetesOutdated", "EtcdOutdated", "ContainerdOutdated", "RuncOutdated")
        return {(each["reason"], each["severity"]) for each in found if each["reason"] not in (*late, *dated)}

    errors = ("OperationFailed", "VipNotResponding", "VipNotHeld")
    advice = ("SingleCoordinator", "EndpointOnOneHost")
    warnings = ("HostPaused", "SnapshotMissing", "BackupMissing", *advice)
    expected = {*((each, "error") for each in errors), *((each, "warning") for each in warnings)}
    assert {*re.findall(r'^kubefort_problem{reason="(\w+)",severity="(\w+)"} 1', scrape, re.MULTILINE)} == expected
    assert reasons(doctor) == reasons(page["view"]["findings"]) == expected
    assert reasons(status["findings"]) == expected - {(each, "warning") for each in advice}
    assert (status["healthy"], page["verdict"]["kind"]) == (False, "unhealthy")


def test_the_alert_rules_use_only_reasons_that_exist() -> None:
    used = re.findall(r'reason[!=~]+"([\w|]+)"', (REPOSITORY / "packaging/monitoring/rules.yml").read_text())
    assert "VipNotHeld" in used
    assert {*"|".join(used).split("|")} <= set(CATALOGUE)


def test_doctor_reports_a_certificate_as_soon_as_an_alert_does() -> None:
    rules = (REPOSITORY / "packaging/monitoring/rules.yml").read_text()
    days = re.findall(r"kubefort_host_certificate_expiration_timestamp_seconds.* < (\d+) \* 86400", rules)
    assert max(map(int, days)) * 86400 == EXPIRES_SOON_S
