"""Check the tunnel to a sample of the hosts on other subnets (docs/concepts/health.md).

A probe that gets no answer shows nothing by itself. A fault is reported only if, at the same time and from the same
host, a probe that differs in one respect is answered: one outside the tunnel, or a smaller one.
"""

from __future__ import annotations

import asyncio
import errno
import hashlib
import ipaddress
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from kubefort import findings
from kubefort.errors import KubefortError, describe
from kubefort.kubeadm import kubelet
from kubefort.model.hosts.status import Check
from kubefort.model.network import tunnel
from kubefort.model.network.routes import pack_route
from kubefort.model.text import format_names

from kubefort_agent.system import Host
from kubefort_agent.system.network import tunnel as device
from kubefort_agent.system.network.ping import Pinger
from kubefort_agent.system.network.routes import KernelRoute, is_within

MAX_TARGETS = 16
PER_SUBNET = 2
ROUNDS = 10
ROUND_S = 0.15
ENOUGH = 8
"""A fault needs no answer in any round, while the probe that it is compared with has ENOUGH."""
SMALL = 100
SHOWN = 3


class TunnelTarget(NamedTuple):
    """A host's address, and its address inside the tunnel."""

    address: str
    inner: str


async def check_tunnel(host: Host, own: str) -> tuple[Check, ...]:
    """Return the failed checks of the host at `own`: after one round trip if none fails, and otherwise about 2 s."""
    if not (index := device.index()):
        return ()
    try:
        return await asyncio.to_thread(_check, host, own, index, await device.mtu())
    except (KubefortError, OSError) as error:
        return (findings.TUNNEL_NOT_CHECKED.check(describe(error)),)


def _check(host: Host, own: str, index: int, mtu: int) -> tuple[Check, ...]:
    if not mtu or not (targets := sample(own, host.route_file.routes, host.routes.read(), index)):
        return ()
    with Pinger(ipv6=":" in own) as prober:
        _probe(prober, targets, mtu)
        return tuple(_judge(prober, targets, mtu))


def sample(own: str, table: Mapping[str, str], routes: Sequence[KernelRoute], index: int) -> list[TunnelTarget]:
    """Choose hosts whose route uses the device `index`. Each host makes another choice, and the same one each time.

    The route table has no subnets, so those of other racks are taken to be a /24 or /64, or this host's if smaller.
    """
    local = ipaddress.ip_address(own)
    as_route = local.packed + bytes((local.max_prefixlen,))
    near = (
        route.destination[-1] for route in routes if not route.gateway and is_within(as_route, (route.destination,))
    )
    prefix = max((24 if local.version == 4 else 64, *(each for each in near if each < local.max_prefixlen)))
    tunneled = {route.destination for route in routes if route.device == index}
    subnets: dict[int, list[str]] = {}
    for cidr in sorted(table, key=lambda cidr: hashlib.sha256(f"{own} {cidr}".encode()).digest()):
        destination, gateway = pack_route(cidr, table[cidr])
        if destination in tunneled and len(gateway) == len(local.packed):
            subnets.setdefault(int.from_bytes(gateway, "big") >> local.max_prefixlen - prefix, []).append(cidr)
    chosen = [each[turn] for turn in range(PER_SUBNET) for each in subnets.values() if turn < len(each)]
    return [TunnelTarget(table[cidr], str(ipaddress.ip_network(cidr)[1])) for cidr in chosen[:MAX_TARGETS]]


def _probe(prober: Pinger, targets: Sequence[TunnelTarget], mtu: int) -> None:
    """Probe each target until a full-size packet has passed. Do not wait for a host that is down or not a node yet."""
    for turn in range(ROUNDS):
        for each in targets:
            prober.echo(each.inner, mtu)
            prober.echo(each.inner, SMALL)
            prober.echo(each.address, SMALL)
            if turn:  # the kubelet logs each connection, so only if there is a doubt
                prober.connect(each.inner, kubelet.PORT)
                prober.connect(each.address, kubelet.PORT)
        prober.wait(ROUND_S)
        targets = [target for target in targets if not prober.replies[target.inner, mtu]]
        if turn:
            running = (target for target in targets if prober.handshake(target.address) != errno.ECONNREFUSED)
            targets = [each for each in running if _answers(prober, each.address) or _answers(prober, each.inner)]
        if not targets:
            return


def _answers(prober: Pinger, address: str) -> bool:
    return bool(prober.replies[address, SMALL]) or prober.handshake(address) in (0, errno.ECONNREFUSED)


def _is_blocked(prober: Pinger, target: TunnelTarget, mtu: int) -> bool:
    """A router may drop all ICMP between the subnets. The kubelet's port then shows that the host is reachable."""
    direct = prober.replies[target.address, SMALL]
    is_reachable = direct >= ENOUGH or (not direct and prober.handshake(target.address) == 0)
    return is_reachable and not _answers(prober, target.inner) and not prober.replies[target.inner, mtu]


def _judge(prober: Pinger, targets: Sequence[TunnelTarget], mtu: int) -> Iterator[Check]:
    """A fault towards only some hosts is a warning here. It is theirs, and they report an error."""
    passing = [target for target in targets if prober.replies[target.inner, mtu]]
    blocked = [target for target in targets if _is_blocked(prober, target, mtu)]
    limited = [target for target in targets if target not in passing and prober.replies[target.inner, SMALL] >= ENOUGH]
    rest = f"; the tunnel works to {_addresses(passing)}" if passing else ""
    if blocked:
        # A host that does not run a kubelet may still be joining, and then has no tunnel yet.
        is_certain = not passing and any(prober.handshake(each.address) == 0 for each in blocked)
        message = f"answers come from {_addresses(blocked)} directly, but not through UDP port {tunnel.PORT}{rest}"
        yield findings.TUNNEL_BLOCKED.check(message, severity="error" if is_certain else "warning")
    if limited:
        overhead = tunnel.OVERHEAD[6 if ":" in limited[0].address else 4]
        message = (
            f"packets of {_largest(prober, limited[0].inner, mtu)} bytes pass through the tunnel to "
            f"{limited[0].address}, but none of {mtu} bytes, which need an MTU of {mtu + overhead} on the path{rest}"
        )
        yield findings.TUNNEL_MTU.check(message, severity="warning" if passing else "error")
    if not (passing or blocked or any(_answers(prober, target.inner) for target in targets)):
        message = f"no answer from {_addresses(targets)} through the tunnel, nor directly on TCP port {kubelet.PORT}"
        yield findings.TUNNEL_NOT_CHECKED.check(message)


def _largest(prober: Pinger, address: str, mtu: int) -> int:
    """Return the size of the largest packet that passes, to 10 bytes."""
    sizes = range(mtu - 10, mtu - 500, -10)
    for size in sizes:
        prober.echo(address, size)
    prober.wait(ROUND_S)
    return next((size for size in sizes if prober.replies[address, size]), SMALL)


def _addresses(targets: Sequence[TunnelTarget]) -> str:
    return format_names(sorted(target.address for target in targets), SHOWN)
