"""What one client may use of the coordinator: connections, calls, bytes and time."""

import math
from dataclasses import dataclass

KIB = 1 << 10
MIB = 1 << 20

BURST_S = 4.0
"""Seconds' worth of a quota's rate that can arrive at once."""

READ_COST = 512
MESSAGE_COST = 2 * KIB
CALL_COST = 16 * KIB
"""Bytes that a read from the socket, a message and a call count as, because small ones cost CPU too."""

VIEWER_BURST_S = 1.0
"""Seconds of the coordinator's time that a viewer can use at once."""
CALL_S = 0.002
"""Seconds that a viewer's call counts as, in addition to the time that it takes."""
CHECK_S = 0.02
"""The same for a call that makes the coordinator ask etcd or the hosts."""


@dataclass(frozen=True)
class Quota:
    """The limits of one host or operator, or of the unauthenticated clients at one address.

    Attributes:
        connections: Open connections.
        calls: Running calls, over all connections.
        downloads: Artifacts that are sent at once. Further downloads wait.
        buffered: Bytes that were received and not yet handled. If unauthenticated, all that a connection may send.
        rate: Bytes per second that the coordinator reads.
    """

    connections: int
    calls: int
    downloads: int
    buffered: int
    rate: float


@dataclass(frozen=True)
class Limits:
    """The limits of one port. A connection is unauthenticated until it makes a call with a valid certificate.

    Attributes:
        slots: Unauthenticated connections from all addresses.
        waiting: Connections that wait for one of those slots. Each uses only a file descriptor.
        silent: Connections that have not sent a byte. They do not wait for a slot yet.
        host_connections: Connections of all hosts.
        turn_s: Least time for which a connection takes up its slot. It bounds the rate of TLS handshakes.
        authenticate_s: Time to finish the TLS handshake and make a call.
        crowded_s: The same, while other connections from the same address wait.
        answer_s: Age up to which an unauthenticated connection stays open while its request is being handled.
        request_s: Time to send the first message of a call.
        viewer_share: The share of the coordinator's time for one viewer's calls, and again for its health checks.
    """

    unauthenticated: Quota = Quota(connections=8, calls=32, downloads=1, buffered=96 * KIB, rate=512 * KIB)
    host: Quota = Quota(connections=8, calls=48, downloads=4, buffered=4 * MIB, rate=4 * MIB)
    operator: Quota = Quota(connections=128, calls=512, downloads=4, buffered=40 * MIB, rate=math.inf)
    viewer: Quota = Quota(connections=32, calls=64, downloads=1, buffered=MIB, rate=MIB)
    slots: int = 64
    waiting: int = 512
    silent: int = 256
    host_connections: int = 16_000
    turn_s: float = 0.25
    authenticate_s: float = 10.0
    crowded_s: float = 2.0
    answer_s: float = 60.0
    request_s: float = 60.0
    viewer_share: float = 0.1
