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

from __future__ import annotations

import contextlib
import ipaddress
import os
import select
import signal
import time
from pathlib import Path

from kubefort.errors import Unavailable
from kubefort.model.network.vip import VipFile
from kubefort.system import syscalls

from kubefort_agent.vip.codec import pack, text
from kubefort_agent.vip.netlink import Kernel
from kubefort_agent.vip.realtime import log, spawn

TABLE = "kubefort_vip"
NFT = ("/usr/sbin/nft", "/sbin/nft", "/usr/bin/nft")
# If this process does not remove the address, the kernel does so this many seconds after the drain ends.
_GRACE_S = 5
# Renewing the address can block on the kernel's RTNL lock, so an open-ended drain rarely does that.
_OPEN_ENDED_S = 3600
_LOOPBACK = 1
# This DSCP value marks forwarded packets, so that they cannot loop between two hosts.
FORWARDED_DSCP = 63
_SYSCTL = Path("/proc/sys/net/ipv4/conf")


def ruleset(config: VipFile, interface: str, old_master: bytes) -> str:
    """Build the nftables script that forwards existing connections to the old master, given as a packed address."""
    family, kind = ("ip", "ipv4_addr") if len(old_master) == 4 else ("ip6", "ipv6_addr")
    version = 4 if len(old_master) == 4 else 6
    addresses = [ipaddress.ip_interface(cidr).ip for cidr in (*config.addresses, *config.extra_addresses)]
    vips = ", ".join(str(address) for address in addresses if address.version == version)
    match = f'iifname "{interface}" {family} daddr {{ {vips} }} meta l4proto tcp'
    flow = f"{family} saddr . {family} daddr . tcp sport . tcp dport"
    return f"""{delete_table(family)}
table {family} {TABLE} {{
  set begun {{
    type {kind} . {kind} . inet_service . inet_service
    size 65535
    flags dynamic,timeout
    timeout {config.drain_s + 60}s
  }}
  chain prerouting {{
    type filter hook prerouting priority raw
    {match} jump sort
  }}
  chain sort {{
    tcp flags & (syn | ack) == syn update @begun {{ {flow} }} accept
    {flow} @begun accept
    socket wildcard 0 accept
    {family} dscp {FORWARDED_DSCP} accept
    {family} dscp set {FORWARDED_DSCP} dup to {text(old_master)} device "{config.vrrp_interface or interface}"
    drop
  }}
}}
"""  # noqa: S608 - This is nftables syntax, not SQL, and the addresses are validated.


def delete_table(family: str) -> str:
    """Build the script that deletes the table. It creates the table first, so that it also works if there is none."""
    return f"table {family} {TABLE} {{ }}\ndelete table {family} {TABLE}\n"


def hide_from_arp(interface: str) -> None:
    """Keep the addresses of the loopback interface out of the ARP packets on `interface`. Raises OSError."""
    for name, value in (("arp_ignore", 1), ("arp_announce", 2)):
        path = _SYSCTL / interface / name
        if int(path.read_text()) < value:
            path.write_text(f"{value}\n")


class ConnectionDrain:
    """Implements both sides of a drain: serving on the old master, and forwarding on the new master.

    `fileno` (-1 if idle) becomes readable when the child process of `prepare` exits. Call `finish` before continuing.
    If `nft` is missing or the ARP sysctls cannot be set, a move breaks open connections, and `warning` reports that.
    """

    def __init__(self, kernel: Kernel, config: VipFile) -> None:
        self._kernel = kernel
        self.configure(config)
        self._family = "ip6" if ":" in config.source else "ip"
        self._nft = next((path for path in NFT if os.access(path, os.X_OK)), "")
        self._child = self._descriptor = -1
        self._serving_until = 0.0
        self.open_ended = False
        self.old_master = b""
        self.deadline: float | None = None
        missing = config.drain_s and not self._nft
        self.warning = "nft is not installed: open connections break when the VIP moves" if missing else ""

    def configure(self, config: VipFile) -> None:
        """Use these addresses, which are of the same IP family, for the next drain."""
        self._config = config
        self._cidrs = (*config.addresses, *config.extra_addresses)

    @property
    def can_forward(self) -> bool:
        return bool(self._nft and self._config.drain_s)

    def fileno(self) -> int:
        return self._descriptor

    def state(self, now: float) -> str:
        if self.deadline is not None:
            return "forwarding"
        return "serving" if self.serves(now) else ""

    def serves(self, now: float) -> bool:
        """Return whether this host serves drained connections. After two moves in a row it also still forwards."""
        return now < self._serving_until

    def prepare(self, now: float, interface: str, old_master: bytes) -> bool:
        """Start to install the forwarding rules. Return False if this host cannot forward."""
        if not self.can_forward:
            return False
        self._run(self._nft, "-f", "-", script=ruleset(self._config, interface, old_master))
        self.deadline = now + self._config.drain_s
        self.old_master = old_master
        return self._child > 0

    def keep_forwarding(self, now: float) -> None:
        if self.deadline is not None:
            self.deadline = now + self._config.drain_s

    def finish(self) -> None:
        """Reap the child process, and kill it if it is still running."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
        if self._child > 0:
            ended, status = os.waitpid(self._child, os.WNOHANG)
            if not ended:
                os.kill(self._child, signal.SIGKILL)
                os.waitpid(self._child, 0)
            elif status and self.deadline is not None:
                self.warning = "nft rejected the forwarding rules: open connections break when the VIP moves here"
                log(4, self.warning)
        self._child = self._descriptor = -1

    def timer(self, now: float) -> None:
        if self.deadline is not None and now >= self.deadline:
            self.stop_forwarding()
        if self.open_ended and self._serving_until - now < _OPEN_ENDED_S / 2:
            self.serve(now, self._config.interface, open_ended=True)

    def stop_forwarding(self) -> None:
        if self.deadline is not None:
            self.deadline = None
            self.old_master = b""
            self._run(self._nft, "-f", "-", script=delete_table(self._family))

    def serve(self, now: float, interface: str, open_ended: bool = False) -> None:
        """Add the addresses to the loopback interface. Call this before removing them from `interface`."""
        if not self._config.drain_s:
            return
        seconds = _OPEN_ENDED_S if open_ended else self._config.drain_s
        try:
            if self._family == "ip":
                hide_from_arp(interface)
            for cidr in self._cidrs:
                host = ipaddress.ip_interface(cidr).ip
                self._kernel.replace_address(_LOOPBACK, f"{host}/{host.max_prefixlen}", seconds + _GRACE_S)
            if self._family == "ip6":
                # The kernel activates an IPv6 address asynchronously. Wait, because the caller removes the VIP next.
                time.sleep(0.02)
        except (OSError, ValueError, Unavailable) as error:
            self.warning = f"cannot drain, so open connections break when the VIP moves: {error}"
            log(4, self.warning)
            self.stop_serving()
            return
        self._serving_until = now + seconds
        self.open_ended = open_ended

    def stop_serving(self) -> None:
        self._serving_until = 0.0
        self.open_ended = False
        for cidr in self._cidrs:
            host = ipaddress.ip_interface(cidr).ip
            try:
                self._kernel.delete_address(_LOOPBACK, f"{host}/{host.max_prefixlen}")
            except Unavailable as error:
                log(4, f"cannot remove {host} from the loopback interface: {error.message}")

    def resume(self, now: float, interface: str) -> None:
        """Continue a drain that the previous kubefort-vip process started, without dropping a packet."""
        with contextlib.suppress(Unavailable):  # The host may have no routes for this address family yet.
            if any(self._kernel.is_local(pack(cidr)) for cidr in self._cidrs):
                self.serve(now, interface)

    def clean(self) -> None:
        """Delete the rules left by a previous process. Its loopback addresses expire on their own."""
        if self._nft:
            self._run(self._nft, "-f", "-", script=delete_table(self._family))
            if self._descriptor >= 0:
                select.select([self._descriptor], [], [], 2.0)
            self.finish()

    def _run(self, *argv: str, script: str = "") -> None:
        # kubefort.system.process needs asyncio. This process does not load asyncio and must not block.
        self.finish()
        read, write = os.pipe()
        os.write(write, script.encode())
        os.close(write)
        actions = [(os.POSIX_SPAWN_DUP2, read, 0), (os.POSIX_SPAWN_OPEN, 1, "/dev/null", os.O_WRONLY, 0)]
        try:
            self._child = spawn(argv, actions)
            self._descriptor = syscalls.pidfd_open(self._child)
        except OSError as error:
            log(4, f"cannot run {argv[0]}: {error.strerror}")
        finally:
            os.close(read)
