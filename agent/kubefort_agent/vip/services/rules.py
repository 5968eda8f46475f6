"""The nftables rules for Service addresses: forward connections to a former holder, and refuse unused ports.

A connection through kube-proxy is a conntrack entry on the node where it began. After a planned move, the new holder
passes every TCP packet that belongs to no connection of its own to the former holder, which replies to the client.
"""

from __future__ import annotations

import os
import select
import signal
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

from kubefort.model.network.vip_services import SharedAddress
from kubefort.system import syscalls

from kubefort_agent.vip import rerouted
from kubefort_agent.vip.codec import text
from kubefort_agent.vip.drain import FORWARDED_DSCP, NFT
from kubefort_agent.vip.realtime import log, spawn

TABLE = "kubefort_services"
_TIMEOUT_S = 2.0
_KILL_WAIT_S = 0.05
_RETRY_S = 10.0
_CONSEQUENCE = "unused ports are not refused, and connections break when an address moves here"


def ruleset(
    addresses: Iterable[SharedAddress],
    gateways: Mapping[bytes, bytes],
    announced: Mapping[str, tuple[str, ...]],
    source: str = "",
) -> str:
    """Build the script that replaces the rules.

    `gateways` maps a Service address to that of its former holder. `announced` maps the addresses of BGP pools to
    their peers, which reach this node at `source`.
    """
    usable = [address for address in addresses if address.interface]
    tables = "".join(
        _table(
            family,
            [each for each in usable if (":" in each.address) == (size == 16)],
            gateways,
            sorted(each for each in announced if (":" in each) == (size == 16)),
            size,
        )
        for family, size in (("ip", 4), ("ip6", 16))
    )
    return tables + rerouted.service_rules(TABLE, announced, source)


def _table(
    family: str, addresses: list[SharedAddress], gateways: Mapping[bytes, bytes], announced: list[str], size: int
) -> str:
    table = f"table {family} {TABLE}"
    if not addresses and not announced:
        return f"{table} {{ }}\ndelete {table}\n"
    moved: dict[bytes, list[str]] = {}
    for address, gateway in gateways.items():
        if len(address) == size:
            moved.setdefault(gateway, []).append(text(address))
    ours = f"{family} daddr {{ {', '.join(each.address for each in addresses)} }}"
    names = ", ".join(sorted({f'"{each.interface}"' for each in addresses}))
    early = [
        f"{family} daddr {{ {', '.join(members)} }} ct state new,invalid tcp flags & (syn | ack) != syn "
        f"{family} dscp != {FORWARDED_DSCP} {family} dscp set {FORWARDED_DSCP} dup to {text(gateway)} drop"
        for gateway, members in moved.items()
    ]
    if size == 16 and addresses:
        # The responder answers these. The kernel would try to route them.
        early.append(f"icmpv6 type nd-neighbor-solicit {ours} fib daddr type != local drop")
    lines = "\n    ".join(early)
    forward = f"{ours} iifname {{ {names} }} jump unused" if addresses else ""
    local = ""
    if announced:
        routed = f"{family} daddr {{ {', '.join(announced)} }}"
        forward += f"\n    {routed} jump unused"
        # In IPVS mode the address is local. IPVS has taken the packets for its ports before this priority.
        # The host's own connections to the Service then have the address as their source, so replies must pass.
        rules = ("type filter hook input priority 200", "ct direction reply accept", f"iif != lo {routed} jump unused")
        local = "\n    ".join(("chain input {", *rules)) + "\n  }"
    # The first chain runs between conntrack and DNAT. The second sees only packets that kube-proxy did not translate
    # or reject, which would be sent to the network again in search of the address.
    return f"""{table} {{ }}
flush {table}
{table} {{
  chain prerouting {{
    type filter hook prerouting priority -140
    {lines}
  }}
  chain unused {{
    ct state new meta l4proto tcp reject with tcp reset
    ct state new meta l4proto udp reject
    drop
  }}
  chain forward {{
    type filter hook forward priority 20
    {forward}
  }}
  {local}
}}
"""


class NftRunner:
    """Runs nft without blocking. Call `step` if `fileno` (-1 if idle) is readable, and now and then for its timeout.

    `forwarded` is the value of the last `want` that nft has finished with. If nft fails, addresses move all the same,
    and `warning` says that this breaks connections.
    """

    def __init__(self, run_dir: Path, name: str = "services.nft", consequence: str = _CONSEQUENCE) -> None:
        self._path = run_dir / name
        self._consequence = consequence
        self._nft = next((path for path in NFT if os.access(path, os.X_OK)), "")
        self._child = self._descriptor = -1
        self._deadline = 0.0
        self._timeout = _TIMEOUT_S
        self._wanted: tuple[str, dict[bytes, bytes]] = ("", {})
        self._started = self._wanted
        self.forwarded: dict[bytes, bytes] = {}
        self.warning = ""

    def fileno(self) -> int:
        return self._descriptor

    @property
    def settled(self) -> bool:
        """Return whether nft has finished with the last `want`, successfully or not."""
        return self._wanted == self._started and (self._child <= 0 or bool(self.warning))

    def want(self, script: str, forwarded: dict[bytes, bytes], timeout: float = _TIMEOUT_S) -> None:
        self._wanted = (script, forwarded)
        self._timeout = timeout

    def renew(self) -> None:
        """Make the next `step` run the script again, in case someone has flushed the ruleset."""
        self._started = ("", self._started[1])

    def step(self, now: float) -> bool:
        """Reap nft, start it if other rules are wanted, and return whether `forwarded` changed."""
        if not self._reap(now):
            return False
        before = self.forwarded
        self.forwarded = self._started[1]
        if self._wanted != self._started or (self.warning and now >= self._deadline):
            self._started = self._wanted
            if not self._start(now):
                self.forwarded = self._started[1]
        return self.forwarded != before

    def remove(self, announced: Collection[str] = ()) -> None:
        """Delete the rules, except those for addresses that remain announced, and wait for that."""
        self.run(ruleset((), {}, dict.fromkeys(announced, ())))

    def run(self, script: str) -> None:
        """Run a script, and wait for it."""
        self.wait()
        self.want(script, {})
        self.step(0.0)
        self.wait()

    def wait(self, seconds: float = _TIMEOUT_S) -> None:
        """Wait for nft to end, and kill it after `seconds`."""
        if self._descriptor >= 0 and not select.select([self._descriptor], [], [], seconds)[0]:
            os.kill(self._child, signal.SIGKILL)
            select.select([self._descriptor], [], [], _KILL_WAIT_S)
        self._reap(self._deadline)

    def _reap(self, now: float) -> bool:
        """Return whether nft is not running. Kill it if its time is up."""
        if self._child <= 0:
            return True
        ended, status = os.waitpid(self._child, os.WNOHANG)
        if not ended:
            if now >= self._deadline:
                # Do not wait: nft cannot die while it waits in the kernel, for example for kube-proxy's transaction.
                os.kill(self._child, signal.SIGKILL)
            return False
        if self._descriptor >= 0:
            os.close(self._descriptor)
        self._child = self._descriptor = -1
        self._warn("nft failed or timed out" if status else "")
        self._deadline = now + _RETRY_S
        return True

    def _start(self, now: float) -> bool:
        self._deadline = now + self._timeout
        if not self._nft:
            self._warn("nft is not installed")
            return False
        try:
            # A file, because the rules for many addresses exceed the buffer of a pipe.
            self._path.write_text(self._started[0])
            self._child = spawn((self._nft, "-f", str(self._path)))
            self._descriptor = syscalls.pidfd_open(self._child)
        except OSError as error:
            self._warn(f"cannot run nft ({error.strerror})")
        return self._child > 0

    def _warn(self, cause: str) -> None:
        warning = cause and f"{cause}: {self._consequence}"
        if warning and warning != self.warning:
            log(4, warning)
        self.warning = warning
