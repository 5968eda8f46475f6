"""The interceptor that charges calls and messages to their connection, before any of a request is read."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import dataclasses
import functools
import time
import urllib.parse
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any, NoReturn

import grpc
import grpc.aio
from google.protobuf.message import DecodeError
from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable
from kubefort.pki import identity

from kubefort_coordinator.core.api.authorization import Caller, check_key, identify, status_of
from kubefort_coordinator.core.api.transport.connection import Connection
from kubefort_coordinator.core.api.transport.limits import (
    CALL_COST,
    CALL_S,
    CHECK_S,
    MESSAGE_COST,
    VIEWER_BURST_S,
    Quota,
)
from kubefort_coordinator.core.api.transport.listener import FairListener
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.util.budget import TokenBucket

_DOWNLOAD = "/kubefort.v1.FleetService/FetchArtifact"
_CONNECT = "/kubefort.v1.FleetService/Connect"
_ETCD_STATUS = "/kubefort.v1.ControlService/GetEtcdStatus"
_FRAMING = 48
"""Bytes that TLS, HTTP/2 and gRPC add to a message. They would add up to the quota while a log is followed."""
_MAX_YEARS = 200
"""The limit of every floating-point field of a request: each is a duration or a Unix time, in seconds."""

CONNECTION: contextvars.ContextVar[Connection] = contextvars.ContextVar("connection")


def _parse(data: bytes, decode: Callable[[bytes], Any]) -> Any:
    try:
        request = decode(data)
    except DecodeError as error:
        raise InvalidInput("the request is not a valid protobuf message") from error
    for field, value in request.ListFields():
        if isinstance(value, float) and not abs(value) <= _MAX_YEARS * 365 * 86400:  # also true for NaN
            raise InvalidInput(f"{field.name} is {value} seconds, expected at most {_MAX_YEARS} years")
    return request


class _Requests:
    """The decoded messages of one call. The first one counts as buffered until the call ends: handlers keep it."""

    def __init__(self, connection: Connection, context: Any, decode: Callable[[bytes], Any], timeout_s: float) -> None:
        self._connection = connection
        self._context = context
        self._decode = decode
        self._timeout_s = timeout_s
        self._kept: int | None = None

    def __aiter__(self) -> _Requests:
        return self

    async def __anext__(self) -> Any:
        connection = self._connection
        try:
            async with asyncio.timeout(self._timeout_s if self._kept is None else None):
                data = await self._context.read()
        except TimeoutError as error:
            raise Unavailable(f"the request did not arrive within {self._timeout_s:.0f} s", "try again") from error
        if not isinstance(data, bytes):
            raise StopAsyncIteration
        connection.account.budget.charge(MESSAGE_COST)
        if self._kept is None:
            self._kept = len(data)
            connection.answering += 1
        elif connection.authenticated:
            # With one call, nothing else is in memory, so the bytes of pings and frame headers are written off too.
            left = max(0, connection.buffered - len(data) - _FRAMING)
            connection.buffered = self._kept if connection.calls == 1 else left
        return _parse(data, self._decode)

    async def only(self) -> Any:
        """Return the request of a call that takes one."""
        async for request in self:
            return request
        raise InvalidInput("the call has no request")

    def finish(self) -> None:
        connection = self._connection
        connection.answering -= self._kept is not None
        if connection.authenticated:
            connection.buffered = max(0, connection.buffered - (self._kept or 0)) if connection.calls else 0


class _Viewer:
    """The coordinator's time that one viewer has used. Its calls wait for the budget; none is refused."""

    def __init__(self, share: float) -> None:
        self.calls = TokenBucket(share, VIEWER_BURST_S)
        self._checks = TokenBucket(share, VIEWER_BURST_S)
        self._checking = asyncio.Lock()

    async def run(self, method: str, request: Any, work: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        await self.calls.spend(CHECK_S if method == _ETCD_STATUS else CALL_S)
        if not getattr(request, "check_health", False):
            return await self.calls.timed(work())
        async with self._checking:
            await self._checks.spend(CHECK_S)
            began = time.thread_time()
            try:
                return await work()
            finally:  # other tasks handle the answers, so everything that ran meanwhile counts
                self._checks.charge(time.thread_time() - began)


class MeteringInterceptor(grpc.aio.ServerInterceptor):  # type: ignore[misc, unused-ignore]
    """Tells the listener whose each connection is, and enforces that client's quota of calls.

    `turned_away` is called for an agent that cannot open its stream, because of its key or its host's quota.
    """

    def __init__(
        self, records: Records, listener: Callable[[], FairListener], turned_away: Callable[[Caller], None]
    ) -> None:
        self._records = records
        self._listener = listener
        self._turned_away = turned_away
        self._viewers: defaultdict[str, _Viewer] = defaultdict(lambda: _Viewer(listener().limits.viewer_share))

    def _connection(self, context: Any, method: str = "") -> Connection:
        """Return the call's connection, and charge the call to it. Raises Unavailable if it is over its quota."""
        listener = self._listener()
        connection = listener.connections.get(urllib.parse.unquote(context.peer().partition(":")[2]))
        if connection is not None and method == _CONNECT:
            self._check_stream(listener, connection, context)
        if connection is not None and not connection.authenticated:
            self._recognise(listener, connection, context)
        if connection is None or connection.closed:
            raise Unavailable("the connection is closed", "try again")
        account = connection.account
        if account.name.startswith("operator/"):
            account.set_quota(self._operator_quota(account.name.partition("/")[2]))
        account.budget.charge(CALL_COST)
        if account.calls >= account.quota.calls:
            raise Unavailable(f"{account.name} has more than {account.quota.calls} unfinished calls", "try again")
        return connection

    def _check_stream(self, listener: FairListener, connection: Connection, context: Any) -> None:
        for pem in context.auth_context().get("x509_pem_cert", ()):
            caller = identify(pem.decode(), connection.address)
            quota = listener.limits.host
            others = [each for each in listener.connections_of(f"host/{caller.name}") if each is not connection]
            valid = [each for each in others if self._is_valid(dataclasses.replace(caller, key=each.key))]
            full = len(valid) >= quota.connections or sum(each.calls for each in valid) >= quota.calls
            if caller.organization == identity.AGENTS and (full or not self._is_valid(caller)):
                self._turned_away(caller)

    def _recognise(self, listener: FairListener, connection: Connection, context: Any) -> None:
        for pem in context.auth_context().get("x509_pem_cert", ()):
            caller = identify(pem.decode(), connection.address)
            if not self._is_valid(caller):
                return  # the holder of a revoked key stays unauthenticated
            is_operator = caller.organization == identity.OPERATORS
            account = f"{'operator' if is_operator else 'host'}/{caller.name}"
            for other in listener.connections_of(account):
                if other.key != caller.key and not self._is_valid(dataclasses.replace(caller, key=other.key)):
                    other.close()  # a revoked key must not use up the quota of its replacement
            quota = self._operator_quota(caller.name) if is_operator else listener.limits.host
            listener.recognise(connection, account, caller.key, quota)

    def _operator_quota(self, name: str) -> Quota:
        operator = self._records.operator(name)
        limits = self._listener().limits
        return limits.operator if operator and operator.role != "viewer" else limits.viewer

    def _viewer(self) -> _Viewer | None:
        account = CONNECTION.get().account
        return self._viewers[account.name] if account.quota is self._listener().limits.viewer else None

    def _is_valid(self, caller: Caller) -> bool:
        try:
            check_key(caller, self._records)
        except Refused:
            return False
        return True

    @contextlib.asynccontextmanager
    async def _call(self, method: str, handler: Any, context: Any) -> AsyncIterator[Any]:
        """Count a running call, and yield the first argument of its handler."""
        try:
            connection = self._connection(context, method)
            CONNECTION.set(connection)
            account = connection.account
            requests = _Requests(connection, context, handler.request_deserializer, self._listener().limits.request_s)
            account.calls += 1
            connection.calls += 1
            try:
                request = requests if handler.request_streaming else await requests.only()
                async with account.downloads if method == _DOWNLOAD else contextlib.nullcontext():
                    yield request
            finally:
                account.calls -= 1
                connection.calls -= 1
                requests.finish()
        except KubefortError as error:
            await context.abort(*status_of(error))

    async def _unknown(self, _: Any, context: Any) -> NoReturn:
        with contextlib.suppress(Unavailable):
            self._connection(context)
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "Method not found!")
        raise AssertionError("abort returned")

    async def intercept_service(
        self, continuation: Callable[[Any], Awaitable[Any]], handler_call_details: Any
    ) -> grpc.RpcMethodHandler[Any, Any]:
        """Return a handler with a request stream, because gRPC reads a single request before it calls a handler."""
        handler: Any = await continuation(handler_call_details)
        if handler is None:
            return grpc.stream_unary_rpc_method_handler(self._unknown)
        method = handler_call_details.method

        async def unary(_: Any, context: Any) -> Any:
            async with self._call(method, handler, context) as request:
                work = functools.partial(handler.unary_unary or handler.stream_unary, request, context)
                return await (viewer.run(method, request, work) if (viewer := self._viewer()) else work())

        async def write(request: Any, context: Any, viewer: _Viewer | None) -> None:
            async with contextlib.aclosing(
                (handler.unary_stream or handler.stream_stream)(request, context)
            ) as answers:
                async for answer in answers:
                    await context.write(answer)
                    if viewer:
                        await viewer.calls.spend(0)

        async def stream(_: Any, context: Any) -> None:
            # Writing here, instead of yielding, ends the call's count as soon as its client has gone.
            async with self._call(method, handler, context) as request:
                viewer = self._viewer()
                work = functools.partial(write, request, context, viewer)
                await (viewer.run(method, request, work) if viewer else work())

        if handler.response_streaming:
            return grpc.stream_stream_rpc_method_handler(stream, response_serializer=handler.response_serializer)
        return grpc.stream_unary_rpc_method_handler(unary, response_serializer=handler.response_serializer)
