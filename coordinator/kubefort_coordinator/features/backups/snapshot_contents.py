"""Read from a snapshot file what a restore must know about the cluster that it was taken from.

The file is a bbolt database (go.etcd.io/bbolt, internal/common/page.go). Its bucket "key" maps each revision to an
mvccpb.KeyValue. Searching the raw bytes would also find deleted values, and text that any user put into a ConfigMap.
"""

from __future__ import annotations

import hashlib
import os
import re
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

from google.protobuf import empty_pb2, unknown_fields
from google.protobuf.message import DecodeError
from kubefort.etcd.rpc_pb2 import KeyValue
from kubefort.model.bounds import LATEST_TIME
from kubefort.system import log

LOG = log.get("snapshots")

_HEADER = struct.Struct("<8xHHI")  # flags, number of elements, number of additional pages
_META = struct.Struct("<16xI4xI4xQ")  # magic number, page size, root page
_BRANCH_ELEMENT = struct.Struct("<8xQ")
_LEAF_ELEMENT = struct.Struct("<4xIII")
_MAGIC = 0xED0CDAED
_BRANCH = 1
_TOMBSTONE_LENGTH = 18

_SECRETS = b"/registry/secrets/"
_CONFIG = b"/registry/configmaps/kube-system/kubeadm-config"
_ROOT_CA = b"/registry/configmaps/kube-system/kube-root-ca.crt"
_LEASE = b"/registry/leases/kube-system/kube-controller-manager"


@dataclass(frozen=True)
class SnapshotContents:
    """What a snapshot says about its cluster. A field is empty if the snapshot does not say.

    Attributes:
        taken: When the controller manager last renewed its lease, in seconds since 1970.
        encryption_keys: PROVIDER:NAME of each key that encrypts a Secret.
        cas: The `ca_digests` of the certificates with which pods verify the API server.
    """

    kubernetes_version: str = ""
    taken: float = 0.0
    encryption_keys: tuple[str, ...] = ()
    cas: tuple[str, ...] = ()


def read(snapshot: Path) -> SnapshotContents:
    """Return the contents of a snapshot. Blocks. A format that only etcd understands must not prevent a backup."""
    try:
        with snapshot.open("rb") as file:
            return _contents(_current_values(file))
    except (ValueError, struct.error, DecodeError, RecursionError) as error:
        LOG.warning("cannot read the contents of the snapshot", error=str(error))
        return SnapshotContents()


def ca_digests(data: bytes) -> tuple[str, ...]:
    """Return a digest of each PEM certificate in `data`."""
    found = re.findall(rb"-----BEGIN CERTIFICATE-----([\w\s+/=]+)-----END", data)
    return tuple(hashlib.sha256(b"".join(each.split())).hexdigest() for each in found)


def _contents(values: dict[bytes, bytes]) -> SnapshotContents:
    secrets = {value for key, value in values.items() if key.startswith(_SECRETS)}
    keys = filter(None, (re.match(rb"k8s:enc:(\w+):v\d:([\w.-]+):", secret) for secret in secrets))
    version = re.search(rb"\nkubernetesVersion: (v\d+\.\d+\.\d+[\w.+-]{0,40})\n", values.get(_CONFIG, b""))
    # runtime.Unknown.raw, Lease.spec, LeaseSpec.renewTime, MicroTime.seconds
    renewed = _field(values[_LEASE][4:], 2, 2, 4, 1) if values.get(_LEASE, b"").startswith(b"k8s\0") else None
    return SnapshotContents(
        kubernetes_version=version[1].decode() if version else "",
        taken=float(renewed) if isinstance(renewed, int) and renewed < LATEST_TIME else 0.0,
        encryption_keys=tuple(sorted({b":".join(key.groups()).decode() for key in keys})),
        cas=ca_digests(values.get(_ROOT_CA, b"")),
    )


def _field(message: Any, *numbers: int) -> Any:
    """Return a nested field of a protobuf message, or None."""
    for number in numbers:
        if not isinstance(message, bytes):
            return None
        fields: Any = unknown_fields.UnknownFieldSet(empty_pb2.Empty.FromString(message))
        message = next((field.data for field in fields if field.field_number == number), None)
    return message


def _current_values(file: BinaryIO) -> dict[bytes, bytes]:
    """Return the latest values of the keys that matter here. Of a Secret, only the start is kept."""
    values: dict[bytes, bytes] = {}
    for revision, encoded in _Database(file).bucket(b"key"):
        entry = KeyValue.FromString(encoded)
        if len(revision) == _TOMBSTONE_LENGTH:
            values.pop(entry.key, None)
        elif entry.key.startswith(_SECRETS):
            values[entry.key] = entry.value[:128]
        elif entry.key in (_CONFIG, _ROOT_CA, _LEASE):
            values[entry.key] = entry.value
    return values


class _Database:
    """Reads a bbolt file once. Raises ValueError or struct.error if it is malformed."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._unread = os.fstat(file.fileno()).st_size
        magic, self._page_size, self._root = _META.unpack(file.read(_META.size))
        if magic != _MAGIC or self._page_size < _META.size:
            raise ValueError("not a bbolt database")

    def bucket(self, name: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys and values of a top-level bucket in order."""
        header = dict(self._items(self._page(self._root))).get(name, b"")
        (root,) = struct.unpack_from("<Q", header)
        return self._items(self._page(root) if root else header[16:])  # a small bucket is stored inline

    def _page(self, number: int) -> bytes:
        self._file.seek(number * self._page_size)
        size = (1 + _HEADER.unpack(self._file.read(_HEADER.size))[2]) * self._page_size
        self._unread -= size
        if self._unread < 0:
            raise ValueError("its pages overlap or form a loop")
        self._file.seek(number * self._page_size)
        return self._file.read(size)

    def _items(self, page: bytes) -> Iterator[tuple[bytes, bytes]]:
        flags, count, _ = _HEADER.unpack_from(page)
        for at in range(_HEADER.size, _HEADER.size + count * _LEAF_ELEMENT.size, _LEAF_ELEMENT.size):
            if flags == _BRANCH:
                yield from self._items(self._page(_BRANCH_ELEMENT.unpack_from(page, at)[0]))
            else:
                offset, key_size, value_size = _LEAF_ELEMENT.unpack_from(page, at)
                value = at + offset + key_size
                yield page[at + offset : value], page[value : value + value_size]
