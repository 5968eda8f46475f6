"""Decide which Service has which address. Pure.

An address is recorded twice: in the coordinator's state and in the Service's status. Either can be restored from an
older backup, so a Service keeps an address that is in both, then one that is in its status, then one that is recorded.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from kubefort.model import health
from kubefort.model.service_addresses import (
    ADDRESSES_ANNOTATION,
    ServiceLoadBalancer,
    parse_address,
    usable_addresses,
)

from kubefort_coordinator.clients.kubernetes.services import Service
from kubefort_coordinator.desired.service_progress import Notice


@dataclass
class Allocation:
    """The result of `allocate`.

    Attributes:
        addresses: Service → what its status must list. A Service that is not Kubefort's to change is missing.
        notices: Why Services lack an address.
    """

    addresses: dict[str, tuple[str, ...]] = field(default_factory=dict)
    notices: list[Notice] = field(default_factory=list)


def allocate(
    pool: ServiceLoadBalancer | None,
    services: Iterable[Service],
    recorded: Mapping[str, str],
    reserved: Collection[str],
) -> Allocation:
    """Give out the pool's addresses, to older Services first.

    `recorded` maps each address to the Service that had it. `reserved` addresses belong to hosts or to the API.
    """
    usable = dict.fromkeys(each for each in usable_addresses(pool.addresses if pool else ()) if each not in reserved)
    result, wants = Allocation(), list[_Want]()
    foreign: set[str] = set()
    for service in sorted(services, key=lambda each: (each.created, each.key)):
        own = service.own_status or (
            bool(service.ingress) and all(recorded.get(each) == service.key for each in service.ingress)
        )
        if pool is not None and _is_served(pool, service, own or all(each in usable for each in service.ingress)):
            result.addresses[service.key] = ()
            try:
                wants.append(_Want(service, _requests(service)))
            except ValueError as error:
                result.notices.append(Notice(service.key, health.INVALID_ADDRESS_REQUEST, str(error)))
        elif own:
            result.addresses[service.key] = ()
        else:
            foreign.update(service.ingress)
    _Allocator(usable, recorded, foreign).run(wants, result)
    return result


def _is_served(pool: ServiceLoadBalancer, service: Service, may_write_status: bool) -> bool:
    if not service.balanced:
        return False
    if service.load_balancer_class:
        return service.load_balancer_class == pool.load_balancer_class
    return may_write_status and not pool.require_class and not service.metallb


def _requests(service: Service) -> dict[int, str]:
    """Return IP version → the requested address. Raises ValueError with a message for the Service's author."""
    if service.unproxied:  # no node would hold its address, which is an error of the cluster
        raise ValueError(f"it gets no address, because kube-proxy ignores Services with the label {service.unproxied}")
    texts = service.requested.split(",") if service.requested else []
    found: dict[int, str] = {}
    for text in (*texts, *filter(None, (service.requested_ip,))):
        try:
            address = parse_address(text)
        except ValueError:
            where = f"spec.loadBalancerIP or the annotation {ADDRESSES_ANNOTATION}"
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
    service: Service
    requests: dict[int, str]
    got: dict[int, str] = field(default_factory=dict)

    @property
    def missing(self) -> list[int]:
        return [family for family in self.service.families if family not in self.got]


class _Allocator:
    def __init__(self, usable: Mapping[str, None], recorded: Mapping[str, str], foreign: set[str]) -> None:
        self._usable, self._recorded, self._foreign = usable, recorded, foreign
        self._free = dict(usable)
        self._families = {_family(each) for each in usable}
        self._unrequested: dict[int, list[str]] = {4: [], 6: []}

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
                self._unrequested[_family(address)].append(address)
        for want in wants:
            result.notices += self._complete(want)
            got = (want.got[family] for family in want.service.families if family in want.got)
            result.addresses[want.service.key] = tuple(got)

    def _take(self, want: _Want, addresses: Iterable[str]) -> None:
        for address in addresses:
            family = _family(address)
            if address in self._free and family in want.missing and want.requests.get(family, address) == address:
                want.got[family] = address
                del self._free[address]

    def _complete(self, want: _Want) -> Iterator[Notice]:
        """Give a Service the addresses that it lacks. With RequireDualStack, it gets all of them or none."""
        service = want.service
        chosen = {family: want.requests.get(family) or self._next(family) for family in want.missing}
        failed = [family for family, address in chosen.items() if address not in self._free]
        if not (failed and service.needs_all):
            self._take(want, chosen.values())
        for family in failed:
            if address := want.requests.get(family):
                if address in self._usable:
                    yield Notice(service.key, health.ADDRESS_IN_USE, f"{address} is in use by another Service")
                else:
                    yield Notice(service.key, health.ADDRESS_NOT_IN_POOL, f"{address} is not an address of the pool")
            elif family in self._families:
                yield Notice(service.key, health.POOL_EXHAUSTED, f"the pool has no free IPv{family} address")
            elif service.needs_all or not want.got:
                yield Notice(service.key, health.POOL_EXHAUSTED, f"the pool has no IPv{family} addresses")

    def _next(self, family: int) -> str:
        """Return the first free address that no Service requests, or ""."""
        stack = self._unrequested[family]
        while stack and stack[-1] not in self._free:
            stack.pop()
        return stack[-1] if stack else ""
