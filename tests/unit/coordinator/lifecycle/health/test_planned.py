"""Which findings a running operation explains."""

import pytest
from kubefort import findings as catalogue
from kubefort.model.hosts.status import Condition, Pending
from kubefort.model.operations.operation import PhaseState
from kubefort.model.reports.health import ClusterHealth
from msgspec.structs import replace

from tests.support.kfctl.fixes import findings
from tests.support.kfctl.overviews import host, operation, overview

NOW = 10_000.0
DOWN = Condition("kubelet", False, "not running")
ERROR, NAMED = [("ComponentUnhealthy", "error")], [("OperationInProgress", "warning")]


def judged(*hosts, phase="restart", batch=("w1",), status="running", problems=()):
    phases = (PhaseState(phase, "Change", "running", started=NOW - 1000, batch=batch),)
    changing = operation(status, kind="restart", phases=phases)
    seen = overview(*hosts, vip=False, time=NOW, operations=(changing,), health=ClusterHealth(problems))
    return [(finding.reason, finding.severity) for finding in findings(seen)]


def changed(name="w1", age_s=5.0, role="worker", conditions=(DOWN,), **status):
    return replace(host(name, role=role, conditions=conditions, **status), published=NOW - age_s)


@pytest.mark.parametrize(
    ("worker", "arguments", "expected"),
    [
        pytest.param(changed(), {}, NAMED, id="being restarted"),
        pytest.param(changed(age_s=299), {}, NAMED, id="slow"),
        pytest.param(changed(age_s=301), {}, ERROR, id="overrun"),
        pytest.param(changed(age_s=-60), {}, ERROR, id="the clock was set back"),
        pytest.param(changed("w2"), {}, ERROR, id="not in the batch"),
        pytest.param(changed(), {"phase": "gate"}, ERROR, id="at a health gate"),
        pytest.param(changed(), {"status": "aborted"}, ERROR, id="aborted"),
        pytest.param(changed(conditions=(replace(DOWN, since=NOW - 60),)), {}, ERROR, id="down before"),
        pytest.param(changed(conditions=(replace(DOWN, log=("unknown flag: --x",)),)), {}, ERROR, id="crashed"),
        pytest.param(changed(pending=(Pending("", "ReconcileFailed", ""),)), {}, ERROR, id="the agent has failed"),
    ],
)
def test_a_component_is_down_on_purpose_only_during_its_change(worker, arguments, expected):
    assert judged(worker, **arguments) == expected


def test_a_spec_from_before_the_phase_explains_nothing():
    phases = (PhaseState("drain-node", "Drain", "running", started=NOW - 4, host="w1"),)
    seen = overview(changed(), vip=False, time=NOW, operations=(operation(phases=phases),))
    assert [finding.reason for finding in findings(seen)] == ["ComponentUnhealthy"]


@pytest.mark.parametrize(
    ("phase", "age_s", "expected"),
    [
        ("reboot-nodes", 899, NAMED),
        ("install-packages", 5, NAMED),
        ("reboot-nodes", 901, [("HostUnreachable", "error")]),
        ("restart", 5, [("HostUnreachable", "error")]),
    ],
)
def test_only_some_phases_explain_that_a_host_is_away(phase, age_s, expected):
    away = replace(changed(age_s=age_s, conditions=()), connected=False, unreachable=True)
    assert judged(away, phase=phase) == expected


@pytest.mark.parametrize(("others", "is_error"), [((), False), (("cp2", "cp3"), True)])
def test_the_api_is_down_on_purpose_only_with_one_control_plane_host(others, is_error):
    hosts = (changed("cp1", role="control-plane"), *map(host, others))
    found = judged(*hosts, batch=("cp1",), problems=(catalogue.API_NOT_CHECKED.report(),))
    assert found == [("APICheckFailed", "error")] * is_error + NAMED


def test_a_finding_that_also_names_another_host_stays():
    not_ready = catalogue.NODE_NOT_READY.report(hosts=("w1", "w2"), fixes=catalogue.NOT_CONVERGED.fixes_for("w1"))
    assert judged(changed(), problems=(not_ready,)) == [("NodeNotReady", "error"), *NAMED]
