"""The API server of `make bench-busy`: the explorer's, with indexes, paging, tables and cached JSON for 10,000 pods."""

import functools
import itertools
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping

import msgspec

from tests.explore.etcd import Data
from tests.explore.kubernetes import _DISCOVERED, Api, Object, _parse, _status, is_ready, merged

Key = tuple[str, str]
"""A namespace and a name."""
KEPT_LISTS = 16
"""A `continue` token expires after this many later lists that had several pages."""
_KINDS = {
    **_DISCOVERED,
    ("apps/v1", "ControllerRevision"): ("controllerrevisions", True),
    ("batch/v1", "Job"): ("jobs", True),
    ("v1", "ReplicationController"): ("replicationcontrollers", True),
    ("v1", "ResourceQuota"): ("resourcequotas", True),
}
_LABEL_TERM = re.compile(r"\s*(!?)([\w./-]+)\s*(?:(==?|!=)\s*([\w.-]*)|\s(in|notin)\s*\(([^)]*)\))?\s*(?:,|$)")


def key_of(found: Object) -> Key:
    return found["metadata"].get("namespace", ""), found["metadata"]["name"]


def controller_of(found: Object) -> Object:
    """Return the reference to an object's controller, or {}."""
    references = found["metadata"].get("ownerReferences")
    return references[0] if references else {}


class IndexedApi(Api):
    """Answers requests. A subclass reacts to them in `changed` and `remove_pod`."""

    def __init__(self) -> None:
        super().__init__(Data())
        self._indexes: defaultdict[tuple[str, str, str], dict[Key, Object]] = defaultdict(dict)
        self._encoded: defaultdict[str, dict[Key, bytes]] = defaultdict(dict)
        self._lists: dict[int, tuple[int, list[bytes]]] = {}
        self._list_ids = itertools.count()

    def changed(self, resource: str, old: Object | None, new: Object | None) -> None:
        """React to an object that was created, changed or removed."""
        raise NotImplementedError

    def remove_pod(self, pod: Object, how: str, *, dry_run: bool) -> tuple[int, Object]:
        """Answer a client's request to "evict", "delete" or "force" a pod."""
        raise NotImplementedError

    # The objects

    def indexed(self, resource: str, index: str, value: str) -> list[Object]:
        """Return the objects with this "namespace", "node", or UID of their "owner"."""
        return [*self._indexes.get((resource, index, value), {}).values()]

    def put(self, resource: str, new: Object) -> Object:
        key = key_of(new)
        old = self.get(resource, key[1], key[0])
        if old is not None and new == old:
            return old
        stored = super().put(resource, new)
        self._reindex(resource, key, old, stored)
        return stored

    def remove(self, resource: str, name: str, namespace: str = "") -> None:
        if (old := self.get(resource, name, namespace)) is not None:
            super().remove(resource, name, namespace)
            self._reindex(resource, (namespace, name), old, None)

    def _reindex(self, resource: str, key: Key, old: Object | None, new: Object | None) -> None:
        self._encoded[resource].pop(key, None)
        for index in _indexes_of(resource, old) if old else ():
            del self._indexes[index][key]
        if new is not None:
            for index in _indexes_of(resource, new):
                self._indexes[index][key] = new
        self.changed(resource, old, new)

    # The requests

    def answer(self, method: str, target: str, body: bytes = b"", accept: str = "") -> tuple[int, bytes]:
        """Answer one request with its status code and body."""
        path, namespace, resource, name, _, query = _parse(target)
        if not resource:
            code, document = _discover(path)
        elif method != "GET":
            code, document = self._write(method, target, body)
        elif name:
            code, document = self.serve(method, target, body)
        elif "as=Table" in accept:
            code, document = 200, _table(resource, self._select(resource, namespace, query))
        else:
            return self._page(resource, namespace, query)
        return code, msgspec.json.encode(document)

    def _write(self, method: str, target: str, body: bytes) -> tuple[int, Object]:
        _, namespace, resource, name, part, query = _parse(target)
        sent: Object = msgspec.json.decode(body) if body else {}
        dry_run = "dryRun" in query or "dryRun" in sent.get("deleteOptions", sent)
        old = self.get(resource, name or sent.get("metadata", {}).get("name", ""), namespace)
        if old is not None and resource == "pods" and (part == "eviction" or method == "DELETE"):
            is_forced = str(query.get("gracePeriodSeconds", sent.get("gracePeriodSeconds"))) == "0"
            return self.remove_pod(old, "evict" if part else "force" if is_forced else "delete", dry_run=dry_run)
        if not dry_run or part:
            return self.serve(method, target, body)
        return _status(409, "AlreadyExists") if old and method == "POST" else (201, merged(old, sent))

    def _select(self, resource: str, namespace: str, query: Mapping[str, str]) -> list[Object]:
        fields = query.get("fieldSelector", "")
        if node := re.search(r"(?:^|,)spec\.nodeName==?([^,]*)", fields):
            found = [each for each in self.indexed(resource, "node", node[1]) if namespace in ("", key_of(each)[0])]
        else:
            found = self.indexed(resource, "namespace", namespace) if namespace else self.all(resource)
        for condition in _conditions(query.get("labelSelector", ""), "" if node and node[0] == fields else fields):
            found = [*filter(condition, found)]
        return found

    def _page(self, resource: str, namespace: str, query: Mapping[str, str]) -> tuple[int, bytes]:
        """Return a page of a list. All its pages show the same moment, and the cache ignores the limit."""
        if token := query.get("continue"):
            id, start = map(int, token.split("-"))
            if id not in self._lists:
                return 410, msgspec.json.encode(_status(410, "Expired")[1])
            revision, items = self._lists[id]
        else:
            id, start, revision = next(self._list_ids), 0, self.data.revision
            items = self._items(resource, self._select(resource, namespace, query))
        limit = 0 if query.get("resourceVersion") == "0" else int(query.get("limit", 0))
        end, metadata = start + (limit or len(items)), {"resourceVersion": str(revision)}
        if end < len(items):
            metadata["continue"] = f"{id}-{end}"
            self._lists[id] = revision, items
            self._lists = dict([*self._lists.items()][-KEPT_LISTS:])
        return 200, b'{"metadata":%b,"items":[%b]}' % (msgspec.json.encode(metadata), b",".join(items[start:end]))

    def _items(self, resource: str, found: Iterable[Object]) -> list[bytes]:
        """Encode objects in the order of their keys. As in Kubernetes, the items of a list do not name their kind."""
        cache, by_key = self._encoded[resource], {key_of(each): each for each in found}
        for key in [each for each in by_key if each not in cache]:
            item = {name: value for name, value in by_key[key].items() if name not in ("apiVersion", "kind")}
            cache[key] = msgspec.json.encode(item)
        return [cache[key] for key in sorted(by_key)]


def _indexes_of(resource: str, found: Object) -> Iterator[tuple[str, str, str]]:
    yield resource, "namespace", found["metadata"].get("namespace", "")
    if owner := controller_of(found):
        yield resource, "owner", owner["uid"]
    if resource == "pods":
        yield resource, "node", found["spec"].get("nodeName", "")


@functools.lru_cache(maxsize=4096)
def _conditions(labels: str, fields: str) -> list[Callable[[Object], bool]]:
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


def _table(resource: str, found: Iterable[Object]) -> Object:
    """Return the columns of `kubectl get nodes` or `kubectl get pods` that Kubefort reads."""

    def cells(each: Object) -> list[str]:
        if resource == "nodes":
            return [key_of(each)[1], "", "Ready" + ",SchedulingDisabled" * bool(each["spec"].get("unschedulable"))]
        phase = "Terminating" if "deletionTimestamp" in each["metadata"] else each["status"]["phase"]
        return [key_of(each)[1], f"{is_ready(each):d}/1", phase]

    columns = [{"name": name} for name in ("Name", "Ready", "Status")]
    return {"columnDefinitions": columns, "rows": [{"cells": cells(each)} for each in found]}


def _discover(path: str) -> tuple[int, Object]:
    if path == "/apis":
        versions = [{"groupVersion": each} for each in sorted({version for version, _ in _KINDS} - {"v1"})]
        groups = [
            {"name": each["groupVersion"].partition("/")[0], "versions": [each], "preferredVersion": each}
            for each in versions
        ]
        return 200, {"groups": groups}
    resources = [
        {"name": plural, "kind": kind, "namespaced": namespaced}
        for (version, kind), (plural, namespaced) in _KINDS.items()
        if path in (f"/api/{version}", f"/apis/{version}")
    ]
    return (200, {"resources": resources}) if resources else _status(404, "NotFound")
