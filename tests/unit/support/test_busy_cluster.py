"""The simulated Kubernetes of `make bench-busy` behaves like the real one, and its judge can fail."""

import json
from dataclasses import dataclass

import pytest

from tests.bench.busy import Tenants
from tests.bench.busy_cluster import START_S, STOP_S, BusyCluster
from tests.explore.loop import Loop
from tests.explore.rest import Object, is_ready

PODS = "/api/v1/namespaces/team-0/pods"
NODES = ("w1", "w2", "w3")


@dataclass
class World:
    loop: Loop
    cluster: BusyCluster
    tenants: Tenants

    def ask(self, method: str, target: str) -> tuple[int, Object]:
        code, body = self.cluster.answer(method, target)
        return code, json.loads(body)

    def pods(self, query: str = "") -> list[Object]:
        return [*self.ask("GET", f"{PODS}?{query}")[1]["items"]]

    def deploy(self, size: int, *, has_budget: bool = False, is_stateful: bool = False) -> list[str]:
        """Create a workload, wait until it is ready, and return the paths of its pods."""
        self.tenants.create(size, has_budget=has_budget, is_stateful=is_stateful)
        self.loop.run_for(START_S)
        return [f"{PODS}/{each['metadata']['name']}" for each in self.pods()]

    def start_kubelet(self, name: str, version: str = "old") -> None:
        self.cluster.kubelet_started(name, "192.0.2.1", version, "boot", is_worker=True)


@pytest.fixture
def world() -> World:
    loop = Loop(0.0)  # type: ignore[abstract]  # it has no I/O
    loop.exact, cluster = True, BusyCluster(loop)
    made = World(loop, cluster, Tenants(cluster, len(NODES), seed=1))
    for name in NODES:
        made.start_kubelet(name)
    return made


def test_deleting_pods_directly_violates_their_budget_and_empties_their_workload(world: World) -> None:
    seen = []
    for pod in world.deploy(3, has_budget=True):
        world.ask("DELETE", pod)
        seen.append((world.cluster.budget_violations, len(world.cluster.emptied)))
    assert seen == [(0, 0), (1, 0), (2, 1)]


def test_evicting_all_pods_of_a_workload_without_a_budget_empties_it(world: World) -> None:
    assert [world.ask("POST", f"{pod}/eviction")[0] for pod in world.deploy(2)] == [201, 201]
    assert (world.cluster.emptied, world.cluster.budget_violations) == ({("team-0", "app1")}, 0)


@pytest.mark.parametrize(("is_stateful", "seconds"), [(False, START_S), (True, STOP_S + START_S)])
def test_a_budget_refuses_an_eviction_until_the_last_replacement_is_ready(
    world: World, is_stateful: bool, seconds: float
) -> None:
    first, second = world.deploy(2, has_budget=True, is_stateful=is_stateful)
    assert world.tenants.floor_s() == seconds + STOP_S
    assert world.ask("POST", f"{second}/eviction?dryRun=All")[0] == 201
    assert world.ask("POST", f"{first}/eviction")[0] == 201
    world.loop.run_for(seconds - 1)
    assert world.ask("POST", f"{second}/eviction")[0] == 429
    world.loop.run_for(1)
    assert world.ask("POST", f"{second}/eviction")[0] == 201
    assert (world.cluster.emptied, world.cluster.budget_violations) == (set(), 0)


@pytest.mark.parametrize(("command", "ready", "unready"), [("serve", 8, 0), ("sreve", 6, 4)])
def test_a_rolling_update_replaces_all_pods_unless_the_new_ones_crash(
    world: World, command: str, ready: int, unready: int
) -> None:
    world.deploy(8)
    template = {"spec": {"containers": [{"name": "app", "command": [command]}]}}
    world.cluster.patch("deployments", world.cluster.all("deployments")[0], {"spec": {"template": template}})
    world.cluster.reconcile()
    world.loop.run_for(600)
    assert sorted(map(is_ready, world.pods())) == [False] * unready + [True] * ready
    assert sum("image" in each["spec"]["containers"][0] for each in world.pods()) == (ready if unready else 0)


def test_the_scheduler_spreads_pods_and_respects_cordons_and_capacity(world: World) -> None:
    world.cluster.patch("nodes", world.cluster.all("nodes")[0], {"spec": {"unschedulable": True}})
    world.deploy(60)
    assert [len(world.pods(f"fieldSelector=spec.nodeName={name}")) for name in (*NODES, "")] == [0, 28, 28, 4]


def test_pods_never_become_ready_on_a_worker_with_the_bad_version(world: World) -> None:
    world.cluster.bad_version = "new"
    world.start_kubelet("w2", "new")
    world.deploy(3)
    assert [each["spec"]["nodeName"] for each in world.pods() if not is_ready(each)] == ["w2"]
    assert world.cluster.broken_nodes == {"w2"}


def test_the_pages_of_a_list_show_one_moment(world: World) -> None:
    paths = world.deploy(3)
    first = world.ask("GET", f"{PODS}?limit=2&labelSelector=app in (app1),!other")[1]
    world.ask("DELETE", f"{paths[2]}?gracePeriodSeconds=0")
    rest = world.ask("GET", f"{PODS}?limit=2&continue={first['metadata']['continue']}")[1]
    assert [f"{PODS}/{each['metadata']['name']}" for each in (*first["items"], *rest["items"])] == paths
    assert "continue" not in rest["metadata"]
