"""Simulated etcd: membership, quorum, the cluster version and the data, behind etcd's own RPCs."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator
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
    """What etcd replicates. `objects` maps a resource and (namespace, name) to an object that never changes."""

    revision: int = 1
    keys: dict[bytes, tuple[bytes, int]] = field(default_factory=dict)
    objects: dict[str, dict[tuple[str, str], dict[str, Any]]] = field(default_factory=dict)

    def copy(self) -> Data:
        return Data(self.revision, {**self.keys}, {kind: {**each} for kind, each in self.objects.items()})


@dataclass(eq=False)
class Member:
    """A member and its data directory.

    Attributes:
        name: "" until it has started.
        version: The version of its process, or "" if none runs.
        stale, data_version: Its data, and the minor of the cluster version, when it last stopped.
    """

    raft: Raft
    id: int
    peer_url: str
    name: str = ""
    learner: bool = False
    version: str = ""
    corrupt: bool = False
    stale: Data | None = None
    data_version: int = 0

    @property
    def serves(self) -> bool:
        return bool(self.version) and not self.learner and self.raft.has_quorum

    def start(self, name: str, version: str) -> str:
        """Start the process. Return the line that it logs if it exits."""
        if self.corrupt:
            return '{"level":"panic","msg":"failed to open database","error":"invalid database"}'
        if self not in self.raft.members:
            return '{"msg":"server error","error":"the member has been permanently removed from the cluster"}'
        if self.raft.version and not 0 <= minor(version) - self.raft.version <= 1:
            return '{"msg":"invalid downgrade; server version is lower than determined cluster version"}'
        self.name, self.version, self.stale = name, version, None
        self.raft.elect()
        return ""

    def stop(self) -> None:
        if self.version:
            self.version, self.stale, self.data_version = "", self.raft.data.copy(), self.raft.version
            self.raft.elect()

    async def call(self, method: str, client: Client, request: Any) -> Any:
        name = method.rpartition("/")[2]
        if name == "Status":
            return self._status()
        if self.learner:
            raise failure("etcdserver: rpc not supported for learner")
        if not self.raft.has_quorum and (name != "MemberList" or request.linearizable):
            raise failure("etcdserver: no leader")
        return getattr(self.raft, name)(request)

    async def stream(self, method: str, client: Client, request: Any) -> AsyncIterator[Any]:
        """Yield a snapshot, which only names its data."""
        content = f"etcd {len(self.raft.snapshots)}".encode().ljust(512)
        content += hashlib.sha256(content).digest()
        self.raft.snapshots[hashlib.sha256(content).hexdigest()] = self.raft.data.copy()
        yield wire.SnapshotResponse(blob=content)

    def _status(self) -> Any:
        raft = self.raft
        return wire.StatusResponse(
            header=wire.ResponseHeader(member_id=self.id, revision=raft.data.revision),
            version=self.version,
            dbSize=1 << 20,
            dbSizeInUse=1 << 20,
            leader=raft.leader,
            raftIndex=raft.data.revision,
            raftAppliedIndex=raft.data.revision,
            isLearner=self.learner,
            errors=() if raft.leader else ("etcdserver: no leader",),
        )


@dataclass(eq=False)
class Raft:
    """One etcd cluster. A restore makes another one.

    Attributes:
        snapshots: The data of every snapshot by its SHA-256, shared by all clusters.
        version: The minor of the cluster version. It rises once every member runs a newer one, and never falls.
        key_writes: How many of the revisions are not Kubernetes'.
    """

    snapshots: dict[str, Data]
    data: Data = field(default_factory=Data)
    members: list[Member] = field(default_factory=list)
    version: int = 0
    leader: int = 0
    last_id: int = 0
    key_writes: int = 0

    @property
    def voters(self) -> list[Member]:
        return [each for each in self.members if not each.learner]

    @property
    def has_quorum(self) -> bool:
        return self.leader != 0

    def add(self, peer_url: str, *, learner: bool = False) -> Member:
        self.last_id += 1
        self.members.append(Member(self, self.last_id, peer_url, learner=learner))
        return self.members[-1]

    def elect(self) -> None:
        running = [each.id for each in self.voters if each.version]
        if 2 * len(running) <= len(self.voters):
            self.leader = 0
            return
        self.leader = self.leader if self.leader in running else running[0]
        if all(each.version for each in self.members):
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
        if not all(each.version for each in self.voters):
            raise failure("etcdserver: unhealthy cluster")
        return wire.MemberAddResponse(member=_encoded(self.add(request.peerURLs[0], learner=request.isLearner)))

    def MemberPromote(self, request: Any) -> Any:
        member = self._member(request.ID)
        if not member.learner or not member.version:
            raise failure("etcdserver: can only promote a learner member which is in sync with leader", _REFUSED)
        member.learner = False
        return wire.MemberPromoteResponse()

    def MemberRemove(self, request: Any) -> Any:
        member = self._member(request.ID)
        rest = [each for each in self.voters if each is not member]
        if 2 * sum(bool(each.version) for each in rest) <= len(rest):
            raise failure("etcdserver: unhealthy cluster")
        self.members.remove(member)
        member.stop()
        self.elect()
        return wire.MemberRemoveResponse()

    def MoveLeader(self, request: Any) -> Any:
        self.leader = request.targetID
        self.elect()
        return wire.MoveLeaderResponse()

    def Alarm(self, request: Any) -> Any:
        return wire.AlarmResponse()

    def Range(self, request: Any) -> Any:
        found = self.data.keys.get(request.key)
        entries = [wire.KeyValue(key=request.key, value=found[0], mod_revision=found[1])] if found else []
        return wire.RangeResponse(header=self._header(), kvs=entries, count=len(entries))

    def Put(self, request: Any) -> Any:
        self.data.revision += 1
        self.key_writes += 1
        self.data.keys[request.key] = request.value, self.data.revision
        return wire.PutResponse(header=self._header())


def _encoded(member: Member) -> Any:
    clients = [member.peer_url.replace(":2380", ":2379")] if member.name else []
    return wire.Member(
        ID=member.id, name=member.name, peerURLs=[member.peer_url], clientURLs=clients, isLearner=member.learner
    )
