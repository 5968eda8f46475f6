"""Find the routers that the routing table does not show. Addresses are packed.

A gateway that answers ARP for other hosts (proxy ARP) gets the packets of a direct route, and knows no pod address. A
host whose own route back has a gateway uses the tunnel, and needs it at both ends. Either router lowers the TTL of an
echo request or of its reply, which both hosts can see without any help from the other agent.

Only an answer from the host itself changes what is known about it. A host that is down or slow changes nothing.
"""

import asyncio
import contextlib
import hashlib
import heapq
import socket
import time
from collections.abc import Collection, Mapping
from pathlib import Path

from kubefort.kubeadm import kubelet
from kubefort.model.network import tunnel
from kubefort.system import files

from kubefort_agent.system.network.ping import Pinger
from kubefort_agent.system.network.routes import family_of

SAMPLE = 32
"""The most neighbors that a host probes in each IP family. Each costs an ARP broadcast and an entry at both ends."""
INTERVAL_S = 30.0
WAIT_S = 0.3
FIRST_WAIT_S = 2.0
"""For a new host. Linux delays an answer by proxy ARP for up to 0.8 s, and each direction needs one."""

# The sizes that tell the two echo requests apart: one with a TTL of 1, and one with the default TTL.
_ONE_HOP_SIZE = 64
_ANY_HOPS_SIZE = 72
_LOWERED_TTLS = frozenset(initial - routers for initial in (64, 128, 255) for routers in (1, 2, 3))
"""The usual initial TTLs, after up to three routers."""


def probe(source: bytes, addresses: Collection[bytes], seconds: float) -> dict[bytes, bool]:
    """Return whether a router is between this host's `source` and each address. Blocks for up to `seconds`.

    An address whose answers do not tell is left out.
    """
    is_routed: dict[bytes, bool] = {}
    is_ipv6 = family_of(source) == socket.AF_INET6
    with contextlib.suppress(OSError), Pinger(ipv6=is_ipv6, source=_text(source)) as pinger:
        targets = {_text(address): address for address in addresses}
        _send_probes(pinger, targets, seconds)
        routed_back = _with_router_on_way_back(pinger, targets)
        for target, address in targets.items():
            if target in routed_back or _has_router_on_way_there(pinger, target):
                is_routed[address] = True
            elif pinger.replies[target, _ONE_HOP_SIZE]:
                is_routed[address] = False
    return is_routed


def _send_probes(pinger: Pinger, targets: Collection[str], seconds: float) -> None:
    """Send each target both echo requests, and wait for the answers."""
    for target in targets:
        pinger.echo(target, _ONE_HOP_SIZE, ttl=1)
        pinger.echo(target, _ANY_HOPS_SIZE)
    pinger.wait(seconds)
    # A host behind a router may ignore ICMP, so try TCP to learn whether it is up.
    # Iterate over a copy, because `has_answered` reads more packets, which can add to `expired`.
    silent = [target for target in list(pinger.expired) if not pinger.has_answered(target)]
    if silent:
        for target in silent:
            pinger.connect(target, kubelet.PORT)
        pinger.wait(WAIT_S)


def _has_router_on_way_there(pinger: Pinger, target: str) -> bool:
    """Return whether a router dropped the request with a TTL of 1, and the target itself is up."""
    return target in pinger.expired and pinger.has_answered(target)


def _with_router_on_way_back(pinger: Pinger, targets: Collection[str]) -> set[str]:
    """Return the targets whose replies have passed a router, as their TTL shows."""
    lowered = {target for target in targets if pinger.ttls.get(target) in _LOWERED_TTLS}
    # A neighbor may just start with an unusual TTL. If its route back had a gateway, it would have opened the tunnel.
    reached_in_one_hop = [target for target in lowered if pinger.replies[target, _ONE_HOP_SIZE]]
    without_tunnel = pinger.refusing(reached_in_one_hop, tunnel.PORT, WAIT_S)
    return lowered - without_tunnel


class Neighbors:
    """What the probes have shown. It is kept in a file, so that the tunnel returns at boot before the others answer."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._probed_at: dict[bytes, float] = {}
        self._routed: set[bytes] = set()
        with contextlib.suppress(OSError, ValueError):  # the probes replace a file that is damaged
            words = path.read_text().split()
            self._routed = {_packed(word) for word in words}
        self._saved = set(self._routed)

    async def behind_router(self, direct: Mapping[bytes, bytes], *, only_new: bool = False) -> set[bytes]:
        """Return the addresses in `direct` that are behind a router, although their route has no gateway.

        `direct` maps each address to this host's address of the same IP family. Only a sample is probed, and the
        other hosts follow its majority. With `only_new`, probe only the hosts that have never been probed, and
        give them more time.
        """
        routed: set[bytes] = set()
        for source in set(direct.values()):
            hosts = {address for address in direct if direct[address] == source}
            sample = _sample(source, hosts)
            to_probe = set(sample)
            if not self._is_mostly_routed(sample):
                # The majority would not give these hosts a tunnel. Keep probing those that are known to need one, even
                # if they have left the sample because others have joined.
                to_probe |= hosts & self._routed
            await self._probe_if_due(source, to_probe, only_new=only_new)

            # The answers have updated `self._routed`, so the majority may have changed too.
            routed |= hosts & self._routed
            if self._is_mostly_routed(sample):
                routed |= hosts - sample
        return routed

    async def _probe_if_due(self, source: bytes, hosts: set[bytes], *, only_new: bool) -> None:
        """Probe the hosts that are new or, unless `only_new`, were last probed INTERVAL_S ago. Record the answers."""
        now = time.monotonic()
        due = hosts - self._probed_at.keys()
        if not only_new:
            probed_before = hosts & self._probed_at.keys()
            due |= {host for host in probed_before if now - self._probed_at[host] >= INTERVAL_S}
        if not due:
            return
        answers = await asyncio.to_thread(probe, source, due, FIRST_WAIT_S if only_new else WAIT_S)
        for host, is_routed in answers.items():
            if is_routed:
                self._routed.add(host)
            else:
                self._routed.discard(host)
        for host in due:
            self._probed_at[host] = now

    def _is_mostly_routed(self, sample: set[bytes]) -> bool:
        return 2 * len(sample & self._routed) > len(sample)

    def keep(self, hosts: Collection[bytes]) -> None:
        """Forget all other addresses."""
        self._routed.intersection_update(hosts)
        self._probed_at = {host: when for host, when in self._probed_at.items() if host in hosts}

    def save(self) -> None:
        """Write the file if it has changed. Raises OSError."""
        if self._routed != self._saved:
            text = "".join(f"{_text(address)}\n" for address in sorted(self._routed))
            files.write(self._path, text.encode(), 0o600)
            self._saved = set(self._routed)


def _sample(source: bytes, hosts: Collection[bytes]) -> set[bytes]:
    """Choose up to SAMPLE hosts. The hash gives each `source` another choice, and the same one each time."""
    return set(heapq.nsmallest(SAMPLE, hosts, key=lambda host: hashlib.sha256(source + host).digest()))


def _packed(address: str) -> bytes:
    return socket.inet_pton(socket.AF_INET6 if ":" in address else socket.AF_INET, address)


def _text(address: bytes) -> str:
    return socket.inet_ntop(family_of(address), address)
