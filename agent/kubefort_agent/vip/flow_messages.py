"""The messages in which the holder tells the backups its connections, and the backups' copy. This module does no I/O.

    version=1 (1)  kind (1)  VRID (1)  key id (1)  sequence (8)  session (8)  list (4)  flow size (1)  flows  HMAC (16)

A backup subscribes at the router whose advertisements it receives. The holder sends a new list from time to time, and
adds each new connection to the current list. Nothing is ever removed from a list, because tickling a closed connection
is harmless. So messages can be lost without confusing the receiver.

The keys, modes and sequence numbers are those of the advertisements; key id 0 means unsigned. `session` is a random
number of the subscriber's process, so that a restart does not make old messages valid again.
"""

from __future__ import annotations

import hmac
import os
import struct
from collections.abc import Iterator

import msgspec
from kubefort.model.network.vip import VipFile

from kubefort_agent.vip.auth import AuthError, newer
from kubefort_agent.vip.tickle import FLOW_SIZES

SUBSCRIBE = 1
RENEW = 2
SERVING = 3
FLOWS = 4
ONLY_FLOWS = 5
"""The kinds. SUBSCRIBE asks for a new list. SERVING asks the holder to keep forwarding connections to the sender.
ONLY_FLOWS also says that the holder forwards nothing to another host."""
MAX_PAYLOAD = 1152
"""A multiple of both flow sizes that fits in IPv6's smallest MTU."""
MAX_LISTED = 32768
MAX_ADDED = 8192
"""The most flows that a list starts with, and the number of additions after which the holder starts a new list."""
MAX_SENDERS = 4

_HEAD = struct.Struct("!BBBBQ8sIB")
_VERSION = 1
_HMAC_SIZE = 16
_MAX_SEQUENCES = 256


class Message(msgspec.Struct, frozen=True):
    """One message. `flows` are concatenated, and each has `flow_size` bytes."""

    kind: int
    session: bytes
    list_id: int = 0
    flow_size: int = FLOW_SIZES[0]
    flows: bytes = b""


class Codec:
    """Signs and verifies the messages of one router. Addresses are packed."""

    def __init__(self) -> None:
        self.session = os.urandom(8)
        self._seen: dict[tuple[bytes, int], int] = {}

    def encode(self, config: VipFile, message: Message, sequence: int, source: bytes, destination: bytes) -> bytes:
        key_id = (config.auth.send_key_id or 0) if config.auth.mode in ("permissive", "enforce") else 0
        fields = (message.kind, config.vrid, key_id, sequence, message.session, message.list_id, message.flow_size)
        body = _HEAD.pack(_VERSION, *fields) + message.flows
        return body + _digest(config, key_id, source + destination + body)

    def decode(self, config: VipFile, data: bytes, source: bytes, destination: bytes) -> Message:
        """Verify and decode a message. Raises AuthError if it must be rejected."""
        body = data[:-_HMAC_SIZE]
        signature = data[-_HMAC_SIZE:]
        if not _HEAD.size <= len(body) <= _HEAD.size + MAX_PAYLOAD:
            raise AuthError("length", f"a message of {len(data)} bytes")
        version, kind, vrid, key_id, sequence, session, list_id, size = _HEAD.unpack_from(body)
        flows = body[_HEAD.size :]
        if version != _VERSION or vrid not in config.vrids or not SUBSCRIBE <= kind <= ONLY_FLOWS:
            raise AuthError("type", f"version {version}, kind {kind} and VRID {vrid}")
        if size not in FLOW_SIZES or len(flows) % size:
            raise AuthError("length", f"{len(flows)} bytes in flows of {size} bytes")
        if not key_id and config.auth.mode == "enforce":
            raise AuthError("auth-missing", "the message is not authenticated, but the mode is enforce")
        if not hmac.compare_digest(signature, _digest(config, key_id, source + destination + body)):
            raise AuthError("auth-forged", f"invalid HMAC for key ID {key_id}")
        last = self._seen.get((source, key_id))
        if (kind >= FLOWS and session != self.session) or (last is not None and not newer(sequence, last)):
            raise AuthError("auth-replayed", "the message is for an earlier process, or was received before")
        if key_id:
            if last is None and len(self._seen) >= _MAX_SEQUENCES:
                del self._seen[next(iter(self._seen))]
            self._seen[source, key_id] = sequence
        return Message(kind, session, list_id, size, flows)


def _digest(config: VipFile, key_id: int, content: bytes) -> bytes:
    if not key_id:
        return bytes(_HMAC_SIZE)
    for key in config.auth.keys:
        if key.id == key_id:
            # The input of an advertisement's HMAC starts with 4 or 6, so neither can pass for the other.
            return hmac.digest(bytes.fromhex(key.secret), b"flows" + content, "sha256")[:_HMAC_SIZE]
    raise AuthError("auth-key", f"unknown key ID {key_id}")


class _Lists(msgspec.Struct):
    """The last two lists of one sender, by flow size. The older one covers for the newer one while that arrives."""

    list_id: int
    heard: float = 0.0
    current: dict[int, bytearray] = {}
    previous: dict[int, bytearray] = {}


def _count(one: dict[int, bytearray]) -> int:
    return sum(len(flows) // size for size, flows in one.items())


class KnownFlows:
    """The flows that other routers have sent. They stay packed, because a set of them would take eight times more."""

    def __init__(self) -> None:
        self._senders: dict[bytes, _Lists] = {}

    def add(self, now: float, sender: bytes, message: Message) -> None:
        lists = self._senders.pop(sender, None) or _Lists(message.list_id)
        if len(self._senders) >= MAX_SENDERS:
            del self._senders[next(iter(self._senders))]
        self._senders[sender] = lists
        lists.heard = now
        if message.list_id != lists.list_id:
            lists.list_id, lists.previous, lists.current = message.list_id, lists.current, {}
        if _count(lists.current) < MAX_LISTED + 2 * MAX_ADDED:
            lists.current.setdefault(message.flow_size, bytearray()).extend(message.flows)

    def keep(self, now: float, sender: bytes) -> None:
        """Note that a router still serves the flows in its list."""
        if sender in self._senders:
            self._senders[sender].heard = now

    def forget(self, before: float) -> None:
        """Drop the lists of the routers that have sent nothing since `before`."""
        self._senders = {sender: lists for sender, lists in self._senders.items() if lists.heard >= before}

    def count(self) -> int:
        """Return the length of the newest list."""
        return next((_count(lists.current) for lists in reversed(self._senders.values())), 0)

    def __iter__(self) -> Iterator[bytes]:
        """Yield each flow once, starting with the newest list. Messages may be added meanwhile."""
        done: set[bytes] = set()
        newest_first = reversed(self._senders.values())
        for size, flows in [
            item for each in newest_first for one in (each.current, each.previous) for item in one.items()
        ]:
            for at in range(0, len(flows), size):
                if (flow := bytes(flows[at : at + size])) not in done:
                    done.add(flow)
                    yield flow
