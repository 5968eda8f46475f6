"""What a kind of operation is."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.phase import Phase


async def _nothing(arguments: Any, coordinator: Coordinator) -> tuple[str, ...]:
    return ()


async def _ready(coordinator: Coordinator) -> None:
    return None


@dataclass(frozen=True)
class Kind:
    """A kind of operation.

    arguments   the document that begins it
    precheck    waits until the coordinator knows enough about the hosts to accept an operator's request
    resolve     returns the arguments to journal, with the hosts and their order filled in; changes nothing
    satisfied   whether the cluster already is as requested, so that no operation is needed
    phases      its steps, in order
    check       raises where it must not begin; changes nothing
    begin       what is recorded in the transaction that begins it
    ended       what is recorded when it ends, well or not
    warnings    what an operator should know before it begins
    survey      more of that, which only a look at the cluster tells: for a dry run
    """

    name: str
    arguments: type[Any]
    title: Callable[[Any], str]
    hosts: Callable[[Any], tuple[str, ...]]
    phases: Callable[[Any, Coordinator], tuple[Phase, ...]]
    precheck: Callable[[Coordinator], Awaitable[None]] = _ready
    resolve: Callable[[Any, Coordinator], Any] = lambda arguments, coordinator: arguments
    satisfied: Callable[[Any, Coordinator], bool] = lambda arguments, coordinator: False
    check: Callable[[Any, Coordinator], None] = lambda arguments, coordinator: None
    begin: Callable[[Any, Coordinator], None] = lambda arguments, coordinator: None
    ended: Callable[[Coordinator], None] = lambda coordinator: None
    warnings: Callable[[Any, Coordinator], tuple[str, ...]] = lambda arguments, coordinator: ()
    live_warnings: Callable[[Any, Coordinator], Awaitable[tuple[str, ...]]] = _nothing
