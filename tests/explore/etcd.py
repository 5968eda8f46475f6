"""Simulated etcd: membership, quorum, the cluster version and the data, behind etcd's own RPCs."""

import hashlib
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import Any

import grpc
from kubefort.etcd import rpc_pb2 as wire

from tests.explore.rpc import Client, failure

_REFUSED = grpc.StatusCode.FAILED_PRECONDITION


def minor(version: str) -> int:
    """Return 6 for 3.6.13, and 36 for v1.36.2."""
    return int(version.split(".")[1])


@dataclass
class Data:
    """What etcd replicates. `objects` maps a resource and (namespace, name) to an object that never changes.

    `keys` have a value and a revision, and `leases` a TTL and the keys that expire with them.
    """

    revision: int = 1
    keys: dict[bytes, tuple[bytes, int]] = field(default_factory=dict)
    objects: dict[str, dict[tuple[str, str], dict[str, Any]]] = field(default_factory=dict)
    leases: dict[int, tuple[int, tuple[bytes, ...]]] = field(default_factory=dict)

    def copy(self) -> Data:
        objects = {kind: {**each} for kind, each in self.objects.items()}
        return Data(self.revision, {**self.keys}, objects, {**self.leases})


@dataclass(eq=False)
class Member:
    """A member and its data directory.

    Attributes:
        name: "" until it has started.
        version: The version of its process, or "" if none runs.
        is_cut: Its side of a partition.
        stale: Its data when it last had a leader, unless it has one now.
        data_version: The minor of the cluster version when it last stopped.
        size, size_in_use: The bytes of its database file, and those that a defragmentation leaves.
        errors: What its status reports, apart from alarms and a missing leader.
    """

    raft: Raft
    id: int
    peer_url: str
    name: str = ""
    learner: bool = False
    version: str = ""
    corrupt: bool = False
    is_cut: bool = False
    stale: Data | None = None
    data_version: int = 0
    size: int = 1 << 20
    size_in_use: int = 1 << 20
    errors: tuple[str, ...] = ()

    @property
    def serves(self) -> bool:
        return self.has_leader and not self.learner

    @property
    def has_leader(self) -> bool:
        return bool(self.version) and self.raft.leader != 0 and self.is_cut == self.raft.is_cut

    def start(self, name: str, version: str) -> str:
        """Start the process. Return the line that it logs if it exits."""
        if self.corrupt:
            return '{"level":"panic","msg":"failed to open database","error":"invalid database"}'
        if self not in self.raft.members:
            return '{"msg":"server error","error":"the member has been permanently removed from the cluster"}'
        if self.raft.version and not 0 <= minor(version) - self.raft.version <= 1:
            return '{"msg":"invalid downgrade; server version is lower than determined cluster version"}'
        self.name, self.version = name, version
        self.raft.elect()
        return ""

    def stop(self) -> None:
        if self.version:
            self.version, self.data_version = "", self.raft.version
            self.stale = self.stale or self.raft.data.copy()
            self.raft.elect()

    async def call(self, method: str, client: Client, request: Any) -> Any:
        return self.answer(method, request)

    def answer(self, method: str, request: Any) -> Any:
        name = method.rpartition("/")[2]
        if self.raft.intercept and (answer := self.raft.intercept(self, name, request)) is not None:
            return answer
        if name == "Status":
            return self._status()
        if name == "Defragment":
            self.raft.log.append(f"defragment {self.name}")
            self.size = self.size_in_use
            return wire.DefragmentResponse()
        if self.learner:
            raise failure("etcdserver: rpc not supported for learner")
        if name == "Range" and request.serializable:
            return _range(self.stale or self.raft.data, request)
        if not self.has_leader and (name != "MemberList" or request.linearizable):
            raise failure("etcdserver: no leader")
        return getattr(self.raft, name)(request)

    async def stream(self, method: str, client: Client, request: Any) -> AsyncIterator[Any]:
        """Yield a snapshot, which only names its data."""
        if self.raft.intercept and (answer := self.raft.intercept(self, "Snapshot", request)) is not None:
            yield answer
            return
        content = f"etcd {len(self.raft.snapshots)}".encode().ljust(512)
        content += hashlib.sha256(content).digest()
        self.raft.snapshots[hashlib.sha256(content).hexdigest()] = self.raft.data.copy()
        yield wire.SnapshotResponse(blob=content)

    def _status(self) -> Any:
        revision, leader = (self.stale or self.raft.data).revision, self.raft.leader * self.has_leader
        alarms = [f"memberID:{id} alarm:{kind} " for id, kind in self.raft.alarms]
        return wire.StatusResponse(
            header=wire.ResponseHeader(member_id=self.id, revision=revision),
            version=self.version,
            dbSize=self.size,
            dbSizeInUse=self.size_in_use,
            leader=leader,
            raftIndex=revision,
            raftAppliedIndex=revision,
            isLearner=self.learner,
            errors=(*self.errors, *alarms) if leader else ("etcdserver: no leader", *alarms),
        )


@dataclass(eq=False)
class Raft:
    """One etcd cluster. A restore makes another one.

    Attributes:
        snapshots: The data of every snapshot by its SHA-256, shared by all clusters.
        version: The minor of the cluster version. It rises once every member runs a newer one, and never falls.
        key_writes: How many of the revisions are not Kubernetes'.
        is_cut: The leader's side of a partition.
        renewed: When each lease was last renewed. An election renews them all.
        alarms: Each has the ID of a member, and "NOSPACE" or "CORRUPT".
        log: What clients have done to the members, such as "promote cp2".
        intercept: Gets the member, the RPC's name and the request first. It may respond, or raise `rpc.failure`.
    """

    snapshots: dict[str, Data]
    data: Data = field(default_factory=Data)
    members: list[Member] = field(default_factory=list)
    version: int = 0
    leader: int = 0
    last_id: int = 0
    key_writes: int = 0
    is_cut: bool = False
    renewed: dict[int, float] = field(default_factory=dict)
    alarms: list[tuple[int, str]] = field(default_factory=list)
    log: list[str] = field(default_factory=list)
    intercept: Callable[[Member, str, Any], Any] | None = None

    @property
    def voters(self) -> list[Member]:
        return [each for each in self.members if not each.learner]

    def add(self, peer_url: str, *, learner: bool = False) -> Member:
        self.last_id += 1
        self.members.append(Member(self, self.last_id, peer_url, learner=learner))
        return self.members[-1]

    def elect(self) -> None:
        self.is_cut = 2 * sum(each.is_cut for each in self.voters) > len(self.voters)
        running = [each.id for each in self.voters if each.version and each.is_cut == self.is_cut]
        if 2 * len(running) <= len(self.voters):
            self.leader = 0
        elif self.leader not in running:
            self.leader, self.renewed = running[0], dict.fromkeys(self.data.leases, time.time())
        for each in (each for each in self.members if each.version):
            each.stale = None if each.has_leader else each.stale or self.data.copy()
        if all(each.has_leader for each in self.members):
            self.version = max(self.version, min(minor(each.version) for each in self.members))

    def _member(self, id: int) -> Member:
        for each in self.members:
            if each.id == id:
                return each
        raise failure("etcdserver: member not found", grpc.StatusCode.NOT_FOUND)

    def _header(self) -> Any:
        return wire.ResponseHeader(revision=self.data.revision)

    def MemberList(self, request: Any) -> Any:
        return wire.MemberListResponse(members=map(_encoded, self.members))

    def MemberAdd(self, request: Any) -> Any:
        if any(each.learner for each in self.members):
            raise failure("etcdserver: too many learner members in cluster", _REFUSED)
        if not all(each.has_leader for each in self.voters):
            raise failure("etcdserver: unhealthy cluster")
        self.log.append(f"add {request.peerURLs[0]}")
        return wire.MemberAddResponse(member=_encoded(self.add(request.peerURLs[0], learner=request.isLearner)))

    def MemberPromote(self, request: Any) -> Any:
        member = self._member(request.ID)
        if not member.learner or not member.has_leader:
            raise failure("etcdserver: can only promote a learner member which is in sync with leader", _REFUSED)
        member.learner = False
        self.log.append(f"promote {member.name}")
        return wire.MemberPromoteResponse()

    def MemberRemove(self, request: Any) -> Any:
        member = self._member(request.ID)
        rest = [each for each in self.voters if each is not member]
        if 2 * sum(each.has_leader for each in rest) <= len(rest):
            raise failure("etcdserver: unhealthy cluster")
        self.members.remove(member)
        self.log.append(f"remove {member.name or member.peer_url}")
        member.stop()
        self.elect()
        return wire.MemberRemoveResponse()

    def MoveLeader(self, request: Any) -> Any:
        self.leader = request.targetID
        self.log.append(f"{self._member(self.leader).name} leads")
        self.elect()
        return wire.MoveLeaderResponse()

    def MemberUpdate(self, request: Any) -> Any:
        member, (url,) = self._member(request.ID), request.peerURLs
        if any(other.peer_url == url for other in self.members if other is not member):
            raise failure("etcdserver: Peer URLs already exists", _REFUSED)
        member.peer_url = url
        self.log.append(f"{member.name} moves to {url}")
        return wire.MemberUpdateResponse()

    def Alarm(self, request: Any) -> Any:
        if request.action == wire.AlarmRequest.DEACTIVATE:
            disarmed = request.memberID, wire.AlarmType.Name(request.alarm)
            self.alarms = [alarm for alarm in self.alarms if alarm != disarmed]
            self.log.append(f"disarm {disarmed[1]}")
        return wire.AlarmResponse(alarms=[wire.AlarmMember(memberID=id, alarm=kind) for id, kind in self.alarms])

    def Compact(self, request: Any) -> Any:
        self.log.append("compact")
        return wire.CompactionResponse()

    def Range(self, request: Any) -> Any:
        self._expire_leases()
        return _range(self.data, request)

    def Put(self, request: Any) -> Any:
        self.data.revision += 1
        self.key_writes += 1
        self.data.keys[request.key] = request.value, self.data.revision
        if request.lease:
            seconds, keys = self.data.leases[request.lease]
            self.data.leases[request.lease] = seconds, (*keys, request.key)
        return wire.PutResponse(header=self._header())

    def Txn(self, request: Any) -> Any:
        """Compare values, of which an absent key has b"", and then put keys or delete ranges."""
        self._expire_leases()
        succeeded = all(self.data.keys.get(each.key, (b"",))[0] == each.value for each in request.compare)
        for each in request.success if succeeded else ():
            if each.HasField("request_put"):
                self.Put(each.request_put)
            else:
                first = each.request_delete_range.key
                end = each.request_delete_range.range_end or first + b"\0"
                self.data.keys = {key: value for key, value in self.data.keys.items() if not first <= key < end}
        return wire.TxnResponse(succeeded=succeeded)

    def LeaseGrant(self, request: Any) -> Any:
        self.data.revision += 1
        self.key_writes += 1
        self.data.leases[self.data.revision], self.renewed[self.data.revision] = (request.TTL, ()), time.time()
        return wire.LeaseGrantResponse(ID=self.data.revision)

    def LeaseKeepAlive(self, request: Any) -> Any:
        self.renewed[request.ID] = time.time()
        return wire.LeaseKeepAliveResponse(TTL=self.data.leases.get(request.ID, (0,))[0])

    def LeaseRevoke(self, request: Any) -> Any:
        for key in self.data.leases.pop(request.ID, (0, ()))[1]:
            self.data.keys.pop(key, None)
        return wire.LeaseRevokeResponse()

    def _expire_leases(self) -> None:
        for id, (seconds, _) in [*self.data.leases.items()]:
            if time.time() >= self.renewed[id] + seconds:
                self.LeaseRevoke(wire.LeaseRevokeRequest(ID=id))


def _range(data: Data, request: Any) -> Any:
    end = request.range_end or request.key + b"\0"
    keys = sorted(key for key in data.keys if request.key <= key < end)
    sent = [] if request.count_only else keys[: request.limit or None]
    entries = [wire.KeyValue(key=key, value=data.keys[key][0], mod_revision=data.keys[key][1]) for key in sent]
    header = wire.ResponseHeader(revision=data.revision)
    return wire.RangeResponse(header=header, kvs=entries, count=len(keys), more=0 < len(sent) < len(keys))


def _encoded(member: Member) -> Any:
    clients = [member.peer_url.replace(":2380", ":2379")] if member.name else []
    return wire.Member(
        ID=member.id, name=member.name, peerURLs=[member.peer_url], clientURLs=clients, isLearner=member.learner
    )
