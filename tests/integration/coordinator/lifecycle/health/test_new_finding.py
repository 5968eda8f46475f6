"""A new finding needs one declaration and one check, as CONTRIBUTING.md says, whichever side reports it."""

import json

from kubefort import findings
from kubefort.model.reports import fixes
from kubefort_coordinator.registry import FEATURES

from tests.support.coordinator.health import answering


def test_doctor_shows_new_findings_of_an_agent_and_of_the_coordinator(cluster, monkeypatch):
    monkeypatch.setattr(findings, "CATALOGUE", dict(findings.CATALOGUE))
    inspect_fan = fixes.inspect("sensors", "{parameter}", host="{host}")
    fan_stopped = findings.declare("TestFanStopped", "warning", "a fan has stopped", inspect_fan, from_agent=True)
    rack_hot = findings.declare("RackHot", "warning", "the rack is too hot", fixes.by_hand("cool {host}"))

    async def check_racks(coordinator, hosts):
        return [rack_hot.report(detail="41 degrees", hosts=("cp1",))]

    cluster.host("w1").answers["health"] = answering(checks=(fan_stopped.check("0 rpm", parameter="fan2"),))
    monkeypatch.setattr(FEATURES[0], "findings", check_racks)

    shown = {
        finding["reason"]: (finding["severity"], finding["message"], finding["detail"])
        for finding in json.loads(cluster.kfctl_on("coordinator", "doctor -o json").stdout)
    }
    assert shown["TestFanStopped"] == ("warning", "a fan has stopped on w1", "0 rpm")
    assert shown["RackHot"] == ("warning", "the rack is too hot", "41 degrees")
    text = cluster.kfctl_on("coordinator", "doctor").stdout
    assert "on w1: sensors fan2" in text
    assert "cool cp1" in text
