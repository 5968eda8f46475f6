"""make bench-busy: the real kfctl and coordinator upgrade 50 and then 500 simulated hosts while other people deploy.

Hosts, Kubernetes and the clock are simulated; docs/measured.md lists the assumptions. Three hosts are the
control plane. Each worker is 70% full with 20 pods. The workers are in ten racks, which take turns in their names.
    needed_a_person: How often the upgrade paused or failed. A person then repairs all broken deploys, and resumes it.
    emptied: Workloads of two or more pods whose last ready pod Kubefort evicted or deleted.
    budget_violations: Ready pods that Kubefort removed although their budget needed them.
    zone_violations: Cordons after which a batch spanned racks, or had all workers of a rack with several.
    hosts_broken: In a further run, tenants' pods never become ready on a worker with the new version. These many
        workers got it before the upgrade stopped.
    minutes_N: From the command to the end of the upgrade of N hosts. It is null if the run ended at a limit.
    floor_minutes_N: What the budgets alone need; see `Tenants.floor_s`.
    largest_batch: The most nodes that were cordoned at once.

Variables: HOSTS=50,500,broken chooses the runs. SEED=1. MINUTES=480 limits each run. ROLLBACK_MINUTES=5 is explained at
`Tenants`; "inf" turns it off. VERBOSE=1 prints each phase.
"""

import asyncio
import contextlib
import gc
import json
import math
import os
import random
import sys
import tempfile
import time
from collections.abc import AsyncGenerator, Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import msgspec
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Facts
from kubefort.model.operations.operation import BootstrapArguments, OperationState
from kubefort.model.settings.cluster import Cluster, HostEntry, VirtualIP
from kubefort_coordinator.core.clients.kubernetes import http

from tests.bench.busy_api import Key, key_of
from tests.bench.busy_cluster import NODE_MIB, NODE_MILLICORES, START_S, STOP_S, TENANT, TYPO, BusyCluster
from tests.explore import simulation as explorer
from tests.explore import templates
from tests.explore.bundles import bundle
from tests.explore.etcd import Raft
from tests.explore.host import KUBELET, Agent, Host, Process
from tests.explore.promises import Violation
from tests.explore.rest import Object

OLD, NEW, ETCD_VERSION = "v1.35.6", "v1.36.2", "3.6.13"
CONTROL_PLANES, PODS_PER_WORKER, FULL = 3, 20, 0.7
DEPLOYS_PER_MINUTE, BROKEN_SHARE, STATEFUL_SHARE = 3, 1 / 20, 1 / 10
WORKER_RESTART_S, CONTROL_PLANE_RESTART_S = 14.0, 28.0
"""In `make bench-upgrade`, two workers take 28 s and three control-plane hosts 85 s, with their short drains."""
WORKER_MB, CONTROL_PLANE_MB, UNPACK_S = 150, 400, 10.0
"""Estimates of what a host downloads for a new version, and of the time to import it."""
LINK_MB_PER_S = 125 / 1.1
"""All hosts share the coordinator's link of 1 Gbit/s, as in `make bench-artifacts`."""
REQUEST_S, REQUEST_CPU_S, BYTES_PER_S = 0.005, 0.001, 20e6
"""Estimates of the latency of an API request, and of the coordinator's CPU time for it. Its size adds to both."""
RACKS = 10
MAX_PERSONS, BROKEN_RUN_HOSTS = 100, 50


class Tenants:
    """The people who own the workloads. A deploy is a new workload, a new version or a new size, with equal chances.

    They keep the cluster as full as it began. A broken deploy stays, unless it uses up its own budget: no drain could
    then ever finish without overriding that. Its owner rolls it back after `rollback_s`, as `helm --atomic` does.
    """

    def __init__(self, cluster: BusyCluster, workers: int, seed: int, rollback_s: float = math.inf) -> None:
        self._cluster, self._random, self._rollback_s = cluster, random.Random(seed), rollback_s
        self._target, self._namespaces = workers * PODS_PER_WORKER, max(1, workers // 5)
        self._resources: dict[Key, str] = {}
        self._broken: dict[Key, Object | None] = {}  # → the last template that worked
        self.deploys = self.broken_deploys = self.rolled_back = self._created = 0

    def fill(self) -> None:
        missing = self._target
        while missing >= 2:
            size = min(missing, self._random.randint(2, 20))
            self.create(size, has_budget=self._created % 2 == 0, is_stateful=self._random.random() < STATEFUL_SHARE)
            missing -= size

    def create(self, size: int, *, has_budget: bool, is_stateful: bool = False, works: bool = True) -> Key:
        self._created += 1
        namespace, name = key = f"{TENANT}{self._created % self._namespaces}", f"app{self._created}"
        metadata, selector = {"name": name, "namespace": namespace}, {"matchLabels": {"app": name}}
        self._cluster.put("namespaces", {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}})
        if has_budget:
            budget = {"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": metadata}
            self._cluster.put("poddisruptionbudgets", budget | {"spec": {"selector": selector, "maxUnavailable": 1}})
        spec = {"replicas": size, "selector": selector, "template": self._template(name, works=works)}
        if is_stateful:
            spec |= {"serviceName": name, "podManagementPolicy": "Parallel"}
            spec |= {"updateStrategy": {"type": "RollingUpdate"}}
        else:
            limits = {"maxSurge": "25%", "maxUnavailable": "25%"}
            spec |= {"strategy": {"type": "RollingUpdate", "rollingUpdate": limits}}
        kind = "StatefulSet" if is_stateful else "Deployment"
        self._resources[key] = resource = f"{kind.lower()}s"
        self._cluster.put(resource, {"apiVersion": "apps/v1", "kind": kind, "metadata": metadata, "spec": spec})
        self._cluster.reconcile()
        return key

    def _template(self, name: str, *, works: bool) -> Object:
        share = FULL / PODS_PER_WORKER
        container = {
            "name": "app",
            "image": f"registry.example/{name}:{self.deploys}",
            "command": ["serve" if works else TYPO],
            "resources": {
                "requests": {"cpu": f"{NODE_MILLICORES * share:.0f}m", "memory": f"{NODE_MIB * share:.0f}Mi"}
            },
        }
        spec = {"containers": [container], "terminationGracePeriodSeconds": int(STOP_S)}
        return {"metadata": {"labels": {"app": name}}, "spec": spec}

    def _workload(self, key: Key) -> Object:
        found = self._cluster.get(self._resources[key], key[1], key[0])
        assert found is not None
        return found

    def _change(self, key: Key, **spec: object) -> None:
        self._cluster.patch(self._resources[key], self._workload(key), {"spec": spec})
        self._cluster.reconcile()

    def _delete(self, key: Key) -> None:
        for resource in (self._resources.pop(key), "poddisruptionbudgets"):
            self._cluster.remove(resource, key[1], key[0])
        self._cluster.reconcile()

    async def deploy_forever(self) -> None:
        while True:
            await asyncio.sleep(self._random.expovariate(DEPLOYS_PER_MINUTE / 60))
            self.deploy(works=self._random.random() >= BROKEN_SHARE)

    def deploy(self, *, works: bool) -> None:
        """Deploy something. A new size cannot be broken, so a broken deploy is one of the other two kinds."""
        self.deploys += 1
        draw = self._random
        kind = draw.choice(("workload", "version", "size") if works else ("workload", "version"))
        key, size = draw.choice([each for each in self._resources if each not in self._broken]), draw.randint(2, 20)
        before: Object | None = self._workload(key)["spec"]["template"]
        if kind == "size":
            self._change(key, replicas=size)
        elif kind == "version":
            self._change(key, template=self._template(key[1], works=works))
        else:
            if sum(self._workload(each)["spec"]["replicas"] for each in self._resources) + size / 2 > self._target:
                self._delete(key)
            has_budget, is_stateful = draw.random() < 0.5, draw.random() < STATEFUL_SHARE
            key, before = self.create(size, has_budget=has_budget, is_stateful=is_stateful, works=works), None
        if not works:
            self.broken_deploys += 1
            self._broken[key] = before
            if self._rollback_s < math.inf:
                asyncio.get_running_loop().call_later(self._rollback_s, self._free_budget, key)

    def _free_budget(self, key: Key) -> None:
        budget = self._cluster.get("poddisruptionbudgets", key[1], key[0])
        if key in self._broken and budget and budget["status"]["currentHealthy"] < budget["status"]["expectedPods"]:
            self.rolled_back += 1
            self._roll_back(key)

    def _roll_back(self, key: Key) -> None:
        if (template := self._broken.pop(key)) is None:
            self._delete(key)
        else:
            self._change(key, template=template)

    def repair_all(self) -> None:
        for key in [*self._broken]:
            self._roll_back(key)

    def floor_s(self) -> float:
        """Return the time that the slowest budget needs, even with any number of nodes at once and spare capacity.

        Every pod is on a worker, so it must be evicted at least once, unless its owner replaces it. A budget of one
        allows the next eviction only when the last replacement is ready. That takes START_S, and for a StatefulSet
        STOP_S before it. The last pod then has to stop.
        """
        seconds = [0.0]
        for key in map(key_of, self._cluster.all("poddisruptionbudgets")):
            if key in self._resources:
                between = START_S + STOP_S * (self._resources[key] == "statefulsets")
                seconds.append((self._workload(key)["spec"]["replicas"] - 1) * between + STOP_S)
        return max(seconds)


class FleetHost(Host):
    """A host in a network that is large enough."""

    @property
    def facts(self) -> Facts:
        return msgspec.structs.replace(super().facts, machine_id=f"machine-{self.name}", networks=("10.0.0.0/16",))


class SlowAgent(Agent):
    """An agent whose downloads and restarts take time."""

    def __init__(self, simulation: BusySimulation, host: Host) -> None:
        super().__init__(simulation, host)
        is_worker = host not in simulation.hosts[:CONTROL_PLANES]
        self.restart_s = WORKER_RESTART_S if is_worker else CONTROL_PLANE_RESTART_S
        self._fleet, self._megabytes = simulation, WORKER_MB if is_worker else CONTROL_PLANE_MB
        self._has_new_version = False

    async def _apply(self, spec: NodeSpec) -> None:
        artifacts = (*spec.upgraded.artifacts, *(spec.smoke_test.artifacts if spec.smoke_test else ()))
        if not self._has_new_version and any(self._fleet.releases.get(each.sha256) == NEW for each in artifacts):
            self._has_new_version = True
            self.report()
            await asyncio.sleep(self._fleet.download_s(self._megabytes) + UNPACK_S)
        await super()._apply(spec)


class BusySimulation(explorer.Simulation):
    """The explorer's simulation with exact timers, a BusyCluster, and no work that grows with the square of its size.

    The runner rests in proportion to its CPU time. So that a seed gives the same result on every machine, that time is
    computed from the API requests.
    """

    agent_class = SlowAgent

    def __init__(self, directory: Path, state: explorer.State, seed: int) -> None:
        super().__init__(directory, state, dict.fromkeys((OLD, NEW), ETCD_VERSION))
        self.cluster = BusyCluster(self.loop, seed)
        self.requests, self.loop.exact = 0, True
        self._cpu_s = self._link_free_at = 0.0
        self._kubelets: dict[Host, Process] = {}

    def _replacements(self) -> Iterator[contextlib.AbstractContextManager[Any]]:
        yield from super()._replacements()
        client = "kubefort_coordinator.core.clients.kubernetes"
        replaced: dict[str, Any] = {
            "time.thread_time": lambda: self._cpu_s,
            "time.perf_counter": float,
            "tests.explore.host.REPORT_S": 3600.0,  # an agent still reports each change at once
            "tests.explore.simulation.CONTROLLERS": [each for each in explorer.CONTROLLERS if each != "deleted-nodes"],
            f"{client}.statuses._loads": msgspec.json.decode,  # faster, with the same result
            f"{client}.large.json": SimpleNamespace(dumps=msgspec.json.encode),
        }
        yield from (patch(name, value) for name, value in replaced.items())

    def api(self, raft: Raft) -> BusyCluster:
        return self.cluster

    async def _request(
        self, tls: None, url: str, method: str, path: str, body: bytes = b"", **options: Any
    ) -> http.Response:
        """Answer as `http.request` does. `options` are its remaining arguments."""
        accept = options["accept"]
        max_bytes = options["max_bytes"]
        if not path.startswith("/api") or not self._server(url).serves_api:
            return await super()._request(tls, url, method, path, body)
        code, answer = self.cluster.answer(method, path, body, accept)
        self.cluster.reconcile()
        self.requests += 1
        await self._spend_time_on(answer)
        if len(answer) > (max_bytes or http.MAX_RESPONSE_BYTES):
            raise http.TooLarge(f"the response from {url} exceeds its limit")
        return http.Response(code, answer)

    async def _spend_time_on(self, answer: bytes) -> None:
        self._cpu_s += REQUEST_CPU_S + len(answer) / BYTES_PER_S
        await asyncio.sleep(REQUEST_S + len(answer) / BYTES_PER_S)

    def _lines(self, tls: None, url: str, *_: object) -> AsyncGenerator[bytes]:
        raise NotImplementedError("this simulation has no watches")

    def _notice(self) -> None:
        self._is_changed = False
        self._elect_vip_holder()
        planes = self.hosts[:CONTROL_PLANES]
        for host in self.hosts:
            kubelet = host.running.get(KUBELET)
            if kubelet and kubelet is not self._kubelets.get(host) and self._api_server_of(host):
                self._kubelets[host] = kubelet
                self.cluster.kubelet_started(
                    host.name, host.address, kubelet.release, host.boot_id, is_worker=host not in planes
                )
        for host in planes:
            self.agents[host].report()

    def download_s(self, megabytes: float) -> float:
        """Queue a download, and return the seconds until it ends."""
        self._link_free_at = max(self._link_free_at, self.loop.now) + megabytes / LINK_MB_PER_S
        return self._link_free_at - self.loop.now

    def join(self, name: str, token: str) -> None:
        number = len(self.hosts)
        host = FleetHost(name, f"10.0.{number // 250}.{number % 250 + 1}")
        self.enrol(host, token)
        self.agents[host] = SlowAgent(self, host)

    def bootstrap(self, hosts: int) -> None:
        coordinator = self.coordinator
        for version in (OLD, NEW):
            coordinator.bundles.add(bundle(self.directory / version, version, etcd=ETCD_VERSION))
            self.releases |= {each.sha256: version for each in coordinator.bundles.artifacts(version)}
        entries = (
            *(HostEntry(f"cp{number + 1}", "control-plane") for number in range(CONTROL_PLANES)),
            *(HostEntry(f"w{number + 1:03}", "worker") for number in range(hosts - CONTROL_PLANES)),
        )
        cluster = Cluster(
            OLD, vip=VirtualIP("10.0.255.1"), pod_subnets=("10.128.0.0/12",), store="sqlite", key_algorithm="ECDSA-P256"
        )
        self.begin(BootstrapArguments(cluster, "cp1", entries))
        assert (self.operations[0].status, self.operations[0].error) == ("succeeded", ""), self.operations[0].error
        authentication = {"name": "extension-apiserver-authentication", "namespace": "kube-system"}
        self.cluster.put("configmaps", {"metadata": authentication})

    def command(self, *arguments: str) -> str:
        """Run kfctl with no flag but --yes, and return its output."""
        output = self.kfctl(*arguments).output
        self.loop.exact = True
        return output

    def upgrade(self) -> OperationState | None:
        found = (each.state for each in self.coordinator.records.operations() if each.state.kind == "upgrade")
        return next(found, None)


def new_state(directory: Path) -> explorer.State:
    """Set up a coordinator on a machine of its own, without hosts."""
    machine = Host("coordinator", explorer.ADDRESS)
    templates.set_up(directory, machine)
    return explorer.State(templates.next_noon(), apart=machine)


@contextlib.contextmanager
def simulated(hosts: int, seed: int) -> Iterator[BusySimulation]:
    """Yield a cluster without workloads."""
    with tempfile.TemporaryDirectory(dir=templates.IN_MEMORY) as name:
        simulation = BusySimulation(Path(name), new_state(Path(name)), seed)
        with simulation:
            simulation.bootstrap(hosts)
            yield simulation


@dataclass
class Run:
    """The result of one upgrade. `stops` says why it needed a person, and `problem` what else went wrong."""

    hosts: int
    status: str = ""
    minutes: float = 0.0
    floor_minutes: float = 0.0
    hosts_done: int = 0
    hosts_broken: int = 0
    needed_a_person: int = 0
    emptied: int = 0
    budget_violations: int = 0
    zone_violations: int = 0
    largest_batch: int = 0
    evictions: int = 0
    deploys: int = 0
    broken_deploys: int = 0
    rolled_back_by_owners: int = 0
    api_requests: int = 0
    cpu_s: float = 0.0
    minutes_by_phase: dict[str, float] = field(default_factory=dict)
    stops: list[str] = field(default_factory=list)
    problem: str = ""


def run(hosts: int, seed: int, limit_s: float, rollback_s: float, *, is_broken: bool = False) -> Run:
    result, cpu_before = Run(hosts), time.process_time()
    with simulated(hosts, seed) as simulation:
        loop, cluster = simulation.loop, simulation.cluster
        for number, host in enumerate(simulation.hosts[CONTROL_PLANES:]):
            cluster.set_zone(host.name, f"rack-{number % RACKS}")
        tenants = Tenants(cluster, hosts - CONTROL_PLANES, seed, rollback_s)
        tenants.fill()
        loop.run_for(900.0)
        result.floor_minutes, cluster.bad_version = round(tenants.floor_s() / 60, 1), NEW if is_broken else ""
        say(f"{hosts} hosts run {len(cluster.all('pods'))} pods after {time.process_time() - cpu_before:.0f} CPU s")
        began, requests_before = loop.now, simulation.requests
        loop.create_task(tenants.deploy_forever())
        output = simulation.command("upgrade", "apply", NEW)
        assert simulation.upgrade() is not None, f"the upgrade has not started: {output}"
        follow(simulation, tenants, result, began, limit_s)
        result.hosts_done = sum(each["status"]["nodeInfo"]["kubeletVersion"] == NEW for each in cluster.all("nodes"))
        result.hosts_broken, result.largest_batch = len(cluster.broken_nodes), cluster.most_cordoned
        result.emptied, result.budget_violations = len(cluster.emptied), cluster.budget_violations
        result.zone_violations = cluster.zone_violations
        result.evictions, result.api_requests = cluster.evictions, simulation.requests - requests_before
        result.deploys, result.broken_deploys = tenants.deploys, tenants.broken_deploys
        result.rolled_back_by_owners = tenants.rolled_back
        try:
            simulation.promises.check()
        except Violation as violation:
            result.problem = str(violation)
    result.cpu_s = round(time.process_time() - cpu_before, 1)
    say(json.dumps(asdict(result)))
    return result


def follow(simulation: BusySimulation, tenants: Tenants, result: Run, began: float, limit_s: float) -> None:
    """Let the upgrade run to its end or to a limit, with a person who answers at once whenever it stops."""
    loop, title = simulation.loop, ""
    seconds: dict[str, float] = {}
    while True:
        state = simulation.upgrade()
        assert state is not None
        result.status, result.minutes = state.status, round((loop.now - began) / 60, 1)
        if state.status in ("paused", "failed"):
            result.stops.append(f"minute {result.minutes}: {state.error[:300]}")
            say(result.stops[-1])
            if simulation.cluster.broken_nodes or result.needed_a_person == MAX_PERSONS:
                break
            result.needed_a_person += 1
            tenants.repair_all()
            simulation.command("operation", "resume", state.id)
        elif state.status != "running" or loop.now - began >= limit_s:
            break
        elif phase := next((each for each in state.phases if each.status == "running"), None):
            seconds[phase.name] = seconds.get(phase.name, 0.0) + 1
            if phase.title != title and os.environ.get("VERBOSE"):
                say(f"minute {result.minutes}, {time.process_time():.0f} CPU s: {(title := phase.title)}")
        loop.run_for(1.0)
    result.minutes_by_phase = {name: round(each / 60, 1) for name, each in seconds.items()}


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def summary(runs: list[Run], broken: Run | None) -> dict[str, object]:
    """Return the totals. The run with the broken version is meant to stop, but it must not harm a workload either."""
    every = [*runs, *filter(None, [broken])]
    return {
        "needed_a_person": sum(each.needed_a_person for each in runs),
        "emptied": sum(each.emptied for each in every),
        "budget_violations": sum(each.budget_violations for each in every),
        "zone_violations": sum(result.zone_violations for result in every),
        "hosts_broken": broken.hosts_broken if broken else None,
        **{f"minutes_{each.hosts}": each.minutes if each.status == "succeeded" else None for each in runs},
        **{f"floor_minutes_{each.hosts}": each.floor_minutes for each in runs},
        "largest_batch": max(each.largest_batch for each in every),
        "runs": [asdict(each) for each in runs],
        "broken_run": broken and asdict(broken),
    }


def main() -> int:
    gc.set_threshold(100_000)  # the collector would otherwise visit all pods again and again
    parts, seed = (os.environ.get("HOSTS") or "50,500,broken").split(","), int(os.environ.get("SEED") or 1)
    limit_s = 60 * float(os.environ.get("MINUTES") or 480)
    rollback_s = 60 * float(os.environ.get("ROLLBACK_MINUTES") or 5)
    runs = [run(int(each), seed, limit_s, rollback_s) for each in parts if each != "broken"]
    broken = run(BROKEN_RUN_HOSTS, seed, limit_s, rollback_s, is_broken=True) if "broken" in parts else None
    print(json.dumps({"bench": "busy", "seed": seed, **summary(runs, broken)}))
    return int(any(each and each.problem for each in (*runs, broken)))


if __name__ == "__main__":
    sys.exit(main())
