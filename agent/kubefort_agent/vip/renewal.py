"""Renew the VIP's lifetime in a thread, so that advertisements never wait for the kernel's RTNL lock.

Other processes can hold that lock for a long time. The thread renews only at the request of the event loop. If the
loop is stopped, starved of CPU or hung, the renewals stop and the kernel removes the VIP.
"""

from __future__ import annotations

import _thread
import contextlib
import socket

from kubefort.errors import Unavailable

from kubefort_agent.vip.netlink import Kernel
from kubefort_agent.vip.realtime import schedule

_DONE, _FAILED = b".", b"!"


class Renewal:
    """The renewal thread. Call `finish` when `fileno` is readable: after a failure, or a success unless `quiet`."""

    def __init__(self, index: int, cidrs: tuple[str, ...], lifetime_s: int) -> None:
        self._index, self._cidrs, self._lifetime = index, cidrs, lifetime_s
        self._loop, self._worker = socket.socketpair()
        self._loop.setblocking(False)
        self._kernel = Kernel(events=False)
        self.busy = False
        self.quiet = False
        self.failure = ""
        _thread.stack_size(256 * 1024)
        _thread.start_new_thread(self._work, ())

    def fileno(self) -> int:
        return self._loop.fileno()

    def close(self) -> None:
        """Stop the thread. It exits after it completes the current renewal."""
        self._loop.close()

    def start(self) -> bool:
        """Request one renewal. Return False if the previous one is still running."""
        if self.busy:
            return False
        self.busy = True
        with contextlib.suppress(OSError):
            self._loop.send(b"r")
        return True

    def finish(self) -> None:
        """Read the result of a renewal. Raises Unavailable if the kernel rejected it."""
        try:
            failed = _FAILED in self._loop.recv(16)
        except BlockingIOError:
            return
        if failed:
            raise Unavailable(self.failure)

    def _work(self) -> None:
        with contextlib.suppress(OSError):
            # Use the same priority as the event loop, because both threads share the GIL.
            schedule()
        with self._worker, contextlib.suppress(OSError):
            while self._worker.recv(1):
                try:
                    for cidr in self._cidrs:
                        self._kernel.replace_address(self._index, cidr, self._lifetime)
                    self.busy = False
                    # Read `quiet` after the renewal: if the VIP was released meanwhile, the loop must remove it again.
                    if not self.quiet:
                        self._worker.send(_DONE)
                except Unavailable as error:
                    self.failure, self.busy = error.message, False
                    self._worker.send(_FAILED)
        self._kernel.close()
