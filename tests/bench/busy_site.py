"""Set up workloads and run commands on the simulated cluster of `make bench-busy`, for tests."""

import asyncio
import contextlib
import functools
import json
import pickle
import shutil
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from kubefort.model.operations.operation import OperationState

from tests.bench import busy
from tests.bench.busy_api import Key, key_of
from tests.bench.busy_cluster import TYPO, BusyCluster
from tests.explore import simulation as explorer
from tests.explore import templates
from tests.explore.rest import Object

HOUR_S = 3600.0
MIN_STEP_S, MAX_STEP_S = 2.0, 30.0
SEED = 1
_KINDS = ("upgrade", "reboot", "restart", "drain", "reset")


class CoarseSimulation(busy.BusySimulation):
    """Requests take no time, and outside kfctl, timers fire only at the end of each `step`.

    A rollout polls twice a second, and with the benchmark's exact timers that would be most of a test's work.
    """

    def __init__(self, directory: Path, state: explorer.State) -> None:
        super().__init__(directory, state, SEED)
        self.loop.exact = False

    def step(self, seconds: float) -> None:
        self.loop.block(seconds)
        self.loop.run_for(0.0)

    async def _spend_time_on(self, answer: bytes) -> None:
        await asyncio.sleep(0)

    def command(self, *arguments: str) -> str:
        return self.kfctl(*arguments).output


@dataclass
class Site:
    """Time passes in steps that grow while nothing happens. A test that measures a duration sets `max_step_s`."""

    simulation: CoarseSimulation
    tenants: busy.Tenants
    cluster: BusyCluster
    max_step_s: float = MAX_STEP_S

    @property
    def state(self) -> OperationState:
        own = (each for each in self.simulation.operations if each.kind in _KINDS)
        return self.simulation.server.runner.state([*own][-1].id)

    def wait(self, seconds: float, until: Callable[[], object] = bool) -> None:
        """Let this much time pass, or less if the condition becomes true."""
        loop = self.simulation.loop
        end = loop.now + seconds
        quiet_since = loop.now
        while loop.now < end and not until():
            revision = self.cluster.data.revision
            # A step that passed a pod's crash would let the rollout see an uptime that the pod never had.
            step_s = max(MIN_STEP_S, min((loop.now - quiet_since) / 2, self.cluster.quiet_for_s()))
            self.simulation.step(min(step_s, self.max_step_s, end - loop.now))
            if self.cluster.data.revision != revision or loop.active_at > quiet_since:
                quiet_since = loop.now

    def until(self, condition: Callable[[], object]) -> None:
        self.wait(4 * HOUR_S, condition)
        assert condition(), f"the condition never held: {self.state}"

    def end(self, *command: str) -> OperationState:
        """Run a command, if there is one, and return the rollout when it no longer runs."""
        if command:
            self.simulation.command(*command)
        self.until(lambda: self.state.status != "running")
        self.wait(1.0)  # until the controller has released the nodes that are still cordoned
        return self.state

    def deploy(self, size: int, *, on: str = "", **options: bool) -> Key:
        """Create a workload, with all its pods `on` one node if that is given, and wait until they are ready."""
        others = [each["metadata"]["name"] for each in self.cluster.all("nodes") if on]
        self.cordon([name for name in others if name != on], True)
        key = self.tenants.create(size, **{"has_budget": False, **options})
        self.cordon(others, False)
        self.wait(60.0)
        return key

    def cordon(self, names: list[str], unschedulable: bool) -> None:
        for name in names:
            self.change("nodes", ("", name), {"spec": {"unschedulable": unschedulable or None}})

    def change(self, resource: str, key: Key, patch: Object) -> None:
        self.cluster.patch(resource, self.cluster.get(resource, key[1], key[0]) or {}, patch)
        self.cluster.reconcile()

    def crash_pods(self, key: Key, node: str = "") -> None:
        """Make the pods of a workload, or those on one node, unready for good. Their owner does not change."""
        for pod in self.cluster.all("pods", key[0]):
            if pod["metadata"]["labels"]["app"] == key[1] and node in ("", pod["spec"]["nodeName"]):
                conditions = [pod["status"]["conditions"][0], {"type": "Ready", "status": "False"}]
                container = {**pod["spec"]["containers"][0], "command": [TYPO]}
                self.cluster.patch(
                    "pods", pod, {"spec": {"containers": [container]}, "status": {"conditions": conditions}}
                )

    def deploy_on(self, *nodes: str, has_budget: bool = False, is_local: bool = False) -> Key:
        """Create a StatefulSet with one pod for each of `nodes`, and wait until they are ready."""
        everywhere = [key_of(node)[1] for node in self.cluster.all("nodes")]
        key = self.tenants.create(0, has_budget=has_budget, is_stateful=True)
        for size, node in enumerate(nodes, start=1):
            self.cordon([name for name in everywhere if name != node], True)
            self.change("statefulsets", key, {"spec": {"replicas": size}})
            self.cordon(everywhere, False)
        self.cluster.most_cordoned = 0
        self.wait(60.0)
        if is_local:
            for pod in self.pods(key):
                self.cluster.bind_local_volume(pod)
        return key

    def pods(self, key: Key, node: str = "") -> list[Object]:
        """Return the pods of a workload that are not terminating, or those of them on one node."""
        own = [pod for pod in self.cluster.all("pods", key[0]) if pod["metadata"]["labels"]["app"] == key[1]]
        live = [pod for pod in own if "deletionTimestamp" not in pod["metadata"]]
        return [pod for pod in live if node in ("", pod["spec"].get("nodeName"))]

    def plan(self, *command: str) -> Object:
        """Return the operation that a command would start."""
        return dict(json.loads(self.simulation.command(*command, "--dry-run")))

    def events(self, *reasons: str) -> list[tuple[str, str]]:
        """Return the reason and the host of each event with one of these reasons, the oldest first."""
        events = self.simulation.coordinator.records.events()
        return [(event.reason, event.host) for _, event in events if event.reason in reasons]

    def cordoned(self) -> list[str]:
        return [key_of(node)[1] for node in self.cluster.all("nodes") if node["spec"].get("unschedulable")]

    def is_at(self, name: str, host: str) -> bool:
        running = (each for each in self.state.phases if each.status == "running" and each.name == name)
        return any(host in (each.host, *each.batch) for each in running)

    def batches(self, name: str) -> list[int]:
        """Return the sizes of the workers' batches."""
        own = (each.batch or (each.host,) for each in self.state.phases if each.name == name)
        return [len(batch) for batch in own if batch[0].startswith("w")]


@functools.cache
def _template(workers: int) -> tuple[tempfile.TemporaryDirectory[str], bytes]:
    """Bootstrap a cluster. Return its directory, and its state and objects as a pickle."""
    directory = tempfile.TemporaryDirectory(dir=templates.IN_MEMORY)
    state = busy.new_state(Path(directory.name))
    with CoarseSimulation(Path(directory.name), state) as simulation:
        simulation.bootstrap(busy.CONTROL_PLANES + workers)
        state.now = simulation.loop.now
    return directory, pickle.dumps((state, simulation.cluster))


@contextlib.contextmanager
def with_workers(workers: int) -> Iterator[Site]:
    """Yield a copy of a cluster without workloads. Each size is bootstrapped once in a process."""
    template, pickled = _template(workers)
    state, cluster = pickle.loads(pickled)
    with tempfile.TemporaryDirectory(dir=templates.IN_MEMORY) as directory:
        shutil.copytree(template.name, directory, dirs_exist_ok=True)
        simulation = CoarseSimulation(Path(directory), state)
        simulation.cluster = cluster
        cluster.loop = simulation.loop
        with simulation:
            yield Site(simulation, busy.Tenants(cluster, workers, SEED), cluster)
