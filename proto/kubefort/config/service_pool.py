"""Validate serviceLoadBalancer, the pool of addresses for Services."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterator, Sequence

from kubefort.config.problem import Problem
from kubefort.kubeadm.proxy import needs_strict_arp
from kubefort.model.cluster import Cluster, HostEntry
from kubefort.model.service_addresses import MAX_POOL, AddressRange, parse_range, usable_addresses

_PATH = "serviceLoadBalancer"
_SPECIAL = ("0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3", "::/8", "fe80::/10", "ff00::/8")
_EXAMPLES = "10.0.0.200-10.0.0.220, 10.0.0.192/28 or 10.0.0.200"


def pool_problems(
    cluster: Cluster, hosts: Sequence[HostEntry], is_label_key: Callable[[str], bool]
) -> Iterator[Problem]:
    """Yield the problems of the pool, including its overlaps with the addresses of the cluster and of `hosts`."""
    pool = cluster.service_load_balancer
    if pool is None:
        return
    if not 1 <= pool.vrid <= 255:
        yield Problem(f"{_PATH}.vrid", f"{pool.vrid} must be between 1 and 255")
    elif cluster.vip is not None and pool.vrid == cluster.vip.vrid:
        yield Problem(f"{_PATH}.vrid", f"{pool.vrid} is also vip.vrid; choose a different number")
    if not 0 <= pool.node_grace_seconds <= 3600:
        yield Problem(f"{_PATH}.nodeGraceSeconds", f"{pool.node_grace_seconds} must be between 0 and 3600")
    if pool.interface and not re.fullmatch(r"[^\s/:]{1,15}", pool.interface):
        yield Problem(f"{_PATH}.interface", f'"{pool.interface}" is not a valid interface name')
    if not is_label_key(pool.load_balancer_class):
        yield Problem(f"{_PATH}.loadBalancerClass", f'"{pool.load_balancer_class}" must look like example.org/name')
    if pool.require_class and re.match(r"v1\.2[01]\.", cluster.kubernetes_version):
        yield Problem(f"{_PATH}.requireClass", "Services have a loadBalancerClass only in Kubernetes 1.22 and newer")
    ipvs = cluster.kube_proxy.get("ipvs")
    if needs_strict_arp(cluster) and isinstance(ipvs, dict) and ipvs.get("strictARP") is False:
        yield Problem("kubeProxy.ipvs.strictARP", "must be true, or every node answers for every address of the pool")
    if not 1 <= len(pool.addresses) <= 256:
        yield Problem(
            f"{_PATH}.addresses", f"needs 1 to 256 entries such as {_EXAMPLES}; to turn it off, set {_PATH}: null"
        )
        return
    taken, size = dict(_taken(cluster, hosts)), 0
    for number, text in enumerate(pool.addresses):
        path = f"{_PATH}.addresses[{number}]"
        try:
            found = parse_range(text)
        except ValueError as error:
            yield Problem(path, f"{error}; expected a form such as {_EXAMPLES}")
            continue
        size += found.size
        if size > MAX_POOL:
            yield Problem(path, f"{text} makes the pool larger than {MAX_POOL} addresses; for IPv6, use a /120")
            return
        yield from _range_problems(cluster, path, text, found)
        yield from (Problem(path, f"{text} overlaps {what}") for what, other in taken.items() if found.overlaps(other))
        taken[f"addresses[{number}] ({text})"] = found


def _range_problems(cluster: Cluster, path: str, text: str, found: AddressRange) -> Iterator[Problem]:
    skipped = found.size - len(usable_addresses((text,)))
    if any(found.overlaps(parse_range(each)) for each in _SPECIAL):
        yield Problem(path, f"{text} is not a range of usable unicast addresses")
    elif skipped == found.size:
        yield Problem(path, f"{text} has only network or broadcast addresses")
    elif skipped:
        yield Problem(path, f"{skipped} of {text} may be network or broadcast addresses and are not used", "warning")
    if all((":" in subnet) != (found.first.version == 6) for subnet in cluster.service_subnets):
        yield Problem(path, f"not used, because serviceSubnets has no IPv{found.first.version} subnet", "warning")


def _taken(cluster: Cluster, hosts: Sequence[HostEntry]) -> Iterator[tuple[str, AddressRange]]:
    named = [
        ("the virtual IP", cluster.vip.address if cluster.vip else ""),
        ("the endpoint", cluster.endpoint.rpartition(":")[0].strip("[]")),
        *((f"the address of host {each.name}", each.address) for each in hosts),
        *(("the pod subnet", each) for each in cluster.pod_subnets),
        *(("the Service subnet", each) for each in cluster.service_subnets),
    ]
    for what, text in named:
        with contextlib.suppress(ValueError):  # a DNS name, or an error that is reported for that setting
            yield f"{what} ({text})", parse_range(text)
