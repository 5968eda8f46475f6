"""A small gRPC client for etcd's cluster and maintenance services (etcd 3.4 and later)."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

import grpc
from kubefort.errors import KubefortError, Unavailable
from kubefort.etcd import rpc_pb2, rpc_pb2_grpc
from kubefort.pki.identity import NO_RETRY_OPTIONS

OPTIONS = (
    NO_RETRY_OPTIONS,
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.initial_reconnect_backoff_ms", 200),
    ("grpc.max_reconnect_backoff_ms", 2000),
    ("grpc.max_receive_message_length", 64 * 1024 * 1024),
)
_TRANSIENT = {
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.UNKNOWN,
}
# Error messages from etcd (api/v3rpc/rpctypes/error.go).
_NOT_A_LEARNER = "can only promote a learner member"
_PEER_URL_EXISTS = "Peer URLs already exists"
_NOT_LEADER = "not leader"
_NOT_FOUND = "member not found"
_COMPACTED = "required revision has been compacted"
_NOT_ENOUGH_STARTED = "not enough started members"
_NO_SPACE = "NOSPACE"


class NotInSync(KubefortError):
    """A learner is too far behind the leader to be promoted: wait and try again."""


@dataclass(frozen=True)
class EtcdClusterMember:
    """A member of the cluster. `name` is "" until it has started for the first time."""

    id: int
    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    is_learner: bool

    @property
    def started(self) -> bool:
        return bool(self.name)


@dataclass(frozen=True)
class MemberStatus:
    """The status that one member reports.

    Attributes:
        db_size: The database size in bytes.
        db_in_use: The size without free pages. Pages that a compaction has freed still count until later writes.
        leader: The leader's member ID, or 0 if there is no leader.
        errors: The member's errors, including the alarms of any member.
    """

    endpoint: str
    member_id: int
    version: str
    db_size: int
    leader: int
    raft_index: int
    raft_applied_index: int
    is_learner: bool
    errors: tuple[str, ...]
    db_in_use: int = 0

    @property
    def is_full(self) -> bool:
        """Whether any member has the alarm NOSPACE."""
        return any(_NO_SPACE in error for error in self.errors)

    @property
    def has_other_errors(self) -> bool:
        """Whether the member has an error besides the alarm NOSPACE."""
        return any(_NO_SPACE not in error for error in self.errors)


async def _do_nothing() -> None:
    pass


class EtcdClient:
    """A client for the first of `endpoints` ("https://host:2379") that responds. Use as an async context manager.

    Every call is safe to retry. It raises Unavailable if no member responds or there is no quorum, and KubefortError if
    etcd rejects the request. `timeout` is in seconds per endpoint. The certificates and the key are PEM.
    `before` is awaited before each request that can change etcd.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        ca: bytes,
        certificate: bytes,
        key: bytes,
        timeout: float = 5.0,
        *,
        before: Callable[[], Awaitable[None]] = _do_nothing,
    ) -> None:
        self.endpoints = tuple(endpoints)
        self.timeout = timeout
        self._before = before
        self._credentials = grpc.ssl_channel_credentials(ca, key, certificate)
        self._channels: dict[str, grpc.aio.Channel] = {}
        # These are tried last, so that a member that hangs delays only one call.
        self._failed_endpoints: set[str] = set()

    async def __aenter__(self) -> EtcdClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections."""
        channels = self._channels
        self._channels = {}
        for channel in channels.values():
            await channel.close()

    async def members(self) -> tuple[EtcdClusterMember, ...]:
        """Return all members sorted by name, from a linearizable read."""
        request = rpc_pb2.MemberListRequest(linearizable=True)
        response = await self._call_any(
            lambda channel: _cluster_stub(channel).MemberList(request, timeout=self.timeout)
        )
        members = [_member_from_message(message) for message in response.members]
        return tuple(sorted(members, key=lambda member: (member.name, member.peer_urls)))

    async def add_learner(self, peer_urls: Sequence[str]) -> EtcdClusterMember:
        """Add a learner and return it. If a member with these peer URLs exists, return that member."""
        existing = await self._find_by_peer_urls(peer_urls)
        if existing is not None:
            return existing
        request = rpc_pb2.MemberAddRequest(peerURLs=peer_urls, isLearner=True)
        try:
            response = await self._call_any(
                lambda channel: _cluster_stub(channel).MemberAdd(request, timeout=self.timeout)
            )
        except KubefortError as error:
            if _PEER_URL_EXISTS not in error.message:
                raise
            # An earlier attempt may have succeeded although its response was lost.
            existing = await self._find_by_peer_urls(peer_urls)
            if existing is None:
                raise
            return existing
        return _member_from_message(response.member)

    async def promote(self, member_id: int) -> None:
        """Promote a learner to a voting member, unless it already is one. Raises NotInSync if it lags."""
        request = rpc_pb2.MemberPromoteRequest(ID=member_id)
        try:
            await self._call_any(lambda channel: _cluster_stub(channel).MemberPromote(request, timeout=self.timeout))
        except KubefortError as error:
            if _NOT_A_LEARNER not in error.message:
                raise
            # etcd 3.4 returns the same error for a lagging learner and for a voting member.
            members = await self.members()
            if any(member.id == member_id and member.is_learner for member in members):
                raise NotInSync(f"the etcd member {member_id:x} is not yet in sync with the leader") from error

    async def remove(self, member_id: int) -> None:
        """Remove a member if it exists. Check `quorum.remove_blocker` first."""
        request = rpc_pb2.MemberRemoveRequest(ID=member_id)
        try:
            await self._call_any(lambda channel: _cluster_stub(channel).MemberRemove(request, timeout=self.timeout))
        except KubefortError as error:
            if _NOT_FOUND not in error.message:
                raise

    async def set_peer_url(self, member_id: int, url: str) -> None:
        """Change the URL at which the other members reach a member."""
        request = rpc_pb2.MemberUpdateRequest(ID=member_id, peerURLs=[url])
        await self._call_any(lambda channel: _cluster_stub(channel).MemberUpdate(request, timeout=self.timeout))

    async def status(self, endpoint: str) -> MemberStatus:
        """Return the status of the member at `endpoint`, which need not be one of the client's endpoints."""
        try:
            stub = _maintenance_stub(self._channel(endpoint))
            response = await stub.Status(rpc_pb2.StatusRequest(), timeout=self.timeout)
        except grpc.aio.AioRpcError as error:
            raise translated(endpoint, error) from error
        return MemberStatus(
            endpoint=endpoint,
            member_id=response.header.member_id,
            version=response.version,
            db_size=response.dbSize,
            leader=response.leader,
            raft_index=response.raftIndex,
            raft_applied_index=response.raftAppliedIndex,
            is_learner=response.isLearner,
            errors=tuple(response.errors),
            db_in_use=response.dbSizeInUse,
        )

    async def full_members(self) -> tuple[int, ...]:
        """Return the IDs of the members with a NOSPACE alarm. etcd rejects writes while there are any."""
        request = rpc_pb2.AlarmRequest(action=rpc_pb2.AlarmRequest.GET, alarm=rpc_pb2.NOSPACE)
        response = await self._call_any(lambda channel: _maintenance_stub(channel).Alarm(request, timeout=self.timeout))
        return tuple(alarm.memberID for alarm in response.alarms if alarm.alarm == rpc_pb2.NOSPACE)

    async def clear_full(self, member_id: int) -> None:
        """Disarm a member's NOSPACE alarm."""
        action = rpc_pb2.AlarmRequest.DEACTIVATE
        request = rpc_pb2.AlarmRequest(action=action, memberID=member_id, alarm=rpc_pb2.NOSPACE)
        await self._call_any(lambda channel: _maintenance_stub(channel).Alarm(request, timeout=self.timeout))

    async def revision(self) -> int:
        """Return the current revision, from a linearizable read."""
        response = await self._range(rpc_pb2.RangeRequest(key=b"\0", limit=1))
        return int(response.header.revision)

    async def compact(self, timeout: float) -> None:
        """Compact the key history up to the current revision, and wait until each member that responds has done it.

        A member has `timeout` seconds, but only for as long as it answers requests for its status.
        Raises only if the request fails on every member.
        """
        request = rpc_pb2.CompactionRequest(revision=await self.revision(), physical=True)
        errors = await asyncio.gather(*(self._compact_on(endpoint, request, timeout) for endpoint in self.endpoints))
        failures = [error for error in errors if error is not None]
        if len(failures) == len(self.endpoints):
            raise failures[0]

    async def _compact_on(
        self, endpoint: str, request: rpc_pb2.CompactionRequest, timeout: float
    ) -> KubefortError | None:
        """Wait until one member has compacted its history. Return the error, or None on success."""
        call = asyncio.ensure_future(_kv_stub(self._channel(endpoint)).Compact(request, timeout=timeout))
        try:
            while True:
                finished, _ = await asyncio.wait({call}, timeout=self.timeout)
                if finished:
                    break
                await self.status(endpoint)  # raises Unavailable if the member hangs
            await call
        except Unavailable as error:
            return error
        except grpc.aio.AioRpcError as error:
            # All members get the same request. A member refuses a repeated one when its own work is done.
            if _COMPACTED not in (error.details() or ""):
                return translated(endpoint, error)
        finally:
            call.cancel()
        return None

    async def defragment(self, endpoint: str, timeout: float) -> None:
        """Defragment one member's database. The member serves no requests meanwhile."""
        await self._before()
        try:
            await _maintenance_stub(self._channel(endpoint)).Defragment(rpc_pb2.DefragmentRequest(), timeout=timeout)
        except grpc.aio.AioRpcError as error:
            raise translated(endpoint, error) from error

    async def count(self, prefix: str) -> int:
        """Return the number of keys with this prefix."""
        return await self.count_range(prefix.encode(), _prefix_end(prefix))

    async def count_range(self, first: bytes, end: bytes) -> int:
        """Return the number of keys from `first` up to, but not including, `end`."""
        response = await self._range(rpc_pb2.RangeRequest(key=first, range_end=end, count_only=True))
        return int(response.count)

    async def page(self, first: bytes, end: bytes, *, limit: int, keys_only: bool = False) -> rpc_pb2.RangeResponse:
        """Return the first keys of such a range, and the number of all its keys. The read may be slightly outdated."""
        request = rpc_pb2.RangeRequest(key=first, range_end=end, limit=limit, keys_only=keys_only, serializable=True)
        return await self._range(request)

    async def move_leader(self, endpoint: str, target_id: int) -> None:
        """Transfer leadership from the member at `endpoint` to a voting member. Does nothing if it is not leader."""
        request = rpc_pb2.MoveLeaderRequest(targetID=target_id)
        await self._before()
        try:
            await _maintenance_stub(self._channel(endpoint)).MoveLeader(request, timeout=self.timeout)
        except grpc.aio.AioRpcError as error:
            if _NOT_LEADER not in (error.details() or ""):
                raise translated(endpoint, error) from error

    async def put(self, key: str, value: bytes) -> int:
        """Write a key and return the revision."""
        request = rpc_pb2.PutRequest(key=key.encode(), value=value)
        response = await self._call_any(lambda channel: _kv_stub(channel).Put(request, timeout=self.timeout))
        return int(response.header.revision)

    async def delete(self, key: str) -> None:
        """Delete one key, if it exists."""
        await self._delete_range(rpc_pb2.DeleteRangeRequest(key=key.encode()))

    async def delete_prefix(self, prefix: str) -> None:
        """Delete all keys with this prefix."""
        await self._delete_range(rpc_pb2.DeleteRangeRequest(key=prefix.encode(), range_end=_prefix_end(prefix)))

    async def _delete_range(self, keys: rpc_pb2.DeleteRangeRequest) -> None:
        request = rpc_pb2.TxnRequest()
        request.success.add(request_delete_range=keys)
        await self._call_any(lambda channel: _kv_stub(channel).Txn(request, timeout=self.timeout))

    async def get(self, key: str) -> bytes | None:
        """Return a key's value, or None if the key does not exist."""
        entry = await self.entry(key)
        return None if entry is None else entry.value

    async def entry(self, key: str) -> rpc_pb2.KeyValue | None:
        """Return a key's value and the revision of its last write, from a linearizable read, or None."""
        response = await self._range(rpc_pb2.RangeRequest(key=key.encode(), limit=1))
        return response.kvs[0] if response.kvs else None

    async def snapshot(self, endpoint: str) -> AsyncIterator[bytes]:
        """Yield a snapshot of one member's database in chunks. The last 32 bytes are its SHA-256."""
        stub = rpc_pb2_grpc.MaintenanceStub(self._channel(endpoint))
        try:
            async for response in stub.Snapshot(rpc_pb2.SnapshotRequest()):
                yield response.blob
        except grpc.aio.AioRpcError as error:
            raise translated(endpoint, error) from error

    async def _range(self, request: rpc_pb2.RangeRequest) -> rpc_pb2.RangeResponse:
        response: rpc_pb2.RangeResponse = await self._call_any(
            lambda channel: _kv_stub(channel).Range(request, timeout=self.timeout)
        )
        return response

    async def _find_by_peer_urls(self, peer_urls: Sequence[str]) -> EtcdClusterMember | None:
        """Return the member that has any of these peer URLs, or None."""
        for member in await self.members():
            if any(url in member.peer_urls for url in peer_urls):
                return member
        return None

    def _channel(self, endpoint: str) -> grpc.aio.Channel:
        if endpoint not in self._channels:
            target = endpoint.removeprefix("https://").rstrip("/")
            self._channels[endpoint] = grpc.aio.secure_channel(target, self._credentials, options=OPTIONS)
        return self._channels[endpoint]

    async def _call_any[T](self, call: Callable[[Any], Awaitable[T]]) -> T:
        """Await `call` with the channel of each endpoint in turn, until one is available. Return its response."""
        await self._before()
        failure: KubefortError = Unavailable("no etcd endpoint is known")
        failed_ones_last = sorted(self.endpoints, key=lambda endpoint: endpoint in self._failed_endpoints)
        for endpoint in failed_ones_last:
            try:
                return await call(self._channel(endpoint))
            except grpc.aio.AioRpcError as error:
                failure = translated(endpoint, error)
                if not isinstance(failure, Unavailable):
                    raise failure from error
                self._failed_endpoints.add(endpoint)
        raise failure


def _prefix_end(prefix: str) -> bytes:
    """Return the first key after all keys with this prefix: the prefix with its last byte increased by one."""
    encoded = prefix.encode()
    return encoded[:-1] + bytes([encoded[-1] + 1])


def _kv_stub(channel: Any) -> Any:
    return rpc_pb2_grpc.KVStub(channel)


def _cluster_stub(channel: Any) -> Any:
    return rpc_pb2_grpc.ClusterStub(channel)


def _maintenance_stub(channel: Any) -> Any:
    return rpc_pb2_grpc.MaintenanceStub(channel)


def _member_from_message(message: rpc_pb2.Member) -> EtcdClusterMember:
    return EtcdClusterMember(
        id=message.ID,
        name=message.name,
        peer_urls=tuple(message.peerURLs),
        client_urls=tuple(message.clientURLs),
        is_learner=bool(message.isLearner),
    )


def translated(endpoint: str, error: grpc.RpcError | grpc.aio.AioRpcError) -> KubefortError:
    """Convert a gRPC error. Return Unavailable if a retry or another member may succeed."""
    details = (error.details() or error.code().name).removeprefix("etcdserver: ")
    if error.code() in _TRANSIENT or "not supported for learner" in details:
        return Unavailable(f"etcd at {endpoint} is unavailable: {details}")
    hint = ""
    if _NOT_ENOUGH_STARTED in details:
        hint = "start or remove the member that was added but never started"
    return KubefortError(f"etcd at {endpoint} refused: {details}", hint)
