"""Ask an agent to run checks (preflight or health) and wait for its answer. No spec changes, and nothing is stored."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from typing import Generic, TypeVar

from kubefort.errors import InvalidInput
from kubefort.system.retry import within

from kubefort_coordinator.util.notifier import Notifier

Question = TypeVar("Question")
Answer = TypeVar("Answer")


class RemoteChecks(Generic[Question, Answer]):
    """Matches check requests with agents' responses. `notifier` wakes a host's stream for a new request."""

    def __init__(self, notifier: Callable[[str], Notifier]) -> None:
        self._notifier = notifier
        self._open: dict[str, dict[str, tuple[Question, asyncio.Future[Answer]]]] = {}

    def pending(self, host: str) -> dict[str, Question]:
        """Return the open questions for a host by their id."""
        return {id: question for id, (question, _) in self._open.get(host, {}).items()}

    async def ask(self, host: str, question: Question, timeout: float) -> Answer:
        """Return the host's answer. Raises TimeoutError after `timeout` seconds."""
        id = secrets.token_hex(8)
        answer: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        self._open.setdefault(host, {})[id] = question, answer
        self._notifier(host).notify()
        try:
            return await within(timeout, answer)
        finally:
            del self._open[host][id]

    def answer(self, host: str, id: str, found: Answer) -> None:
        """Deliver a host's answer. Raises InvalidInput if the host was not asked, or answers too late."""
        _, answer = self._open.get(host, {}).get(id, (None, None))
        if answer is None or answer.done():
            raise InvalidInput("this check request is unknown or no longer pending")
        answer.set_result(found)
