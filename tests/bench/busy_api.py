"""The API server of `make bench-busy`: the explorer's, with indexes, paging, tables and cached JSON for 10,000 pods."""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping

import msgspec

from tests.explore import rest
from tests.explore.etcd import Data
from tests.explore.kubernetes import Api
from tests.explore.rest import Object, merged

Key = tuple[str, str]
"""A namespace and a name."""
KEPT_LISTS = 16
"""A `continue` token expires after this many later lists that had several pages."""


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
        self._list_count = 0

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
        path, namespace, resource, name, _, query = rest.parse(target)
        if not resource:
            code, document = rest.discover(path)
        elif method != "GET":
            code, document = self._write(method, target, body)
        elif name:
            code, document = self.serve(method, target, body)
        elif "as=Table" in accept:
            code, document = 200, rest.table(resource, self._select(resource, namespace, query))
        else:
            return self._page(resource, namespace, query)
        return code, msgspec.json.encode(document)

    def _write(self, method: str, target: str, body: bytes) -> tuple[int, Object]:
        _, namespace, resource, name, part, query = rest.parse(target)
        sent: Object = msgspec.json.decode(body) if body else {}
        dry_run = "dryRun" in query or "dryRun" in sent.get("deleteOptions", sent)
        old = self.get(resource, name or sent.get("metadata", {}).get("name", ""), namespace)
        if old is not None and resource == "pods" and (part == "eviction" or method == "DELETE"):
            is_forced = str(query.get("gracePeriodSeconds", sent.get("gracePeriodSeconds"))) == "0"
            return self.remove_pod(old, "evict" if part else "force" if is_forced else "delete", dry_run=dry_run)
        if not dry_run or part:
            return self.serve(method, target, body)
        return rest.status(409, "AlreadyExists") if old and method == "POST" else (201, merged(old, sent))

    def _select(self, resource: str, namespace: str, query: Mapping[str, str]) -> list[Object]:
        fields = query.get("fieldSelector", "")
        if node := re.search(r"(?:^|,)spec\.nodeName==?([^,]*)", fields):
            found = [each for each in self.indexed(resource, "node", node[1]) if namespace in ("", key_of(each)[0])]
        else:
            found = self.indexed(resource, "namespace", namespace) if namespace else self.all(resource)
        for condition in rest.selectors(query.get("labelSelector", ""), "" if node and node[0] == fields else fields):
            found = [*filter(condition, found)]
        return found

    def _page(self, resource: str, namespace: str, query: Mapping[str, str]) -> tuple[int, bytes]:
        """Return a page of a list. All its pages show the same moment, and the cache ignores the limit."""
        if token := query.get("continue"):
            id, start = map(int, token.split("-"))
            if id not in self._lists:
                return 410, msgspec.json.encode(rest.status(410, "Expired")[1])
            revision, items = self._lists[id]
        else:
            self._list_count += 1
            id, start, revision = self._list_count, 0, self.data.revision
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
