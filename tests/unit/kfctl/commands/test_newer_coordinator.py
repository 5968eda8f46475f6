"""kfctl shows the values of enums that only a newer coordinator knows."""

from typing import Any

import pytest
from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.operations.operation import PhaseState
from kubefort.model.reports.fixes import Fix
from kubefort.model.reports.health import ClusterHealth, Finding
from kubefort.model.reports.overview import FleetSummary, HostOverview, HostPower, Overview
from kubefort.model.settings.cluster import Cluster

from tests.support.kfctl import calls
from tests.support.kfctl.overviews import operation

NEW: Any = "Novel"
PROBLEM = Finding(NEW, "a new problem", fixes=(Fix(NEW, ("kfctl", "call-vendor")),))
OVERVIEW = Overview(
    "9.9.9",
    1000.0,
    Cluster("v1.35.6", load_balancer=NEW),
    hosts=(HostOverview("w1", "worker", "10.0.0.2", "node", 1, False, state=NEW, power=HostPower(NEW)),),
    operations=(
        operation(NEW, kind=NEW),
        operation("running", "op-2", NEW, phases=(PhaseState("a", "A", NEW),)),
        operation("failed", "op-3", NEW),
    ),
    health=ClusterHealth((PROBLEM, Finding("HealthCheckPending", "a known problem", severity=NEW))),
    summary=FleetSummary(1, 1, {NEW: 1}),
    findings=(PROBLEM, Finding("HealthCheckPending", "a known problem", severity=NEW)),
)


def test_only_a_response_keeps_unknown_values() -> None:
    data = document.encode(OVERVIEW)
    found = document.decode_response(data, Overview, "it")
    assert found == OVERVIEW
    with pytest.raises(InvalidInput):
        document.decode(data, Overview, "it")


@pytest.mark.parametrize("data", [b'{"reason": 1, "message": ""}', b'{"reason": "Novel"}', b"[]"])
def test_malformed_response_is_still_rejected(data: bytes) -> None:
    with pytest.raises(InvalidInput):
        document.decode_response(data, Finding, "it")


@pytest.mark.parametrize(("command", "shown"), [("doctor", "call-vendor"), ("status", NEW), ("operation list", NEW)])
def test_commands_show_them(cluster, command, shown):
    calls.answer_with(cluster, OVERVIEW)
    for output in ("text", "json"):
        result = cluster.kfctl_on("coordinator", f"{command} -o {output}")
        assert shown in result.output
        assert result.exit_code != 0 or command != "doctor"
