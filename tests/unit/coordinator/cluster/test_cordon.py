"""The drain timeout."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from kubefort.errors import KubefortError
from kubefort.model.operation import DrainSettings
from kubefort_coordinator.cluster import cordon

from tests.support.coordinator.fakes import FakeKubernetes
from tests.support.coordinator.simulated_hosts import Fleet

WEB: dict[str, Any] = {
    "metadata": {"name": "web", "namespace": "shop", "ownerReferences": [{"kind": "ReplicaSet", "controller": True}]},
    "spec": {"nodeName": "w1"},
}


async def test_drain_timeout_uses_monotonic_time(tmp_path: Path) -> None:
    fleet, kubernetes = Fleet(tmp_path), FakeKubernetes()
    coordinator: Any = fleet.coordinator
    coordinator.kubernetes = kubernetes.of
    kubernetes.coordinators.append(coordinator)
    kubernetes.pods.append(WEB)
    kubernetes.budgets["web"] = "no"
    await cordon.hold(coordinator, "w1")
    settings = DrainSettings(600.0, "delete")
    for change in (0, 3600, -7200):
        fleet.now += change
        assert await cordon.evict_pods(coordinator, "w1", settings) == "pod shop/web to be evicted (no)"
    fleet.passed += 601
    with pytest.raises(KubefortError, match="timed out after 600 s"):
        await cordon.evict_pods(coordinator, "w1", DrainSettings(600.0))
    await cordon.evict_pods(coordinator, "w1", settings)
    assert "delete web" not in kubernetes.log, "a resumed drain gets the full timeout again"
    fleet.passed += 601
    await cordon.evict_pods(coordinator, "w1", settings)
    assert kubernetes.log[-1] == "delete web"
    await fleet.close()
