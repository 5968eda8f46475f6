"""Keep tests from connecting to the made-up addresses of their hosts, which may be those of real machines.

`python -m tests.support.offline ARGUMENTS` runs kubefort-coordinator in this way.
"""

import contextlib
import errno
import ipaddress
import os
import socket
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import patch
from urllib.parse import urlsplit

import grpc
import grpc.aio
from kubefort_coordinator.main import main

_DOWNLOAD_PORTS = (80, 443)
"""Tests download the binaries that they run, perhaps from a mirror with a private address."""
_CLOSED_PORT = "127.0.0.1:1"
_SO_NETNS_COOKIE = 71


def _namespace_of(client: socket.socket) -> bytes:
    return client.getsockopt(socket.SOL_SOCKET, _SO_NETNS_COOKIE, 8)


def _namespace() -> bytes:
    with socket.socket() as client:
        return _namespace_of(client)


def _is_made_up(host: str | None, port: int | None) -> bool:
    try:
        address = ipaddress.ip_address(host or "")
    except ValueError:
        return False
    return not (address.is_global or address.is_loopback or address.is_unspecified or port in _DOWNLOAD_PORTS)


def _names_made_up_host(target: str) -> bool:
    """Return whether a gRPC target, such as "ipv4:192.0.2.1:7444,192.0.2.2:7444", has a made-up address."""
    servers = [urlsplit(f"//{each}") for each in target.removeprefix("ipv4:").removeprefix("ipv6:").split(",")]
    return any(_is_made_up(server.hostname, None) for server in servers)


@contextlib.contextmanager
def only_this_machine() -> Iterator[None]:
    """Have TCP and gRPC connections to made-up addresses fail at once, except in a test's own network namespace."""
    own_namespace, real_connect = _namespace(), socket.socket.connect

    def connect(client: socket.socket, address: Any) -> None:
        is_tcp = client.family in (socket.AF_INET, socket.AF_INET6) and client.type == socket.SOCK_STREAM
        if is_tcp and _is_made_up(*address[:2]) and _namespace_of(client) == own_namespace:
            raise OSError(errno.EHOSTUNREACH, os.strerror(errno.EHOSTUNREACH))
        real_connect(client, address)

    def guarded(open_channel: Callable[..., Any]) -> Callable[..., Any]:
        def open_guarded(target: str, *arguments: Any, **options: Any) -> Any:
            is_refused = _names_made_up_host(target) and _namespace() == own_namespace
            return open_channel(_CLOSED_PORT if is_refused else target, *arguments, **options)

        return open_guarded

    with (
        patch("socket.socket.connect", connect),
        patch("grpc.secure_channel", guarded(grpc.secure_channel)),
        patch("grpc.aio.secure_channel", guarded(grpc.aio.secure_channel)),
    ):
        yield


if __name__ == "__main__":
    with only_this_machine():
        main()
