"""One port of the coordinator: a listener that enforces the limits, and the gRPC server behind it."""

import asyncio
import contextlib
import os
import socket
import tempfile
from collections.abc import Callable, Sequence
from typing import Any

import grpc.aio
from kubefort.errors import KubefortError

from kubefort_coordinator.core.api.authorization import Caller
from kubefort_coordinator.core.api.transport.limits import KIB, Limits
from kubefort_coordinator.core.api.transport.listener import FairListener
from kubefort_coordinator.core.api.transport.metering import MeteringInterceptor
from kubefort_coordinator.core.state.records.access import Records

BACKLOG = 4096
STOP_GRACE_S = 0.2
"""How long running calls may continue when the port stops."""

_OPTIONS = (
    # Only a last resort: clients ping more often, and Connection notices when they stop or their host dies.
    ("grpc.keepalive_time_ms", 120_000),
    ("grpc.keepalive_timeout_ms", 20_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.min_recv_ping_interval_without_data_ms", 1_000),
    ("grpc.http2.min_ping_interval_without_data_ms", 1_000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.max_connection_idle_ms", 300_000),
    ("grpc.enable_channelz", 0),  # statistics that nothing reads, in memory for each connection
    # Do not set grpc.tsi.max_frame_size to save memory: gRPC 1.85 then corrupts responses of certain sizes.
    # A fixed window for each call. One that grows lets an unread log use up its host's quota of bytes.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 256 * KIB),
    ("grpc.max_metadata_size", 4 * KIB),
    ("grpc.absolute_max_metadata_size", 4 * KIB),
    # The listener counts bytes on the wire, which says nothing about the size of a compressed message.
    ("grpc.compression_enabled_algorithms_bitset", 1),
    ("grpc.per_message_decompression", 0),
)


class GrpcPort:
    """A gRPC server with limits. Add the services to `server` before `start`."""

    def __init__(
        self,
        records: Records,
        interceptors: Sequence[Any],
        limits: Limits,
        *,
        streams: int,
        message_bytes: int,
        turned_away: Callable[[Caller], None] = lambda _: None,
    ) -> None:
        """`streams` is the number of concurrent calls on a connection, and `message_bytes` the largest request."""
        port_options = (("grpc.max_concurrent_streams", streams), ("grpc.max_receive_message_length", message_bytes))
        metering = MeteringInterceptor(records, lambda: self.listener, turned_away)
        self.server = grpc.aio.server(interceptors=(metering, *interceptors), options=(*_OPTIONS, *port_options))
        self.listener: FairListener  # set by `bind`
        self._limits = limits
        self._cleanup = contextlib.ExitStack()

    def bind(self, listen: str, port: int, credentials: Any, is_worker: Callable[[str], bool]) -> int:
        """Bind the port, and return its number. Raises KubefortError if it is in use.

        The listener accepts the TCP connections, and relays them to the gRPC server over a Unix socket. `is_worker`
        returns whether an IP address belongs to a worker.
        """
        # The socket's file is deleted at once. Only this process can reach it then, and a crash leaves nothing behind.
        with tempfile.TemporaryDirectory(dir=os.environ.get("RUNTIME_DIRECTORY")) as directory:
            self.server.add_secure_port(f"unix:{directory}/grpc", credentials)
            descriptor = os.open(f"{directory}/grpc", os.O_PATH)
        self._cleanup.callback(os.close, descriptor)
        grpc_socket_path = f"/proc/self/fd/{descriptor}"
        self.listener = FairListener(listen_on(listen, port), grpc_socket_path, self._limits, is_worker)
        self._cleanup.callback(self.listener.close)
        return self.listener.port

    async def start(self) -> None:
        await self.server.start()
        self.listener.start()

    async def stop(self) -> None:
        with self._cleanup:
            is_bound = hasattr(self, "listener")
            if is_bound:
                self.listener.stop_accepting()
            await self.server.stop(STOP_GRACE_S)
            # Let the listener relay gRPC's last frames.
            await asyncio.sleep(0)


def listen_on(listen: str, port: int) -> socket.socket:
    """Return a listening TCP socket. Raises KubefortError if the port is in use."""
    host = listen.strip("[]")
    is_dual_stack = host == "::"
    if is_dual_stack and not socket.has_dualstack_ipv6():
        # Listen on all IPv4 addresses instead.
        host = ""
        is_dual_stack = False
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family, backlog=BACKLOG, dualstack_ipv6=is_dual_stack)
    except OSError as error:
        hint = f"run `ss -ltnp sport = :{port}` to see what uses it"
        raise KubefortError(f"cannot listen on port {port}", hint) from error
