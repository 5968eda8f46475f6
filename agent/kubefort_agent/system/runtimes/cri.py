"""Call containerd through the Container Runtime Interface, as the kubelet does."""

import contextlib
from collections.abc import AsyncIterator, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from kubefort.errors import Unavailable
lazy import grpc
lazy from kubefort.cri import api_pb2, api_pb2_grpc
lazy from kubefort.cri.api_pb2 import Container, ContainerStatusRequest

from kubefort_agent.system.runtimes.containerd_config import locations

if TYPE_CHECKING:
    from kubefort.cri.api_pb2_grpc import RuntimeServiceAsyncStub

MAX_RESPONSE_BYTES = 16 << 20
"""The kubelet's limit."""
LIST_S = 5.0
_OPTIONS = (
    ("grpc.max_receive_message_length", MAX_RESPONSE_BYTES),
    ("grpc.default_authority", "localhost"),  # glossary: allow
)


def _target(root: Path) -> str:
    return f"unix:{root / locations(root).socket.lstrip('/')}"


def has_failed(root: Path, container: str) -> bool:
    """Return whether containerd says that a container has exited with an error, and not by a reboot. Blocks."""
    with contextlib.suppress(grpc.RpcError), grpc.insecure_channel(_target(root), _OPTIONS) as channel:
        request = ContainerStatusRequest(container_id=container)
        status = api_pb2_grpc.RuntimeServiceStub(channel).ContainerStatus(request, timeout=2).status
        ended_by_reboot = status.reason == "Unknown"
        return status.exit_code != 0 and not ended_by_reboot
    return False


def running_containers(root: Path, tasks: Iterable[str]) -> list[Container]:
    """Return the running containers. Blocks, because grpc.aio serves only one thread. Raises Unavailable.

    Large hooks can make the list exceed containerd's limit for an answer. Each ID in `tasks` is then asked for.
    """
    with grpc.insecure_channel(_target(root), _OPTIONS) as channel:
        service = api_pb2_grpc.RuntimeServiceStub(channel)

        def list_containers(container_filter: api_pb2.ContainerFilter) -> Sequence[Container]:
            request = api_pb2.ListContainersRequest(filter=container_filter)
            return service.ListContainers(request, timeout=LIST_S).containers

        containers: list[Container] = []
        try:
            try:
                containers += list_containers(api_pb2.ContainerFilter())
            except grpc.RpcError as error:
                if error.code() != grpc.StatusCode.RESOURCE_EXHAUSTED:
                    raise
                for task in tasks:
                    containers += list_containers(api_pb2.ContainerFilter(id=task))
        except grpc.RpcError as error:
            raise _unavailable(error.details()) from error
    return [container for container in containers if container.state == api_pb2.CONTAINER_RUNNING]


@contextlib.asynccontextmanager
async def runtime(root: Path) -> AsyncIterator[RuntimeServiceAsyncStub]:
    """Yield the runtime service. Raises Unavailable if a call in the block fails."""
    async with grpc.aio.insecure_channel(_target(root), _OPTIONS) as channel:
        try:
            yield api_pb2_grpc.RuntimeServiceStub(channel)
        except grpc.aio.AioRpcError as error:
            raise _unavailable(error.details()) from error


def _unavailable(details: str | None) -> Unavailable:
    return Unavailable(f"a request to containerd failed: {details}", "run `systemctl status containerd`")
