"""How many batches a change of settings needs on 500 hosts."""

from collections.abc import Iterator
from typing import Any

import pytest
from kubefort.model.hosts.status import Facts
from kubefort.model.operations.operation import ConfigureArguments
from kubefort.model.settings.cluster import Cluster, Role
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import OPERATION_ID, Phase
from kubefort_coordinator.core.state.records.documents import ClusterRecord, CoordinatorSettings, HostRecord
from kubefort_coordinator.lifecycle.reconfigure import settings
from kubefort_coordinator.registry import with_features

from tests.support.coordinator.rollouts import batch_with

NAMES = tuple(f"h{index:03}" for index in range(500))
MOTD = {"path": "/etc/motd", "content": "hello", "allHosts": True}


@pytest.fixture(scope="module")
def coordinator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Coordinator]:
    coordinator = with_features(Coordinator(tmp_path_factory.mktemp("state")))
    records = coordinator.records
    with records.transaction():
        records.put_settings(CoordinatorSettings("10.0.0.1"))
        records.put_cluster(
            ClusterRecord(Cluster("v1.36.2", pod_subnets=("10.128.0.0/12",)), NAMES[0], bootstrapped=True)
        )
        for index, name in enumerate(NAMES):
            facts = Facts(hostname=name, machine_id=name, address=f"10.0.{index // 250}.{index % 250 + 1}")
            role: Role = "control-plane" if index < 3 else "worker"
            records.put_host(HostRecord(name, role, facts.address, facts, index, stage="node", joined=True))
    coordinator.publisher.publish()
    yield coordinator
    coordinator.close()


def changes(coordinator: Coordinator, **arguments: Any) -> list[Phase]:
    """Return the phases that change hosts. Each must have a record of what works for pods, and a gate after it."""
    phases = settings.phases(ConfigureArguments(hosts=NAMES, **arguments), coordinator)
    changing = [phase for phase in phases if phase.name == "reconfigure"]
    for name in ("record-connectivity", "gate"):
        assert sum(phase.name == name for phase in phases) == len(changing)
    return changing


def sizes(coordinator: Coordinator, **arguments: Any) -> list[int]:
    return [len(phase.hosts) for phase in changes(coordinator, **arguments)]


@pytest.mark.parametrize("fields", [{"files": [MOTD]}, {"sysctls": {"vm.swappiness": "1"}}, {"kernel_modules": ["a"]}])
def test_change_that_restarts_nothing_has_few_batches(coordinator: Coordinator, fields: dict[str, object]) -> None:
    assert sizes(coordinator, fields=fields) == [1, 1, 1, 1, 6, 56, 434]


def test_file_of_the_kubelet_goes_to_a_tenth_of_the_workers_at_most(coordinator: Coordinator) -> None:
    assert max(sizes(coordinator, fields={"files": [{**MOTD, "components": ["kubelet"]}]})) == 49


def test_limit_of_the_operator_applies(coordinator: Coordinator) -> None:
    assert max(sizes(coordinator, fields={"files": [MOTD]}, max_unavailable="20")) == 20


def test_file_that_no_worker_gets_leaves_them_out(coordinator: Coordinator) -> None:
    assert sizes(coordinator, fields={"files": [{**MOTD, "allHosts": False}]}) == [1, 1, 1]


def test_batches_grow_from_one_host_again_after_a_failure(coordinator: Coordinator) -> None:
    fields = {"files": [MOTD]}
    with OPERATION_ID.set("configure-1"):
        batch = batch_with(settings.phases(ConfigureArguments(hosts=NAMES, fields=fields), coordinator), NAMES[10])
        batch.tracker.grow_from_one_host(batch.position, batch.hosts)
        assert sizes(coordinator, fields=fields)[3:] == [1, 6, 1, 6, 56, 427]
