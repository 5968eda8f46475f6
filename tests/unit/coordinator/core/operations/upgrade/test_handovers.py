"""What an upgrade does so that Services keep following their pods: it releases leases, and waits for kube-proxy."""

import copy
from typing import Any

import pytest
from kubefort.errors import Unavailable
from kubefort.model.hosts.spec import Artifact
from kubefort.model.reports.health import HostHealth
from kubefort_coordinator.core.checks import host_health
from kubefort_coordinator.core.engine.phase import DONE, Done, Wait
from kubefort_coordinator.core.operations.upgrade import leases
from kubefort_coordinator.core.operations.upgrade.node_phases import UpgradeNodes
from kubefort_coordinator.core.phases import drain
from kubefort_coordinator.core.phases.kube_proxy import STALLED_S, UpdateKubeProxy
from kubefort_coordinator.core.state.records.documents import NodeUpgradeState, UpgradeRecord
from msgspec.structs import replace

from tests.support.coordinator.simulated_hosts import HOSTS, Fleet

NEW, MANAGER = "v1.37.0", "kube-controller-manager"


class Api:
    """An API server with the two leases and kube-proxy's DaemonSet."""

    def __init__(self) -> None:
        self.objects: dict[str, Any] = {}
        self.patches: list[tuple[str, Any]] = []
        self.applied: list[str] = []
        self.is_down = False
        self.renew(MANAGER, "cp1_old")
        self.renew("kube-scheduler", "cp2_old")

    def renew(self, name: str, holder: str) -> None:
        version = int(self.objects[name]["metadata"]["resourceVersion"]) + 1 if name in self.objects else 1
        self.objects[name] = {"metadata": {"resourceVersion": str(version)}, "spec": {"holderIdentity": holder}}

    async def get(self, kind: str, name: str, *_: str) -> Any:
        if self.is_down:
            raise Unavailable("down")
        return copy.deepcopy(self.objects.get(name))

    async def patch(self, kind: str, name: str, patch: Any, *_: str) -> None:
        self.patches.append((name, patch))
        self.renew(name, patch["spec"]["holderIdentity"])

    async def apply(self, wanted: Any) -> None:
        self.applied.append(wanted["kind"])

    async def list(self, *_: str, labels: str) -> Any:
        return self.objects.get(labels, [])


@pytest.fixture
def api(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> Api:
    async def nothing(*_: object) -> str:
        return ""

    found = Api()
    monkeypatch.setattr(fleet.coordinator, "kubernetes", lambda *_: found)
    monkeypatch.setattr(drain, "drain_host", nothing)
    monkeypatch.setattr(host_health, "node_blocker", nothing)
    return found


async def switched(fleet: Fleet, monkeypatch: pytest.MonkeyPatch, *, converged: bool = True) -> UpgradeNodes:
    """Return the phase after it has prepared cp1 and has given it the new version."""
    phase, coordinator = UpgradeNodes("cp1", NEW), fleet.coordinator
    assert await phase.prepare(coordinator, coordinator.records.require_host("cp1")) is None
    set_step(fleet, "node")
    monkeypatch.setattr(host_health, "not_converged", lambda *_: "" if converged else "cp1")
    return phase


def set_step(fleet: Fleet, step: Any) -> None:
    records = fleet.coordinator.records
    records.put_host(replace(records.require_host("cp1"), node_upgrade=NodeUpgradeState(NEW, step)))


async def poll(fleet: Fleet, phase: UpgradeNodes, times: int = 3) -> None:
    for _ in range(times):
        assert await phase.health_blocker(fleet.coordinator, "cp1") == ""
        fleet.passed += leases.STILL_S


async def test_lease_of_a_replaced_process_is_released_once(
    fleet: Fleet, api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    phase = await switched(fleet, monkeypatch)
    api.is_down = True
    await poll(fleet, phase)
    api.is_down = False
    await poll(fleet, phase, 5)
    assert api.patches == [(MANAGER, {"metadata": {"resourceVersion": "1"}, "spec": {"holderIdentity": ""}})]


@pytest.mark.parametrize("doubt", ["not converged", "reverted", "renewed", "recent", "new holder", "same hostname"])
async def test_lease_is_kept_if_its_holder_may_run(
    fleet: Fleet, api: Api, monkeypatch: pytest.MonkeyPatch, doubt: str
) -> None:
    if doubt == "same hostname":
        other = fleet.coordinator.records.require_host("cp2")
        fleet.coordinator.records.put_host(replace(other, facts=replace(other.facts, hostname="cp1")))
    phase = await switched(fleet, monkeypatch, converged=doubt != "not converged")
    if doubt == "reverted":
        set_step(fleet, "artifacts")
    if doubt == "new holder":
        api.renew(MANAGER, "cp1_new")
    for _ in range(4):
        await phase.health_blocker(fleet.coordinator, "cp1")
        fleet.passed += 1.0 if doubt == "recent" else leases.STILL_S
        if doubt == "renewed":
            api.renew(MANAGER, "cp1_old")
    assert api.patches == []


@pytest.fixture
def status(fleet: Fleet, api: Api, monkeypatch: pytest.MonkeyPatch) -> dict[str, int]:
    """The status of kube-proxy's DaemonSet in an upgrade, with one pod left to replace."""
    coordinator = fleet.coordinator
    images = tuple(Artifact("image", name, "0" * 64, 1, f"{name}:1") for name in ("kube-proxy", "coredns"))
    monkeypatch.setattr(coordinator.publisher, "artifacts", lambda: images)
    cluster = replace(fleet.record.cluster, endpoint="192.0.2.100:6443")
    coordinator.records.put_cluster(
        replace(fleet.record, cluster=cluster, upgrade=UpgradeRecord("v1.35.6", NEW, HOSTS))
    )
    status = {"desiredNumberScheduled": 4, "updatedNumberScheduled": 3, "numberAvailable": 4}
    api.objects["kube-proxy"] = {"metadata": {"name": "kube-proxy"}, "status": status}
    return status


@pytest.mark.parametrize("finishes", [True, False])
async def test_kube_proxy_rolls_out_alone_for_a_limited_time(
    fleet: Fleet, api: Api, status: dict[str, int], finishes: bool
) -> None:
    coordinator, phase = fleet.coordinator, UpdateKubeProxy()
    for _ in range(2):
        assert isinstance(await phase.run(coordinator), Wait)
    assert (api.applied.count("DaemonSet"), api.applied.count("Deployment")) == (1, 0)
    status["updatedNumberScheduled"] += finishes
    fleet.passed += STALLED_S
    outcome = await phase.run(coordinator)
    assert isinstance(outcome, Done)
    assert (outcome == DONE) == finishes


@pytest.mark.parametrize("at_first", [HostHealth(proxy_stale=True), None], ids=["stale", "silent"])
@pytest.mark.parametrize("syncs", [True, False])
async def test_a_ready_kube_proxy_counts_once_it_has_synced_its_rules(
    fleet: Fleet,
    api: Api,
    status: dict[str, int],
    monkeypatch: pytest.MonkeyPatch,
    at_first: HostHealth | None,
    syncs: bool,
) -> None:
    async def ask_health(host: str) -> HostHealth:
        asked.append(host)
        if (answer := answers[host]) is None:
            raise TimeoutError
        return answer

    coordinator, phase = fleet.coordinator, UpdateKubeProxy()
    answers, asked = {"cp1": HostHealth(), "cp2": at_first}, list[str]()
    monkeypatch.setattr(coordinator.questions, "ask_health", ask_health)
    pods = [{"metadata": {}, "spec": {"nodeName": name}} for name in ("cp1", "cp2", "not-enrolled", None)]
    status["updatedNumberScheduled"] += 1
    api.objects["k8s-app=kube-proxy"] = [{**pods[0], "metadata": {"deletionTimestamp": "2027-01-01T00:00:00Z"}}]
    assert await phase.run(coordinator) == Wait("kube-proxy on cp1 to sync its rules", 2.0)
    api.objects["k8s-app=kube-proxy"] = pods
    assert await phase.run(coordinator) == Wait("kube-proxy on cp2 to sync its rules", 2.0)
    if syncs:
        answers["cp2"] = HostHealth()
        assert await phase.run(coordinator) == DONE
    else:
        fleet.passed += STALLED_S
        assert await phase.run(coordinator) == Done("no confirmation that kube-proxy on cp2 has synced its rules")
    assert asked == ["cp1", "cp2", "cp2"]
