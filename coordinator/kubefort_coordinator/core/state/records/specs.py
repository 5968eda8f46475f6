"""The published specs. The large fields, which most hosts have in common, are stored and kept in memory only once."""

from __future__ import annotations

import hashlib
from collections import Counter

import msgspec
from kubefort.errors import KubefortError
from kubefort.model.document import Document, decode, encode
from kubefort.model.hosts.spec import Artifact, Node, NodeSpec, SmokeTestSpec, Upgrade
from kubefort.model.settings.cluster import Cluster

from kubefort_coordinator.core.state.store import Store

SPEC = "spec"
SHARED = "shared-spec"


class SharedSpec(Document, frozen=True):
    """The large fields of a NodeSpec, stored under their SHA-256 for as long as a host uses them."""

    cluster: Cluster
    peers: tuple[Node, ...] = ()
    artifacts: tuple[Artifact, ...] = ()
    upgrade: Upgrade | None = None
    smoke_test: SmokeTestSpec | None = None


class StoredSpec(Document, frozen=True):
    """A host's spec. The fields of the SharedSpec with the SHA-256 `shared` are empty in `own`."""

    shared: str
    own: NodeSpec


_EMPTY = SharedSpec(Cluster(""))


def _with_shared(spec: NodeSpec, shared: SharedSpec) -> NodeSpec:
    return msgspec.structs.replace(spec, **msgspec.structs.asdict(shared))


class Specs:
    """All specs of a store, decoded. Write in a transaction, and discard this object if that is rolled back."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._shared = {key: decode(body, SharedSpec, f"record {SHARED}/{key}") for key, body in store.items(SHARED)}
        self._specs = {name: self._decode(name, body) for name, body in store.items(SPEC)}
        self._users = Counter(key for key, _ in self._specs.values())
        self._latest: tuple[SharedSpec | None, str] = None, ""

    def _decode(self, name: str, body: bytes) -> tuple[str, NodeSpec]:
        stored = decode(body, StoredSpec, f"record {SPEC}/{name}")
        if stored.shared not in self._shared:
            hint = "restore the coordinator from a backup; see `kfctl restore --help`"
            raise KubefortError(f"cannot read the spec of {name}: record {SHARED}/{stored.shared} is missing", hint)
        return stored.shared, _with_shared(stored.own, self._shared[stored.shared])

    def get(self, name: str) -> NodeSpec | None:
        found = self._specs.get(name)
        return None if found is None else found[1]

    def put(self, spec: NodeSpec) -> None:
        name = spec.node.name
        key = self._share(spec)
        body = encode(StoredSpec(key, _with_shared(spec, _EMPTY)))
        if b"null" in body:  # how NaN and infinity are encoded: never store a record that cannot be read
            decode(body, StoredSpec, f"cannot store the spec of {name}")
        self._store.put(SPEC, name, body)
        self._users[key] += 1
        self._release(name)
        self._specs[name] = key, _with_shared(spec, self._shared[key])

    def delete(self, name: str) -> None:
        self._store.delete(SPEC, name)
        self._release(name)

    def _share(self, spec: NodeSpec) -> str:
        """Store the large fields of a spec unless another host has the same, and return their key."""
        shared = SharedSpec(*(getattr(spec, name) for name in SharedSpec.__struct_fields__))
        if shared != self._latest[0] or self._latest[1] not in self._shared:
            body = encode(shared)
            key = hashlib.sha256(body).hexdigest()
            if key not in self._shared:
                self._shared[key] = decode(body, SharedSpec, f"cannot store the spec of {spec.node.name}")
                self._store.put(SHARED, key, body)
            self._latest = shared, key
        return self._latest[1]

    def _release(self, name: str) -> None:
        if name not in self._specs:
            return
        key, _ = self._specs.pop(name)
        self._users[key] -= 1
        if not self._users[key]:
            del self._users[key], self._shared[key]
            self._store.delete(SHARED, key)
