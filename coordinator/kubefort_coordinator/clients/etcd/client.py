"""A small client of etcd's cluster and maintenance services, over its own gRPC interface (etcd 3.4 and above)."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

import grpc
from kubefort.errors import KubefortError, Unavailable
from kubefort.etcd import rpc_pb2, rpc_pb2_grpc
from kubefort.pki.identity import NO_RETRY_OPTIONS

T = TypeVar("T")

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
# What etcd says (api/v3rpc/rpctypes/error.go).
_NOT_A_LEARNER = "can only promote a learner member"
_PEER_URL_EXISTS = "Peer URLs already exists"
_NOT_LEADER = "not leader"
_NOT_FOUND = "member not found"
_COMPACTED = "required revision has been compacted"
_NOT_ENOUGH_STARTED = "not enough started members"


class NotInSync(KubefortError):
    """A learner is too far behind the leader to be promoted: wait and try again."""


@dataclass(frozen=True)
class Member:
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
    """What one member says of itself. `db_size` in bytes, `db_in_use` without what is free again; `leader` is a
    member's id, 0 without one; `errors` are alarms as well, of any member."""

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


class EtcdClient:
    """Talks to the first of `endpoints` ("https://host:2379") that answers. Use as an async context manager.

    Every call raises Unavailable where nobody answers or there is no quorum, and KubefortError where etcd refuses; all
    may be repeated. `timeout` in seconds is for one endpoint. Certificates and key are PEM.
    """

    def __init__(
        self, endpoints: Sequence[str], ca: bytes, certificate: bytes, key: bytes, timeout: float = 5.0
    ) -> None:
        self.endpoints = tuple(endpoints)
        self.timeout = timeout
        self._credentials = grpc.ssl_channel_credentials(ca, key, certificate)
        self._channels: dict[str, grpc.aio.Channel] = {}

    async def __aenter__(self) -> EtcdClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """End all connections."""
        channels, self._channels = self._channels, {}
        for channel in channels.values():
            await channel.close()

    async def members(self) -> tuple[Member, ...]:
        """All members by name, as a quorum knows them."""
        request = rpc_pb2.MemberListRequest(linearizable=True)
        answer = await self._anywhere(lambda channel: _cluster(channel).MemberList(request, timeout=self.timeout))
        return tuple(sorted(map(_member, answer.members), key=lambda m: (m.name, m.peer_urls)))

    async def add_learner(self, peer_urls: Sequence[str]) -> Member:
        """Add a learner; where a member with these URLs is there already, that one is returned."""
        known = await self._by_peer_urls(peer_urls)
        if known:
            return known
        request = rpc_pb2.MemberAddRequest(peerURLs=peer_urls, isLearner=True)
        try:
            answer = await self._anywhere(lambda channel: _cluster(channel).MemberAdd(request, timeout=self.timeout))
        except KubefortError as error:
            # An earlier try may have arrived although its answer was lost.
            known = await self._by_peer_urls(peer_urls) if _PEER_URL_EXISTS in error.message else None
            if known:
                return known
            raise
        return _member(answer.member)

    async def promote(self, member_id: int) -> None:
        """Make a learner a voting member; done already is fine. Raises NotInSync."""
        request = rpc_pb2.MemberPromoteRequest(ID=member_id)
        try:
            await self._anywhere(lambda channel: _cluster(channel).MemberPromote(request, timeout=self.timeout))
        except KubefortError as error:
            if _NOT_A_LEARNER not in error.message:
                raise
            # etcd 3.4 answers the same for a learner that lags and for a member that votes already.
            if any(m.id == member_id and m.is_learner for m in await self.members()):
                name = f"the etcd member {member_id:x}"
                raise NotInSync(f"{name} is not yet in sync with the leader") from error

    async def remove(self, member_id: int) -> None:
        """Remove a member; removed already is fine. Whether it may go is quorum.may_remove's to say, before."""
        request = rpc_pb2.MemberRemoveRequest(ID=member_id)
        try:
            await self._anywhere(lambda channel: _cluster(channel).MemberRemove(request, timeout=self.timeout))
        except KubefortError as error:
            if _NOT_FOUND not in error.message:
                raise

    async def status(self, endpoint: str) -> MemberStatus:
        """Status of the member behind one endpoint, which need not be among the client's own; alarms are errors."""
        try:
            stub = rpc_pb2_grpc.MaintenanceStub(self._channel(endpoint))
            answer = await stub.Status(rpc_pb2.StatusRequest(), timeout=self.timeout)
        except grpc.aio.AioRpcError as error:
            raise translated(endpoint, error) from error
        return MemberStatus(
            endpoint=endpoint,
            member_id=answer.header.member_id,
            version=answer.version,
            db_size=answer.dbSize,
            leader=answer.leader,
            raft_index=answer.raftIndex,
            raft_applied_index=answer.raftAppliedIndex,
            is_learner=answer.isLearner,
            errors=tuple(answer.errors),
            db_in_use=answer.dbSizeInUse,
        )

    async def full_members(self) -> tuple[int, ...]:
        """Ids of members with the alarm NOSPACE: while there is one, etcd takes no more data."""
        request = rpc_pb2.AlarmRequest(action=rpc_pb2.AlarmRequest.GET, alarm=rpc_pb2.NOSPACE)
        answer = await self._anywhere(lambda channel: _maintenance(channel).Alarm(request, timeout=self.timeout))
        return tuple(each.memberID for each in answer.alarms if each.alarm == rpc_pb2.NOSPACE)

    async def clear_full(self, member_id: int) -> None:
        """End a member's alarm NOSPACE."""
        action = rpc_pb2.AlarmRequest.DEACTIVATE
        request = rpc_pb2.AlarmRequest(action=action, memberID=member_id, alarm=rpc_pb2.NOSPACE)
        await self._anywhere(lambda channel: _maintenance(channel).Alarm(request, timeout=self.timeout))

    async def revision(self) -> int:
        """The number of the newest change, as a quorum knows it."""
        request = rpc_pb2.RangeRequest(key=b"\0", limit=1)
        answer = await self._anywhere(lambda channel: rpc_pb2_grpc.KVStub(channel).Range(request, timeout=self.timeout))
        return int(answer.header.revision)

    async def compact(self, timeout: float) -> None:
        """Forget every key's history up to now, and wait until its space is free."""
        request = rpc_pb2.CompactionRequest(revision=await self.revision(), physical=True)
        try:
            await self._anywhere(lambda channel: rpc_pb2_grpc.KVStub(channel).Compact(request, timeout=timeout))
        except KubefortError as error:
            if _COMPACTED not in error.message:
                raise

    async def defragment(self, endpoint: str, timeout: float) -> None:
        """Give one member's free space back to its disk; it answers nobody meanwhile."""
        try:
            await _maintenance(self._channel(endpoint)).Defragment(rpc_pb2.DefragmentRequest(), timeout=timeout)
        except grpc.aio.AioRpcError as error:
            raise translated(endpoint, error) from error

    async def count(self, prefix: str) -> int:
        """How many keys begin with that."""
        end = prefix.encode()[:-1] + bytes([prefix.encode()[-1] + 1])
        request = rpc_pb2.RangeRequest(key=prefix.encode(), range_end=end, count_only=True)
        answer = await self._anywhere(lambda channel: rpc_pb2_grpc.KVStub(channel).Range(request, timeout=self.timeout))
        return int(answer.count)

    async def move_leader(self, endpoint: str, target_id: int) -> None:
        """Let the leader, which is behind `endpoint`, hand over to a voting member; it leads no more: fine."""
        request = rpc_pb2.MoveLeaderRequest(targetID=target_id)
        try:
            await _maintenance(self._channel(endpoint)).MoveLeader(request, timeout=self.timeout)
        except grpc.aio.AioRpcError as error:
            if _NOT_LEADER not in (error.details() or ""):
                raise translated(endpoint, error) from error

    async def put(self, key: str, value: bytes) -> int:
        """Write a key; returns the revision."""
        request = rpc_pb2.PutRequest(key=key.encode(), value=value)
        answer = await self._anywhere(lambda channel: rpc_pb2_grpc.KVStub(channel).Put(request, timeout=self.timeout))
        return int(answer.header.revision)

    async def get(self, key: str) -> bytes | None:
        """A key's value, None where there is none."""
        request = rpc_pb2.RangeRequest(key=key.encode(), limit=1)
        answer = await self._anywhere(lambda channel: rpc_pb2_grpc.KVStub(channel).Range(request, timeout=self.timeout))
        return answer.kvs[0].value if answer.kvs else None

    async def snapshot(self, endpoint: str) -> AsyncIterator[bytes]:
        """The database of one member, in chunks; the last 32 bytes are its SHA-256."""
        stub = rpc_pb2_grpc.MaintenanceStub(self._channel(endpoint))
        try:
            async for answer in stub.Snapshot(rpc_pb2.SnapshotRequest()):
                yield answer.blob
        except grpc.aio.AioRpcError as error:
            raise translated(endpoint, error) from error

    async def _by_peer_urls(self, peer_urls: Sequence[str]) -> Member | None:
        wanted = set(peer_urls)
        return next((m for m in await self.members() if wanted & set(m.peer_urls)), None)

    def _channel(self, endpoint: str) -> grpc.aio.Channel:
        if endpoint not in self._channels:
            target = endpoint.removeprefix("https://").rstrip("/")
            self._channels[endpoint] = grpc.aio.secure_channel(target, self._credentials, options=OPTIONS)
        return self._channels[endpoint]

    async def _anywhere(self, call: Callable[[Any], Awaitable[T]]) -> T:
        failure: KubefortError = Unavailable("no etcd endpoint is known")
        for endpoint in self.endpoints:
            try:
                return await call(self._channel(endpoint))
            except grpc.aio.AioRpcError as error:
                failure = translated(endpoint, error)
                if not isinstance(failure, Unavailable):
                    raise failure from error
        raise failure


def _cluster(channel: Any) -> Any:
    return rpc_pb2_grpc.ClusterStub(channel)


def _maintenance(channel: Any) -> Any:
    return rpc_pb2_grpc.MaintenanceStub(channel)


def _member(message: rpc_pb2.Member) -> Member:
    return Member(message.ID, message.name, tuple(message.peerURLs), tuple(message.clientURLs), bool(message.isLearner))


def translated(endpoint: str, error: grpc.RpcError | grpc.aio.AioRpcError) -> KubefortError:
    """Unavailable where another try, or another member, may do."""
    details = (error.details() or error.code().name).removeprefix("etcdserver: ")
    if error.code() in _TRANSIENT or "not supported for learner" in details:  # another member answers, or this one soon
        return Unavailable(f"etcd at {endpoint} does not answer: {details}")
    hint = ""
    if _NOT_ENOUGH_STARTED in details:
        hint = "a member was added that has never started; start it, or remove it"
    return KubefortError(f"etcd at {endpoint} refused: {details}", hint)
