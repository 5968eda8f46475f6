"""Give a simulated cluster the admission control and the server-side apply of a real API server."""

import contextlib
import threading
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlencode

import httpx
import yaml
from kubefort.model.hosts.connectivity import NAMESPACE

from tests.explore import rest
from tests.support.paths import REPOSITORY

_APPLY = "application/apply-patch+yaml"
_MERGE = "application/merge-patch+json"
_POLICIES = "/apis/admissionregistration.k8s.io/v1"
_SIMULATED_ONLY = ("pods", "events", "endpointslices", "subjectaccessreviews")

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


class Admission:
    """An interceptor that sends requests to a real API server first. Pods, Nodes and lists stay simulated.

    The simulator gets each write that the real server accepts, so that its controllers act on it.
    """

    def __init__(self, client: httpx.Client) -> None:
        self._client = client

    def __call__(self, request: rest.Request) -> rest.Response | None:
        target, body, query = request.target, request.body, dict(request.target.query)
        is_for_check = target.namespace == NAMESPACE and target.resource in ("pods", "services")
        if is_for_check and request.method == "POST":
            query["dryRun"] = "All"  # only their admission is real
        elif is_for_check or _stays_simulated(request):
            return None
        if target.resource == "nodes" and "metadata" in body:
            body = body | {"metadata": _without_version(body["metadata"])}

        content_type = "application/json"
        if request.method == "PATCH":
            content_type = _APPLY if "force" in query else _MERGE
        response = self._send(request.method, f"{target.path}?{urlencode(query)}", body, content_type)
        if response.is_error:
            return response.status_code, response.json()
        if target.resource == "nodes" or (request.method != "GET" and not request.is_dry_run):
            return None
        found = response.json()
        if found["kind"] in ("DaemonSet", "Deployment"):
            found["status"] = _rolled_out(found)
        return response.status_code, found

    def get(self, path: str) -> Object:
        return self._send("GET", path).raise_for_status().json()

    def patch(self, path: str, patch: Object, content_type: str = _MERGE) -> None:
        self._send("PATCH", f"{path}?fieldManager=kubectl-patch", patch, content_type).raise_for_status()

    def apply(self, path: str, wanted: Object) -> None:
        self._send("PATCH", f"{path}?fieldManager=test", wanted, _APPLY).raise_for_status()

    def delete(self, path: str) -> None:
        """Delete an object or a collection, if it exists."""
        response = self._send("DELETE", path)
        assert response.is_success or response.status_code == 404, response.text

    @contextlib.contextmanager
    def enforcing(self, documents: list[Object], path: str) -> Iterator[None]:
        """Have a policy or a webhook in force, which must refuse an update of the object at `path`."""
        for document in documents:
            self.apply(_path_of_policy(document), document)
        try:
            self._wait_for_verdict(path, is_refused=True)
            yield
        finally:
            for document in documents:
                self.delete(_path_of_policy(document))
            self._wait_for_verdict(path, is_refused=False)

    def _wait_for_verdict(self, path: str, *, is_refused: bool) -> None:
        # The probe must break the policy even if a test has given the object the label that the policy requires.
        probe = {"metadata": {"annotations": {"probe": "yes"}, "labels": {"team": None}}}
        for _ in range(1200):
            response = self._send("PATCH", f"{path}?dryRun=All", probe, _MERGE)
            if response.is_error == is_refused:
                return
            threading.Event().wait(0.05)  # time.sleep would only move the simulated clock
        raise AssertionError(response.text)

    def _send(self, method: str, path: str, body: Object | None = None, content_type: str = "") -> httpx.Response:
        headers = {"Content-Type": content_type} if body else {}
        return self._client.request(method, path, json=body or None, headers=headers)


def _stays_simulated(request: rest.Request) -> bool:
    target = request.target
    if not target.resource or target.part or target.resource in _SIMULATED_ONLY:
        return True
    return request.method == "GET" and (target.resource == "nodes" or not target.name)


def _without_version(metadata: Object) -> Object:
    """Return a simulated Node's metadata without what only the simulator knows."""
    return {key: value for key, value in metadata.items() if key not in ("resourceVersion", "uid")}


def _path_of_policy(document: Object) -> str:
    plural = f"{document['kind'].lower()}s".replace("policys", "policies")
    return f"{_POLICIES}/{plural}/{document['metadata']['name']}"


def _rolled_out(workload: Object) -> Object:
    """Return the status of a finished rollout. No node has any label but that of its operating system."""
    status = {"observedGeneration": workload["metadata"]["generation"]}
    if workload["kind"] == "Deployment":
        count = workload["spec"]["replicas"]
        return status | dict.fromkeys(("updatedReplicas", "readyReplicas", "availableReplicas"), count)
    is_parked = set(workload["spec"]["template"]["spec"].get("nodeSelector", ())) - {"kubernetes.io/os"}
    names = ("desiredNumberScheduled", "updatedNumberScheduled", "numberAvailable", "numberReady")
    return status | dict.fromkeys(names, 0 if is_parked else 3)
