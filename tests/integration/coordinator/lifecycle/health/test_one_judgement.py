"""`status`, `doctor`, the dashboard, the metrics and the documentation have the same findings."""

import json
import re

from kfctl.dashboard import source, views
from kubefort.findings import CATALOGUE
from kubefort.model.operations.operation import OperationState
from kubefort.model.reports.health import EXPIRES_SOON_S
from kubefort.model.settings.cluster import VirtualIP
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.features.metrics import collect
from msgspec.structs import replace

from tests.explore.simulation import VIP
from tests.support.coordinator.health import answering
from tests.support.paths import REPOSITORY


async def dashboard(config):
    shared = source.DashboardSource(config)
    try:
        return await views.state(shared, {"view": "findings"})
    finally:
        await shared.close()


def reasons(findings):
    return {(finding["reason"], finding["severity"]) for finding in findings}


def test_all_presenters_agree(simulate):
    cluster = simulate(3, 1, vip=None)
    coordinator = cluster.coordinator
    cluster.wait(3600)  # by now, there should be a snapshot and a backup
    for host in cluster.hosts:
        host.edit_status, host.answers["health"] = lambda _, status: replace(status, vip={}), answering(vip={})
    coordinator.publisher.update_cluster(
        cluster=replace(coordinator.records.require_cluster().cluster, vip=VirtualIP(VIP))
    )
    failed = OperationState("restart-99", "restart", "Restart", "failed", ())
    coordinator.records.put_operation(OperationRecord(failed, {}, ("w1",)))
    cluster.wait()
    coordinator.publisher.update_host("w1", paused_until=cluster.now + 600)
    cluster.wait()

    status = json.loads(cluster.kfctl("status -o json").stdout)
    doctor = json.loads(cluster.kfctl_on("coordinator", "doctor -o json").stdout)
    page = cluster.do(dashboard(cluster.admin_config))
    scrape = cluster.do(collect.fleet(coordinator)).decode()

    errors = ("OperationFailed", "VipNotResponding", "VipNotHeld")
    advice = ("SingleCoordinator", "EndpointOnOneHost")
    warnings = ("HostPaused", "SnapshotMissing", "BackupMissing", *advice)
    expected = {(reason, "error") for reason in errors} | {(reason, "warning") for reason in warnings}
    assert set(re.findall(r'^kubefort_problem{reason="(\w+)",severity="(\w+)"} 1', scrape, re.MULTILINE)) == expected
    assert reasons(doctor) == reasons(page["view"]["findings"]) == expected
    assert reasons(status["findings"]) == expected - {(reason, "warning") for reason in advice}
    assert (status["healthy"], page["verdict"]["kind"]) == (False, "unhealthy")


def test_the_alert_rules_use_only_reasons_that_exist() -> None:
    used = re.findall(r'reason[!=~]+"([\w|]+)"', (REPOSITORY / "packaging/monitoring/rules.yml").read_text())
    assert "VipNotHeld" in used
    assert {*"|".join(used).split("|")} <= set(CATALOGUE)


def test_doctor_reports_a_certificate_as_soon_as_an_alert_does() -> None:
    rules = (REPOSITORY / "packaging/monitoring/rules.yml").read_text()
    days = re.findall(r"kubefort_host_certificate_expiration_timestamp_seconds.* < (\d+) \* 86400", rules)
    assert max(map(int, days)) * 86400 == EXPIRES_SOON_S
