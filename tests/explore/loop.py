"""An event loop with a simulated clock, on which days pass in milliseconds and every run is the same."""

# mypy: disable-error-code="override"

import asyncio
import contextvars
import heapq
import itertools
import math
import sys
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any

MIN_STEP_S, MAX_STEP_S = 4.0, 3600.0


class Loop(asyncio.AbstractEventLoop):
    """Runs callbacks, and moves the clock when there are none. It has no I/O and no threads.

    Timers fire in order and never early, but they fire late, as on an overloaded machine: the clock moves
    further than it has since `active_at`. A loop that polls every second therefore runs ten times in a quiet hour.

    Attributes:
        active_at: When something last happened that others may react to.
        exact: Whether timers fire on time.
        errors: The exceptions that no task has retrieved.
        tasks: The unfinished tasks, each with its context.
        moved: Called with the earlier time whenever the clock has moved.
    """

    def __init__(self, now: float) -> None:
        self.now = self.active_at = now
        self.exact = False
        self.errors: list[dict[str, Any]] = []
        self.tasks: dict[asyncio.Task[Any], contextvars.Context] = {}
        self.moved: Callable[[float], object] = bool
        self._limit = math.inf
        self._ready: deque[asyncio.Handle] = deque()
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._order = itertools.count()

    def time(self) -> float:
        return self.now

    def call_soon(self, callback: Any, *args: Any, context: contextvars.Context | None = None) -> asyncio.Handle:
        self._ready.append(handle := asyncio.Handle(callback, args, self, context))
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def call_later(self, delay: float, callback: Any, *args: Any, context: Any = None) -> asyncio.TimerHandle:
        return self.call_at(self.now + delay, callback, *args, context=context)

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        heapq.heappush(self._timers, (when, next(self._order), handle))
        return handle

    def cancel_timers(self, is_chosen: Callable[[contextvars.Context], bool]) -> None:
        for _, _, handle in self._timers:
            if is_chosen(handle._context):  # type: ignore[attr-defined]
                handle.cancel()

    def block(self, seconds: float) -> None:
        """Move the clock without running anything."""
        before, self.now = self.now, self.now + seconds
        self.moved(before)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        pass

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, *, context: Any = None, **options: Any) -> asyncio.Task[Any]:
        context = contextvars.copy_context() if context is None else context
        task = asyncio.Task(coro, loop=self, context=context, **options)
        self.tasks[task] = context
        task.add_done_callback(self.tasks.pop)
        return task

    def run_in_executor[T](self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:
        done = self.create_future()
        try:
            done.set_result(func(*args))
        except Exception as error:  # noqa: BLE001 - the caller gets it
            done.set_exception(error)
        return done

    def get_debug(self) -> bool:
        return False

    def is_closed(self) -> bool:
        return False

    def is_running(self) -> bool:
        return asyncio._get_running_loop() is self

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        self.errors.append(context)

    def run_until_complete[T](self, future: Awaitable[T]) -> T:
        task = asyncio.ensure_future(future, loop=self)
        self.run_until(task.done)
        return task.result()

    def run[T](self, work: Awaitable[T]) -> T:
        """Stand in for asyncio.run. A thread, which runs within its caller's task here, gets a loop of its own."""
        if not self.is_running():
            return self.run_until_complete(work)
        caller = asyncio.current_task()
        assert caller is not None
        asyncio._leave_task(self, caller)
        try:
            return Loop(self.now).run_until_complete(work)  # type: ignore[abstract]  # it has no I/O
        finally:
            asyncio._set_running_loop(self)
            asyncio._enter_task(self, caller)

    def run_for(self, seconds: float, until: Callable[[], bool] = bool) -> None:
        """Run for exactly this long, or until the condition is true."""
        end = self._limit = self.now + seconds
        timer = self.call_at(end, bool)
        try:
            self.run_until(lambda: self.now >= end or until())
        finally:
            self._limit = math.inf
            timer.cancel()

    def run_until(self, condition: Callable[[], bool]) -> None:
        """Run until the condition is true at a moment when nothing else is ready to run."""
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(None, self._finalize)
        asyncio._set_running_loop(self)
        try:
            while True:
                while self._ready:
                    if not (handle := self._ready.popleft()).cancelled():
                        handle._run()
                if (not self._timers or self._timers[0][0] > self.now) and condition():
                    return
                self._next_timer()
        finally:
            asyncio._set_running_loop(None)
            sys.set_asyncgen_hooks(*hooks)

    def _finalize(self, generator: Any) -> None:
        self.call_soon(lambda: self.create_task(_close(generator)))  # the loop may never run again

    def _next_timer(self) -> None:
        when, _, handle = heapq.heappop(self._timers)
        if handle.cancelled():
            return
        if when > self.now:
            step = 0.0 if self.exact else min(max(MIN_STEP_S, 1.5 * (self.now - self.active_at)), MAX_STEP_S)
            before, self.now = self.now, max(when, min(self.now + step, self._limit))
            self.moved(before)
        self._ready.append(handle)


async def _close(generator: Any) -> None:
    await generator.aclose()
