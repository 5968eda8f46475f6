"""Compatibility warnings before an upgrade."""

from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from kubefort.errors import Unavailable
from kubefort.model.hosts.status import Condition, NodeStatus
from kubefort_coordinator.core.operations.upgrade.compatibility import check_compatibility

from tests.support.coordinator.simulated_hosts import Fleet


class Api:
    """A fake API server with one configurable node."""

    def __init__(self, containerd: str = "2.1.0", pressure: str = "False", *, unreachable: bool = False) -> None:
        conditions = [{"type": "Ready", "status": "True"}, {"type": "DiskPressure", "status": pressure}]
        info = {"containerRuntimeVersion": f"containerd://{containerd}"}
        self.node = {"metadata": {"name": "w1"}, "status": {"conditions": conditions, "nodeInfo": info}}
        self.unreachable = unreachable

    async def metrics(self) -> str:
        if self.unreachable:
            raise Unavailable("connection refused")
        return ""

    async def pages(self, kind: str, **_: str) -> AsyncIterator[Sequence[dict[str, Any]]]:
        yield await self.list(kind)

    async def list(self, kind: str, **_: str) -> list[dict[str, Any]]:
        return [self.node] if kind == "Node" else []


@pytest.mark.parametrize(
    ("api", "version", "words"),
    [
        (Api(), "v1.37.0", ""),
        (Api("1.7.24"), "v1.37.0", ""),
        (Api(pressure="True"), "v1.37.0", "w1 has disk pressure"),
        (Api(unreachable=True), "v1.37.0", "connection refused"),
    ],
)
async def test_each_problem_gives_one_warning(api: Api, version: str, words: str, tmp_path: Path) -> None:
    fleet = Fleet(tmp_path)
    try:
        await fleet.until_reported()
        coordinator: Any = fleet.coordinator
        coordinator.kubernetes = lambda *_: api
        warnings = await check_compatibility(coordinator, version)
        assert len(warnings) == bool(words)
        assert words in " ".join(warnings)
    finally:
        await fleet.close()


async def test_unhealthy_host_is_reported(tmp_path: Path) -> None:
    fleet = Fleet(tmp_path)
    try:
        await fleet.until_reported()
        coordinator: Any = fleet.coordinator
        coordinator.kubernetes = lambda *_: Api()
        coordinator.publisher.update_host("cp2", joined=True)
        await fleet.until_reported()
        facts, generation = coordinator.records.require_host("cp2").facts, coordinator.publisher.spec("cp2").generation
        unhealthy = (Condition("etcd", ok=False, message="no leader"),)
        coordinator.sessions.status("cp2", NodeStatus(generation, True, facts, unhealthy))
        (warning,) = await check_compatibility(coordinator, "v1.37.0")
        assert all(fact in warning for fact in ("etcd", "cp2", "no leader"))
    finally:
        await fleet.close()
