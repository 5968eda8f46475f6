"""Hold the VIP: add it to the interface with a limited lifetime, renew it, announce it, and install its routes."""

import _thread
import contextlib
import socket
from functools import partial

from kubefort.errors import Unavailable
from kubefort.model.network.vip import VipFile

from kubefort_agent import raw_netlink
from kubefort_agent.vip.arp import ArpAnnouncer
from kubefort_agent.vip.codec import IPV6_SIZE, pack_address
from kubefort_agent.vip.netlink import Kernel, NetworkLink, rejected, renewal_requests
from kubefort_agent.vip.realtime import enable_real_time_scheduling, log_warning

# Renewals per lifetime. This allows for one late renewal, and for the kernel's rounding by some hundredths of a second.
_RENEWALS_PER_LIFETIME = 3.3

_IPV6_ACTIVATION_TIMEOUT_S = 0.1
_THREAD_STACK_SIZE = 256 * 1024

# The messages between the event loop and the renewal thread.
_REQUEST = b"r"
_DONE = b"."
_FAILED = b"!"


class Ownership:
    """Manages the VIP on one interface. Call `timer` at `deadline`, which is None while the VIP is not held."""

    def __init__(self, kernel: Kernel, config: VipFile, link: NetworkLink) -> None:
        self._kernel = kernel
        self._config = config
        self._link = link
        self._cidrs = config.all_addresses
        default_lifetime_s = 2 if config.interval_ms >= 1000 else 1
        self._lifetime_s = config.lifetime_s or default_lifetime_s
        self._renew_at: float | None = None
        self.held = False
        self._renewal = Renewal(link.index, self._cidrs, self._lifetime_s)
        self._announcer = ArpAnnouncer(
            link.name,
            link.mac,
            repeats=config.announce.repeat,
            interval_s=config.announce.interval_ms / 1000,
            refresh_s=config.announce.refresh_s,
        )

    @property
    def deadline(self) -> float | None:
        deadlines = [deadline for deadline in (self._renew_at, self._announcer.deadline) if deadline is not None]
        return min(deadlines, default=None)

    def fileno(self) -> int:
        """Return a descriptor that becomes readable when a renewal needs attention. Then call `finish_renewal`."""
        return self._renewal.fileno()

    def finish_renewal(self) -> None:
        """Handle a finished renewal. Raises Unavailable if the kernel rejected it."""
        if not self.held:
            # A renewal that was in progress during the release may have added the VIP again.
            remove_all(self._kernel, self._link.index, self._config)
        self._renewal.finish()

    def claim(self, now: float) -> None:
        """Add the addresses and routes, and announce the addresses. Raises Unavailable if the kernel rejects one."""
        self._add_addresses(now)
        for address in map(pack_address, self._cidrs):
            if len(address) == IPV6_SIZE:
                self._kernel.wait_local(address, _IPV6_ACTIVATION_TIMEOUT_S)
        self.held = True
        # While the VIP is held, only a failed renewal needs to wake the event loop.
        self._renewal.report_success = False
        self.announce(now)
        for route in self._config.routes:
            self._kernel.replace_route(self._link.index, route.destination, route.gateway)

    def release(self) -> None:
        """Remove the addresses and routes, and stop renewing and announcing them."""
        self.held = False
        self._renew_at = None
        # A renewal that is in progress would add the addresses again, so `finish_renewal` must learn of it.
        self._renewal.report_success = True
        self._announcer.stop()
        remove_all(self._kernel, self._link.index, self._config)

    def close(self) -> None:
        self.release()
        self._renewal.close()
        self._announcer.close()

    def close_for(self, successor: Ownership) -> None:
        """Close after `successor` has claimed its addresses. Remove only those that it does not have."""
        self._renewal.close()
        self._announcer.close()
        for cidr in self._cidrs:
            if not successor.holds(self._link.index, pack_address(cidr)):
                # If the removal fails, the address expires, because it is no longer renewed.
                with contextlib.suppress(Unavailable):
                    self._kernel.delete_address(self._link.index, cidr)

    def announce(self, now: float) -> None:
        self._announcer.start(now, [pack_address(cidr) for cidr in self._cidrs])

    def timer(self, now: float, early_s: float = 0.0) -> None:
        """Run the renewal and announcement that are due. Also run a renewal that is due within `early_s`."""
        if self._renew_at is not None and now + early_s >= self._renew_at:
            interval_s = self._lifetime_s / _RENEWALS_PER_LIFETIME
            started = self._renewal.start()
            # Retry sooner if the previous renewal is still running.
            self._renew_at = now + (interval_s if started else interval_s / 4)
        self._announcer.timer(now)

    def holds(self, index: int, address: bytes) -> bool:
        """Return whether the packed address is a VIP that should now be on the interface with this index."""
        return self.held and index == self._link.index and any(pack_address(cidr) == address for cidr in self._cidrs)

    def restore(self, now: float) -> None:
        """Add and announce the addresses again after one was removed. Raises Unavailable if the kernel rejects one."""
        self._add_addresses(now)
        self.announce(now)

    def _add_addresses(self, now: float) -> None:
        for cidr in self._cidrs:
            self._kernel.replace_address(self._link.index, cidr, self._lifetime_s)
        self._renew_at = now + self._lifetime_s / _RENEWALS_PER_LIFETIME


class Renewal:
    """Renews the VIP's lifetime in a thread, so that advertisements never wait for the kernel's RTNL lock.

    Other processes can hold that lock for a long time. The thread renews only at the request of the event loop. If the
    loop is stopped, starved of CPU or hung, the renewals stop and the kernel removes the VIP.

    Call `finish` when `fileno` is readable: after a failure, and after a success if `report_success` is set.
    """

    def __init__(self, index: int, cidrs: tuple[str, ...], lifetime_s: int) -> None:
        self._requests = renewal_requests(index, cidrs, lifetime_s)
        self._loop_socket, self._thread_socket = socket.socketpair()
        self._loop_socket.setblocking(False)  # noqa: FBT003
        self._netlink = raw_netlink.connect(raw_netlink.ROUTE)
        self.busy = False
        self.report_success = True
        self._last_errno = 0
        _thread.stack_size(_THREAD_STACK_SIZE)
        _thread.start_new_thread(self._run_thread, ())

    def fileno(self) -> int:
        return self._loop_socket.fileno()

    def close(self) -> None:
        """Stop the thread. It exits after it completes the current renewal."""
        self._loop_socket.close()

    def start(self) -> bool:
        """Request one renewal. Return False if the previous one is still running."""
        if self.busy:
            return False
        self.busy = True
        with contextlib.suppress(OSError):
            self._loop_socket.send(_REQUEST)
        return True

    def finish(self) -> None:
        """Read the result of a renewal. Raises Unavailable if the kernel rejected it."""
        try:
            failed = _FAILED in self._loop_socket.recv(16)
        except BlockingIOError:
            return
        if failed:
            raise rejected(self._last_errno)

    def _run_thread(self) -> None:
        """Renew once for each request from the event loop, until the loop closes its socket."""
        with contextlib.suppress(OSError):
            # Use the same priority as the event loop, because both threads share the GIL.
            enable_real_time_scheduling()
        with self._thread_socket, self._netlink, contextlib.suppress(OSError):
            while self._thread_socket.recv(1):
                # Each request returns its errno, or 0 on success.
                error_number = max(raw_netlink.change(self._netlink, request) for request in self._requests)
                if error_number:
                    self._last_errno = error_number
                self.busy = False
                # Read `report_success` only now: if the VIP was released meanwhile, the loop must remove it again.
                if error_number:
                    self._thread_socket.send(_FAILED)
                elif self.report_success:
                    self._thread_socket.send(_DONE)


def remove_all(kernel: Kernel, index: int, config: VipFile) -> bool:
    """Remove all configured routes and addresses from the interface. Return True if there was any."""
    removals = [partial(kernel.delete_route, index, route.destination, route.gateway) for route in config.routes]
    removals += [partial(kernel.delete_address, index, cidr) for cidr in config.all_addresses]
    removed_any = False
    for remove in removals:
        try:
            existed = remove()
        except Unavailable as error:
            log_warning(f"cannot remove an address or route of the VIP: {error.message}")
        else:
            removed_any = removed_any or existed
    return removed_any
