"""What is said of a cluster before its upgrade."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from kubefort.errors import Unavailable
from kubefort.model.status import Condition, NodeStatus
from kubefort_coordinator.operations.upgrade.compatibility import check_compatibility

from tests.support.coordinator.simulated_hosts import Fleet


class Api:
    """A cluster with one thing wrong each."""

    def __init__(self, containerd: str = "2.1.0", pressure: str = "False", *, away: bool = False) -> None:
        conditions = [{"type": "Ready", "status": "True"}, {"type": "DiskPressure", "status": pressure}]
        info = {"containerRuntimeVersion": f"containerd://{containerd}"}
        self.node = {"metadata": {"name": "w1"}, "status": {"conditions": conditions, "nodeInfo": info}}
        self.away = away

    async def metrics(self) -> str:
        if self.away:
            raise Unavailable("nobody answers")
        return ""

    async def list(self, kind: str, **_: str) -> list[dict[str, Any]]:
        return [self.node] if kind == "Node" else []


@pytest.mark.parametrize(
    ("api", "version", "words"),
    [
        (Api(), "v1.37.0", ""),
        (Api("1.7.24"), "v1.36.3", ""),
        (Api("1.7.24"), "v1.37.0", "w1: kubelet v1.37.0 needs containerd 2.0 or newer"),
        (Api(pressure="True"), "v1.37.0", "w1 is short of disk"),
        (Api(away=True), "v1.37.0", "could not be seen: nobody answers"),
    ],
)
async def test_each_fault_is_one_sentence(api: Api, version: str, words: str, tmp_path: Path) -> None:
    fleet = Fleet(tmp_path)
    try:
        await fleet.until_reported()
        coordinator: Any = fleet.coordinator
        coordinator.kubernetes = lambda *_: api
        said = await check_compatibility(coordinator, version)
        assert len(said) == bool(words)
        assert words in " ".join(said)
    finally:
        await fleet.close()


async def test_a_host_that_is_not_well_is_named(tmp_path: Path) -> None:
    fleet = Fleet(tmp_path)
    try:
        await fleet.until_reported()
        coordinator: Any = fleet.coordinator
        coordinator.kubernetes = lambda *_: Api()
        coordinator.publisher.update_host("cp2", joined=True)
        await fleet.until_reported()
        facts, generation = coordinator.records.require_host("cp2").facts, coordinator.publisher.spec("cp2").generation
        sick = (Condition("etcd", ok=False, message="no leader"),)
        coordinator.sessions.status("cp2", NodeStatus(generation, True, facts, sick))
        (said,) = await check_compatibility(coordinator, "v1.37.0")
        assert said == "nothing is changed before this is so: etcd on cp2 to be healthy (no leader)"
    finally:
        await fleet.close()
