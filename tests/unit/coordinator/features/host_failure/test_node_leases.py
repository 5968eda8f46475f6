"""A control-plane node that is not drained stays Ready while its API server restarts."""

import asyncio
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from kubefort.model.hosts.status import Condition, NodeStatus
from kubefort_coordinator.features.host_failure.node_leases import MAX_RENEWAL_S, NodeLeases

from tests.support.coordinator.simulated_hosts import HOSTS, Fleet

LEASE = {"metadata": {"resourceVersion": "7"}, "spec": {"renewTime": "2027-01-01T00:00:00.000000Z"}}
RENEWED = {"metadata": {"resourceVersion": "7"}, "spec": {"renewTime": "2027-01-01T00:00:01.000000+00:00"}}


@pytest.mark.parametrize("doubt", ["", "serving", "kubelet", "disconnected", "no-operation", "too-long"])
async def test_lease_is_renewed_only_for_a_healthy_kubelet_whose_api_server_restarts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, doubt: str
) -> None:
    fleet, api = Fleet(tmp_path), mock.AsyncMock()
    coordinator: Any = fleet.coordinator
    for task in fleet.tasks:
        task.cancel()
    api.get.return_value, coordinator.kubernetes = LEASE, mock.Mock(return_value=api)
    monkeypatch.setattr(coordinator.records, "running", lambda: [] if doubt == "no-operation" else ["upgrade"])
    for name in HOSTS:
        server = Condition("kube-apiserver", name != "cp2" or doubt == "serving")
        conditions = (server, Condition("kubelet", doubt != "kubelet"))
        facts = coordinator.records.require_host(name).facts
        coordinator.sessions.status(name, NodeStatus(1, False, facts, conditions=conditions))
    if doubt == "disconnected":
        coordinator.sessions.disconnected("cp2")
    controller = NodeLeases(coordinator, fleet.runner)
    for seconds in (0.0, MAX_RENEWAL_S if doubt == "too-long" else 50.0):
        api.patch.reset_mock()
        fleet.passed += seconds
        await controller.check()
        await asyncio.gather(*controller.tasks.values())
    await fleet.close()
    assert [each.args[:4] for each in api.patch.call_args_list] == (
        [] if doubt else [("Lease", "cp2", RENEWED, "kube-node-lease")]
    )
    assert all(each.args == ("cp1", "cp3") for each in coordinator.kubernetes.call_args_list)
