"""The published specs. The large fields, which most hosts have in common, are stored and kept in memory only once."""

import hashlib
from collections import Counter
from typing import NamedTuple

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


class _HostSpec(NamedTuple):
    """A host's complete spec, and the key of the SharedSpec that holds its large fields."""

    shared_key: str
    spec: NodeSpec


_EMPTY = SharedSpec(Cluster(""))


def _with_shared(spec: NodeSpec, shared: SharedSpec) -> NodeSpec:
    return msgspec.structs.replace(spec, **msgspec.structs.asdict(shared))


class Specs:
    """All specs of a store, decoded. Write in a transaction, and discard this object if that is rolled back."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._shared = {key: decode(body, SharedSpec, f"record {SHARED}/{key}") for key, body in store.items(SHARED)}
        self._specs = {name: self._decode(name, body) for name, body in store.items(SPEC)}
        self._reference_counts = Counter(host.shared_key for host in self._specs.values())
        # The last SharedSpec that was stored. The next host usually has the same, which then needs no encoding.
        self._last_shared: SharedSpec | None = None
        self._last_key: str | None = None

    def _decode(self, name: str, body: bytes) -> _HostSpec:
        stored = decode(body, StoredSpec, f"record {SPEC}/{name}")
        if stored.shared not in self._shared:
            hint = "restore the coordinator from a backup; see `kfctl restore --help`"
            raise KubefortError(f"cannot read the spec of {name}: record {SHARED}/{stored.shared} is missing", hint)
        return _HostSpec(stored.shared, _with_shared(stored.own, self._shared[stored.shared]))

    def get(self, name: str) -> NodeSpec | None:
        host = self._specs.get(name)
        return None if host is None else host.spec

    def put(self, spec: NodeSpec) -> None:
        name = spec.node.name
        key = self._store_shared_fields(spec)
        body = encode(StoredSpec(key, _with_shared(spec, _EMPTY)))
        # NaN and infinity are encoded as null. Decoding raises for them, so no unreadable record is stored.
        if b"null" in body:
            decode(body, StoredSpec, f"cannot store the spec of {name}")
        self._store.put(SPEC, name, body)
        self._reference_counts[key] += 1  # first, because the spec that is released may have the same key
        self._release(name)
        self._specs[name] = _HostSpec(key, _with_shared(spec, self._shared[key]))

    def delete(self, name: str) -> None:
        self._store.delete(SPEC, name)
        self._release(name)

    def _store_shared_fields(self, spec: NodeSpec) -> str:
        """Store the large fields of a spec unless another host has the same, and return their key."""
        shared = SharedSpec(*(getattr(spec, name) for name in SharedSpec.__struct_fields__))
        # Consecutive specs often have the same shared fields, which then need not be encoded and hashed again.
        if self._last_key in self._shared and shared == self._last_shared:
            return self._last_key
        body = encode(shared)
        key = hashlib.sha256(body).hexdigest()
        if key not in self._shared:
            self._shared[key] = decode(body, SharedSpec, f"cannot store the spec of {spec.node.name}")
            self._store.put(SHARED, key, body)
        self._last_shared = shared
        self._last_key = key
        return key

    def _release(self, name: str) -> None:
        """Drop a host's spec from memory, and delete its SharedSpec if no other host uses that."""
        if name not in self._specs:
            return
        key = self._specs.pop(name).shared_key
        self._reference_counts[key] -= 1
        if self._reference_counts[key] == 0:
            del self._reference_counts[key]
            del self._shared[key]
            self._store.delete(SHARED, key)
