"""The contract of background work that must not end its process, and the supervisor that runs it."""

import asyncio
import contextlib
import functools
import traceback
from collections.abc import Awaitable, Callable
from typing import ClassVar

from kubefort.errors import KubefortError, TimedOut, describe, describe_bug
from kubefort.system import log
from kubefort.system.retry import backoff

FIRST_RETRY_S = 1.0
MAX_RETRY_S = 30.0
REPORT_AFTER = 5
"""Errors in a row after which a watcher keeps failing, which takes about 10 s. A missed deadline counts at once."""

_log = log.get("supervisor")


class Watcher:
    """Work that repeats next to the main job of the agent or the coordinator. It has no loop of its own.

    Attributes:
        name: Its name in logs and in `kfctl doctor`, such as "disks".
        delay_s: Seconds before the first check.
        interval_s: Seconds from the end of a check to the next one. A check may change it.
        deadline_s: Seconds after which a check has failed, or None for one that waits for events.
        repairs: Whether a check changes something. Such a check is reported at its deadline, but never cancelled.
    """

    name: ClassVar[str]
    delay_s: float = 0.0
    interval_s: float
    deadline_s: float | None = 120.0
    repairs: ClassVar[bool] = False

    async def check(self) -> object:
        """Check once. Raise an error if the result is unknown."""
        raise NotImplementedError

    async def idle(self) -> None:
        """Wait, after the interval and without a deadline, until there is something to check. This must not raise."""

    def forget(self) -> None:
        """Make what earlier checks have shown unknown, because the last one has failed. This must not block."""

    @functools.cached_property
    def due(self) -> asyncio.Event:
        """Set this to end the pause after a successful check."""
        return asyncio.Event()


class Supervisor:
    """Runs watchers. No failure of one ends the process or another watcher.

    Attributes:
        failing: The name of each watcher that keeps failing → its last error. `changed` is called after each change.
        time_scale: Multiplies all pauses, so that a test need not know a watcher's interval.
    """

    def __init__(self, changed: Callable[[], None] = lambda: None, time_scale: float = 1.0) -> None:
        self.failing: dict[str, str] = {}
        self.time_scale = time_scale
        self._changed = changed
        self._consecutive_errors: dict[str, int] = {}

    async def run(self, watcher: Watcher, check: Callable[[], Awaitable[object]] | None = None) -> None:
        """Run one check at a time until cancelled. `check` wraps the watcher's own, for example in a thread."""
        await asyncio.sleep(watcher.delay_s * self.time_scale)
        retry_delays = backoff(FIRST_RETRY_S, MAX_RETRY_S)
        while True:
            watcher.due.clear()
            if not await self.attempt(watcher, check or watcher.check):
                await asyncio.sleep(next(retry_delays) * self.time_scale)
                continue
            retry_delays = backoff(FIRST_RETRY_S, MAX_RETRY_S)  # a success resets the backoff
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(watcher.interval_s * self.time_scale):
                    await watcher.due.wait()
            await watcher.idle()

    async def attempt(self, watcher: Watcher, check: Callable[[], Awaitable[object]]) -> bool:
        """Run one check, and return whether it has succeeded."""
        try:
            await self._check_with_deadline(watcher, check)
        except Exception as error:  # noqa: BLE001 - whatever fails, the process goes on
            errors = self._consecutive_errors.get(watcher.name, 0) + 1
            self._consecutive_errors[watcher.name] = errors
            self._record_failure(watcher, error, keeps_failing=errors >= REPORT_AFTER)
            return False
        self.clear(watcher.name)
        return True

    def clear(self, name: str) -> None:
        """Stop counting and reporting the past failures of a watcher."""
        self._consecutive_errors.pop(name, None)
        if self.failing.pop(name, None) is not None:
            _log.info("watcher recovered", watcher=name)
            self._changed()

    async def _check_with_deadline(self, watcher: Watcher, check: Callable[[], Awaitable[object]]) -> None:
        """Run a check to its end, and raise its error. A missed deadline is reported at once, while it still runs."""
        task = asyncio.ensure_future(check())
        try:
            await asyncio.wait({task}, timeout=watcher.deadline_s)
            if not task.done():
                timed_out = TimedOut(f"the check has not finished within {watcher.deadline_s:g} s")
                self._record_failure(watcher, timed_out, keeps_failing=True)
                if not watcher.repairs:
                    task.cancel()
                # Wait without a limit: a second check would only hang in the same place.
                await asyncio.wait({task})
        finally:
            # The check is still running here only if the supervisor itself is interrupted.
            was_running = task.cancel()
            if was_running:
                await asyncio.wait({task}, timeout=2.0)
        if task.cancelled():
            # After a missed deadline, `_record_failure` has put the text of the timeout into `failing`.
            raise KubefortError(self.failing.get(watcher.name, "the check was cancelled"))
        task.result()  # raises the error of the check, if any

    def _record_failure(self, watcher: Watcher, error: Exception, *, keeps_failing: bool) -> None:
        """Log a failed check, and discard the watcher's results. If it `keeps_failing`, also add it to `failing`."""
        is_bug = not isinstance(error, KubefortError | OSError)
        description = describe_bug(error) if is_bug else describe(error)
        if is_bug:
            _log.error("watcher failed", watcher=watcher.name, trace="".join(traceback.format_exception(error)))
        else:
            _log.warning("watcher failed", watcher=watcher.name, error=description)
        try:
            watcher.forget()
        except Exception:  # noqa: BLE001 - a bug in `forget` must not end the process either
            _log.error("watcher failed", watcher=watcher.name, trace=traceback.format_exc())
        if keeps_failing:
            self.failing[watcher.name] = description
            self._changed()
