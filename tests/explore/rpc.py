"""gRPC in memory: the real stubs, interceptor and services, without sockets and TLS."""

import asyncio
import contextlib
import contextvars
import inspect
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field, replace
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
    metadata: tuple[tuple[str, str], ...] = ()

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

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        return self.metadata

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
        return partial(self._stream, method)

    stream_unary, stream_stream = unary_unary, unary_stream

    def _caller(self, metadata: Any) -> Client:
        return replace(self._client, metadata=tuple(metadata)) if metadata else self._client

    async def _call(self, method: str, request: Any, timeout: float | None = None, **options: Any) -> Any:
        server, caller = self._find(), self._caller(options.get("metadata"))
        if not isinstance(server, Port):  # etcd answers at once
            return await server.call(method, caller, request)
        try:
            async with asyncio.timeout(timeout):
                return await server.call(method, caller, request)
        except TimeoutError:
            raise failure("Deadline Exceeded", grpc.StatusCode.DEADLINE_EXCEEDED) from None

    async def _stream(self, method: str, request: Any, **options: Any) -> AsyncIterator[Any]:
        answers: Any = self._find().stream(method, self._caller(options.get("metadata")), request)
        async with contextlib.aclosing(answers):
            async for answer in answers:
                yield answer

    async def channel_ready(self) -> None:
        while True:
            with contextlib.suppress(grpc.aio.AioRpcError):
                self._find()
                return
            await asyncio.sleep(1.0)

    async def close(self) -> None:
        return None

    async def __aenter__(self) -> Channel:
        return self

    async def __aexit__(self, *_: object) -> None:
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


@dataclass
class Tap:
    """What a test does to the calls that reach any coordinator. Each key is the name of an RPC.

    Attributes:
        before: Gets each request. It may raise `failure`, or return an awaitable that delays the call.
        after: Gets each response, and returns the one to send.
    """

    before: dict[str, Callable[[Any], Any]] = field(default_factory=dict)
    after: dict[str, Callable[[Any], Any]] = field(default_factory=dict)

    async def request(self, method: str, request: Any) -> None:
        hook = self.before.get(method.rpartition("/")[2])
        if hook and inspect.isawaitable(delay := hook(request)):
            await delay

    def response(self, method: str, response: Any) -> Any:
        hook = self.after.get(method.rpartition("/")[2])
        return hook(response) if hook else response


class Port:
    """Stands in for the coordinator's Port. Each call runs in a task of its own, as it does in a gRPC server."""

    def __init__(self, tap: Tap, records: object, interceptors: Sequence[Any], limits: object, **_: Any) -> None:
        self.server, (self._interceptor,), self._tap = self, interceptors, tap
        self.listener = SimpleNamespace(connections=())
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
        await self._tap.request(method, request)
        task = self._start((await self._handler(method))(request, client))
        try:
            await asyncio.wait({task})
        finally:
            task.cancel()
        if task.cancelled():
            raise failure("Socket closed")
        return self._tap.response(method, task.result())

    async def stream(self, method: str, client: Client, request: Any) -> AsyncIterator[Any]:
        await self._tap.request(method, request)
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
                yield self._tap.response(method, answer)
        finally:
            task.cancel()
        if task.cancelled():
            raise failure("Socket closed")
        task.result()
