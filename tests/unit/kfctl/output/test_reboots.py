"""What `kfctl nodes`, `kfctl doctor` and validation say about reboots."""

import pytest
from kfctl.output.status import hosts
from kubefort.config.validation import validate
from kubefort.model.hosts.status import Facts
from kubefort.model.operations.operation import OperationState, OperationStatus
from kubefort.model.reports.overview import Overview
from kubefort.model.settings.cluster import Cluster, RebootSchedule
from kubefort_coordinator.features.reboot.problems import of_cluster
from msgspec.structs import replace

from tests.support.kfctl.fixes import findings
from tests.support.kfctl.overviews import host, overview


def cluster(*, scheduled: bool, unresolved: bool = False, last: OperationStatus = "succeeded") -> Overview:
    worker = host("w1", role="worker")
    assert worker.status is not None
    facts = Facts("w1", "m", worker.address, kernel="6.1.0-9-amd64", time=worker.last_seen)
    status = replace(worker.status, facts=facts, booted=facts.time - 300, reboot_required=("a newer kernel",))
    reboot = OperationState("reboot-2", "reboot", "Reboot w1", last, ())
    seen = overview(replace(worker, status=status, reboot_unresolved=unresolved), vip=False, operations=(reboot,))
    assert seen.cluster is not None
    schedule = RebootSchedule(("Sun 02:00-04:00",) if scheduled else ())
    return replace(seen, cluster=replace(seen.cluster, reboot_schedule=schedule))


def test_nodes_shows_the_kernel_the_uptime_and_a_required_reboot() -> None:
    assert hosts(cluster(scheduled=False), wide=True).split()[-3:] == ["6.1.0-9-amd64", "5m", "required"]


@pytest.mark.parametrize(
    ("seen", "reasons"),
    [
        (cluster(scheduled=False), ["RebootRequired"]),
        (cluster(scheduled=True), []),
        (cluster(scheduled=True, unresolved=True), ["RebootUnresolved"]),
        (cluster(scheduled=True, last="aborted"), ["RebootStopped"]),
        (cluster(scheduled=False, last="paused"), ["OperationPaused", "RebootRequired"]),
    ],
)
def test_doctor_reports_the_reboots_that_will_not_happen_unattended(seen: Overview, reasons: list[str]) -> None:
    required = {} if seen.hosts[0].reboot_unresolved else {"w1": ("a newer kernel",)}
    seen = replace(seen, findings=tuple(of_cluster(seen, required)))
    assert [each.reason for each in findings(seen)] == reasons


def test_status_names_the_hosts_that_require_a_reboot(simulate):
    simulated = simulate(1, 2)
    simulated.host("w2").reboot_required = ("a newer kernel",)
    simulated.wait(15)
    (finding,) = (each for each in simulated.json("status")["findings"] if each["reason"] == "RebootRequired")
    assert (finding["hosts"], finding["detail"]) == (["w2"], "w2: a newer kernel")


def test_an_invalid_schedule_is_rejected() -> None:
    schedule = RebootSchedule(("Sun 02:00-04:00", "weekly"), max_unavailable=0, reboot_timeout_minutes=0)
    paths = [each.path for each in validate(Cluster("v1.36.2", reboot_schedule=schedule)) if each.severity == "error"]
    assert paths == [f"rebootSchedule.{name}" for name in ("windows[1]", "maxUnavailable", "rebootTimeoutMinutes")]
