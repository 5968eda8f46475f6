"""Apply a host's budgets and the checks of its messages to every RPC of a service.

While a call waits for its budget, nothing is read from it, so gRPC's flow control stops the sender. api/transport/
bounds the connections, calls and bytes that can wait; this module bounds the work that they cause.
"""

import contextlib
import functools
import inspect
from collections.abc import AsyncIterator, Callable
from typing import Any

from google.protobuf.message import Message
from kubefort.errors import InvalidInput
from kubefort.model import bounds

from kubefort_coordinator.core.agents.budgets import UNIT_BYTES, HostBudgets
from kubefort_coordinator.core.api.authorization import CALLER, check_key
from kubefort_coordinator.core.api.host_input import check_message
from kubefort_coordinator.core.context import Coordinator

MAX_REQUEST_BYTES = bounds.MAX_ANSWER_BYTES + 1024
COSTS = {"Connect": 5, "SignCertificate": 2, "RenewIdentity": 30, "WatchOwnOperation": 10, "AnnounceShutdown": 10}
"""The units for calls that sign, or write to the store. Any other call costs 1."""
LOG_MESSAGE_COST = 8


def limited[S: type](service: S) -> S:
    """Limit each RPC of a class that keeps its Coordinator in `_coordinator`. Operators are not limited."""
    for name, method in list(vars(service).items()):
        is_rpc = name[0].isupper() and inspect.isfunction(method)
        if is_rpc:
            limit = _limit_stream if inspect.isasyncgenfunction(method) else _limit_unary
            setattr(service, name, limit(method))
    return service


def _limit_unary(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    async def call(self: Any, request: Any, context: Any) -> Any:
        return await method(self, await _admit(self._coordinator, method.__name__, request), context)

    return call


def _limit_stream(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    async def call(self: Any, request: Any, context: Any) -> AsyncIterator[Any]:
        checked = await _admit(self._coordinator, method.__name__, request)
        async with contextlib.aclosing(method(self, checked, context)) as answers:
            async for answer in answers:
                yield answer

    return call


async def _admit(coordinator: Coordinator, rpc_name: str, request: Any) -> Any:
    """Wait until the calling host's budget allows the call, and return its checked request or stream of requests."""
    caller = CALLER.get()
    if not caller.is_host:
        return request
    budgets = coordinator.budgets[caller.name]
    is_stream = not isinstance(request, Message)
    size = 0 if is_stream else request.ByteSize()
    if size > MAX_REQUEST_BYTES:  # refused at once, because a waiting call would keep the request in memory
        raise InvalidInput(f"the request has {size} bytes, expected at most {MAX_REQUEST_BYTES}")
    await budgets.calls.spend(COSTS.get(rpc_name, 1) + size // UNIT_BYTES)
    check_key(caller, coordinator.records)  # it may have been revoked while the call waited
    if is_stream:
        return _PacedRequests(request, budgets, logs=rpc_name == "SendLog")
    check_message(request)
    return request


class _PacedRequests:
    """A stream of checked requests, read no faster than the host's budget allows."""

    def __init__(self, requests: AsyncIterator[Message], budgets: HostBudgets, *, logs: bool) -> None:
        self._requests = requests
        self._budgets = (budgets.logs,) if logs else (budgets.reports, budgets.peak)
        self._cost = LOG_MESSAGE_COST if logs else 1

    def __aiter__(self) -> _PacedRequests:
        return self

    async def __anext__(self) -> Message:
        # Spending nothing waits until the budget is out of debt. Wait before reading, so no message is held meanwhile.
        await self._budgets[0].spend(0)
        request = await anext(self._requests)
        size = request.ByteSize()
        for budget in self._budgets:
            await budget.spend(self._cost + size // UNIT_BYTES)
        if size > bounds.MAX_LOG_BYTES:
            raise InvalidInput(f"the message has {size} bytes, expected at most {bounds.MAX_LOG_BYTES}")
        check_message(request)
        return request
