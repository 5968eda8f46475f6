"""What a kind of operation is."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.phase import Phase


async def _nothing(arguments: Any, coordinator: Coordinator) -> tuple[str, ...]:
    return ()


@dataclass(frozen=True)
class Kind:
    """A kind of operation.

    arguments   the document that begins it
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
    check: Callable[[Any, Coordinator], None] = lambda arguments, coordinator: None
    begin: Callable[[Any, Coordinator], None] = lambda arguments, coordinator: None
    ended: Callable[[Coordinator], None] = lambda coordinator: None
    warnings: Callable[[Any, Coordinator], tuple[str, ...]] = lambda arguments, coordinator: ()
    survey: Callable[[Any, Coordinator], Awaitable[tuple[str, ...]]] = _nothing
