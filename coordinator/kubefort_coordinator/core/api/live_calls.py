"""End the calls in progress of a caller that has lost its access, without any help from that caller."""

import asyncio
import contextlib
import contextvars
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from typing import Any

from kubefort.errors import KubefortError

from kubefort_coordinator.core.state.records.access import Records


class Call:
    """One call in progress. `check` raises KubefortError if its caller may no longer make it."""

    def __init__(self, check: Callable[[], object]) -> None:
        self._check = check
        self._context = contextvars.copy_context()
        self._error: KubefortError | None = None
        self._running: asyncio.Task[Any] | None = None
        self._answers: AsyncGenerator[Any] | None = None
        self._closing: asyncio.Task[None] | None = None

    def recheck(self) -> None:
        """Stop the handler if the caller has lost its access."""
        if self._error is not None:
            return
        try:
            self._check()
        except KubefortError as error:
            self._error = error
            if self._running is not None:
                self._running.cancel()
            elif self._answers is not None:
                # gRPC is writing an answer, which never ends if the peer has stopped reading.
                self._closing = asyncio.create_task(self._answers.aclose(), context=self._context)

    async def run[T](self, step: Callable[[], Awaitable[T]]) -> T:
        """Run the handler, or one step of it. Raises the error of `check` as soon as the caller loses its access."""
        if self._error is not None:
            raise self._error
        task = asyncio.current_task()
        self._running = task
        try:
            return await step()
        except asyncio.CancelledError:
            if self._error is None or task is None:  # `recheck` did not cancel it
                raise
            other_cancellations = task.uncancel()
            if other_cancellations:
                raise
            raise self._error from None
        finally:
            self._running = None

    async def stream[T](self, answers: AsyncGenerator[T]) -> AsyncGenerator[T]:
        """Yield the answers of a handler. Close the handler when the caller loses its access, even between answers."""
        self._answers = answers
        try:
            while True:
                try:
                    answer = await self.run(answers.__anext__)
                except StopAsyncIteration:
                    return
                yield answer
        finally:
            self._answers = None
            if self._closing is not None:  # `recheck` has begun to close the handler
                await self._closing
            else:
                await answers.aclose()


class LiveCalls:
    """The calls in progress by caller name. Each is checked again whenever the record of its caller changes."""

    def __init__(self, records: Records) -> None:
        self._calls: dict[str, set[Call]] = {}
        records.watchers.append(self._changed)

    @contextlib.contextmanager
    def track(self, name: str, check: Callable[[], object]) -> Iterator[Call]:
        """Register a call of the host or operator `name` for the duration of the block."""
        call = Call(check)
        self._calls.setdefault(name, set()).add(call)
        try:
            yield call
        finally:
            self._calls[name].remove(call)
            if not self._calls[name]:
                del self._calls[name]

    def _changed(self, kind: str, name: str) -> None:
        if kind in ("host", "operator") and name in self._calls:
            # Not at once, because the transaction may still be rolled back.
            asyncio.get_running_loop().call_soon(self._recheck, name)

    def _recheck(self, name: str) -> None:
        for call in tuple(self._calls.get(name, ())):
            call.recheck()
