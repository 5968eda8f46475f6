"""What the coordinator supplies: secrets, signatures, artifacts."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, TypeVar

from kubefort.errors import KubefortError, Unavailable
from kubefort.model.spec import Artifact
from kubefort.system import files, log
from kubefort.system.files import sha256
from kubefort.system.retry import within
from kubefort.v1 import fleet_pb2

from kubefort_agent.host.host import CoordinatorSource, not_reached

if TYPE_CHECKING:
    from kubefort.v1.fleet_pb2_grpc import FleetServiceAsyncStub

CALL_TIMEOUT = 30.0
CHUNK_TIMEOUT = 60.0

T = TypeVar("T")
Method = Callable[..., Awaitable[T]]

_log = log.get("coordinator-client")


class CoordinatorClient(CoordinatorSource):
    """Unary calls over the channel that the stream keeps open; Unavailable while there is none.

    stub    the service while we are connected, else None
    folder  where artifacts are kept, by sha256
    """

    def __init__(self, stub: Callable[[], FleetServiceAsyncStub | None], directory: Path) -> None:
        self._stub, self._directory = stub, directory
        self._fetching: dict[str, asyncio.Lock] = {}

    def _service(self, what: str) -> FleetServiceAsyncStub:
        stub = self._stub()
        if stub is None:
            raise not_reached(what)
        return stub

    async def _ask(self, what: str, method: Callable[[FleetServiceAsyncStub], Method[T]], request: object) -> T:
        service = self._service(what)
        with translated():
            return await _over(method(service)(request, timeout=CALL_TIMEOUT))

    async def secret(self, name: str) -> bytes:
        request = fleet_pb2.FetchSecretRequest(name=name)
        return (await self._ask(f"the secret {name}", lambda stub: stub.FetchSecret, request)).content

    async def sign(self, name: str, request: str) -> str:
        message = fleet_pb2.SignCertificateRequest(name=name, csr=request)
        return (await self._ask(f"the certificate {name}", lambda stub: stub.SignCertificate, message)).certificate

    async def renew(self, request: str) -> str:
        """A new certificate (PEM) of our own identity."""
        message = fleet_pb2.RenewIdentityRequest(csr=request)
        return (await self._ask("a new identity", lambda stub: stub.RenewIdentity, message)).certificate

    async def artifact(self, artifact: Artifact) -> Path:
        place = self._directory / artifact.sha256
        async with self._fetching.setdefault(artifact.sha256, asyncio.Lock()):
            if place.exists() and await asyncio.to_thread(sha256, place) != artifact.sha256:
                _log.warning("an artifact on disk is damaged, and is fetched again", artifact=artifact.name)
                files.remove(place)
            if not place.exists():
                await self._fetch(artifact, place)
        return place

    def forget(self, artifact: Artifact) -> None:
        files.remove(self._directory / artifact.sha256)

    async def _fetch(self, artifact: Artifact, place: Path) -> None:
        """Into a .part beside the place, going on where an earlier try ended; renamed once its digest is right."""
        service = self._service(f"the artifact {artifact.name}")
        files.make_directory(self._directory, 0o700)
        part = place.with_name(place.name + ".part")
        with part.open("ab") as file, translated():
            offset = file.tell()
            if offset < artifact.size:
                _log.info("fetching", artifact=artifact.name, size=artifact.size, offset=offset)
                await _over(_receive(service, artifact, file))
            file.flush()
            await asyncio.to_thread(os.fsync, file.fileno())
        found = await asyncio.to_thread(sha256, part)
        size = part.stat().st_size
        if found != artifact.sha256:
            if size < artifact.size:
                raise Unavailable(
                    f"the artifact {artifact.name} ended after {size} of {artifact.size} bytes",
                    "It goes on from there by itself; where it does not, try `kfctl bundle verify` on the coordinator.",
                )
            files.remove(part)
            raise KubefortError(
                f"the artifact {artifact.name} is not what the bundle promises: "
                f"sha256 {found} ({size} bytes), wanted {artifact.sha256} ({artifact.size} bytes)",
                "Check the bundle on the coordinator: `kfctl bundle verify`.",
            )
        os.replace(part, place)
        files.sync_directory(self._directory)


async def _receive(service: FleetServiceAsyncStub, artifact: Artifact, file: BinaryIO) -> None:
    """Append what the coordinator sends from the file's end on."""
    request = fleet_pb2.FetchArtifactRequest(sha256=artifact.sha256, offset=file.tell())
    call = service.FetchArtifact(request)
    try:
        while isinstance(message := await within(CHUNK_TIMEOUT, call.read()), fleet_pb2.FetchArtifactResponse):
            file.write(message.chunk)
    except TimeoutError as error:
        raise Unavailable(f"nothing of the artifact {artifact.name} came for {CHUNK_TIMEOUT:.0f} s") from error
    finally:
        call.cancel()


async def _over(call: Awaitable[T]) -> T:
    """Await a call. Whoever closes its channel cancels it, and must not cancel us: that is Unavailable."""
    task = asyncio.ensure_future(call)
    try:
        await asyncio.wait({task})
    finally:
        task.cancel()
    if task.cancelled():
        raise Unavailable("the stream to the coordinator ended meanwhile", "It goes on by itself.")
    return task.result()


@contextlib.contextmanager
def translated() -> Iterator[None]:
    """Turns gRPC's errors into ours."""
    from grpc.aio import AioRpcError
    from kubefort.pki.identity import as_error

    try:
        yield
    except AioRpcError as error:
        raise as_error(error) from error
