"""The phases of a rollout: where its gates and traffic shifts are."""

import pytest
from kubefort.model.operations.operation import GateSettings, RolloutOptions
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.lifecycle import rollout
from kubefort_coordinator.lifecycle.rollout.gate import HealthGate
from kubefort_coordinator.lifecycle.upgrade.node_phases import UpgradeNodes

OPTIONS = RolloutOptions(hosts=("cp2", "cp1", "w1"))


@pytest.fixture
def cluster(simulate):
    return simulate(3, 1)


def plan(cluster, options=OPTIONS, idle=(), **more):
    return rollout.phases(
        options, cluster.coordinator, lambda batch: [] if batch[0] in idle else [UpgradeNodes(hosts=batch)], **more
    )


def outline(phases: tuple[Phase, ...]) -> str:
    return " ".join(each.host if isinstance(each, UpgradeNodes) else each.name for each in phases)


@pytest.mark.parametrize(
    ("more", "expected"),
    [
        ({}, "record-health hand-over-vip cp2 gate hand-over-vip cp1 gate w1 gate"),
        ({"restarts": ["kube-scheduler"]}, "record-health cp2 gate cp1 gate w1 gate"),
        (
            {"restarts": ["kubelet"], "idle": ("cp2", "cp1")},
            "record-health record-connectivity w1 check-connectivity gate",
        ),
        ({"restarts": [], "require_healthy": True}, "check-cluster gate cp2 gate cp1 gate w1 gate"),
        ({"idle": ("cp2", "cp1")}, "record-health w1 gate"),
        ({"idle": OPTIONS.hosts}, ""),
    ],
)
def test_gates_and_traffic_shifts_surround_the_steps(cluster, more, expected):
    assert outline(plan(cluster, **more)) == expected


def test_resuming_a_repair_does_not_repeat_the_gate_of_the_broken_host(cluster):
    assert {each.host for each in plan(cluster) if isinstance(each, HealthGate)} == {""}


def test_only_the_window_holds_back_the_first_host_of_a_repair(cluster):
    gate = plan(cluster, RolloutOptions(hosts=("w1",), gate=GateSettings(windows=("22:00-04:00",))))[1]
    assert isinstance(gate, HealthGate)
    assert gate.settings.windows == ("22:00-04:00",)
    assert {*gate.settings.ignored} == {"nodes", "etcd", "pods", "errors", "connectivity"}
