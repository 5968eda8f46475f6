"""The messages in which the holder tells the backups its connections, and the backups' copy. This module does no I/O.

    version=1 (1)  kind (1)  VRID (1)  key id (1)  sequence (8)  session (8)  list (4)  flow size (1)  flows  HMAC (16)

A backup subscribes at the router whose advertisements it receives. The holder sends a new list from time to time, and
adds each new connection to the current list. Nothing is ever removed from a list, because tickling a closed connection
is harmless. So messages can be lost without confusing the receiver.

The keys, modes and sequence numbers are those of the advertisements; key id 0 means unsigned. `session` is a random
number of the subscriber's process, so that a restart does not make old messages valid again.
"""

import hmac
import os
import struct
from collections.abc import Iterator

import msgspec
from kubefort.model.network.vip import VipFile

from kubefort_agent.vip.auth import AuthError, newer
from kubefort_agent.vip.tickle import FLOW_SIZES

# The kinds of messages.
SUBSCRIBE = 1
"""A backup asks for a new list."""
RENEW = 2
"""A backup stays subscribed."""
SERVING = 3
"""A former holder asks the holder to keep forwarding connections to it."""
FLOWS = 4
"""A part of a list."""
ONLY_FLOWS = 5
"""A part of a list from a holder that forwards nothing to another host."""
_KINDS = (SUBSCRIBE, RENEW, SERVING, FLOWS, ONLY_FLOWS)

MAX_PAYLOAD = 1152
"""A multiple of both flow sizes that fits in IPv6's smallest MTU."""
MAX_LISTED = 32768
"""The most flows that a list starts with."""
MAX_ADDED = 8192
"""The number of additions after which the holder starts a new list."""
MAX_SENDERS = 4

_HEADER = struct.Struct("!BBBBQ8sIB")
_VERSION = 1
_UNSIGNED_KEY_ID = 0
_HMAC_SIZE = 16
_MAX_SEQUENCES = 256
_MAX_STORED_PER_LIST = MAX_LISTED + 2 * MAX_ADDED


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
        # The last sequence number, by the sender's address and the key ID.
        self._last_sequences: dict[tuple[bytes, int], int] = {}

    def encode(self, config: VipFile, message: Message, sequence: int, source: bytes, destination: bytes) -> bytes:
        key_id = config.auth.signing_key_id or _UNSIGNED_KEY_ID
        header = _HEADER.pack(
            _VERSION, message.kind, config.vrid, key_id, sequence, message.session, message.list_id, message.flow_size
        )
        body = header + message.flows
        return body + _digest(config, key_id, source + destination + body)

    def decode(self, config: VipFile, data: bytes, source: bytes, destination: bytes) -> Message:
        """Verify and decode a message. Raises AuthError if it must be rejected."""
        body = data[:-_HMAC_SIZE]
        signature = data[-_HMAC_SIZE:]
        if not _HEADER.size <= len(body) <= _HEADER.size + MAX_PAYLOAD:
            raise AuthError("length", f"a message of {len(data)} bytes")
        version, kind, vrid, key_id, sequence, session, list_id, flow_size = _HEADER.unpack_from(body)
        flows = body[_HEADER.size :]
        if version != _VERSION or vrid not in config.vrids or kind not in _KINDS:
            raise AuthError("type", f"version {version}, kind {kind} and VRID {vrid}")
        if flow_size not in FLOW_SIZES or len(flows) % flow_size != 0:
            raise AuthError("length", f"{len(flows)} bytes in flows of {flow_size} bytes")

        if key_id == _UNSIGNED_KEY_ID and config.auth.mode == "enforce":
            raise AuthError("auth-missing", "the message is not authenticated, but the mode is enforce")
        if not hmac.compare_digest(signature, _digest(config, key_id, source + destination + body)):
            raise AuthError("auth-forged", f"invalid HMAC for key ID {key_id}")

        last_sequence = self._last_sequences.get((source, key_id))
        received_before = last_sequence is not None and not newer(sequence, last_sequence)
        for_earlier_process = kind in (FLOWS, ONLY_FLOWS) and session != self.session
        if received_before or for_earlier_process:
            raise AuthError("auth-replayed", "the message is for an earlier process, or was received before")
        if key_id != _UNSIGNED_KEY_ID:  # anyone can forge the sequence number of an unsigned message
            self._record_sequence(source, key_id, sequence)
        return Message(kind, session, list_id, flow_size, flows)

    def _record_sequence(self, source: bytes, key_id: int, sequence: int) -> None:
        if (source, key_id) not in self._last_sequences and len(self._last_sequences) >= _MAX_SEQUENCES:
            oldest = next(iter(self._last_sequences))
            del self._last_sequences[oldest]
        self._last_sequences[source, key_id] = sequence


def _digest(config: VipFile, key_id: int, content: bytes) -> bytes:
    """Compute the HMAC of a message, which is all zeros if it is unsigned. Raises AuthError for an unknown key."""
    if key_id == _UNSIGNED_KEY_ID:
        return bytes(_HMAC_SIZE)
    for key in config.auth.keys:
        if key.id == key_id:
            # The input of an advertisement's HMAC starts with 4 or 6, so neither can pass for the other.
            return hmac.digest(bytes.fromhex(key.secret), b"flows" + content, "sha256")[:_HMAC_SIZE]
    raise AuthError("auth-key", f"unknown key ID {key_id}")


class _SenderLists(msgspec.Struct):
    """The last two lists of one sender, by flow size. The older one covers for the newer one while that arrives."""

    list_id: int
    heard_at: float = 0.0
    current: dict[int, bytearray] = {}
    previous: dict[int, bytearray] = {}

    def current_length(self) -> int:
        return sum(len(flows) // flow_size for flow_size, flows in self.current.items())


class KnownFlows:
    """The flows that other routers have sent. They stay packed, because a set of them would take eight times more."""

    def __init__(self) -> None:
        # In the order of their last message, oldest first.
        self._senders: dict[bytes, _SenderLists] = {}

    def add(self, now: float, sender: bytes, message: Message) -> None:
        """Store the flows of a message. The number of senders and the length of a list are limited."""
        # Remove the sender and insert it again, so that it comes last.
        lists = self._senders.pop(sender, None)
        if lists is None:
            lists = _SenderLists(message.list_id)
        if len(self._senders) >= MAX_SENDERS:
            oldest_sender = next(iter(self._senders))
            del self._senders[oldest_sender]
        self._senders[sender] = lists
        lists.heard_at = now

        if message.list_id != lists.list_id:
            lists.list_id = message.list_id
            lists.previous = lists.current
            lists.current = {}
        if lists.current_length() < _MAX_STORED_PER_LIST:
            lists.current.setdefault(message.flow_size, bytearray()).extend(message.flows)

    def keep(self, now: float, sender: bytes) -> None:
        """Note that a router still serves the flows in its list."""
        if sender in self._senders:
            self._senders[sender].heard_at = now

    def forget(self, before: float) -> None:
        """Drop the lists of the routers that have sent nothing since `before`."""
        self._senders = {sender: lists for sender, lists in self._senders.items() if lists.heard_at >= before}

    def count(self) -> int:
        """Return the length of the newest list."""
        if not self._senders:
            return 0
        newest = next(reversed(self._senders.values()))
        return newest.current_length()

    def __iter__(self) -> Iterator[bytes]:
        """Yield each flow once, starting with the newest list. Messages may be added meanwhile."""
        # Collect the buffers first, because the dictionaries may change between two flows.
        buffers: list[tuple[int, bytearray]] = []
        for lists in reversed(self._senders.values()):
            buffers += lists.current.items()
            buffers += lists.previous.items()

        yielded: set[bytes] = set()
        for flow_size, flows in buffers:
            for offset in range(0, len(flows), flow_size):
                flow = bytes(flows[offset : offset + flow_size])
                if flow not in yielded:
                    yielded.add(flow)
                    yield flow
