"""Drain connections after a move: the new master forwards them to the old master, which keeps serving them.

The old master keeps the VIP on its loopback interface, with a limited lifetime and without answering ARP for it. On the
new master, nftables forwards a TCP packet for the VIP to the old master, unless its connection started after the move
or has a local socket. The old master replies directly to the client.

A drain ends after `drain_s`, or when the old master's server is down and has no connections. After a move away from a
slow server it is open-ended, because that server may recover and no operation is about to stop it: connections.py keeps
the drain going for as long as it has connections.

Connections from the new master itself and from its pods cannot be forwarded, because the kernel drops replies whose
source is a local address. connections.py resets them at once, and those that remain when the drain ends.
"""

import contextlib
import ipaddress
import os
import select
import signal
import time
from pathlib import Path
from typing import Literal

from kubefort.errors import Unavailable
from kubefort.model.network.vip import VipFile
from kubefort.system import syscalls

from kubefort_agent.vip.codec import IPV4_SIZE, format_address, pack_address
from kubefort_agent.vip.netlink import LOOPBACK_INDEX, Kernel
from kubefort_agent.vip.realtime import log_warning, spawn

TABLE = "kubefort_vip"
NFT = ("/usr/sbin/nft", "/sbin/nft", "/usr/bin/nft")
# If this process does not remove the address, the kernel does so this many seconds after the drain ends.
_GRACE_S = 5
# Renewing the address can block on the kernel's RTNL lock, so an open-ended drain rarely does that.
_OPEN_ENDED_S = 3600
_IPV6_ACTIVATION_S = 0.02
_CLEAN_TIMEOUT_S = 2.0
# This DSCP value marks forwarded packets, so that they cannot loop between two hosts.
FORWARDED_DSCP = 63
_SYSCTL = Path("/proc/sys/net/ipv4/conf")


def find_nft() -> str | None:
    """Return the path of the nft binary, or None if it is not installed."""
    for path in NFT:
        if os.access(path, os.X_OK):
            return path
    return None


def ruleset(config: VipFile, interface: str, old_master: bytes) -> str:
    """Build the nftables script that forwards existing connections to the old master, given as a packed address.

    The chain `sort` keeps a packet on this host if its connection began after the move (the set `begun`), if it has a
    local socket other than a listener, or if it was forwarded before. It sends any other packet to the old master.
    """
    version = 4 if len(old_master) == IPV4_SIZE else 6
    family = "ip" if version == 4 else "ip6"
    address_type = f"ipv{version}_addr"
    addresses = [ipaddress.ip_interface(cidr).ip for cidr in (*config.addresses, *config.extra_addresses)]
    vips = ", ".join(str(address) for address in addresses if address.version == version)
    to_vip = f'iifname "{interface}" {family} daddr {{ {vips} }} meta l4proto tcp'
    flow = f"{family} saddr . {family} daddr . tcp sport . tcp dport"
    return f"""{delete_table(family)}
table {family} {TABLE} {{
  set begun {{
    type {address_type} . {address_type} . inet_service . inet_service
    size 65535
    flags dynamic,timeout
    timeout {config.drain_s + 60}s
  }}
  chain prerouting {{
    type filter hook prerouting priority raw
    {to_vip} jump sort
  }}
  chain sort {{
    tcp flags & (syn | ack) == syn update @begun {{ {flow} }} accept
    {flow} @begun accept
    socket wildcard 0 accept
    {family} dscp {FORWARDED_DSCP} accept
    {family} dscp set {FORWARDED_DSCP} dup to {format_address(old_master)} device "{config.vrrp_interface or interface}"
    drop
  }}
}}
"""  # noqa: S608 - This is nftables syntax, not SQL, and the addresses are validated.


def delete_table(family: str) -> str:
    """Build the script that deletes the table. It creates the table first, so that it also works if there is none."""
    return f"table {family} {TABLE} {{ }}\ndelete table {family} {TABLE}\n"


def hide_from_arp(interface: str) -> None:
    """Keep the addresses of the loopback interface out of the ARP packets on `interface`. Raises OSError."""
    for name, minimum in (("arp_ignore", 1), ("arp_announce", 2)):
        path = _SYSCTL / interface / name
        if int(path.read_text()) < minimum:
            path.write_text(f"{minimum}\n")


class ConnectionDrain:
    """Implements both sides of a drain: serving on the old master, and forwarding on the new master.

    If `nft` is missing or the ARP sysctls cannot be set, a move breaks open connections, and `warning` reports that.

    Attributes:
        deadline: When this host stops forwarding, or None if it does not forward.
        old_master: The packed address to which this host forwards, or None.
        open_ended: Whether this host serves its connections for as long as they last, instead of for `drain_s`.
    """

    def __init__(self, kernel: Kernel, config: VipFile) -> None:
        self._kernel = kernel
        self.configure(config)
        self._family = "ip6" if ":" in config.source else "ip"
        self._nft_path = find_nft()
        self._nft_pid: int | None = None
        self._nft_pidfd: int | None = None
        self._serving_until: float | None = None
        self.open_ended = False
        self.old_master: bytes | None = None
        self.deadline: float | None = None
        self.warning: str | None = None
        if config.drain_s and self._nft_path is None:
            self.warning = "nft is not installed: open connections break when the VIP moves"

    def configure(self, config: VipFile) -> None:
        """Use these addresses, which are of the same IP family, for the next drain."""
        self._config = config
        self._cidrs = config.all_addresses

    @property
    def can_forward(self) -> bool:
        return self._nft_path is not None and self._config.drain_s > 0

    @property
    def forwarding(self) -> bool:
        return self.deadline is not None

    def fileno(self) -> int | None:
        """Return a descriptor that becomes readable when nft exits (then call `reap_nft`), or None if it is idle."""
        return self._nft_pidfd

    def state(self, now: float) -> Literal["forwarding", "serving"] | None:
        """Return this host's side of a drain, or None if there is no drain."""
        if self.forwarding:
            return "forwarding"
        return "serving" if self.serves(now) else None

    def serves(self, now: float) -> bool:
        """Return whether this host serves drained connections. After two moves in a row it also still forwards."""
        return self._serving_until is not None and now < self._serving_until

    def timer(self, now: float) -> None:
        """Stop forwarding when the drain time is over, and renew the addresses of an open-ended drain."""
        if self.deadline is not None and now >= self.deadline:
            self.stop_forwarding()
        if self.open_ended and self._serving_until is not None and self._serving_until - now < _OPEN_ENDED_S / 2:
            self.serve(now, self._config.interface, open_ended=True)

    def start_forwarding(self, now: float, interface: str, old_master: bytes) -> bool:
        """Start nft to install the forwarding rules. Return False if this host cannot forward."""
        if not self.can_forward:
            return False
        self._start_nft(ruleset(self._config, interface, old_master))
        self.deadline = now + self._config.drain_s
        self.old_master = old_master
        return self._nft_pid is not None

    def keep_forwarding(self, now: float) -> None:
        if self.forwarding:
            self.deadline = now + self._config.drain_s

    def stop_forwarding(self) -> None:
        if self.forwarding:
            self.deadline = None
            self.old_master = None
            self._start_nft(delete_table(self._family))

    def serve(self, now: float, interface: str, *, open_ended: bool = False) -> None:
        """Add the addresses to the loopback interface. Call this before removing them from `interface`."""
        if not self._config.drain_s:
            return
        duration_s = _OPEN_ENDED_S if open_ended else self._config.drain_s
        try:
            if self._family == "ip":
                hide_from_arp(interface)
            for cidr in self._cidrs:
                address = ipaddress.ip_interface(cidr).ip
                self._kernel.replace_address(
                    LOOPBACK_INDEX, f"{address}/{address.max_prefixlen}", duration_s + _GRACE_S
                )
            if self._family == "ip6":
                # The kernel activates an IPv6 address asynchronously. Wait, because the caller removes the VIP next.
                time.sleep(_IPV6_ACTIVATION_S)
        except (OSError, ValueError, Unavailable) as error:
            self.warning = f"cannot drain, so open connections break when the VIP moves: {error}"
            log_warning(self.warning)
            self.stop_serving()
            return
        self._serving_until = now + duration_s
        self.open_ended = open_ended

    def stop_serving(self) -> None:
        """Remove the addresses from the loopback interface."""
        self._serving_until = None
        self.open_ended = False
        for cidr in self._cidrs:
            address = ipaddress.ip_interface(cidr).ip
            try:
                self._kernel.delete_address(LOOPBACK_INDEX, f"{address}/{address.max_prefixlen}")
            except Unavailable as error:
                log_warning(f"cannot remove {address} from the loopback interface: {error.message}")

    def resume(self, now: float, interface: str) -> None:
        """Continue a drain that the previous kubefort-vip process started, without dropping a packet."""
        # The host may have no routes for this address family yet.
        with contextlib.suppress(Unavailable):
            if any(self._kernel.is_local(pack_address(cidr)) for cidr in self._cidrs):
                self.serve(now, interface)

    def clean(self) -> None:
        """Delete the rules of a previous process, and wait for that. Its loopback addresses expire on their own."""
        if self._nft_path is None:
            return
        self._start_nft(delete_table(self._family))
        if self._nft_pidfd is not None:
            select.select([self._nft_pidfd], [], [], _CLEAN_TIMEOUT_S)
        self.reap_nft()

    def reap_nft(self) -> None:
        """Reap the nft process, and kill it if it is still running."""
        if self._nft_pidfd is not None:
            os.close(self._nft_pidfd)
        if self._nft_pid is not None:
            exited_pid, exit_status = os.waitpid(self._nft_pid, os.WNOHANG)
            is_still_running = exited_pid == 0
            if is_still_running:
                os.kill(self._nft_pid, signal.SIGKILL)
                os.waitpid(self._nft_pid, 0)
            elif exit_status != 0 and self.forwarding:
                self.warning = "nft rejected the forwarding rules: open connections break when the VIP moves here"
                log_warning(self.warning)
        self._nft_pid = None
        self._nft_pidfd = None

    def _start_nft(self, script: str) -> None:
        """Start nft with the script on its standard input, after ending any earlier run."""
        # kubefort.system.process needs asyncio. This process does not load asyncio and must not block.
        assert self._nft_path is not None
        self.reap_nft()
        read_end, write_end = os.pipe()
        os.write(write_end, script.encode())
        os.close(write_end)
        stdin_from_pipe = (os.POSIX_SPAWN_DUP2, read_end, 0)
        discard_stdout = (os.POSIX_SPAWN_OPEN, 1, "/dev/null", os.O_WRONLY, 0)
        try:
            self._nft_pid = spawn((self._nft_path, "-f", "-"), [stdin_from_pipe, discard_stdout])
            self._nft_pidfd = syscalls.pidfd_open(self._nft_pid)
        except OSError as error:
            log_warning(f"cannot run {self._nft_path}: {error.strerror}")
        finally:
            os.close(read_end)
