"""Sign and verify the HMAC-SHA256 trailer of advertisements. This module does no I/O.

The format is that of `auth_hmac` in keepalived 2.4 (draft-cassen-vrrp-auth-hmac):

    type=1 (1)  key id (1)  reserved=0 (2)  seconds (4)  1/65536 s (2)  counter (2)  HMAC-SHA256 truncated (16)

The eight bytes from "seconds" to "counter" form one sequence number, which is compared with serial number arithmetic
(RFC 1982). A sender increases it with every advertisement. The number is derived from the clock, but no host needs a
correct clock: see Sequence and Verifier.
"""

import hmac
import struct
from collections.abc import Mapping

import msgspec

from kubefort_agent.vip.codec import IPV4_SIZE, IPV6_SIZE, TRAILER_SIZE, Advertisement, Decoded, message

_HEADER = struct.Struct("!BBHQ")
_TYPE_HMAC = 1
_HMAC_SIZE = 16
_SEQUENCE_MODULUS = 1 << 64
_ONE_SECOND = 1 << 32  # one second, in sequence number units


class AuthError(Exception):
    """An advertisement failed authentication. `cause` labels the counter: auth-missing, auth-key, auth-forged, ..."""

    def __init__(self, cause: str, message: str) -> None:
        super().__init__(message)
        self.cause = cause


def digest(key: bytes, advertisement: Advertisement, source: bytes, trailer_header: bytes) -> bytes:
    """Compute the HMAC of the pseudo-header, the advertisement (checksum zeroed) and the trailer (HMAC zeroed)."""
    ip_version = 4 if len(source) == IPV4_SIZE else 6
    pseudo_header = bytes((ip_version, advertisement.version, advertisement.vrid, 0)) + source.ljust(IPV6_SIZE, b"\0")
    signed = pseudo_header + message(advertisement) + trailer_header + bytes(_HMAC_SIZE)
    return hmac.digest(key, signed, "sha256")[:_HMAC_SIZE]


def trailer(key_id: int, key: bytes, sequence: int, advertisement: Advertisement, source: bytes) -> bytes:
    """Build the 28-byte trailer that follows the advertisement."""
    trailer_header = _HEADER.pack(_TYPE_HMAC, key_id, 0, sequence % _SEQUENCE_MODULUS)
    return trailer_header + digest(key, advertisement, source, trailer_header)


def newer(number: int, reference: int) -> bool:
    """Return whether a sequence number comes after `reference` in serial number arithmetic."""
    return 0 < (number - reference) % _SEQUENCE_MODULUS < _SEQUENCE_MODULUS // 2


def clock_sequence(unix_time: float) -> int:
    """Convert a Unix time to a sequence number: seconds, 1/65536 seconds, and a counter of 0."""
    return (int(unix_time * 65536) << 16) % _SEQUENCE_MODULUS


class Sequence(msgspec.Struct):
    """Generates a sender's sequence numbers: from the clock while it moves forward, otherwise the last number plus 1.

    After a restart, `last` must be at least the last number sent. Otherwise a host whose clock was set back would
    reuse old numbers, and its peers would reject its advertisements as replays.
    """

    last: int = 0

    def next(self, unix_time: float) -> int:
        """Advance the sequence, and return the new number."""
        from_clock = clock_sequence(unix_time)
        if self.last == 0 or newer(from_clock, self.last):
            self.last = from_clock
        else:
            self.last = (self.last + 1) % _SEQUENCE_MODULUS
        # Skip 0, which means that nothing has been sent yet.
        if self.last == 0:
            self.last = 1
        return self.last


class Verifier(msgspec.Struct):
    """Verifies received advertisements, and tracks the highest sequence number for each (source, key ID).

    `mode` is VipAuth.mode. Any higher sequence number is accepted, so no clock is trusted. Each key ID has its own
    sequence, so rotating the key also recovers a sender that has lost its sequence number.
    """

    mode: str
    keys: Mapping[int, bytes]
    seen: dict[tuple[bytes, int], int] = msgspec.field(default_factory=dict)

    def forget_removed_keys(self) -> None:
        """Drop the sequence numbers of the keys that a rotation has removed. A reused key ID gets a new secret."""
        if self.keys:  # otherwise authentication is off, and may return with the same key
            self.seen = {
                (source, key_id): number for (source, key_id), number in self.seen.items() if key_id in self.keys
            }

    def check(self, decoded: Decoded, source: bytes, unix_time: float) -> float | None:
        """Verify the trailer and record its sequence number. Raises AuthError if the advertisement must be rejected.

        Returns the sender's clock minus the local clock in seconds, or None if there is no trailer and the mode
        allows that.
        """
        if not decoded.trailer:
            if self.mode == "enforce":
                raise AuthError("auth-missing", "the advertisement is not authenticated, but the mode is enforce")
            return None
        if self.mode == "off":
            raise AuthError("auth-unexpected", "the advertisement is authenticated, but authentication is off")
        auth_type, key_id, reserved, sequence = _HEADER.unpack_from(decoded.trailer)
        if auth_type != _TYPE_HMAC or reserved or len(decoded.trailer) != TRAILER_SIZE:
            raise AuthError("auth-type", f"unknown authentication type {auth_type}")
        key = self.keys.get(key_id)
        if key is None:
            raise AuthError("auth-key", f"unknown key ID {key_id}")
        expected_hmac = digest(key, decoded.advertisement, source, decoded.trailer[: _HEADER.size])
        if not hmac.compare_digest(expected_hmac, decoded.trailer[_HEADER.size :]):
            raise AuthError("auth-forged", f"invalid HMAC for key ID {key_id}")
        last_sequence = self.seen.get((source, key_id))
        if last_sequence is not None and not newer(sequence, last_sequence):
            raise AuthError("auth-replayed", "the sequence number is not higher than the last one received")
        self.seen[source, key_id] = sequence
        return _signed_difference(sequence - clock_sequence(unix_time)) / _ONE_SECOND


def _signed_difference(difference: int) -> int:
    """Return the difference of two sequence numbers as a positive or negative number, allowing for wraparound."""
    difference %= _SEQUENCE_MODULUS
    return difference - _SEQUENCE_MODULUS if difference >= _SEQUENCE_MODULUS // 2 else difference
