"""Give a simulated cluster the admission control and the server-side apply of a real API server."""

import copy
from typing import Any

import yaml
from kubefort.errors import KubefortError
from kubefort.model.hosts.connectivity import NAMESPACE
from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient

from tests.support.coordinator.fakes import FakeKubernetes
from tests.support.paths import REPOSITORY
from tests.support.servers.processes import eventually

Object = dict[str, Any]


def case(name: str) -> list[Object]:
    """Return the documents of a file in tests/support/cases/rollouts."""
    return list(yaml.safe_load_all((REPOSITORY / "tests/support/cases/rollouts" / name).read_text()))


def policy(name: str, resources: list[str], expression: str, operations: tuple[str, ...] = ("UPDATE",)) -> list[Object]:
    """Return the policy of the case workload-policy.yaml and its binding, with another name and rule."""
    definition, binding = case("workload-policy.yaml")
    definition["metadata"]["name"] = name
    rule = {"apiGroups": ["*"], "apiVersions": ["v1"], "operations": list(operations), "resources": resources}
    definition["spec"] = {"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": expression}]}
    binding["metadata"]["name"] = name
    binding["spec"]["policyName"] = name
    return [definition, binding]


class AdmittingKubernetes(FakeKubernetes):
    """A fake whose objects and Nodes are in a real API server. Pods and all statuses remain simulated."""

    def __init__(self, real: KubernetesClient) -> None:
        super().__init__()
        self.real = real

    def dry_running(self) -> AdmittingKubernetes:
        one = copy.copy(self)
        one.is_dry = True
        one.real = self.real.dry_running()
        return one

    async def get(self, kind: str, name: str, namespace: str = "", api_version: str = "v1") -> Object | None:
        if namespace == NAMESPACE or kind == "Node":
            return await super().get(kind, name, namespace, api_version)
        live = await self.real.get(kind, name, namespace, api_version)
        if live is not None and kind in ("DaemonSet", "Deployment"):
            live["status"] = _rolled_out(live)
        return live

    async def metadata(self, kind: str, name: str, namespace: str = "", api_version: str = "v1") -> Any:
        return await self.real.metadata(kind, name, namespace, api_version)

    async def apply(self, wanted: Object, manager: str = "") -> Object:
        return await self.real.apply(wanted)

    async def create_if_missing(self, wanted: Object) -> bool:
        if wanted["metadata"].get("namespace") == NAMESPACE and wanted["kind"] in ("Pod", "Service"):
            await self.real.dry_running().create_if_missing(wanted)
            return self.check.create(wanted)
        return await self.real.create_if_missing(wanted)

    async def patch_node(self, name: str, patch: Object) -> Object:
        await self.real.patch_node(name, patch)
        return await super().patch_node(name, patch)

    async def delete_node(self, name: str) -> bool:
        await self.real.delete_node(name)
        return await super().delete_node(name)

    async def enforce(self, documents: list[Object], kind: str, name: str, namespace: str = "") -> None:
        """Add a policy or a webhook, and wait until it refuses an update of this object."""
        for document in documents:
            await self.real.apply(document)
        await self._wait_for_verdict(kind, name, namespace, is_refused=True)

    async def lift(self, documents: list[Object], kind: str, name: str, namespace: str = "") -> None:
        """Undo `enforce`."""
        for document in documents:
            await self.real.delete(document["kind"], document["metadata"]["name"], "", document["apiVersion"])
        await self._wait_for_verdict(kind, name, namespace, is_refused=False)

    async def _wait_for_verdict(self, kind: str, name: str, namespace: str, *, is_refused: bool) -> None:
        api_version = "apps/v1" if kind in ("DaemonSet", "Deployment") else "v1"
        patch = {"metadata": {"annotations": {"probe": "yes"}}}

        async def has_verdict() -> None:
            error = None
            try:
                await self.real.dry_running().patch(kind, name, patch, namespace, api_version)
            except KubefortError as raised:
                error = raised
            assert (error is not None) == is_refused, error

        await eventually(has_verdict)


def _rolled_out(workload: Object) -> Object:
    """Return the status of a finished rollout. No node has any label but that of its operating system."""
    status = {"observedGeneration": workload["metadata"]["generation"]}
    if workload["kind"] == "Deployment":
        count = workload["spec"]["replicas"]
        return status | dict.fromkeys(("updatedReplicas", "readyReplicas", "availableReplicas"), count)
    is_parked = set(workload["spec"]["template"]["spec"].get("nodeSelector", ())) - {"kubernetes.io/os"}
    names = ("desiredNumberScheduled", "updatedNumberScheduled", "numberAvailable", "numberReady")
    return status | dict.fromkeys(names, 0 if is_parked else 3)
