"""The people and controllers that own the workloads. They create them, and change them during the rollout."""

import asyncio
import contextlib
import time
from collections.abc import Callable

from tests.bench.rollouts import manifests
from tests.bench.rollouts.api import MERGE, Api, ApiError, Object, path_of
from tests.bench.rollouts.history import History
from tests.bench.rollouts.kubelets import Kubelets
from tests.bench.rollouts.recorder import Recorder
from tests.bench.rollouts.scenario import MIN_POD_UPTIME_S, Action, Guard, Scenario, Workload

POLL_S = 0.1
SETTLE_TIMEOUT_S = 120.0
GUARD_DELAY_S = 2.0
"""The API server reloads its admission policies once a second."""
KUBE_PROXY = path_of("apps/v1", "DaemonSet", "kube-system", "kube-proxy")


async def until(condition: Callable[[], bool]) -> None:
    while not condition():
        await asyncio.sleep(POLL_S)


class Owners:
    """The owners of one cluster. They change nothing while another task holds `turn`."""

    def __init__(self, api: Api, scenario: Scenario, kubelets: Kubelets, recorder: Recorder, history: History) -> None:
        self.turn = asyncio.Lock()
        self._api = api
        self._scenario = scenario
        self._kubelets = kubelets
        self._recorder = recorder
        self._history = history

    async def populate(self) -> None:
        """Create the workloads, wait until they have settled, and then add what would have kept them from starting."""
        scenario = self._scenario
        if scenario.parks_kube_proxy:
            patch = {"spec": {"template": {"spec": {"nodeSelector": manifests.PARKED}}}}
            await self._api.request("PATCH", f"{KUBE_PROXY}?fieldManager=kubectl-patch", patch, MERGE)
        running = [workload for workload in scenario.workloads if not workload.finds_no_node]
        for workload in running:
            await self._create_namespace(workload)
            await self._create(workload)
        for action in scenario.actions:
            if action.workload:
                await self._create_namespace(action.workload)
        async with asyncio.timeout(SETTLE_TIMEOUT_S):
            await until(lambda: all(map(self._has_settled, running)))
        for workload in scenario.workloads:
            if workload.finds_no_node:
                await self._create_namespace(workload)
                await self._create(workload)
        for node in scenario.cordoned:
            await self._patch_node(node, {"unschedulable": True})
        for node in scenario.tainted:
            await self._patch_node(node, {"taints": [manifests.MAINTENANCE_TAINT]})
        for guard in scenario.guards:
            await self._create_guard(guard)
        # A workload has shown whether it is stable only after it has run for some time.
        is_stability_relevant = scenario.fault or any(workload.behavior != "serve" for workload in scenario.workloads)
        await asyncio.sleep(MIN_POD_UPTIME_S if is_stability_relevant else GUARD_DELAY_S)
        self._kubelets.fault = scenario.fault

    def start_actions(self) -> None:
        for action in self._scenario.actions:
            self._kubelets.tasks.create_task(self._act_when_due(action))

    async def lost_settings(self) -> list[str]:
        """Return what the owners have set on nodes and on Kubefort's objects, and is no longer there."""
        lost = []
        proxy = await self._api.request("GET", KUBE_PROXY)
        selector = proxy["spec"]["template"]["spec"].get("nodeSelector", {})
        if self._scenario.parks_kube_proxy and not manifests.PARKED.items() <= selector.items():
            lost.append("the node selector of kube-proxy")
        for name in self._scenario.cordoned:
            if self._history.cordoned_since(time.time(), name) is None:
                lost.append(f"the cordon of {name}")
        for name in self._scenario.tainted:
            node = await self._api.request("GET", path_of("v1", "Node", name=name))
            if manifests.MAINTENANCE_TAINT not in node["spec"].get("taints", ()):
                lost.append(f"the taint of {name}")
        return lost

    async def _patch_node(self, name: str, spec: Object) -> None:
        await self._api.request("PATCH", path_of("v1", "Node", name=name), {"spec": spec}, MERGE)

    def _has_settled(self, workload: Workload) -> bool:
        pods = [pod for pod in self._recorder.pods.values() if pod.workload == workload.key]
        wanted = self._scenario.workers if workload.kind == "DaemonSet" else workload.replicas
        if workload.behavior in ("serve", "crash-at-boot"):
            return sum(pod.is_ready for pod in pods) >= wanted
        if workload.behavior == "never-ready":
            return sum(bool(pod.node) for pod in pods) >= wanted
        return sum(bool(pod.crashed) for pod in pods) >= wanted

    async def _create_namespace(self, workload: Workload) -> None:
        for manifest in manifests.namespace_objects(workload):
            await self._api.create(manifest)

    async def _create(self, workload: Workload) -> None:
        created: Object = {}
        for manifest in manifests.workload_objects(workload):
            created = await self._api.create(manifest)
        if workload.kind == "Database":
            self._kubelets.tasks.create_task(self._run_database(workload, created["metadata"]["uid"]))

    async def _create_guard(self, guard: Guard) -> None:
        for manifest in manifests.guard_objects(guard):
            await self._api.create(manifest)

    async def _run_database(self, workload: Workload, uid: str) -> None:
        """Recreate each pod of a custom resource when it is gone, as a database's operator does."""
        owner = {"apiVersion": "example.org/v1", "kind": "Database", "name": workload.name, "uid": uid}
        while True:
            existing = {pod.name for pod in self._recorder.pods.values()}
            for index in range(workload.replicas):
                if f"{workload.key}-{index}" not in existing:
                    pod = manifests.pod(workload, f"{workload.name}-{index}")
                    pod["metadata"]["ownerReferences"] = [{**owner, "controller": True}]
                    await self._api.create(pod)
            await asyncio.sleep(2 * POLL_S)

    async def _act_when_due(self, action: Action) -> None:
        if action.cordon_of:
            await until(lambda: self._history.cordoned_since(time.time(), action.cordon_of) is not None)
        await asyncio.sleep(action.after_s)
        async with self.turn:
            await self._act(action)

    async def _act(self, action: Action) -> None:
        if action.guard:
            await self._create_guard(action.guard)
            return
        workload = action.workload
        assert workload is not None
        path = path_of(manifests.API_VERSIONS[workload.kind], workload.kind, workload.namespace, workload.name)
        if action.verb == "create":
            await self._create(workload)
        elif action.verb == "scale":
            await self._api.request("PATCH", path, {"spec": {"replicas": workload.replicas}}, MERGE)
        elif action.verb == "deploy":
            template = manifests.pod_template(workload, revision=2)
            await self._api.request("PATCH", path, {"spec": {"template": template}}, MERGE)
        else:
            name = f"{workload.name}-0"
            self._kubelets.slow_starts[name] = action.start_s
            with contextlib.suppress(ApiError):  # a drain has just evicted the pod
                await self._api.request("DELETE", path_of("v1", "Pod", workload.namespace, name))
