"""The nftables rules for Service addresses: forward connections to a former holder, and refuse unused ports.

A connection through kube-proxy is a conntrack entry on the node where it began. After a planned move, the new holder
passes every TCP packet that belongs to no connection of its own to the former holder, which replies to the client.
"""

import os
import select
import signal
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from kubefort.model.network.vip_services import SharedAddress
from kubefort.system import syscalls

from kubefort_agent.vip import rerouted
from kubefort_agent.vip.codec import IPV4_SIZE, IPV6_SIZE, format_address
from kubefort_agent.vip.drain import FORWARDED_DSCP, find_nft
from kubefort_agent.vip.realtime import log_warning, spawn

TABLE = "kubefort_services"
_TIMEOUT_S = 2.0
_KILL_WAIT_S = 0.05
_RETRY_S = 10.0
_CONSEQUENCE = "unused ports are not refused, and connections break when an address moves here"


def ruleset(
    addresses: Iterable[SharedAddress],
    gateways: Mapping[bytes, bytes],
    announced: Mapping[str, tuple[str, ...]],
    source: str | None = None,
) -> str:
    """Build the script that replaces the rules, with one table for each IP family.

    `addresses` are those of layer 2 pools, and `gateways` maps each to the address of its former holder. `announced`
    maps the addresses of BGP pools to their peers, which reach this node at `source`.
    """
    usable = [shared for shared in addresses if shared.interface]
    script = ""
    for family, address_size in (("ip", IPV4_SIZE), ("ip6", IPV6_SIZE)):
        layer2 = [shared for shared in usable if _family_of(shared.address) == family]
        family_gateways = {address: gateway for address, gateway in gateways.items() if len(address) == address_size}
        bgp = sorted(address for address in announced if _family_of(address) == family)
        script += _table_script(family, layer2, family_gateways, bgp)
    return script + rerouted.service_rules(TABLE, announced, source)


def _family_of(address: str) -> str:
    return "ip6" if ":" in address else "ip"


def _match_destination(family: str, addresses: Iterable[str]) -> str:
    return f"{family} daddr {{ {', '.join(addresses)} }}"


def _table_script(family: str, layer2: list[SharedAddress], gateways: Mapping[bytes, bytes], bgp: list[str]) -> str:
    """Build the script that replaces the table of one IP family, or deletes it if the family has no addresses.

    The script first declares an empty table, so that `delete` or `flush` cannot fail on a missing one. For a
    layer 2 address L on eth0 with the former holder H, and a BGP address B, the chains are, in short:

        prerouting:  daddr L, TCP without a local connection: dup to H, drop
        unused:      reject new TCP and UDP connections, drop the rest
        forward:     daddr L, iifname eth0: jump unused
                     daddr B: jump unused
        input:       daddr B, neither a reply nor from lo: jump unused
    """
    table = f"table {family} {TABLE}"
    if not layer2 and not bgp:
        return f"{table} {{ }}\ndelete {table}\n"

    prerouting_rules = _former_holder_rules(family, gateways)
    forward_rules = ""
    input_chain = ""
    if layer2:
        to_layer2 = _match_destination(family, (shared.address for shared in layer2))
        interfaces = ", ".join(sorted({f'"{shared.interface}"' for shared in layer2}))
        # ARP and neighbour discovery attract packets only on these interfaces. BGP attracts them on any.
        forward_rules += f"{to_layer2} iifname {{ {interfaces} }} jump unused"
        if family == "ip6":
            # This process answers neighbour solicitations itself (responder.py). The kernel would try to route them.
            prerouting_rules.append(f"icmpv6 type nd-neighbor-solicit {to_layer2} fib daddr type != local drop")
    if bgp:
        to_bgp = _match_destination(family, bgp)
        forward_rules += f"\n    {to_bgp} jump unused"
        input_chain = _input_chain(to_bgp)
    prerouting_lines = "\n    ".join(prerouting_rules)

    # `prerouting` runs between conntrack (priority -200) and kube-proxy's DNAT (-100). `forward` runs after the filter
    # chains (0), so it sees only packets that kube-proxy did not translate or reject. Those would be sent to the
    # network again in search of the address.
    return f"""{table} {{ }}
flush {table}
{table} {{
  chain prerouting {{
    type filter hook prerouting priority -140
    {prerouting_lines}
  }}
  chain unused {{
    ct state new meta l4proto tcp reject with tcp reset
    ct state new meta l4proto udp reject
    drop
  }}
  chain forward {{
    type filter hook forward priority 20
    {forward_rules}
  }}
  {input_chain}
}}
"""


def _former_holder_rules(family: str, gateways: Mapping[bytes, bytes]) -> list[str]:
    """Build one rule for each former holder, which sends it the TCP packets that belong to no local connection."""
    addresses_by_gateway: dict[bytes, list[str]] = {}
    for address, gateway in gateways.items():
        addresses_by_gateway.setdefault(gateway, []).append(format_address(address))
    # The DSCP value marks a forwarded packet, so that it is not forwarded again.
    return [
        f"{_match_destination(family, addresses)} ct state new,invalid tcp flags & (syn | ack) != syn "
        f"{family} dscp != {FORWARDED_DSCP} {family} dscp set {FORWARDED_DSCP} dup to {format_address(gateway)} drop"
        for gateway, addresses in addresses_by_gateway.items()
    ]


def _input_chain(destination_match: str) -> str:
    """Build the chain that refuses unused ports in IPVS mode, in which a Service address is local."""
    # IPVS has taken the packets for its ports before this priority. The host's own connections to the Service have
    # the address as their source, so replies must pass.
    return f"""chain input {{
    type filter hook input priority 200
    ct direction reply accept
    iif != lo {destination_match} jump unused
  }}"""


class _NftJob(NamedTuple):
    """A script, and the former holder of each address for which it installs forwarding rules."""

    script: str
    forwarded: dict[bytes, bytes]


class NftRunner:
    """Runs nft without blocking. Call `step` if `fileno` is readable, and now and then for its timeout.

    `forwarded` is the value of the last `want` that nft has finished with. If nft fails, addresses move all the same,
    and `warning` names the `consequence`.
    """

    def __init__(self, run_dir: Path, name: str = "services.nft", consequence: str = _CONSEQUENCE) -> None:
        self._script_path = run_dir / name
        self._consequence = consequence
        self._nft_path = find_nft()
        self._nft_pid: int | None = None
        self._nft_pidfd: int | None = None
        # While nft runs: when to kill it. After it has failed: when to try again.
        self._deadline = 0.0
        self._timeout_s = _TIMEOUT_S
        self._wanted_job = _NftJob(script="", forwarded={})
        self._started_job = self._wanted_job
        self.forwarded: dict[bytes, bytes] = {}
        self.warning: str | None = None

    def fileno(self) -> int | None:
        """Return a descriptor that becomes readable when nft exits, or None if it does not run."""
        return self._nft_pidfd

    @property
    def settled(self) -> bool:
        """Return whether nft has finished with the last `want`, successfully or not. A retry does not count."""
        return self._wanted_job == self._started_job and (self._nft_pid is None or self.warning is not None)

    def want(self, script: str, forwarded: dict[bytes, bytes], timeout_s: float = _TIMEOUT_S) -> None:
        """Set the script that a later `step` runs, unless it is the one that ran last."""
        self._wanted_job = _NftJob(script, forwarded)
        self._timeout_s = timeout_s

    def renew(self) -> None:
        """Make the next `step` run the script again, in case someone has flushed the ruleset."""
        self._started_job = self._started_job._replace(script="")

    def step(self, now: float) -> bool:
        """Reap nft, start it if other rules are wanted, and return whether `forwarded` changed."""
        self._reap_or_time_out(now)
        if self._nft_pid is not None:  # nft is still running
            return False
        # The job that was started last has ended. It counts even if nft failed, so that addresses can still move.
        previously_forwarded = self.forwarded
        self.forwarded = self._started_job.forwarded

        retry_is_due = self.warning is not None and now >= self._deadline
        if self._wanted_job != self._started_job or retry_is_due:
            self._started_job = self._wanted_job
            self._start_nft(now)
            if self._nft_pid is None:
                # nft could not start, so there is nothing to wait for.
                self.forwarded = self._started_job.forwarded
        return self.forwarded != previously_forwarded

    def remove(self, still_announced: Collection[str] = ()) -> None:
        """Delete the rules, except those for addresses that remain announced over BGP, and wait for that."""
        without_peers: dict[str, tuple[str, ...]] = dict.fromkeys(still_announced, ())
        self.run(ruleset(addresses=(), gateways={}, announced=without_peers))

    def run(self, script: str) -> None:
        """Run a script, and wait for it."""
        self.wait()
        self.want(script, forwarded={})
        self.step(now=0.0)
        self.wait()

    def wait(self, seconds: float = _TIMEOUT_S) -> None:
        """Wait for nft to end, and kill it after `seconds`."""
        if self._nft_pid is not None and self._nft_pidfd is not None:
            exited, _, _ = select.select([self._nft_pidfd], [], [], seconds)
            if not exited:
                os.kill(self._nft_pid, signal.SIGKILL)
                select.select([self._nft_pidfd], [], [], _KILL_WAIT_S)
        self._reap_or_time_out(now=self._deadline)

    def _reap_or_time_out(self, now: float) -> None:
        """Reap nft if it has exited. Otherwise, kill it if its time is up."""
        if self._nft_pid is None:
            return
        exited_pid, exit_status = os.waitpid(self._nft_pid, os.WNOHANG)
        if not exited_pid:
            if now >= self._deadline:
                # Do not wait: nft cannot die while it waits in the kernel, for example for kube-proxy's transaction.
                os.kill(self._nft_pid, signal.SIGKILL)
            return
        if self._nft_pidfd is not None:
            os.close(self._nft_pidfd)
        self._nft_pid = None
        self._nft_pidfd = None
        if exit_status == 0:
            self.warning = None
        else:
            self._warn("nft failed or timed out")
        self._deadline = now + _RETRY_S

    def _start_nft(self, now: float) -> None:
        """Start nft with the script of `_started_job`, or set `warning` if that is not possible."""
        self._deadline = now + self._timeout_s
        if self._nft_path is None:
            self._warn("nft is not installed")
            return
        try:
            # Use a file, because the rules for many addresses exceed the buffer of a pipe.
            self._script_path.write_text(self._started_job.script)
            self._nft_pid = spawn((self._nft_path, "-f", str(self._script_path)))
            self._nft_pidfd = syscalls.pidfd_open(self._nft_pid)
        except OSError as error:
            self._warn(f"cannot run nft ({error.strerror})")

    def _warn(self, cause: str) -> None:
        warning = f"{cause}: {self._consequence}"
        if warning != self.warning:
            log_warning(warning)
        self.warning = warning
