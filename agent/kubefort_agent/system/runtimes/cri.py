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
_OPTIONS = (
    ("grpc.max_receive_message_length", MAX_RESPONSE_BYTES),
    ("grpc.default_authority", "localhost"),  # glossary: allow
)


def _target(root: Path) -> str:
    return f"unix:{root / locations(root).socket.lstrip('/')}"


def has_failed(root: Path, container: str) -> bool:
    """Return whether containerd says that a container has exited with an error, and not by a reboot. Blocks."""
    import grpc
    from kubefort.cri.api_pb2 import ContainerStatusRequest
    from kubefort.cri.api_pb2_grpc import RuntimeServiceStub

    with contextlib.suppress(grpc.RpcError), grpc.insecure_channel(_target(root), _OPTIONS) as channel:
        found = RuntimeServiceStub(channel).ContainerStatus(ContainerStatusRequest(container_id=container), timeout=2)
        return bool(found.status.exit_code) and found.status.reason != "Unknown"
    return False


@contextlib.asynccontextmanager
async def runtime(root: Path) -> AsyncIterator[RuntimeServiceAsyncStub]:
    """Yield the runtime service. Raises Unavailable if a call in the block fails."""
    import grpc.aio
    from kubefort.cri.api_pb2_grpc import RuntimeServiceStub

    async with grpc.aio.insecure_channel(_target(root), _OPTIONS) as channel:
        try:
            yield RuntimeServiceStub(channel)
        except grpc.aio.AioRpcError as error:
            raise Unavailable(
                f"a request to containerd failed: {error.details()}", "run `systemctl status containerd`"
            ) from error
