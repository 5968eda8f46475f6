"""Find the routers that the routing table does not show. Addresses are packed.

A gateway that answers ARP for other hosts (proxy ARP) gets the packets of a direct route, and knows no pod address. A
host whose own route back has a gateway uses the tunnel, and needs it at both ends. Either router lowers the TTL of an
echo request or of its reply, which both hosts can see without any help from the other agent.

Only an answer from the host itself changes what is known about it. A host that is down or slow changes nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import heapq
import math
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

_ONE_HOP, _ANY_HOPS = 64, 72  # the sizes that tell the two requests apart
_LOWERED = frozenset(initial - hops for initial in (64, 128, 255) for hops in (1, 2, 3))


def probe(own: bytes, others: Collection[bytes], seconds: float) -> dict[bytes, bool]:
    """Return whether a router is between `own` and each address, for those that show it. Blocks for up to `seconds`."""
    found: dict[bytes, bool] = {}
    with contextlib.suppress(OSError), Pinger(ipv6=len(own) == 16, source=_text(own)) as prober:
        names = {_text(each): each for each in others}
        for name in names:
            prober.echo(name, _ONE_HOP, ttl=1)
            prober.echo(name, _ANY_HOPS)
        prober.wait(seconds)
        if silent := [name for name in prober.expired if not prober.has_answered(name)]:  # it may ignore ICMP
            for name in silent:
                prober.connect(name, kubelet.PORT)
            prober.wait(WAIT_S)
        lowered = {name for name in names if prober.ttls.get(name) in _LOWERED}
        # A neighbor may start with an unusual TTL. If its route back had a gateway, it would have opened the tunnel.
        lowered -= prober.refusing((name for name in lowered if prober.replies[name, _ONE_HOP]), tunnel.PORT, WAIT_S)
        for name, address in names.items():
            if name in lowered or (name in prober.expired and prober.has_answered(name)):
                found[address] = True
            elif prober.replies[name, _ONE_HOP]:
                found[address] = False
    return found


class Neighbors:
    """What the probes have shown. It is kept in a file, so that the tunnel returns at boot before the others answer."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._probed: dict[bytes, float] = {}
        self._routed: set[bytes] = set()
        with contextlib.suppress(OSError, ValueError):  # the probes replace a file that is damaged
            words = path.read_text().split()
            self._routed = {socket.inet_pton(socket.AF_INET6 if ":" in w else socket.AF_INET, w) for w in words}
        self._saved = set(self._routed)

    async def behind_router(self, direct: Mapping[bytes, bytes], *, only_new: bool = False) -> set[bytes]:
        """Return those of `Reach.direct` that are behind a router. Hosts outside the sample follow its majority.

        With `only_new`, probe only the hosts that have never been probed, and give them more time.
        """
        found: set[bytes] = set()
        for own in set(direct.values()):
            others = {each for each, source in direct.items() if source == own}
            sample = _sample(own, others)
            now = time.monotonic()
            # A host that leaves the sample, because others have joined, must not lose its tunnel.
            probed = sample if self._is_mostly_routed(sample) else sample | (others & self._routed)
            due = {each for each in probed if now - self._probed.get(each, -math.inf) >= INTERVAL_S}
            if due := due - self._probed.keys() if only_new else due:
                answers = await asyncio.to_thread(probe, own, due, FIRST_WAIT_S if only_new else WAIT_S)
                self._routed = (self._routed - answers.keys()) | {answer for answer in answers if answers[answer]}
                self._probed |= dict.fromkeys(due, now)
            found |= (others & self._routed) | (others - sample if self._is_mostly_routed(sample) else set())
        return found

    def _is_mostly_routed(self, sample: set[bytes]) -> bool:
        return 2 * len(sample & self._routed) > len(sample)

    def keep(self, hosts: Collection[bytes]) -> None:
        """Forget all other addresses."""
        self._routed.intersection_update(hosts)
        self._probed = {each: when for each, when in self._probed.items() if each in hosts}

    def save(self) -> None:
        """Write the file if it has changed. Raises OSError."""
        if self._routed != self._saved:
            files.write(self._path, "".join(f"{_text(each)}\n" for each in sorted(self._routed)).encode(), 0o600)
            self._saved = set(self._routed)


def _sample(own: bytes, others: Collection[bytes]) -> set[bytes]:
    """Each host makes another choice, and the same one each time."""
    return set(heapq.nsmallest(SAMPLE, others, key=lambda each: hashlib.sha256(own + each).digest()))


def _text(address: bytes) -> str:
    return socket.inet_ntop(family_of(address), address)
