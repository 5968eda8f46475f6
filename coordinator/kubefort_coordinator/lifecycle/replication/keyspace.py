"""Conditional writes and leases under one etcd key prefix. Calls block, so the event loop uses `in_thread`."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import grpc
from kubefort.errors import KubefortError, Unavailable
from kubefort.etcd import rpc_pb2 as rpc
from kubefort.etcd.rpc_pb2_grpc import KVStub, LeaseStub

from kubefort_coordinator.core.clients.etcd.client import OPTIONS, translated

ABSENT = b""
"""The value of a key that does not exist."""

_NO_LEASE = 0

TIMEOUT_S = 1.5
"""Seconds per member. Short, so that a lease does not expire while a dead member is being tried."""


class EtcdAccess(NamedTuple):
    """The client URLs of the etcd members, and the credentials in PEM."""

    endpoints: Sequence[str]
    ca: bytes
    certificate: bytes
    key: bytes


class KeyRange(NamedTuple):
    """The keys from `first` up to, but not including, `end`."""

    first: str
    end: str


class Keyspace:
    """The keys under `prefix`. Not thread-safe. `access` is called per connection, as members and certificates change.

    Methods raise Unavailable if no member responds. A write may then have been applied, or may still be applied later.
    """

    def __init__(self, access: Callable[[], EtcdAccess], prefix: str) -> None:
        self.access = access
        self.prefix = prefix
        self._channel: grpc.Channel | None = None
        self._endpoints: Sequence[str] = ()
        self._endpoint_index = 0
        self.serializable = False
        self._thread = ThreadPoolExecutor(1, "etcd")

    async def in_thread[T](self, work: Callable[[], T]) -> T:
        """Run work that uses these keys, after all earlier work. It is finished even if the caller is cancelled."""
        return await asyncio.shield(asyncio.wrap_future(self._thread.submit(work)))

    def get(self, name: str) -> bytes:
        """Return a key's value, or ABSENT. If `serializable` is set, the read needs no quorum, but may lag."""
        request = rpc.RangeRequest(key=self._key(name), serializable=self.serializable)
        response = self._call(lambda channel: KVStub(channel).Range(request, timeout=TIMEOUT_S))
        return response.kvs[0].value if response.kvs else ABSENT

    def get_range(self, keys: KeyRange) -> dict[str, bytes]:
        """Return the names and values of the keys in a range, with one request."""
        first, end = map(self._key, keys)
        request = rpc.RangeRequest(key=first, range_end=end, serializable=self.serializable)
        response = self._call(lambda channel: KVStub(channel).Range(request, timeout=TIMEOUT_S))
        return {entry.key.decode().removeprefix(self.prefix): entry.value for entry in response.kvs}

    def write(
        self,
        only_if: Mapping[str, bytes],
        put: Mapping[str, bytes],
        delete: KeyRange | None = None,
        lease: int = _NO_LEASE,
    ) -> bool:
        """Put and delete keys atomically, if the keys in `only_if` have these values. Return whether they did.

        With a `lease`, the keys in `put` expire with it.
        """
        request = rpc.TxnRequest()
        for name, value in only_if.items():
            if value == ABSENT:
                request.compare.add(key=self._key(name), target=rpc.Compare.VERSION, version=0)
            else:
                request.compare.add(key=self._key(name), target=rpc.Compare.VALUE, value=value)
        for name, value in put.items():
            request.success.add(request_put=rpc.PutRequest(key=self._key(name), value=value, lease=lease))
        if delete is not None:
            deletion = rpc.DeleteRangeRequest(key=self._key(delete.first), range_end=self._key(delete.end))
            request.success.add(request_delete_range=deletion)
        return self._call(lambda channel: KVStub(channel).Txn(request, timeout=TIMEOUT_S)).succeeded

    def grant(self, seconds: int) -> int:
        """Create a lease and return its ID."""
        request = rpc.LeaseGrantRequest(TTL=seconds)
        return self._call(lambda channel: LeaseStub(channel).LeaseGrant(request, timeout=TIMEOUT_S)).ID

    def renew(self, lease: int) -> int:
        """Renew a lease and return its TTL in seconds, or 0 if it has expired."""

        def keep_alive(channel: grpc.Channel) -> rpc.LeaseKeepAliveResponse:
            # A stream of one message is the same on the wire, but gRPC would start two threads for it.
            call = channel.unary_unary(
                "/etcdserverpb.Lease/LeaseKeepAlive",
                request_serializer=rpc.LeaseKeepAliveRequest.SerializeToString,
                response_deserializer=rpc.LeaseKeepAliveResponse.FromString,
            )
            return call(rpc.LeaseKeepAliveRequest(ID=lease), timeout=TIMEOUT_S)

        return max(0, self._call(keep_alive).TTL)

    def revoke(self, lease: int) -> None:
        request = rpc.LeaseRevokeRequest(ID=lease)
        self._call(lambda channel: LeaseStub(channel).LeaseRevoke(request, timeout=TIMEOUT_S))

    def close(self) -> None:
        """Close the connection. The next call reconnects."""
        if self._channel is not None:
            self._channel.close()
        self._channel = None

    def shut_down(self) -> None:
        """Close the connection, and end the thread of `in_thread` when its work is done."""
        self.close()
        self._thread.shutdown(wait=False)

    def _key(self, name: str) -> bytes:
        return f"{self.prefix}{name}".encode()

    def _connect(self) -> grpc.Channel:
        """Open a channel to the member at `_endpoint_index`, with the current endpoints and credentials."""
        access = self.access()
        self._endpoints = access.endpoints
        self._endpoint_index %= len(self._endpoints)
        target = self._endpoints[self._endpoint_index].removeprefix("https://")
        credentials = grpc.ssl_channel_credentials(access.ca, access.key, access.certificate)
        return grpc.secure_channel(target, credentials, OPTIONS)

    def _call[T](self, call: Callable[[grpc.Channel], T]) -> T:
        """Call the member that responded last, then each of the others until one responds."""
        failures: list[KubefortError] = []
        while True:
            if self._channel is None:
                self._channel = self._connect()
            try:
                return call(self._channel)
            except grpc.RpcError as error:
                failures.append(translated(self._endpoints[self._endpoint_index], error))
                self.close()
                self._endpoint_index += 1
                if len(failures) >= len(self._endpoints):
                    raise Unavailable(failures[0].message) from error
