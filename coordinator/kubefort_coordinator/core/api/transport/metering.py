"""The interceptor that charges calls and messages to their connection, before any of a request is read."""

import asyncio
import contextlib
import contextvars
import dataclasses
import functools
import math
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any, NoReturn

import grpc
import grpc.aio
from google.protobuf.message import DecodeError
from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable

from kubefort_coordinator.core.api.authorization import Caller, check_key, connection_name, identify, status_of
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
from kubefort_coordinator.core.util import mappings
from kubefort_coordinator.core.util.budget import TokenBucket

_DOWNLOAD = "/kubefort.v1.FleetService/FetchArtifact"
_CONNECT = "/kubefort.v1.FleetService/Connect"
_ETCD_STATUS = "/kubefort.v1.ControlService/GetEtcdStatus"
_FRAMING = 48
"""Bytes that TLS, HTTP/2 and gRPC add to a message. They would add up to the quota while a log is followed."""
_MAX_YEARS = 200
"""The limit of every floating-point field of a request: each is a duration or a Unix time, in seconds."""
_MAX_SECONDS = _MAX_YEARS * 365 * 86400

CONNECTION: contextvars.ContextVar[Connection] = contextvars.ContextVar("connection")


def _parse(data: bytes, decode: Callable[[bytes], Any]) -> Any:
    """Decode a request. Raises InvalidInput if it is malformed, or a floating-point field is out of range."""
    try:
        request = decode(data)
    except DecodeError as error:
        raise InvalidInput("the request is not a valid protobuf message") from error
    for field, value in request.ListFields():
        if isinstance(value, float) and (math.isnan(value) or abs(value) > _MAX_SECONDS):
            raise InvalidInput(f"{field.name} is {value} seconds, expected at most {_MAX_YEARS} years")
    return request


def _caller_of(connection: Connection, context: Any) -> Caller | None:
    """Return the caller that the call's client certificate names, or None if there is no certificate."""
    certificates = context.auth_context().get("x509_pem_cert")
    if not certificates:
        return None
    return identify(certificates[0].decode(), connection.address)


class _Requests:
    """The decoded messages of one call. The first one counts as buffered until the call ends: handlers keep it."""

    def __init__(self, connection: Connection, context: Any, decode: Callable[[bytes], Any], timeout_s: float) -> None:
        self._connection = connection
        self._context = context
        self._decode = decode
        self._timeout_s = timeout_s
        self._first_message_bytes: int | None = None  # None until it has arrived

    def __aiter__(self) -> _Requests:
        return self

    async def __anext__(self) -> Any:
        # Only the first message has a deadline.
        timeout_s = self._timeout_s if self._first_message_bytes is None else None
        try:
            async with asyncio.timeout(timeout_s):
                data = await self._context.read()
        except TimeoutError as error:
            raise Unavailable(f"the request did not arrive within {self._timeout_s:.0f} s", "try again") from error
        if not isinstance(data, bytes):  # gRPC's marker for the end of the stream
            raise StopAsyncIteration
        self._count_message(len(data))
        return _parse(data, self._decode)

    def _count_message(self, size: int) -> None:
        """Charge a message to the connection. Unless it is the first, its bytes no longer count as buffered."""
        connection = self._connection
        connection.account.budget.charge(MESSAGE_COST)
        if self._first_message_bytes is None:
            self._first_message_bytes = size
            connection.answering += 1
        elif not connection.authenticated:
            return  # everything that it sends counts against its quota
        elif connection.calls == 1:
            # With one call, nothing else is in memory, so the bytes of pings and frame headers are written off too.
            connection.buffered = self._first_message_bytes
        else:
            connection.buffered = max(0, connection.buffered - size - _FRAMING)

    async def only(self) -> Any:
        """Return the request of a call that takes one."""
        async for request in self:
            return request
        raise InvalidInput("the call has no request")

    def finish(self) -> None:
        """Undo what `_count_message` counted for the call's first message, because the call has ended.

        Call this after the call was subtracted from the connection's calls.
        """
        connection = self._connection
        if self._first_message_bytes is not None:
            connection.answering -= 1
        if not connection.authenticated:
            return  # everything that it has sent still counts against its quota
        if connection.calls == 0:  # with no call left, nothing is in memory
            connection.buffered = 0
        elif self._first_message_bytes is not None:
            connection.buffered = max(0, connection.buffered - self._first_message_bytes)


class _ViewerBudget:
    """The coordinator's time that one viewer has used. Its calls wait for the budget; none is refused."""

    def __init__(self, share: float) -> None:
        self.calls = TokenBucket(share, VIEWER_BURST_S)
        self._checks = TokenBucket(share, VIEWER_BURST_S)
        self._checking = asyncio.Lock()

    async def run(self, method: str, request: Any, work: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        """Run a call once the budget allows, and charge its CPU time. Health checks run one at a time."""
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
        self._viewers: defaultdict[str, _ViewerBudget] = defaultdict(
            lambda: _ViewerBudget(listener().limits.viewer_share)
        )

    def _admit_call(self, context: Any, *, is_agent_stream: bool = False) -> Connection:
        """Charge a new call to its connection, and return that. Raises Unavailable if the client is over its quota."""
        listener = self._listener()
        connection = listener.connections.get(connection_name(context.peer()))
        if connection is not None:
            if is_agent_stream:
                self._report_if_locked_out(listener, connection, context)
            if not connection.authenticated:
                # This moves the connection to its caller's account, or closes it if there are too many connections.
                self._authenticate(listener, connection, context)
        if connection is None or connection.closed:
            raise Unavailable("the connection is closed", "try again")
        account = connection.account
        if account.name.startswith("operator/"):  # its role may have changed
            account.set_quota(self._operator_quota(account.name.removeprefix("operator/")))
        account.budget.charge(CALL_COST)
        if account.calls >= account.quota.calls:
            raise Unavailable(f"{account.name} has more than {account.quota.calls} unfinished calls", "try again")
        return connection

    def _report_if_locked_out(self, listener: FairListener, connection: Connection, context: Any) -> None:
        """Call `turned_away` if an agent's key is invalid, or its host's other connections use up the quota."""
        caller = _caller_of(connection, context)
        if caller is None or not caller.is_host:
            return
        other_connections = [
            candidate
            for candidate in listener.connections_of(f"host/{caller.name}")
            if candidate is not connection and self._connection_has_valid_key(candidate, caller)
        ]
        other_calls = sum(other_connection.calls for other_connection in other_connections)
        quota = listener.limits.host
        is_quota_used_up = len(other_connections) >= quota.connections or other_calls >= quota.calls
        if is_quota_used_up or not self._has_valid_key(caller):
            self._turned_away(caller)

    def _authenticate(self, listener: FairListener, connection: Connection, context: Any) -> None:
        """Move the connection to the account of its host or operator. With a revoked key, it stays unauthenticated."""
        caller = _caller_of(connection, context)
        if caller is None or not self._has_valid_key(caller):
            return
        if caller.is_operator:
            account_name = f"operator/{caller.name}"
            quota = self._operator_quota(caller.name)
        else:
            account_name = f"host/{caller.name}"
            quota = listener.limits.host
        for existing in listener.connections_of(account_name):
            if existing.key != caller.key and not self._connection_has_valid_key(existing, caller):
                existing.close()  # a revoked key must not use up the quota of its replacement
        listener.recognise(connection, account_name, caller.key, quota)

    def _operator_quota(self, name: str) -> Quota:
        operator = self._records.operator(name)
        limits = self._listener().limits
        return limits.operator if operator and operator.role != "viewer" else limits.viewer

    def _viewer_budget(self) -> _ViewerBudget | None:
        """Return the time budget of the current call's client, or None if it is not a viewer."""
        account = CONNECTION.get().account
        if account.quota is not self._listener().limits.viewer:
            return None
        if account.name not in self._viewers:
            # Only a new viewer adds a budget, so this is the time to drop those of revoked operators.
            accounts = {f"operator/{operator.name}" for operator in self._records.operators()}
            mappings.keep_only(accounts, self._viewers)
        return self._viewers[account.name]

    def _has_valid_key(self, caller: Caller) -> bool:
        try:
            check_key(caller, self._records)
        except Refused:
            return False
        return True

    def _connection_has_valid_key(self, connection: Connection, owner: Caller) -> bool:
        """Return whether the key with which a connection authenticated is still one of the keys of `owner`."""
        return connection.key is not None and self._has_valid_key(dataclasses.replace(owner, key=connection.key))

    @contextlib.asynccontextmanager
    async def _metered_call(self, method: str, handler: Any, context: Any) -> AsyncIterator[Any]:
        """Count a running call, and yield the first argument of its handler."""
        try:
            connection = self._admit_call(context, is_agent_stream=method == _CONNECT)
            CONNECTION.set(connection)
            account = connection.account
            requests = _Requests(connection, context, handler.request_deserializer, self._listener().limits.request_s)
            account.calls += 1
            connection.calls += 1
            try:
                request = requests if handler.request_streaming else await requests.only()
                download_slot = account.downloads if method == _DOWNLOAD else contextlib.nullcontext()
                async with download_slot:
                    yield request
            finally:
                account.calls -= 1
                connection.calls -= 1
                requests.finish()
        except KubefortError as error:
            await context.abort(*status_of(error))

    async def _unknown(self, _: Any, context: Any) -> NoReturn:
        """Refuse a method that the server does not have. The call is charged like any other."""
        with contextlib.suppress(Unavailable):
            self._admit_call(context)
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "Method not found!")
        raise AssertionError("abort returned")

    async def _serve_unary(self, method: str, handler: Any, context: Any) -> Any:
        async with self._metered_call(method, handler, context) as request:
            respond = functools.partial(handler.unary_unary or handler.stream_unary, request, context)
            viewer = self._viewer_budget()
            if viewer is None:
                return await respond()
            return await viewer.run(method, request, respond)

    async def _serve_stream(self, method: str, handler: Any, context: Any) -> None:
        """Write the handler's responses. Unlike yielding them, that ends the call's count once its client has gone."""
        async with self._metered_call(method, handler, context) as request:
            viewer = self._viewer_budget()  # None unless the caller has the role viewer
            respond = handler.unary_stream or handler.stream_stream

            async def write_responses() -> None:
                async with contextlib.aclosing(respond(request, context)) as responses:
                    async for response in responses:
                        await context.write(response)
                        if viewer is not None:
                            await viewer.calls.spend(0)  # waits while the budget is in debt

            if viewer is None:
                await write_responses()
            else:
                await viewer.run(method, request, write_responses)

    async def intercept_service(
        self, continuation: Callable[[Any], Awaitable[Any]], handler_call_details: Any
    ) -> grpc.RpcMethodHandler[Any, Any]:
        """Return a handler with a request stream, because gRPC reads a single request before it calls a handler."""
        handler: Any = await continuation(handler_call_details)
        if handler is None:
            return grpc.stream_unary_rpc_method_handler(self._unknown)
        method = handler_call_details.method

        async def unary(_: Any, context: Any) -> Any:
            return await self._serve_unary(method, handler, context)

        async def stream(_: Any, context: Any) -> None:
            await self._serve_stream(method, handler, context)

        if handler.response_streaming:
            return grpc.stream_stream_rpc_method_handler(stream, response_serializer=handler.response_serializer)
        return grpc.stream_unary_rpc_method_handler(unary, response_serializer=handler.response_serializer)
