"""`kubefort-agent wait-for-etcd`, which orders the start of the etcd members after a boot.

A member binds its ports, asks its peers for a hash of their data (InitialCorruptCheck), and only then responds. Members
that start together wait 7 s for each other and compare nothing. So each waits until those before it respond, and then
compares its data with theirs. A peer that is behind has no hash for the member's revision, so a member that the quorum
does not need also waits for the quorum.
"""

import enum
import errno
import socket
import ssl
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from kubefort.system import tls
from kubefort.system.paths import PKI

CLIENT_PORT = 2379
PEER_PORT = 2380
OFF_AFTER_S = 3.0
"""A host counts as off if its kernel has not answered for this long. The local link may only just have come up."""
LIMIT_PER_MEMBER_S = 15.0
"""The longest wait grows by this much with each earlier member, so that two members never give up together."""
REQUEST_TIMEOUT_S = 1.0
INTERVAL_S = 0.1


class MemberState(enum.Enum):
    """What one request has shown of another host's member."""

    SERVING = enum.auto()
    STARTING = enum.auto()
    SILENT = enum.auto()
    """The host's kernel does not answer."""
    UNKNOWN = enum.auto()
    """Waiting would show no more, as with an expired certificate."""


def wait(own_address: str, start_order: Sequence[str], root: Path) -> None:
    """Wait until the members before this host's serve or are off, and print for which it waits."""
    earlier = start_order[: start_order.index(own_address)]
    pki = root / PKI.relative_to("/") / "etcd"
    try:
        context = tls.client_context(pki / "ca.crt")
        context.load_cert_chain(pki / "peer.crt", pki / "peer.key")
    except OSError as error:  # the member cannot start either, until the agent has repaired the files
        sys.stderr.write(f"not waiting for other etcd members: cannot load the certificates in {pki}: {error}\n")
        return

    deadline = time.monotonic() + LIMIT_PER_MEMBER_S * len(earlier)
    serving = []
    for address in earlier:
        sys.stderr.write(f"waiting for the etcd member at {address}\n")
        state = _wait_for(partial(ask, context, own_address, (address, PEER_PORT), "/version"), deadline)
        if state is MemberState.SERVING:
            serving.append(address)
        else:
            sys.stderr.write(f"not waiting for the etcd member at {address}: it is {state.name.lower()}\n")
    if 2 * len(serving) > len(start_order):
        _wait_for(partial(ask, context, own_address, (serving[-1], CLIENT_PORT), "/health?exclude=NOSPACE"), deadline)


def _wait_for(request: Callable[[], MemberState], deadline: float) -> MemberState:
    """Repeat a request while the member is starting, or its host may be, and return the last result."""
    answered_at = time.monotonic()
    while True:
        state = request()
        now = time.monotonic()
        if state is MemberState.STARTING:
            answered_at = now
        elif state is not MemberState.SILENT or now - answered_at >= OFF_AFTER_S:
            return state
        if now >= deadline:
            return state
        time.sleep(INTERVAL_S)


def ask(context: ssl.SSLContext, own_address: str, member: tuple[str, int], path: str) -> MemberState:
    """Send a GET request. etcd completes TLS handshakes before it serves, so only a response shows that it does."""
    try:
        connection = socket.create_connection(member, REQUEST_TIMEOUT_S, source_address=(own_address, 0))
    except OSError as error:
        # The local member cannot start either while this host lacks its address.
        is_starting = error.errno in (errno.ECONNREFUSED, errno.EADDRNOTAVAIL)
        return MemberState.STARTING if is_starting else MemberState.SILENT
    try:
        with connection, context.wrap_socket(connection, server_hostname=member[0]) as secure:
            secure.sendall(f"GET {path} HTTP/1.0\r\n\r\n".encode())
            status_line = secure.recv(len("HTTP/1.0 200"))
    except TimeoutError, ConnectionError, ssl.SSLEOFError:
        return MemberState.STARTING
    except OSError:
        return MemberState.UNKNOWN
    return MemberState.SERVING if status_line.endswith(b" 200") else MemberState.STARTING
