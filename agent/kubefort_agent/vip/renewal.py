"""Renew the VIP's lifetime in a thread, so that advertisements never wait for the kernel's RTNL lock.

Other processes can hold that lock for a long time. The thread renews only at the request of the event loop. If the
loop is stopped, starved of CPU or hung, the renewals stop and the kernel removes the VIP.
"""

from __future__ import annotations

import _thread
import contextlib
import socket

from kubefort_agent import raw_netlink
from kubefort_agent.vip.netlink import rejected, renewal_requests
from kubefort_agent.vip.realtime import schedule

_DONE, _FAILED = b".", b"!"


class Renewal:
    """The renewal thread. Call `finish` when `fileno` is readable: after a failure, or a success unless `quiet`."""

    def __init__(self, index: int, cidrs: tuple[str, ...], lifetime_s: int) -> None:
        self._requests = renewal_requests(index, cidrs, lifetime_s)
        self._loop, self._worker = socket.socketpair()
        self._loop.setblocking(False)
        self._netlink = raw_netlink.connect(raw_netlink.ROUTE)
        self.busy = False
        self.quiet = False
        self._errno = 0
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
            raise rejected(self._errno)

    def _work(self) -> None:
        with contextlib.suppress(OSError):
            # Use the same priority as the event loop, because both threads share the GIL.
            schedule()
        with self._worker, self._netlink, contextlib.suppress(OSError):
            while self._worker.recv(1):
                code = max(raw_netlink.change(self._netlink, request) for request in self._requests)
                self._errno, self.busy = code or self._errno, False
                # Read `quiet` after the renewal: if the VIP was released meanwhile, the loop must remove it again.
                if code or not self.quiet:
                    self._worker.send(_FAILED if code else _DONE)
