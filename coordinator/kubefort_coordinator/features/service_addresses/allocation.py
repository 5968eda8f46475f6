"""Decide which Service has which address. Pure.

An address is recorded twice: in the coordinator's state and in the Service's status. Either can be restored from an
older backup, so a Service keeps an address that is in both, then one that is in its status, then one that is recorded.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import islice

from kubefort import findings
from kubefort.model.network.service_addresses import (
    ADDRESSES_ANNOTATION,
    POOL_ANNOTATION,
    SHARING_ANNOTATION,
    AddressPool,
    ServiceLoadBalancer,
    parse_address,
    usable_addresses,
)
from kubefort.model.reports.health import Finding

from kubefort_coordinator.features.service_addresses.client import MAX_SHARED_PORTS, LoadBalancerService
from kubefort_coordinator.features.service_addresses.progress import problem

MAX_SHARING = 100
"""No further Service gets an address that this many have, because the specs of its nodes list them all."""
MAX_TRIED = 8
"""A Service tries this many of the addresses with its sharing key, and then takes a free one."""


@dataclass
class Allocation:
    """The result of `allocate`.

    Attributes:
        addresses: Service → what its status must list. A Service that is not Kubefort's to change is missing.
        owners: Address → the Services that have it, the one that had it first at the front.
        problems: Why Services lack an address.
    """

    addresses: dict[str, tuple[str, ...]] = field(default_factory=dict)
    owners: dict[str, list[LoadBalancerService]] = field(default_factory=dict)
    problems: list[Finding] = field(default_factory=list)


def allocate(
    pool: ServiceLoadBalancer | None,
    services: Iterable[LoadBalancerService],
    recorded: Mapping[str, str],
    reserved: Collection[str],
) -> Allocation:
    """Give out the pools' addresses, to older Services first.

    `recorded` maps each address to the Service that had it first. `reserved` addresses belong to hosts or to the API.
    """
    pools = {each.name: each for each in (pool.all_pools if pool else ())}
    usable = {a: name for name, each in pools.items() for a in usable_addresses(each.addresses) if a not in reserved}
    result = Allocation()
    wants = list[_Want]()
    foreign: set[str] = set()
    for service in sorted(services, key=lambda each: (each.created, each.key)):
        own = service.own_status or (
            bool(service.ingress) and all(recorded.get(each) == service.key for each in service.ingress)
        )
        left = _why_left(pool, service, usable, own) if pool is not None and service.balanced else ""
        if left is None:
            result.addresses[service.key] = ()
            try:
                wants.append(_Want(service, _requests(service)))
            except ValueError as error:
                result.problems.append(problem(service.key, findings.INVALID_ADDRESS_REQUEST, str(error)))
        elif own:
            result.addresses[service.key] = ()
        else:
            foreign.update(service.ingress)
            if left:
                result.problems.append(problem(service.key, findings.LEFT_TO_OTHER, left))
    _Allocator(pools, usable, recorded, foreign).run(wants, result)
    return result


def _why_left(
    pool: ServiceLoadBalancer, service: LoadBalancerService, usable: Collection[str], own: bool
) -> str | None:
    """Return None if Kubefort serves the Service. Otherwise return what to report, or "" if all is as configured.

    Nothing shows whether another load balancer is still installed, so only the operator can end its claim.
    """
    if service.load_balancer_class == pool.load_balancer_class:
        return None
    if service.load_balancer_class or pool.require_class:
        if not any(each in usable for each in service.ingress):
            return ""
        why = f"its address is in Kubefort's pool, but its loadBalancerClass is not {pool.load_balancer_class}"
        remedy = "create the Service again with that class"
    elif service.claimed_in:
        why = f"it has the annotation {service.claimed_in}"
        remedy = "remove the annotation"
    elif not own and not all(each in usable for each in service.ingress):
        why = "its status has an address outside Kubefort's pool"
        remedy = "add the address to serviceLoadBalancer.addresses, or create the Service again"
    elif service.requested_in != ADDRESSES_ANNOTATION and not _all_usable(service.requested, usable):
        why = f"its annotation {service.requested_in} requests an address outside Kubefort's pool"
        remedy = "add the address to serviceLoadBalancer.addresses, or remove the annotation"
    else:
        return None
    return f"it is left to another load balancer, because {why}; if that load balancer is gone, {remedy}"


def _all_usable(requested: str, usable: Collection[str]) -> bool:
    try:
        return all(str(parse_address(each)) in usable for each in requested.split(","))
    except ValueError:
        return False


def _requests(service: LoadBalancerService) -> dict[int, str]:
    """Return IP version → the requested address. Raises ValueError with a message for the Service's author."""
    if service.unproxied:  # no node would hold its address, which is an error of the cluster
        raise ValueError(f"it gets no address, because kube-proxy ignores Services with the label {service.unproxied}")
    texts = service.requested.split(",") if service.requested else []
    found: dict[int, str] = {}
    for text in (*texts, *filter(None, (service.requested_ip,))):
        try:
            address = parse_address(text)
        except ValueError:
            where = f"spec.loadBalancerIP or the annotation {service.requested_in}"
            raise ValueError(f"{text[:60]!a} in {where} is not an IP address") from None
        if address.version not in service.families:
            raise ValueError(f"{address} is requested, but spec.ipFamilies does not include IPv{address.version}")
        if found.setdefault(address.version, str(address)) != str(address):
            raise ValueError(f"{found[address.version]} and {address} are requested; expected one for each IP family")
    return found


def _family(address: str) -> int:
    return 6 if ":" in address else 4


@dataclass
class _Want:
    service: LoadBalancerService
    requests: dict[int, str]
    got: dict[int, str] = field(default_factory=dict)

    @property
    def missing(self) -> list[int]:
        return [family for family in self.service.families if family not in self.got]


class _Owners:
    """The Services that have one address, with totals, so that a further one is not compared with each of them."""

    def __init__(self, address: str) -> None:
        self.services: list[LoadBalancerService] = []
        self._address = address
        self._ports: set[tuple[str, int]] = set()
        self._by_key = Counter[str]()
        self._by_request = Counter[str]()
        self._by_both = Counter[tuple[str, str]]()

    def add(self, want: _Want) -> None:
        service = want.service
        requests = self._address in want.requests.values()
        self.services.append(service)
        self._ports |= service.ports
        self._by_request[service.namespace] += requests
        if service.sharing_key:
            self._by_key[service.sharing_key] += 1
            self._by_both[service.namespace, service.sharing_key] += requests

    def sharing_blocker(self, want: _Want) -> str:
        """Return why a Service cannot share the address, or "" if it can.

        Each owner must have its sharing key, or request the address from the same namespace. Otherwise a tenant could
        open ports on another's address. With Local, one node must suit all.
        """
        new = want.service
        first = self.services[0]
        consenting = self._by_key[new.sharing_key]
        if self._address in want.requests.values():
            consenting += self._by_request[new.namespace] - self._by_both[new.namespace, new.sharing_key]
        if consenting < len(self.services):
            return f"to share it, give both the annotation {SHARING_ANNOTATION} with the same value"
        if max(len(new.ports), len(first.ports)) > MAX_SHARED_PORTS:
            return f"a Service with more than {MAX_SHARED_PORTS} ports cannot share an address"
        if common := new.ports & self._ports:
            protocol, port = min(common)
            return f"both have the port {port}/{protocol}"
        same_pods = new.namespace == first.namespace and new.selector and new.selector == first.selector
        if new.local != first.local or (new.local and not same_pods):
            return (
                "to share it, both need the same externalTrafficPolicy, and with Local the same namespace and selector"
            )
        return ""


class _Allocator:
    """`usable` maps each address to the name of its pool."""

    def __init__(
        self,
        pools: Mapping[str, AddressPool],
        usable: Mapping[str, str],
        recorded: Mapping[str, str],
        foreign: set[str],
    ) -> None:
        self._pools = pools
        self._usable = usable
        self._recorded = recorded
        self._foreign = foreign
        self._automatic = [name for name, pool in pools.items() if pool.auto_assign]
        self._free = dict(usable)
        self._owners: dict[str, _Owners] = {}
        self._by_sharing_key: dict[tuple[str, int], dict[str, None]] = {}
        self._families = {(name, _family(address)) for address, name in usable.items()}
        self._unrequested: dict[tuple[str, int], list[str]] = {key: [] for key in self._families}

    def run(self, wants: list[_Want], result: Allocation) -> None:
        before: dict[str, list[str]] = {}
        for address, key in self._recorded.items():
            before.setdefault(key, []).append(address)
        for want in wants:
            self._take(want, (each for each in want.service.ingress if self._recorded.get(each) == want.service.key))
        for address in self._foreign:
            self._free.pop(address, None)
        for want in wants:
            self._take(want, want.service.ingress)
        for want in wants:
            self._take(want, before.get(want.service.key, ()))
        requested = {address for want in wants for address in want.requests.values()}
        for address in reversed(self._free):
            if address not in requested:
                self._unrequested[self._usable[address], _family(address)].append(address)
        for want in wants:
            result.problems += self._complete(want)
            got = (want.got[family] for family in want.service.families if family in want.got)
            result.addresses[want.service.key] = tuple(got)
        result.owners = {address: owners.services for address, owners in self._owners.items()}

    def _take(self, want: _Want, addresses: Iterable[str]) -> None:
        for address in addresses:
            family = _family(address)
            if family in want.missing and want.requests.get(family, address) == address and self._fits(want, address):
                want.got[family] = address
                self._free.pop(address, None)
                self._owners.setdefault(address, _Owners(address)).add(want)
                if want.service.sharing_key:
                    self._by_sharing_key.setdefault((want.service.sharing_key, family), {})[address] = None

    def _fits(self, want: _Want, address: str) -> bool:
        available = address in self._free or (address in self._owners and not self._objection(want, address))
        return available and self._in_pool(want, address)

    def _in_pool(self, want: _Want, address: str) -> bool:
        """With an unknown pool, any will do: a typing error or a renamed pool must not take an address away."""
        name = self._usable.get(address)
        return name is not None and (want.service.pool == name or want.service.pool not in self._pools)

    def _objection(self, want: _Want, address: str) -> str:
        return self._owners[address].sharing_blocker(want) if address in self._owners else ""

    def _complete(self, want: _Want) -> Iterator[Finding]:
        """Give a Service the addresses that it lacks. With RequireDualStack, it gets all of them or none."""
        service = want.service
        if service.pool and service.pool not in self._pools:
            message = f"the pool {service.pool[:63]!a} in the annotation {POOL_ANNOTATION} does not exist"
            yield problem(service.key, findings.UNKNOWN_POOL, f"{message}; expected one of {', '.join(self._pools)}")
            return
        chosen = {family: want.requests.get(family) or self._next(want, family) for family in want.missing}
        for each in chosen.values():
            if each in self._owners and len(self._owners[each].services) >= MAX_SHARING:
                yield problem(service.key, findings.ADDRESS_IN_USE, f"at most {MAX_SHARING} Services can share {each}")
                return
        failed = [family for family, address in chosen.items() if not self._fits(want, address)]
        if not (failed and service.needs_all):
            self._take(want, chosen.values())
        for family in failed:
            names = [service.pool] if service.pool else self._automatic
            where = f"the pool {names[0]}" if len(names) == 1 else "the set of pools with autoAssign"
            if address := want.requests.get(family):
                if self._in_pool(want, address):
                    parts = (f"{address} is in use by another Service", self._objection(want, address))
                    yield problem(service.key, findings.ADDRESS_IN_USE, "; ".join(filter(None, parts)))
                else:
                    message = f"{address} is not an address of {where if service.pool else 'any pool'}"
                    yield problem(service.key, findings.ADDRESS_NOT_IN_POOL, message)
            elif any((name, family) in self._families for name in names):
                yield problem(service.key, findings.POOL_EXHAUSTED, f"{where} has no free IPv{family} address")
            elif service.needs_all or not want.got:
                other = any(found == family for _, found in self._families)
                remedy = f"; choose another pool with the annotation {POOL_ANNOTATION}" if other else ""
                yield problem(service.key, findings.POOL_EXHAUSTED, f"{where} has no IPv{family} addresses{remedy}")

    def _next(self, want: _Want, family: int) -> str:
        """Return an address that the Service can share, or the first free one that no Service requests, or ""."""
        for address in islice(self._by_sharing_key.get((want.service.sharing_key, family), ()), MAX_TRIED):
            if self._fits(want, address):
                return address
        for name in [want.service.pool] if want.service.pool else self._automatic:
            stack = self._unrequested.get((name, family), [])
            while stack and stack[-1] not in self._free:
                stack.pop()
            if stack:
                return stack[-1]
        return ""
