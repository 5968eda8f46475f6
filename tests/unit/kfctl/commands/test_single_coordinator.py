"""`kfctl doctor` warns about one coordinator."""

import json

import msgspec
import pytest
from kfctl.output.formatting import duration
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import BackupOverview, Overview

from tests.support.kfctl.fixes import findings
from tests.support.kfctl.overviews import FINE, HOST, operation

THREE = msgspec.structs.replace(FINE, hosts=tuple(msgspec.structs.replace(HOST, name=f"cp{n}") for n in (1, 2, 3)))


def single_coordinator(overview: Overview) -> list[Finding]:
    return [each for each in findings(overview, advice=True) if each.reason == "SingleCoordinator"]


def test_doctor_warns_about_one_coordinator_and_exits_with_0(simulate):
    result = simulate(3, 2).kfctl_on("coordinator", "doctor -o json")
    found = {each["reason"]: each["severity"] for each in json.loads(result.stdout)}
    assert (found["SingleCoordinator"], result.exit_code) == ("warning", 0), result.stdout


def test_the_warning_gives_the_age_of_the_backup_and_what_it_lacks() -> None:
    backup = BackupOverview(THREE.time - 3 * 86400, ("secrets/key",))
    (finding,) = single_coordinator(msgspec.structs.replace(THREE, backup=backup))
    assert (duration(3 * 86400) in finding.message, "secrets/key" in finding.detail) == (True, True)


def test_no_warning_with_one_control_plane_or_three_coordinators() -> None:
    assert [*single_coordinator(FINE), *single_coordinator(msgspec.structs.replace(THREE, store="etcd"))] == []


@pytest.mark.parametrize(("kind", "warns"), [("self-upgrade", False), ("join", True), ("upgrade", True)])
def test_only_an_operation_that_returns_to_etcd_hides_the_warning(kind: str, warns: bool) -> None:
    assert THREE.cluster is not None
    cluster = msgspec.structs.replace(THREE.cluster, store="etcd")
    operations = (msgspec.structs.replace(operation("running"), kind=kind),)
    assert bool([*single_coordinator(msgspec.structs.replace(THREE, cluster=cluster, operations=operations))]) == warns
