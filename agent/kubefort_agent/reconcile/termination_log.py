"""What components that ended said last: it belongs to their condition, for the log of a crash is soon gone."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterable
from pathlib import Path

import msgspec
from kubefort.errors import KubefortError
from kubefort.model.crash_signatures import ALL, explain, termination_log
from kubefort.model.log import LogQuery
from kubefort.model.spec import NodeSpec
from kubefort.model.status import Condition
from kubefort.system.retry import within

from kubefort_agent import runmodes
from kubefort_agent.host import processes

LINES = 300
"""Enough for a Go program's last words and the threads that it lists behind them."""
ALIVE_S = 20.0
"""A program that has run for so long is not the one that ended."""
FIRST_S, RETRY_INTERVAL_S = 5.0, 10.0
"""Until the first look into a log (what is restarted on purpose is back by then), and between two."""

POLL_INTERVAL_S = 10.0


class TerminationLogs:
    """Remembers them between looks, because a component that ends again and again is there now and then."""

    def __init__(self, root: Path = Path("/"), first: float = FIRST_S) -> None:
        self._root, self._first = root, first
        self._due: dict[str, float] = {}
        self._words: dict[str, tuple[str, ...]] = {}

    async def add(self, spec: NodeSpec, conditions: Iterable[Condition]) -> tuple[Condition, ...]:
        """The conditions, with the log of each component that ended; one more where containerd is why kubelet did."""
        found = await asyncio.gather(*(self._one(spec, condition) for condition in conditions))
        checked = any(each.name == "containerd" for each in found)
        if checked or not any(each.name == "kubelet" and each.log for each in found):
            return tuple(found)
        runtime = await self._one(spec, Condition("containerd", False, "it does not run"))
        return (*found, runtime) if explain(runtime.name, runtime.log) else tuple(found)

    async def _one(self, spec: NodeSpec, condition: Condition) -> Condition:
        name, now = condition.name, time.monotonic()
        if condition.ok or name not in ALL or self._lives(name):
            self._due.pop(name, None)
            self._words.pop(name, None)
            return condition
        if now >= self._due.setdefault(name, now + self._first):
            self._due[name] = now + RETRY_INTERVAL_S
            with contextlib.suppress(TimeoutError, KubefortError, OSError):  # a reader must not hold up repairs
                self._words[name] = termination_log(name, await within(POLL_INTERVAL_S, self._said(spec, name)))
        return msgspec.structs.replace(condition, log=self._words.get(name, ()))

    async def _said(self, spec: NodeSpec, name: str) -> list[str]:
        """The end of its log, in this start or the one before."""
        portions = runmodes.log(spec, LogQuery(name, tail=LINES), self._root)
        return [line.text for portion in [portion async for portion in portions] for line in portion]

    def _lives(self, name: str) -> bool:
        for pid in processes.named(name, self._root):
            with contextlib.suppress(OSError):
                if processes.age(pid, self._root) > ALIVE_S:
                    return True
        return False
