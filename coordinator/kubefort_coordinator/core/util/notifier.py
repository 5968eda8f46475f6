"""Wait for changes."""

import asyncio

from kubefort.system.retry import within


class Notifier:
    """Counts changes. A waiter that reads `count` before it checks its condition misses none."""

    def __init__(self) -> None:
        self.count = 0
        self._event = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None

    def notify_within(self, seconds: float) -> None:
        """Wake all waiters after at most `seconds`, once for all changes until then."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(seconds, self.notify)

    def notify(self) -> None:
        """Wake all waiters."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self.count += 1
        self._event.set()
        self._event = asyncio.Event()

    async def wait(self, seen: int, timeout: float | None = None) -> bool:
        """Wait until the count exceeds `seen`. Return False if `timeout` seconds pass first."""
        while self.count == seen:
            event = self._event
            if timeout is None:
                await event.wait()
            else:
                try:
                    await within(timeout, event.wait())
                except TimeoutError:
                    return False
        return True
