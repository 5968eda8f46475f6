"""Keys below a prefix in etcd, changed under conditions, and leases. Blocks, for the store does."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TypeVar

import grpc
from kubefort.errors import KubefortError, Unavailable
from kubefort.etcd import rpc_pb2 as rpc
from kubefort.etcd.rpc_pb2_grpc import KVStub, LeaseStub

from kubefort_coordinator.clients.etcd.client import OPTIONS, translated

T = TypeVar("T")

Access = tuple[Sequence[str], bytes, bytes, bytes]
"""Endpoints; authority, certificate and key in PEM."""

TIMEOUT_S = 1.5
"""For one member: short, so that a lease outlives one that is dead."""


class Keyspace:
    """For one thread at a time. `access` is asked for each connection: members and certificates change.

    Methods raise Unavailable where no member answers; a write may then have been made, or may still be.
    """

    def __init__(self, access: Callable[[], Access], prefix: str) -> None:
        self.access, self.prefix = access, prefix
        self._channel: grpc.Channel | None = None
        self._endpoints: Sequence[str] = ()
        self._turn = 0

    def get(self, name: str) -> bytes:
        """As a quorum knows it; b"" where there is none."""
        request = rpc.RangeRequest(key=self._key(name))
        found = self._call(lambda channel: KVStub(channel).Range(request, timeout=TIMEOUT_S))
        return found.kvs[0].value if found.kvs else b""

    def write(
        self,
        only_if: Mapping[str, bytes],
        put: Mapping[str, bytes],
        drop: tuple[str, str] | None = None,
        lease: int = 0,
    ) -> bool:
        """All at once, where the keys of `only_if` have these values (b"": are not there); whether they had.

        drop   from this name up to, and without, that one
        """
        request = rpc.TxnRequest()
        for name, value in only_if.items():
            if value:
                request.compare.add(key=self._key(name), target=rpc.Compare.VALUE, value=value)
            else:
                request.compare.add(key=self._key(name), target=rpc.Compare.VERSION, version=0)
        for name, value in put.items():
            request.success.add(request_put=rpc.PutRequest(key=self._key(name), value=value, lease=lease))
        if drop is not None:
            first, end = map(self._key, drop)
            request.success.add(request_delete_range=rpc.DeleteRangeRequest(key=first, range_end=end))
        return self._call(lambda channel: KVStub(channel).Txn(request, timeout=TIMEOUT_S)).succeeded

    def grant(self, seconds: int) -> int:
        """A new lease."""
        request = rpc.LeaseGrantRequest(TTL=seconds)
        return self._call(lambda channel: LeaseStub(channel).LeaseGrant(request, timeout=TIMEOUT_S)).ID

    def renew(self, lease: int) -> int:
        """The seconds that it has now; 0: it has ended."""
        asked = [rpc.LeaseKeepAliveRequest(ID=lease)]
        answers = self._call(lambda channel: [*LeaseStub(channel).LeaseKeepAlive(iter(asked), timeout=TIMEOUT_S)])
        return max(0, answers[0].TTL) if answers else 0

    def revoke(self, lease: int) -> None:
        request = rpc.LeaseRevokeRequest(ID=lease)
        self._call(lambda channel: LeaseStub(channel).LeaseRevoke(request, timeout=TIMEOUT_S))

    def close(self) -> None:
        """The next call connects again."""
        if self._channel is not None:
            self._channel.close()
        self._channel = None

    def _key(self, name: str) -> bytes:
        return f"{self.prefix}{name}".encode()

    def _call(self, call: Callable[[grpc.Channel], T]) -> T:
        """At the member that answered last, then at each other one."""
        failures: list[KubefortError] = []
        while True:
            if self._channel is None:
                self._endpoints, ca, certificate, key = self.access()
                self._turn %= len(self._endpoints)
                target = self._endpoints[self._turn].removeprefix("https://")
                self._channel = grpc.secure_channel(target, grpc.ssl_channel_credentials(ca, key, certificate), OPTIONS)
            try:
                return call(self._channel)
            except grpc.RpcError as error:
                failures.append(translated(self._endpoints[self._turn], error))
                self.close()
                self._turn += 1
                if len(failures) >= len(self._endpoints):
                    raise Unavailable(failures[0].message) from error
