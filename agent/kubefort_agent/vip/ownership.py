"""Hold the VIP: add it to the interface with a limited lifetime, renew it, announce it, and install its routes."""

from __future__ import annotations

import _thread
import contextlib
import socket
from functools import partial

from kubefort.errors import Unavailable
from kubefort.model.network.vip import VipFile

from kubefort_agent import raw_netlink
from kubefort_agent.vip.arp import ArpAnnouncer
from kubefort_agent.vip.codec import pack
from kubefort_agent.vip.netlink import Kernel, NetworkLink, rejected, renewal_requests
from kubefort_agent.vip.realtime import log, schedule

# Renewals per lifetime. This allows for one late renewal, and for the kernel's rounding by some hundredths of a second.
_RENEWALS_PER_LIFETIME = 3.3

_DONE = b"."
_FAILED = b"!"


class Ownership:
    """Manages the VIP on one interface. Call `timer` at `deadline`, which is None while the VIP is not held."""

    def __init__(self, kernel: Kernel, config: VipFile, link: NetworkLink) -> None:
        self._kernel = kernel
        self._config = config
        self._link = link
        self._cidrs = (*config.addresses, *config.extra_addresses)
        self._lifetime = config.lifetime_s or (2 if config.interval_ms >= 1000 else 1)
        self._renewal: float | None = None
        self.held = False
        announce = config.announce
        interval = announce.interval_ms / 1000
        self._renewing = Renewal(link.index, self._cidrs, self._lifetime)
        self._announcer = ArpAnnouncer(link.name, link.mac, announce.repeat, interval, announce.refresh_s)

    @property
    def deadline(self) -> float | None:
        times = [time for time in (self._renewal, self._announcer.deadline) if time is not None]
        return min(times) if times else None

    def fileno(self) -> int:
        """Return a descriptor that becomes readable when a renewal needs attention. Then call `renewed`."""
        return self._renewing.fileno()

    def renewed(self) -> None:
        """Handle a finished renewal. Raises Unavailable if the kernel rejected it."""
        if not self.held:
            # A renewal that was in progress during the release may have added the VIP again.
            remove_all(self._kernel, self._link.index, self._config)
        self._renewing.finish()

    def claim(self, now: float) -> None:
        """Add the addresses and routes, and announce the addresses. Raises Unavailable if the kernel rejects one."""
        self._add_addresses(now)
        for address in map(pack, self._cidrs):
            if len(address) == 16:
                self._kernel.wait_local(address, 0.1)
        self.held = self._renewing.quiet = True
        self.announce(now)
        for route in self._config.routes:
            self._kernel.replace_route(self._link.index, route.destination, route.gateway)

    def release(self) -> None:
        self.held = False
        self._renewal = None
        self._renewing.quiet = False
        self._announcer.stop()
        remove_all(self._kernel, self._link.index, self._config)

    def close(self) -> None:
        self.release()
        self._renewing.close()
        self._announcer.close()

    def close_for(self, successor: Ownership) -> None:
        """Close after `successor` has claimed its addresses. Remove only those that it does not have."""
        kept = set(map(pack, successor._cidrs)) if successor._link.index == self._link.index else set()
        self._renewing.close()
        self._announcer.close()
        for cidr in (each for each in self._cidrs if pack(each) not in kept):
            with contextlib.suppress(Unavailable):  # it expires without a renewal
                self._kernel.delete_address(self._link.index, cidr)

    def announce(self, now: float) -> None:
        self._announcer.start(now, [pack(cidr) for cidr in self._cidrs])

    def timer(self, now: float, early: float = 0.0) -> None:
        """Run the renewal and announcement that are due. Also run a renewal that is due within `early` seconds."""
        if self._renewal is not None and now + early >= self._renewal:
            # Retry sooner if the previous renewal is still running.
            interval = self._lifetime / _RENEWALS_PER_LIFETIME
            self._renewal = now + (interval if self._renewing.start() else interval / 4)
        self._announcer.timer(now)

    def restore(self, now: float, index: int, address: bytes) -> bool:
        """Handle a removed address. If it is a VIP that this host holds, restore and announce it, and return True."""
        if not self.held or index != self._link.index or address not in map(pack, self._cidrs):
            return False
        self._add_addresses(now)
        self.announce(now)
        return True

    def _add_addresses(self, now: float) -> None:
        for cidr in self._cidrs:
            self._kernel.replace_address(self._link.index, cidr, self._lifetime)
        self._renewal = now + self._lifetime / _RENEWALS_PER_LIFETIME


class Renewal:
    """Renews the VIP's lifetime in a thread, so that advertisements never wait for the kernel's RTNL lock.

    Other processes can hold that lock for a long time. The thread renews only at the request of the event loop. If the
    loop is stopped, starved of CPU or hung, the renewals stop and the kernel removes the VIP.

    Call `finish` when `fileno` is readable: after a failure, or a success unless `quiet`.
    """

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
                self._errno = code or self._errno
                self.busy = False
                # Read `quiet` after the renewal: if the VIP was released meanwhile, the loop must remove it again.
                if code or not self.quiet:
                    self._worker.send(_FAILED if code else _DONE)


def remove_all(kernel: Kernel, index: int, config: VipFile) -> bool:
    """Remove all configured routes and addresses from the interface. Return True if there was any."""
    removals = [partial(kernel.delete_route, index, route.destination, route.gateway) for route in config.routes]
    removals += [partial(kernel.delete_address, index, cidr) for cidr in (*config.addresses, *config.extra_addresses)]
    found = False
    for remove in removals:
        try:
            found |= remove()
        except Unavailable as error:
            log(4, f"cannot remove an address or route of the VIP: {error.message}")
    return found
