"""gRPC in memory: the real stubs, interceptor and services, without sockets and TLS."""

import asyncio
import contextlib
import contextvars
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any, NoReturn, Protocol, cast

import grpc.aio
from kubefort_coordinator.core.api.authorization import identify
from kubefort_coordinator.core.api.transport.metering import CONNECTION


def failure(details: str, code: grpc.StatusCode = grpc.StatusCode.UNAVAILABLE) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), details)


@dataclass(frozen=True)
class Client:
    """A caller, as the context of a gRPC handler and the coordinator's Connection show it. `certificate` is PEM."""

    address: str
    certificate: bytes
    closed: bool = False

    @property
    def key(self) -> str:
        return identify(self.certificate.decode(), self.address).key

    def expect(self, *_: object) -> None:
        pass

    keep_alive = expect

    def kernel_overdue_s(self) -> float:
        return 0.0

    def auth_context(self) -> dict[str, list[bytes]]:
        return {"x509_pem_cert": [self.certificate]}

    def peer(self) -> str:
        return f"unix-abstract:{self.address}_0"

    def invocation_metadata(self) -> tuple[()]:
        return ()

    async def read(self) -> None:
        return None

    async def abort(self, code: grpc.StatusCode, details: str) -> NoReturn:
        raise failure(details, code)


class Service(Protocol):
    async def call(self, method: str, client: Client, request: Any) -> Any: ...
    def stream(self, method: str, client: Client, request: Any) -> AsyncIterator[Any]: ...


class Channel:
    """Stands in for grpc.aio.Channel. `find` returns the server, or raises AioRpcError."""

    def __init__(self, find: Callable[[], Service], client: Client) -> None:
        self._find, self._client = find, client

    def unary_unary(self, method: str, **_: Any) -> Any:
        return partial(self._call, method)

    def unary_stream(self, method: str, **_: Any) -> Any:
        return lambda request, **_: self._find().stream(method, self._client, request)

    stream_unary, stream_stream = unary_unary, unary_stream

    async def _call(self, method: str, request: Any, **_: Any) -> Any:
        return await self._find().call(method, self._client, request)

    async def channel_ready(self) -> None:
        while True:
            with contextlib.suppress(grpc.aio.AioRpcError):
                self._find()
                return
            await asyncio.sleep(1.0)

    async def close(self) -> None:
        return None


class BlockingChannel:
    """Stands in for grpc.Channel. `call` takes a method and a request."""

    def __init__(self, call: Callable[[str, Any], Any]) -> None:
        self._call = call

    def unary_unary(self, method: str, **_: Any) -> Any:
        return lambda request, **_: self._call(method, request)

    def stream_stream(self, method: str, **_: Any) -> Any:
        return lambda requests, **_: [self._call(method, each) for each in requests]

    def close(self) -> None:
        pass


class Port:
    """Stands in for the coordinator's Port. Each call runs in a task of its own, as it does in a gRPC server."""

    def __init__(self, records: object, interceptors: Sequence[Any], limits: object, **_: Any) -> None:
        self.server, (self._interceptor,) = self, interceptors
        self._methods: dict[str, Any] = {}
        self._context = contextvars.copy_context()
        self._calls: dict[asyncio.Task[Any], None] = {}

    def add_generic_rpc_handlers(self, handlers: object) -> None:
        pass

    def add_registered_method_handlers(self, service: str, handlers: dict[str, Any]) -> None:
        self._methods |= {f"/{service}/{name}": each for name, each in handlers.items()}

    def bind(self, listen: str, port: int, *_: object) -> int:
        return port

    async def start(self) -> None:
        pass

    async def stop(self) -> None:
        while self._calls:
            for task in self._calls:
                task.cancel()
            await asyncio.sleep(0)

    def _start(self, call: Any) -> asyncio.Task[Any]:
        task = asyncio.create_task(call, context=self._context.copy())
        self._calls[task] = None
        task.add_done_callback(self._calls.pop)
        return task

    async def _handler(self, method: str) -> Any:
        async def find(details: Any) -> Any:
            return self._methods[method]

        found = await self._interceptor.intercept_service(find, SimpleNamespace(method=method))
        return found.unary_unary or found.unary_stream or found.stream_unary or found.stream_stream

    async def call(self, method: str, client: Client, request: Any) -> Any:
        task = self._start((await self._handler(method))(request, client))
        try:
            await asyncio.wait({task})
        finally:
            task.cancel()
        if task.cancelled():
            raise failure("Socket closed")
        return task.result()

    async def stream(self, method: str, client: Client, request: Any) -> AsyncIterator[Any]:
        handler, answers = await self._handler(method), asyncio.Queue[Any]()

        async def pump() -> None:
            CONNECTION.set(cast(Any, client))
            stream = handler(request, client)
            try:
                async for answer in stream:
                    answers.put_nowait(answer)
            finally:
                await stream.aclose()

        task = self._start(pump())
        task.add_done_callback(lambda _: answers.put_nowait(None))
        try:
            while (answer := await answers.get()) is not None:
                yield answer
        finally:
            task.cancel()
        if task.cancelled():
            raise failure("Socket closed")
        task.result()
