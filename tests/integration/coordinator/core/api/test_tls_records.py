"""With `grpc.tsi.max_frame_size`, gRPC 1.85 corrupts the stream if a write fills its last TLS record exactly."""

import subprocess
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from kubefort_coordinator.core.daemon.port import _OPTIONS


@pytest.fixture
def key_pair(tmp_path: Path) -> tuple[bytes, bytes]:
    command = "openssl req -x509 -newkey rsa:2048 -nodes -keyout tls.key -out tls.crt -subj /CN=localhost"
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    return (tmp_path / "tls.key").read_bytes(), (tmp_path / "tls.crt").read_bytes()


async def test_responses_that_fill_a_tls_record_arrive_intact(key_pair: tuple[bytes, bytes]) -> None:
    async def zeros(size: bytes, _: object) -> bytes:
        return bytes(int(size))

    methods: dict[str, Any] = {"Zeros": grpc.unary_unary_rpc_method_handler(zeros)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Test", methods)], options=_OPTIONS)
    port = server.add_secure_port("localhost:0", grpc.ssl_server_credentials([key_pair]))
    await server.start()
    try:
        async with grpc.aio.secure_channel(f"localhost:{port}", grpc.ssl_channel_credentials(key_pair[1])) as channel:
            call: Any = channel.unary_unary("/Test/Zeros")
            for record in (1024, 2048, 4096, 8192, 16384):
                for size in range(record - 256, record):
                    assert await call(b"%d" % size, timeout=20) == bytes(size)
    finally:
        await server.stop(None)
