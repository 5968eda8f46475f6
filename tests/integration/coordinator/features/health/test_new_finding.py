"""A new finding needs one declaration and one check, as CONTRIBUTING.md says, whichever side reports it."""

from collections.abc import Collection
from pathlib import Path

import pytest
from kfctl.actions.diagnostics import doctor
from kfctl.api import credentials
from kubefort import findings
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding, HostHealth
from kubefort.model.settings.cluster import HostEntry
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.features.registry import FEATURES

from tests.support.coordinator.running import Running


@pytest.fixture(autouse=True)
def _temporary_catalogue(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(findings, "CATALOGUE", dict(findings.CATALOGUE))


async def test_doctor_shows_new_findings_of_an_agent_and_of_the_coordinator(
    running: Running, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    inspect_fan = fixes.inspect("sensors", "{parameter}", host="{host}")
    fan_stopped = findings.declare("TestFanStopped", "warning", "a fan has stopped", inspect_fan, from_agent=True)
    rack_hot = findings.declare("RackHot", "warning", "the rack is too hot", fixes.by_hand("cool {host}"))

    async def check_racks(coordinator: Coordinator, hosts: Collection[str]) -> list[Finding]:
        return [rack_hot.report(detail="41 degrees", hosts=("cp-1",))]

    await running.bootstrap((HostEntry("cp-1", "control-plane"), HostEntry("w-1", "worker")))
    running.world.host_named("w-1").health = HostHealth(checks=(fan_stopped.check("0 rpm", parameter="fan2"),))
    monkeypatch.setattr(FEATURES[0], "findings", check_racks)
    config = tmp_path / "kfctl.json"
    credentials.save(config, credentials.admitted(running.world.fleet_address, running.world.operator))

    shown = {
        finding.reason: (finding.severity, finding.message, finding.detail, finding.command)
        for finding in await doctor.examine(config, quiet=True)
    }
    assert shown["TestFanStopped"] == ("warning", "a fan has stopped on w-1", "0 rpm", "on w-1: sensors fan2")
    assert shown["RackHot"] == ("warning", "the rack is too hot", "41 degrees", "cool cp-1")
