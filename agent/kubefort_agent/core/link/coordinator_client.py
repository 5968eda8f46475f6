"""The client that fetches secrets, signed certificates and artifacts from the coordinator."""

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO
from weakref import WeakValueDictionary

from kubefort.errors import KubefortError, TimedOut, Unavailable
from kubefort.model.hosts.spec import Artifact
from kubefort.system import file_status, files, log, shutdown
from kubefort.system.files import sha256
from kubefort.system.retry import within
from kubefort.v1 import fleet_pb2
lazy from grpc.aio import AioRpcError
lazy from kubefort.pki.identity import as_error

from kubefort_agent.system.host import CoordinatorSource, FetchInterrupted, not_reached
from kubefort_agent.system.loop_thread import on_loop

if TYPE_CHECKING:
    from kubefort.v1.fleet_pb2_grpc import FleetServiceAsyncStub

CALL_TIMEOUT = 30.0
CHUNK_TIMEOUT = 60.0
POLL_S = 0.1

type Method[T] = Callable[..., Awaitable[T]]

_log = log.get("coordinator-client")


class CoordinatorClient(CoordinatorSource):
    """Makes calls over the channel that the stream keeps open. Calls raise Unavailable while disconnected.

    Args:
        stub: Returns the service stub while connected, otherwise None.
        directory: Where artifacts are stored, named by SHA-256.
        loop: The event loop of the stream, if other threads use this client.
        is_reconnecting: Returns whether the stream has only just ended, so that a fetch should wait for the next.
        on_progress: Called whenever a download has received data.
    """

    def __init__(
        self,
        stub: Callable[[], FleetServiceAsyncStub | None],
        directory: Path,
        loop: asyncio.AbstractEventLoop | None = None,
        *,
        is_reconnecting: Callable[[], bool] = lambda: False,
        on_progress: Callable[[], None] = lambda: None,
    ) -> None:
        self._stub = stub
        self._directory = directory
        self._loop = loop
        self._is_reconnecting = is_reconnecting
        self._on_progress = on_progress
        # By SHA-256. A lock exists only while it is in use, because each snapshot is another artifact.
        self._download_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    @property
    def is_connected(self) -> bool:
        return self._stub() is not None

    async def on_stream_loop[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Await `work` on the event loop of the stream, from any thread."""
        return await (on_loop(self._loop, work) if self._loop else work)

    def _require_stub(self, description: str) -> FleetServiceAsyncStub:
        """Return the stub. While disconnected, raise Unavailable with `description` as what cannot be fetched."""
        stub = self._stub()
        if stub is None:
            raise not_reached(description)
        return stub

    async def _call[T](
        self, description: str, method: Callable[[FleetServiceAsyncStub], Method[T]], request: object
    ) -> T:
        stub = self._require_stub(description)
        with translated():
            return await _await_call(method(stub)(request, timeout=CALL_TIMEOUT))

    async def _stub_after_reconnect(self) -> FleetServiceAsyncStub | None:
        while self._is_reconnecting():  # noqa: ASYNC110 - callers run on several event loops
            await asyncio.sleep(POLL_S)
        return self._stub()

    async def _retry_after_reconnect[T](self, fetch: Callable[[], Awaitable[T]]) -> T:
        """Run `fetch`, and repeat it once if it fails because the stream was replaced.

        That is a normal case: the spec that starts further coordinators makes the agent both reconnect and copy the
        bundles. Raises FetchInterrupted instead of Unavailable, unless the error is a timeout.
        """
        first_stub = await self._stub_after_reconnect()
        try:
            try:
                return await fetch()
            except Unavailable:
                current_stub = await self._stub_after_reconnect()
                has_new_stream = current_stub is not None and current_stub is not first_stub
                if not has_new_stream:
                    raise
            return await fetch()
        except TimedOut:
            raise  # the reconciler must see a timeout as such, because it excuses one on a busy host
        except Unavailable as error:
            raise FetchInterrupted(error.message, error.hint) from error

    async def secret(self, name: str) -> bytes:
        request = fleet_pb2.FetchSecretRequest(name=name)

        async def fetch() -> fleet_pb2.FetchSecretResponse:
            return await self._call(f"the secret {name}", lambda stub: stub.FetchSecret, request)

        response = await self._retry_after_reconnect(fetch)
        return response.content

    async def sign(self, name: str, request: str) -> str:
        message = fleet_pb2.SignCertificateRequest(name=name, csr=request)  # glossary: allow
        return (await self._call(f"the certificate {name}", lambda stub: stub.SignCertificate, message)).certificate

    async def renew(self, request: str) -> str:
        """Send a CSR and return the agent's new client certificate (PEM)."""
        message = fleet_pb2.RenewIdentityRequest(csr=request)
        return (await self._call("a new client certificate", lambda stub: stub.RenewIdentity, message)).certificate

    async def announce_shutdown(self) -> None:
        """Tell the coordinator if the host is powering off or rebooting. Gives up after `shutdown.ANNOUNCE_S`."""
        try:
            async with asyncio.timeout(shutdown.ANNOUNCE_S):
                if not self.is_connected:
                    return
                kind = await shutdown.under_way()
                if kind:
                    message = fleet_pb2.AnnounceShutdownRequest(reboot=kind == "reboot")
                    await self._call("an acknowledgement", lambda stub: stub.AnnounceShutdown, message)
        except (KubefortError, OSError) as error:
            _log.warning("cannot tell the coordinator whether this host shuts down", error=str(error) or "timeout")

    async def artifact(self, artifact: Artifact) -> Path:
        return await self.on_stream_loop(self._cached_or_downloaded(artifact))  # watchers call this from their threads

    async def _cached_or_downloaded(self, artifact: Artifact) -> Path:
        target = self._directory / artifact.sha256
        lock = self._download_locks.setdefault(artifact.sha256, asyncio.Lock())
        async with lock:
            if file_status.exists(target) and await asyncio.to_thread(sha256, target) != artifact.sha256:
                _log.warning("stored artifact is corrupt, downloading it again", artifact=artifact.name)
                files.remove(target)
            if not file_status.exists(target):
                await self._retry_after_reconnect(lambda: self._download(artifact, target))
        return target

    def forget(self, artifact: Artifact) -> None:
        files.remove(self._directory / artifact.sha256)

    async def _download(self, artifact: Artifact, target: Path) -> None:
        """Download into a .part file, resuming an earlier attempt, and rename it once its digest is verified."""
        stub = self._require_stub(f"the artifact {artifact.name}")
        files.make_directory(self._directory, 0o700)
        part = target.with_name(target.name + ".part")
        with part.open("ab") as file, translated():
            offset = file.tell()
            if offset < artifact.size:
                _log.info("fetching", artifact=artifact.name, size=artifact.size, offset=offset)
                await _await_call(_append_chunks(stub, artifact, file, self._on_progress))
            file.flush()
            await asyncio.to_thread(os.fsync, file.fileno())
        digest = await asyncio.to_thread(sha256, part)
        size = part.stat().st_size
        if digest != artifact.sha256:
            if size < artifact.size:
                raise Unavailable(
                    f"the download of artifact {artifact.name} stopped after {size} of {artifact.size} bytes",
                    "wait for the download to resume; if it does not, run `kfctl verify` on the coordinator",
                )
            files.remove(part)
            raise KubefortError(
                f"artifact {artifact.name} does not match the bundle: "
                f"found sha256 {digest} ({size} bytes), expected {artifact.sha256} ({artifact.size} bytes)",
                "run `kfctl verify` on the coordinator",
            )
        os.replace(part, target)
        files.sync_directory(self._directory)


async def _append_chunks(
    service: FleetServiceAsyncStub, artifact: Artifact, file: BinaryIO, on_progress: Callable[[], None]
) -> None:
    """Download the rest of the artifact and append it to the file."""
    request = fleet_pb2.FetchArtifactRequest(sha256=artifact.sha256, offset=file.tell())
    call = service.FetchArtifact(request)
    try:
        while True:
            message = await within(CHUNK_TIMEOUT, call.read())
            if not isinstance(message, fleet_pb2.FetchArtifactResponse):  # the end of the stream
                return
            file.write(message.chunk)
            on_progress()
            if files.is_sync_due(len(message.chunk), file.tell()):
                await asyncio.to_thread(os.fsync, file.fileno())
    except TimeoutError as error:
        raise Unavailable(f"received no data of artifact {artifact.name} for {CHUNK_TIMEOUT:.0f} s") from error
    finally:
        call.cancel()


async def _await_call[T](call: Awaitable[T]) -> T:
    """Await a call. Closing its channel cancels it; raise Unavailable then, instead of cancelling the caller."""
    task = asyncio.ensure_future(call)
    try:
        await asyncio.wait({task})
    finally:
        task.cancel()
    if task.cancelled():
        raise Unavailable("the connection to the coordinator closed during the call", "wait for the agent to retry")
    return task.result()


@contextlib.contextmanager
def translated() -> Iterator[None]:
    """Convert gRPC errors to KubefortError."""
    try:
        yield
    except AioRpcError as error:
        raise as_error(error) from error
