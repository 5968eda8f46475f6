"""The conventions of Kubernetes' REST API: paths, discovery, selectors, patches, tables and errors."""

import functools
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote

import msgspec
from kubefort_coordinator.core.clients.kubernetes.paths import KNOWN, Kind

Object = dict[str, Any]
Kinds = Mapping[tuple[str, str], Kind]
"""An API version and the name of a kind → that kind."""
KINDS: Kinds = {
    **KNOWN,
    ("apiextensions.k8s.io/v1", "CustomResourceDefinition"): Kind("customresourcedefinitions", namespaced=False),
    ("apps/v1", "ControllerRevision"): Kind("controllerrevisions", namespaced=True),
    ("autoscaling/v1", "HorizontalPodAutoscaler"): Kind("horizontalpodautoscalers", namespaced=True),
    ("batch/v1", "Job"): Kind("jobs", namespaced=True),
    ("certificates.k8s.io/v1", "CertificateSigningRequest"): Kind("certificatesigningrequests", namespaced=False),
    ("storage.k8s.io/v1", "StorageClass"): Kind("storageclasses", namespaced=False),
    ("storage.k8s.io/v1", "VolumeAttachment"): Kind("volumeattachments", namespaced=False),
    ("v1", "PersistentVolume"): Kind("persistentvolumes", namespaced=False),
    ("v1", "PersistentVolumeClaim"): Kind("persistentvolumeclaims", namespaced=True),
    ("v1", "ReplicationController"): Kind("replicationcontrollers", namespaced=True),
    ("v1", "ResourceQuota"): Kind("resourcequotas", namespaced=True),
}
_PATH = re.compile(r"/(?:api/v1|apis/[^/]+/[^/]+)(?:/namespaces/([^/]+)(?=/))?(?:/([^/]+))?(?:/([^/]+))?(?:/(.+))?")
_LABEL_TERM = re.compile(r"\s*(!?)([\w./-]+)\s*(?:(==?|!=)\s*([\w.-]*)|\s(in|notin)\s*\(([^)]*)\))?\s*(?:,|$)")


class Target(NamedTuple):
    """The parts of a request's URL. `part` is a subresource, such as "eviction"."""

    path: str
    namespace: str
    resource: str
    name: str
    part: str
    query: dict[str, str]


@functools.lru_cache(maxsize=1024)
def parse(target: str) -> Target:
    path, _, query = target.partition("?")
    match = _PATH.fullmatch(path)
    namespace, resource, name, part = map(unquote, match.groups("")) if match else ("", "", "", "")
    return Target(path, namespace, resource, name, part, dict(parse_qsl(query)))


@dataclass(frozen=True)
class Request:
    """A request that the API server on `host` has received. `user` is the one that the client impersonates."""

    host: str
    method: str
    target: Target
    body: Object
    user: str | None

    @property
    def is_dry_run(self) -> bool:
        return "dryRun" in self.target.query or "dryRun" in self.body.get("deleteOptions", self.body)

    @property
    def name(self) -> str:
        return self.target.name or self.body.get("metadata", {}).get("name", "")

    def __str__(self) -> str:
        """Return a line such as "POST pods/web/eviction"."""
        return f"{self.method} {'/'.join(filter(None, (self.target.resource, self.name, self.target.part)))}".strip()


Response = tuple[int, Object | bytes]
"""A status code, and a document or the text of a log."""


def status(code: int, reason: str, message: str = "") -> tuple[int, Object]:
    """Return an error as the API server reports it."""
    return code, {"kind": "Status", "status": "Failure", "code": code, "reason": reason, "message": message or reason}


def discover(path: str, kinds: Kinds = KINDS) -> tuple[int, Object]:
    if path == "/apis":
        versions = [{"groupVersion": each} for each in sorted({version for version, _ in kinds} - {"v1"})]
        groups = [
            {"name": each["groupVersion"].partition("/")[0], "versions": [each], "preferredVersion": each}
            for each in versions
        ]
        return 200, {"groups": groups}
    resources = [
        {"name": kind.plural, "kind": name, "namespaced": kind.namespaced}
        for (version, name), kind in kinds.items()
        if path in (f"/api/{version}", f"/apis/{version}")
    ]
    return (200, {"resources": resources}) if resources else status(404, "NotFound")


def merged(old: Any, patch: Any) -> Any:
    """Apply a JSON merge patch (RFC 7386)."""
    if not isinstance(patch, dict):
        return patch
    old = old if isinstance(old, dict) else {}
    both = {**old, **{key: merged(old.get(key), value) for key, value in patch.items()}}
    return {key: value for key, value in both.items() if value is not None}


def with_removals(earlier: Any, applied: Any) -> Any:
    """Return the merge patch of a server-side apply: it also removes what the same manager has applied `earlier`."""
    if not isinstance(earlier, dict) or not isinstance(applied, dict):
        return applied
    return dict.fromkeys(earlier) | {key: with_removals(earlier.get(key), value) for key, value in applied.items()}


@functools.lru_cache(maxsize=4096)
def selectors(labels: str, fields: str) -> list[Callable[[Object], bool]]:
    """Return a test for each term of a label selector and of a field selector."""
    found: list[Callable[[Object], bool]] = []
    for absent, name, operator, value, set_operator, values in _LABEL_TERM.findall(labels):
        allowed = {value} if operator else {each.strip() for each in values.split(",")} if set_operator else None
        is_negated = bool(absent) or operator == "!=" or set_operator == "notin"
        found.append(functools.partial(_has_label, name, allowed, is_negated))
    for path, operator, value in re.findall(r"([\w.]+)(==?|!=)([^,]*)", fields):
        found.append(functools.partial(_has_field, path.split("."), value, operator == "!="))
    return found


def _has_label(name: str, allowed: set[str] | None, is_negated: bool, found: Object) -> bool:
    labels = found["metadata"].get("labels", {})
    return (name in labels if allowed is None else labels.get(name) in allowed) != is_negated


def _has_field(path: list[str], value: str, is_negated: bool, found: Object) -> bool:
    for name in path:
        found = found.get(name, {})
    return (str(found or "") == value) != is_negated


def is_ready(found: Object) -> bool:
    """Return whether a node or a pod is ready."""
    conditions = found.get("status", {}).get("conditions", ())
    return any(each["type"] == "Ready" and each["status"] == "True" for each in conditions)


def table(resource: str, found: Iterable[Object]) -> Object:
    """Return the columns of `kubectl get nodes` or `kubectl get pods` that Kubefort reads."""

    def cells(each: Object) -> list[str]:
        name = each["metadata"]["name"]
        if resource == "nodes":
            cordon = ",SchedulingDisabled" if each["spec"].get("unschedulable") else ""
            return [name, "", ("Ready" if is_ready(each) else "NotReady") + cordon]
        phase = "Terminating" if "deletionTimestamp" in each["metadata"] else each["status"]["phase"]
        return [name, f"{is_ready(each):d}/1", phase]

    columns = [{"name": name} for name in ("Name", "Ready", "Status")]
    return {"columnDefinitions": columns, "rows": [{"cells": cells(each)} for each in found]}


def encode(body: Object | bytes) -> bytes:
    return body if isinstance(body, bytes) else msgspec.json.encode(body)
