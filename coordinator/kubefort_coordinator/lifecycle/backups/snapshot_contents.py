"""Read from a snapshot file what a restore must know about the cluster that it was taken from.

The file is a bbolt database (go.etcd.io/bbolt, internal/common/page.go). Its bucket "key" maps each revision to an
mvccpb.KeyValue. Searching the raw bytes would also find deleted values, and text that any user put into a ConfigMap.
"""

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
_BRANCH_ELEMENT = struct.Struct("<8xQ")  # child page
_LEAF_ELEMENT = struct.Struct("<4xIII")  # offset of the key from this element, key size, value size
_ELEMENT_SIZE = 16
_BUCKET_HEADER_SIZE = 16
_MAGIC = 0xED0CDAED
_BRANCH_PAGE = 1
_TOMBSTONE_LENGTH = 18
"""The length of a revision that deletes a key: etcd appends a "t" to the usual 17 bytes."""
_SECRET_START_BYTES = 128
_PROTOBUF_PREFIX = b"k8s\0"

_SECRETS = b"/registry/secrets/"
_KUBEADM_CONFIG = b"/registry/configmaps/kube-system/kubeadm-config"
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
    bodies = re.findall(rb"-----BEGIN CERTIFICATE-----([\w\s+/=]+)-----END", data)
    return tuple(hashlib.sha256(b"".join(body.split())).hexdigest() for body in bodies)


def _contents(values: dict[bytes, bytes]) -> SnapshotContents:
    kubeadm_config = values.get(_KUBEADM_CONFIG, b"")
    version = re.search(rb"\nkubernetesVersion: (v\d+\.\d+\.\d+[\w.+-]{0,40})\n", kubeadm_config)
    return SnapshotContents(
        kubernetes_version=version[1].decode() if version else "",
        taken=_renew_time(values.get(_LEASE, b"")) or 0.0,
        encryption_keys=_encryption_keys(values),
        cas=ca_digests(values.get(_ROOT_CA, b"")),
    )


def _encryption_keys(values: dict[bytes, bytes]) -> tuple[str, ...]:
    """Return PROVIDER:NAME of each key that encrypts a Secret. Such a value starts with k8s:enc:PROVIDER:v1:NAME:."""
    names = set()
    for key, value in values.items():
        if not key.startswith(_SECRETS):
            continue
        if match := re.match(rb"k8s:enc:(\w+):v\d:([\w.-]+):", value):
            provider, name = match.groups()
            names.add(f"{provider.decode()}:{name.decode()}")
    return tuple(sorted(names))


def _renew_time(lease: bytes) -> float | None:
    """Return when a stored Lease was renewed, in seconds since 1970, or None if it does not say."""
    if not lease.startswith(_PROTOBUF_PREFIX):
        return None
    # runtime.Unknown.raw, Lease.spec, LeaseSpec.renewTime, MicroTime.seconds
    seconds = _protobuf_field(lease.removeprefix(_PROTOBUF_PREFIX), 2, 2, 4, 1)
    if isinstance(seconds, int) and seconds < LATEST_TIME:
        return float(seconds)
    return None


def _protobuf_field(message: Any, *numbers: int) -> Any:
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
    for revision, encoded in _BoltFile(file).bucket(b"key"):
        entry = KeyValue.FromString(encoded)
        is_deletion = len(revision) == _TOMBSTONE_LENGTH  # etcd appends one byte to the revision of a deletion
        if is_deletion:
            values.pop(entry.key, None)
        elif entry.key.startswith(_SECRETS):
            values[entry.key] = entry.value[:_SECRET_START_BYTES]
        elif entry.key in (_KUBEADM_CONFIG, _ROOT_CA, _LEASE):
            values[entry.key] = entry.value
    return values


class _BoltFile:
    """Reads a bbolt file once. Raises ValueError or struct.error if it is malformed."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._unread = os.fstat(file.fileno()).st_size
        magic, self._page_size, self._root = _META.unpack(file.read(_META.size))
        if magic != _MAGIC or self._page_size < _META.size:
            raise ValueError("not a bbolt database")

    def bucket(self, name: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys and values of a top-level bucket in order."""
        top_level = dict(self._items(self._page(self._root)))
        bucket = top_level.get(name, b"")
        (root_page,) = struct.unpack_from("<Q", bucket)
        if root_page == 0:  # a small bucket is stored inline, after its header
            return self._items(bucket[_BUCKET_HEADER_SIZE:])
        return self._items(self._page(root_page))

    def _page(self, number: int) -> bytes:
        """Read a page together with its additional pages."""
        offset = number * self._page_size
        self._file.seek(offset)
        _, _, additional_pages = _HEADER.unpack(self._file.read(_HEADER.size))
        size = (1 + additional_pages) * self._page_size
        # No page is needed twice, so reading more bytes than the file has means that it is malformed.
        self._unread -= size
        if self._unread < 0:
            raise ValueError("its pages overlap or form a loop")
        self._file.seek(offset)
        return self._file.read(size)

    def _items(self, page: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys and values in the B+ tree below `page`, in order."""
        flags, element_count, _ = _HEADER.unpack_from(page)
        for index in range(element_count):
            element_start = _HEADER.size + index * _ELEMENT_SIZE
            if flags == _BRANCH_PAGE:
                (child_page,) = _BRANCH_ELEMENT.unpack_from(page, element_start)
                yield from self._items(self._page(child_page))
            else:
                key_offset, key_size, value_size = _LEAF_ELEMENT.unpack_from(page, element_start)
                key_start = element_start + key_offset
                value_start = key_start + key_size
                yield page[key_start:value_start], page[value_start : value_start + value_size]
