"""Run coroutines in other threads, so that a blocking call, such as one to a dead disk, delays nothing else."""

import asyncio
import errno
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

MAX_THREADS = 64


async def on_loop[T](loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T]) -> T:
    """Await `work` on any event loop. A cancellation waits until the work has ended; a second one abandons it."""
    task: asyncio.Task[T]
    # Gets the task itself when that has ended. Unlike the task, it can be used from any thread.
    finished: Future[asyncio.Task[T]] = Future()

    def start() -> None:
        nonlocal task
        task = loop.create_task(work)
        task.add_done_callback(finished.set_result)

    def cancel() -> None:
        task.cancel()  # `loop` runs its callbacks in order, so `start` has run

    loop.call_soon_threadsafe(start)
    finished_here = asyncio.wrap_future(finished)
    try:
        await asyncio.wait({finished_here})  # unlike a plain `await`, this does not pass a cancellation on
    except asyncio.CancelledError:
        if not finished.done():
            loop.call_soon_threadsafe(cancel)
            await asyncio.wait({finished_here})
        raise
    finished_task = finished_here.result()
    return finished_task.result()


class LoopThread:
    """A thread with an event loop of its own. It starts on demand, and never keeps the process from exiting."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._loop: asyncio.AbstractEventLoop | None = None

    async def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Await `work` in this thread. See `on_loop`."""
        if self._loop is None:
            loop = asyncio.new_event_loop()
            loop.set_default_executor(DaemonThreads())
            threading.Thread(target=_serve, args=(loop,), name=self._name, daemon=True).start()
            self._loop = loop
        return await on_loop(self._loop, work)

    def close(self) -> None:
        """Cancel the remaining tasks and end the thread, without waiting for it."""
        if self._loop is not None:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._loop = None


def _serve(loop: asyncio.AbstractEventLoop) -> None:
    with asyncio.Runner(loop_factory=lambda: loop):
        loop.run_forever()


class DaemonThreads(ThreadPoolExecutor):
    """Starts a thread for each `asyncio.to_thread`. Calls that hang would fill a pool, and keep it from exiting."""

    def __init__(self) -> None:
        super().__init__()
        self._free_slots = threading.Semaphore(MAX_THREADS)

    def submit[T](self, call: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Run a call in a new thread. Raises OSError if MAX_THREADS calls are still running."""
        if not self._free_slots.acquire(blocking=False):
            raise OSError(errno.EAGAIN, f"{MAX_THREADS} earlier calls have not returned")
        future: Future[T] = Future()
        future.set_running_or_notify_cancel()

        def work() -> None:
            try:
                future.set_result(call(*args, **kwargs))
            except Exception as error:  # noqa: BLE001 - the caller gets it
                future.set_exception(error)
            finally:
                self._free_slots.release()

        try:
            threading.Thread(target=work, daemon=True).start()
        except RuntimeError as error:  # the host has no free process ID
            self._free_slots.release()
            raise OSError(errno.EAGAIN, str(error)) from error
        return future


class SharedEvent(asyncio.Event):
    """An event that any thread may set. Only one event loop waits for it."""

    _waiting_loop: asyncio.AbstractEventLoop | None = None
    _waiting_thread: int | None = None

    async def wait(self) -> Any:
        self._waiting_thread = threading.get_ident()
        self._waiting_loop = asyncio.get_running_loop()
        return await super().wait()

    def set(self) -> None:
        if self._waiting_loop is None or self._waiting_thread == threading.get_ident():
            super().set()
        elif not self._waiting_loop.is_closed():
            self._waiting_loop.call_soon_threadsafe(super().set)
