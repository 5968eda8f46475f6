"""Check the tunnel to a sample of the hosts on other subnets (docs/concepts/health.md).

A probe that gets no answer shows nothing by itself. A fault is reported only if, at the same time and from the same
host, a probe that differs in one respect is answered: one outside the tunnel, or a smaller one.
"""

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
MIN_REPLIES = 8
"""A probe counts as blocked only if it got no reply in any round, while the probe it is compared with got this many."""
SMALL_PACKET_BYTES = 100
MAX_NAMED_HOSTS = 3
_ACCEPTED = 0
"""The result of a TCP handshake that succeeded. Any other is an errno."""


class TunnelTarget(NamedTuple):
    """A host's address, and its address inside the tunnel."""

    address: str
    inner: str


async def check_tunnel(host: Host, node_address: str) -> tuple[Check, ...]:
    """Return the failed checks of this host's tunnel. Takes one round trip if none fails, and otherwise about 2 s."""
    device_index = device.index()
    if not device_index:
        return ()
    try:
        return await asyncio.to_thread(_check_sample, host, node_address, device_index, await device.mtu())
    except (KubefortError, OSError) as error:
        return (findings.TUNNEL_NOT_CHECKED.check(describe(error)),)


def _check_sample(host: Host, node_address: str, device_index: int, mtu: int) -> tuple[Check, ...]:
    if not mtu:
        return ()
    targets = sample(node_address, host.route_file.routes, host.routes.read(), device_index)
    if not targets:
        return ()
    with Pinger(ipv6=":" in node_address) as pinger:
        _probe(pinger, targets, mtu)
        return tuple(_judge(pinger, targets, mtu))


def sample(
    node_address: str, pod_routes: Mapping[str, str], kernel_routes: Sequence[KernelRoute], device_index: int
) -> list[TunnelTarget]:
    """Choose up to PER_SUBNET hosts of each subnet among those whose kernel route uses the tunnel's device.

    `pod_routes` maps each pod CIDR to the address of its host.
    """

    def shuffle_key(cidr: str) -> bytes:
        # Each host makes another choice, and the same one each time.
        return hashlib.sha256(f"{node_address} {cidr}".encode()).digest()

    local = ipaddress.ip_address(node_address)
    host_bits = local.max_prefixlen - _assumed_prefix_length(local, kernel_routes)
    tunneled = {route.destination for route in kernel_routes if route.device == device_index}
    cidrs_by_subnet: dict[int, list[str]] = {}
    for cidr in sorted(pod_routes, key=shuffle_key):
        destination, gateway = pack_route(cidr, pod_routes[cidr])
        is_same_family = len(gateway) == len(local.packed)
        if destination in tunneled and is_same_family:
            subnet = int.from_bytes(gateway, "big") >> host_bits
            cidrs_by_subnet.setdefault(subnet, []).append(cidr)

    # Every subnet gets its first target before any gets a second.
    chosen: list[str] = []
    for position in range(PER_SUBNET):
        chosen += [cidrs[position] for cidrs in cidrs_by_subnet.values() if position < len(cidrs)]
    # Inside the tunnel, a host has the first address of its pod CIDR.
    return [TunnelTarget(pod_routes[cidr], str(ipaddress.ip_network(cidr)[1])) for cidr in chosen[:MAX_TARGETS]]


def _assumed_prefix_length(
    local: ipaddress.IPv4Address | ipaddress.IPv6Address, kernel_routes: Sequence[KernelRoute]
) -> int:
    """Guess the size of the other hosts' subnets: a /24 or /64, or that of this host's subnet if it is smaller."""
    prefix_length = 24 if local.version == 4 else 64
    # A packed destination is an address, and then one byte with the prefix length.
    local_destination = local.packed + bytes((local.max_prefixlen,))
    for route in kernel_routes:
        is_local_subnet = not route.gateway and is_within(local_destination, (route.destination,))
        route_prefix_length = route.destination[-1]
        is_host_route = route_prefix_length >= local.max_prefixlen
        if is_local_subnet and not is_host_route:
            prefix_length = max(prefix_length, route_prefix_length)
    return prefix_length


def _probe(pinger: Pinger, targets: Sequence[TunnelTarget], mtu: int) -> None:
    """Probe each target until a full-size packet has passed. Do not wait for a host that is down or not a node yet."""
    for round_number in range(ROUNDS):
        is_retry = round_number > 0
        for target in targets:
            pinger.echo(target.inner, mtu)
            pinger.echo(target.inner, SMALL_PACKET_BYTES)
            pinger.echo(target.address, SMALL_PACKET_BYTES)
            # The kubelet logs each connection, so connect only if the first round has left a doubt.
            if is_retry:
                pinger.connect(target.inner, kubelet.PORT)
                pinger.connect(target.address, kubelet.PORT)
        pinger.wait(ROUND_S)
        targets = [target for target in targets if not pinger.replies[target.inner, mtu]]
        if is_retry:
            targets = [target for target in targets if _may_be_running_node(pinger, target)]
        if not targets:
            return


def _may_be_running_node(pinger: Pinger, target: TunnelTarget) -> bool:
    """Return False for a host whose kubelet port is closed, or that has not answered any probe."""
    if pinger.handshake(target.address) == errno.ECONNREFUSED:
        return False
    return _has_answered(pinger, target.address) or _has_answered(pinger, target.inner)


def _has_answered(pinger: Pinger, address: str) -> bool:
    if pinger.replies[address, SMALL_PACKET_BYTES]:
        return True
    return pinger.handshake(address) in (_ACCEPTED, errno.ECONNREFUSED)


def _is_blocked(pinger: Pinger, target: TunnelTarget, mtu: int) -> bool:
    """Return whether a host answers directly, but not at all through the tunnel."""
    direct_replies = pinger.replies[target.address, SMALL_PACKET_BYTES]
    if direct_replies:
        is_reachable = direct_replies >= MIN_REPLIES
    else:
        # A router may drop all ICMP between the subnets. The kubelet's port then shows that the host is reachable.
        is_reachable = pinger.handshake(target.address) == _ACCEPTED
    return is_reachable and not _has_answered(pinger, target.inner) and not pinger.replies[target.inner, mtu]


def _judge(pinger: Pinger, targets: Sequence[TunnelTarget], mtu: int) -> Iterator[Check]:
    """Yield a check for each kind of fault that the probes show.

    If the tunnel works to some hosts, a fault is only a warning: it lies with the others, which report an error.
    """
    # `replies` counts the answers by address and packet size. The tunnel to a host passes full-size packets, or is
    # blocked although the host answers directly, or passes only small packets. Other hosts show nothing.
    passing = [target for target in targets if pinger.replies[target.inner, mtu]]
    blocked = [target for target in targets if _is_blocked(pinger, target, mtu)]
    small_only = [
        target
        for target in targets
        if target not in passing and pinger.replies[target.inner, SMALL_PACKET_BYTES] >= MIN_REPLIES
    ]
    suffix = f"; the tunnel works to {_format_addresses(passing)}" if passing else ""
    if blocked:
        # A host that does not run a kubelet may still be joining, and then has no tunnel yet.
        is_certain = not passing and any(pinger.handshake(target.address) == _ACCEPTED for target in blocked)
        message = f"answers come from {_format_addresses(blocked)} directly, but not through UDP port {tunnel.PORT}"
        yield findings.TUNNEL_BLOCKED.check(message + suffix, severity="error" if is_certain else "warning")
    if small_only:
        example = small_only[0]
        overhead = tunnel.OVERHEAD[6 if ":" in example.address else 4]
        largest = _largest_passing_size(pinger, example.inner, mtu)
        message = (
            f"packets of {largest} bytes pass through the tunnel to {example.address}, "
            f"but none of {mtu} bytes, which need an MTU of {mtu + overhead} on the path"
        )
        yield findings.TUNNEL_MTU.check(message + suffix, severity="warning" if passing else "error")
    if not passing and not blocked and not any(_has_answered(pinger, target.inner) for target in targets):
        addresses = _format_addresses(targets)
        message = f"no answer from {addresses} through the tunnel, nor directly on TCP port {kubelet.PORT}"
        yield findings.TUNNEL_NOT_CHECKED.check(message)


def _largest_passing_size(pinger: Pinger, address: str, mtu: int) -> int:
    """Return the size of the largest packet that passes, to 10 bytes."""
    sizes = range(mtu - 10, mtu - 500, -10)
    for size in sizes:
        pinger.echo(address, size)
    pinger.wait(ROUND_S)
    passing_sizes = [size for size in sizes if pinger.replies[address, size]]
    return max(passing_sizes, default=SMALL_PACKET_BYTES)


def _format_addresses(targets: Sequence[TunnelTarget]) -> str:
    return format_names(sorted(target.address for target in targets), MAX_NAMED_HOSTS)
