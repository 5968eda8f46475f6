"""Call containerd through the Container Runtime Interface, as the kubelet does."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING

from kubefort.errors import Unavailable

from kubefort_agent.system.runtimes.containerd_config import locations

if TYPE_CHECKING:
    from kubefort.cri.api_pb2_grpc import RuntimeServiceAsyncStub

MAX_RESPONSE_BYTES = 16 << 20
"""The kubelet's limit."""


@contextlib.asynccontextmanager
async def runtime(root: Path) -> AsyncIterator[RuntimeServiceAsyncStub]:
    """Yield the runtime service. Raises Unavailable if a call in the block fails."""
    import grpc.aio
    from kubefort.cri.api_pb2_grpc import RuntimeServiceStub

    socket = root / locations(root).socket.lstrip("/")
    options = (
        ("grpc.max_receive_message_length", MAX_RESPONSE_BYTES),
        ("grpc.default_authority", "localhost"),  # glossary: allow
    )
    async with grpc.aio.insecure_channel(f"unix:{socket}", options) as channel:
        try:
            yield RuntimeServiceStub(channel)
        except grpc.aio.AioRpcError as error:
            raise Unavailable(
                f"a request to containerd failed: {error.details()}", "run `systemctl status containerd`"
            ) from error
