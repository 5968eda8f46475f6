"""The pace of kube-proxy's rollout."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from kubefort.model.hosts.spec import Artifact
from kubefort.model.reports.health import HostHealth
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait
from kubefort_coordinator.core.phases.kube_proxy import UpdateKubeProxy, WaitForKubeProxy
from kubefort_coordinator.core.phases.objects import ApplyCoreComponents
from msgspec.structs import replace

from tests.support.coordinator.simulated_hosts import Fleet

WORKERS = [f"w{index}" for index in range(1, 61)]


class Cluster:
    """The API server, the DaemonSet controller and the agents. The nodes in `off` count as unavailable."""

    def __init__(self, fleet: Fleet) -> None:
        self.fleet, self.limit, self.works = fleet, 1, True
        self.updated: list[str] = []
        self.off: set[str] = set()
        self.batches: list[int] = []

    async def apply(self, wanted: Any) -> None:
        if wanted["kind"] == "DaemonSet":
            self.limit = wanted["spec"]["updateStrategy"].get("rollingUpdate", {}).get("maxUnavailable", 1)

    create_if_missing = apply

    async def get(self, kind: str, name: str, *_: str) -> Any:
        if kind == "Node":
            ready = {"type": "Ready", "status": str(name not in self.off)}
            return {"metadata": {"name": name}, "status": {"conditions": [ready]}}
        status = {
            "desiredNumberScheduled": len(WORKERS),
            "updatedNumberScheduled": len(self.updated),
            "numberAvailable": len(WORKERS) - len(self.off),
        }
        return {"metadata": {"name": name}, "status": status} if kind == "DaemonSet" else None

    async def ask_health(self, host: str) -> HostHealth:
        if not self.fleet.coordinator.sessions.session(host).connections:
            raise TimeoutError
        return HostHealth(proxy_stale=not self.works)

    async def roll(self, phase: Phase, rounds: int = 100) -> Outcome:
        """Run the phase, and replace as many pods as it allows once a minute."""
        while isinstance(outcome := await phase.run(self.fleet.coordinator), Wait) and len(self.batches) < rounds:
            due = [name for name in WORKERS if name not in (*self.updated, *self.off)][: self.limit - len(self.off)]
            self.updated += due
            self.batches.append(len(due))
            self.fleet.passed += 60
        return outcome

    async def list(self, *_: str, labels: str) -> Any:
        return [{"metadata": {}, "spec": {"nodeName": name}} for name in self.updated]


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    fleet = Fleet(tmp_path)
    coordinator, cluster = fleet.coordinator, Cluster(fleet)
    for task in fleet.tasks:
        task.cancel()
    worker = coordinator.records.require_host("w1")
    with coordinator.records.transaction():
        for name in WORKERS:
            coordinator.records.put_host(replace(worker, name=name, joined=True))
    for name in WORKERS[1:]:
        coordinator.sessions.connected(name)
    settings = replace(fleet.record.cluster, endpoint="192.0.2.100:6443")
    coordinator.records.put_cluster(replace(fleet.record, cluster=settings))
    images = tuple(Artifact("image", name, "0" * 64, 1, f"{name}:1") for name in ("kube-proxy", "coredns"))
    monkeypatch.setattr(coordinator.publisher, "artifacts", lambda *_: images)
    monkeypatch.setattr(coordinator, "kubernetes", lambda: cluster)
    monkeypatch.setattr(coordinator.questions, "ask_health", cluster.ask_health)
    monkeypatch.setattr(coordinator.sessions, "is_overdue", lambda n: not coordinator.sessions.session(n).connections)
    yield cluster
    await fleet.close()


@pytest.mark.parametrize("phase", [UpdateKubeProxy, WaitForKubeProxy])
@pytest.mark.parametrize(("option", "most"), [("", 6), ("1", 1), ("25%", 15)])
async def test_pace_grows_from_one_to_the_limit_and_returns_to_one(
    cluster: Cluster, phase: type[UpdateKubeProxy | WaitForKubeProxy], option: str, most: int
) -> None:
    assert await cluster.roll(phase(max_unavailable=option)) == DONE
    assert (cluster.batches[0], max(cluster.batches), sum(cluster.batches), cluster.limit) == (1, most, 60, 1)


async def test_pods_that_are_ready_but_do_not_sync_do_not_raise_the_pace(cluster: Cluster) -> None:
    cluster.works = False
    await cluster.roll(UpdateKubeProxy(), rounds=10)
    assert cluster.batches == [1] * 10


async def test_change_after_an_aborted_rollout_starts_with_one_pod(cluster: Cluster) -> None:
    await cluster.roll(UpdateKubeProxy(), rounds=5)
    assert cluster.limit == 6
    await ApplyCoreComponents().run(cluster.fleet.coordinator)
    assert cluster.limit == 1


@pytest.mark.parametrize("is_off", [True, False], ids=["host", "agent"])
async def test_a_dead_host_or_agent_is_not_waited_for(cluster: Cluster, is_off: bool) -> None:
    cluster.fleet.coordinator.sessions.disconnected("w60")
    cluster.off = {"w60"} if is_off else set()
    assert await cluster.roll(UpdateKubeProxy()) == DONE
    assert (min(cluster.batches), max(cluster.batches), sum(cluster.batches)) == (1, 6, 60 - is_off)
