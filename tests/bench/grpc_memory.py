"""make bench-grpc-memory: measure what an idle stream costs a bare grpc.aio server, with mutual TLS and without TLS.

The server has the coordinator's gRPC options and none of its code, so this is the least that `kb_per_host` of
`make bench-fleet` can be. Each client has its own connection, on which it has exchanged a few small messages.
"""

import asyncio
import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import grpc.aio
import psutil
from kubefort_coordinator.core.daemon.port import _OPTIONS
from kubefort_coordinator.core.util import memory

from tests.support.pdeathsig import MORTAL

WARM_UP, CONNECTIONS = 100, 800
_CERTIFICATE = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost"


async def serve(pem: bytes) -> None:
    """Print the port, and echo messages until killed. An empty message first releases the free memory."""

    async def echo(_: Any, context: Any) -> None:
        while isinstance(message := await context.read(), bytes):
            if not message:
                memory.trim()
            await context.write(message)

    handler = grpc.method_handlers_generic_handler("Bench", {"Echo": grpc.stream_stream_rpc_method_handler(echo)})
    server, address = grpc.aio.server(handlers=[handler], options=_OPTIONS), "localhost:0"
    if pem:
        port = server.add_secure_port(address, grpc.ssl_server_credentials([(pem, pem)], pem, require_client_auth=True))
    else:
        port = server.add_insecure_port(address)
    await server.start()
    print(port, flush=True)
    await server.wait_for_termination()


async def kb_per_connection(pem: bytes) -> float:
    """Return the server's resident memory for each connection. `pem` is a certificate and its key, or b""."""
    argv = [*MORTAL, sys.executable, "-m", "tests.bench.grpc_memory", "serve"]
    with psutil.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        try:
            server.stdin.write(pem)
            server.stdin.close()
            address, resident, kept = f"localhost:{int(server.stdout.readline())}", [], []
            for count in (WARM_UP, CONNECTIONS):
                for index in range(count):
                    channel = _channel(address, pem)
                    call: Any = channel.stream_stream("/Bench/Echo")()
                    kept.append((channel, call))
                    for message in [bytes(3000)] * 3 + [b""] * (index == count - 1):
                        await call.write(message)
                        await call.read()
                resident.append(int(server.memory_info().rss))
            for channel, _ in kept:
                await channel.close()
        finally:
            server.kill()
    return round((resident[1] - resident[0]) / CONNECTIONS / 1000, 1)


def _channel(address: str, pem: bytes) -> grpc.aio.Channel:
    options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
    if pem:
        return grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(pem, pem, pem), options)
    return grpc.aio.insecure_channel(address, options)


def certificate() -> bytes:
    """Return a self-signed certificate and its key, in PEM."""
    with tempfile.TemporaryDirectory() as directory:
        made = subprocess.run([*_CERTIFICATE.split(), "-keyout", f"{directory}/key"], check=True, capture_output=True)
        return made.stdout + Path(directory, "key").read_bytes()


def main() -> None:
    if sys.argv[1:]:
        asyncio.run(serve(sys.stdin.buffer.read()))
        return
    secure, plain = (asyncio.run(kb_per_connection(each)) for each in (certificate(), b""))
    print(json.dumps({"connections": CONNECTIONS, "kb_with_tls": secure, "kb_without_tls": plain}))


if __name__ == "__main__":
    main()
