"""Decide which Service has which address. Pure.

An address is recorded twice: in the coordinator's state and in the Service's status. Either can be restored from an
older backup, so a Service keeps an address that is in both, then one that is in its status, then one that is recorded.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Collection, Iterable, Mapping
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
    settings: ServiceLoadBalancer | None,
    services: Iterable[LoadBalancerService],
    recorded: Mapping[str, str],
    reserved: Collection[str],
) -> Allocation:
    """Give out the pools' addresses, to older Services first.

    `recorded` maps each address to the Service that had it first. `reserved` addresses belong to hosts or to the API.
    """
    pools = {pool.name: pool for pool in settings.all_pools} if settings else {}
    usable = _pool_names_by_address(pools.values(), reserved)
    result = Allocation()
    applicants: list[_RequestingService] = []
    # The addresses that other load balancers have given out.
    foreign: set[str] = set()

    # Each Service is served by Kubefort, was served by it and now loses its addresses, or is not Kubefort's to change.
    for service in sorted(services, key=lambda service: (service.created, service.key)):
        has_status_from_kubefort = _has_status_from_kubefort(service, recorded)
        why_left_to_other = None
        is_served = False
        if settings is not None and service.balanced:
            why_left_to_other = _why_left_to_other(settings, service, usable, has_own_status=has_status_from_kubefort)
            is_served = why_left_to_other is None and not _is_excluded_by_class(settings, service)

        if is_served:
            result.addresses[service.key] = ()
            try:
                applicants.append(_RequestingService(service, _requested_addresses(service)))
            except ValueError as error:
                result.problems.append(problem(service.key, findings.INVALID_ADDRESS_REQUEST, str(error)))
        elif has_status_from_kubefort:
            # Kubefort no longer serves it, so it loses its addresses.
            result.addresses[service.key] = ()
        else:
            foreign.update(service.ingress)
            if why_left_to_other:
                result.problems.append(problem(service.key, findings.LEFT_TO_OTHER, why_left_to_other))

    _Allocator(pools, usable, recorded, foreign).run(applicants, result)
    return result


def _pool_names_by_address(pools: Iterable[AddressPool], reserved: Collection[str]) -> dict[str, str]:
    """Return the addresses that Services may get, in order, each with the name of its pool."""
    usable = {}
    for pool in pools:
        for address in usable_addresses(pool.addresses):
            if address not in reserved:
                usable[address] = pool.name
    return usable


def _has_status_from_kubefort(service: LoadBalancerService, recorded: Mapping[str, str]) -> bool:
    """Return whether Kubefort wrote the Service's status, or has recorded all its addresses for it."""
    if service.own_status:
        return True
    return bool(service.ingress) and all(recorded.get(address) == service.key for address in service.ingress)


def _is_excluded_by_class(settings: ServiceLoadBalancer, service: LoadBalancerService) -> bool:
    """Return whether the Service has another loadBalancerClass than Kubefort's, or lacks one that is required."""
    if service.load_balancer_class == settings.load_balancer_class:
        return False
    return bool(service.load_balancer_class) or settings.require_class


def _why_left_to_other(
    settings: ServiceLoadBalancer, service: LoadBalancerService, usable: Collection[str], *, has_own_status: bool
) -> str | None:
    """Return a message if the Service is left to another load balancer although its author may not expect that.

    None means that Kubefort serves it, or that its loadBalancerClass plainly excludes it. Nothing shows whether
    another load balancer is still installed, so only the operator can end its claim.
    """
    if service.load_balancer_class == settings.load_balancer_class:
        return None
    if _is_excluded_by_class(settings, service):
        if not any(address in usable for address in service.ingress):
            return None
        reason = f"its address is in Kubefort's pool, but its loadBalancerClass is not {settings.load_balancer_class}"
        remedy = "create the Service again with that class"
    elif service.claimed_in:
        reason = f"it has the annotation {service.claimed_in}"
        remedy = "remove the annotation"
    elif not has_own_status and not all(address in usable for address in service.ingress):
        reason = "its status has an address outside Kubefort's pool"
        remedy = "add the address to serviceLoadBalancer.addresses, or create the Service again"
    elif service.requested_in != ADDRESSES_ANNOTATION and not _all_usable(service.requested, usable):
        reason = f"its annotation {service.requested_in} requests an address outside Kubefort's pool"
        remedy = "add the address to serviceLoadBalancer.addresses, or remove the annotation"
    else:
        return None
    return f"it is left to another load balancer, because {reason}; if that load balancer is gone, {remedy}"


def _all_usable(requested: str, usable: Collection[str]) -> bool:
    try:
        return all(str(parse_address(text)) in usable for text in requested.split(","))
    except ValueError:
        return False


def _requested_addresses(service: LoadBalancerService) -> dict[int, str]:
    """Return IP version → the requested address. Raises ValueError with a message for the Service's author."""
    if service.unproxied:
        # No node would hold its address, and that would be reported as an error of the cluster.
        raise ValueError(f"it gets no address, because kube-proxy ignores Services with the label {service.unproxied}")
    texts = service.requested.split(",") if service.requested else []
    if service.requested_ip:
        texts.append(service.requested_ip)

    requested: dict[int, str] = {}
    for text in texts:
        try:
            address = parse_address(text)
        except ValueError:
            where = f"spec.loadBalancerIP or the annotation {service.requested_in}"
            raise ValueError(f"{text[:60]!a} in {where} is not an IP address") from None
        if address.version not in service.families:
            raise ValueError(f"{address} is requested, but spec.ipFamilies does not include IPv{address.version}")
        earlier = requested.get(address.version)
        if earlier is not None and earlier != str(address):
            raise ValueError(f"{earlier} and {address} are requested; expected one for each IP family")
        requested[address.version] = str(address)
    return requested


def _family(address: str) -> int:
    return 6 if ":" in address else 4


@dataclass
class _RequestingService:
    """A Service that Kubefort serves, with the addresses that it requests and those that it has, by IP version."""

    service: LoadBalancerService
    requests: dict[int, str]
    assigned: dict[int, str] = field(default_factory=dict)

    @property
    def missing_families(self) -> list[int]:
        return [family for family in self.service.families if family not in self.assigned]


class _Owners:
    """The Services that have one address, with totals, so that a further one is not compared with each of them."""

    def __init__(self, address: str) -> None:
        self.services: list[LoadBalancerService] = []
        self._address = address
        self._ports: set[tuple[str, int]] = set()
        self._count_by_sharing_key: Counter[str] = Counter()
        # These two count only the owners that request the address explicitly.
        self._requesters_by_namespace: Counter[str] = Counter()
        self._requesters_by_namespace_and_key: Counter[tuple[str, str]] = Counter()

    def add(self, applicant: _RequestingService) -> None:
        service = applicant.service
        self.services.append(service)
        self._ports |= service.ports
        if service.sharing_key:
            self._count_by_sharing_key[service.sharing_key] += 1
        if self._address in applicant.requests.values():
            self._requesters_by_namespace[service.namespace] += 1
            if service.sharing_key:
                self._requesters_by_namespace_and_key[service.namespace, service.sharing_key] += 1

    def sharing_blocker(self, applicant: _RequestingService) -> str | None:
        """Return why a Service cannot share the address, or None if it can."""
        service = applicant.service
        first_owner = self.services[0]
        if not self._all_consent(applicant):
            return f"to share it, give both the annotation {SHARING_ANNOTATION} with the same value"
        if max(len(service.ports), len(first_owner.ports)) > MAX_SHARED_PORTS:
            return f"a Service with more than {MAX_SHARED_PORTS} ports cannot share an address"
        if common_ports := service.ports & self._ports:
            protocol, port = min(common_ports)
            return f"both have the port {port}/{protocol}"

        # With externalTrafficPolicy Local, the one node that holds the address must have pods of all its Services.
        has_same_selector = bool(service.selector) and service.selector == first_owner.selector
        has_same_pods = has_same_selector and service.namespace == first_owner.namespace
        if service.local != first_owner.local or (service.local and not has_same_pods):
            return (
                "to share it, both need the same externalTrafficPolicy, and with Local the same namespace and selector"
            )
        return None

    def _all_consent(self, applicant: _RequestingService) -> bool:
        """Return whether each owner has the applicant's sharing key, or both request the address from one namespace.

        Without this rule, a tenant could open ports on the address of another.
        """
        service = applicant.service
        consenting = self._count_by_sharing_key[service.sharing_key]
        if self._address in applicant.requests.values():
            already_counted = self._requesters_by_namespace_and_key[service.namespace, service.sharing_key]
            consenting += self._requesters_by_namespace[service.namespace] - already_counted
        return consenting >= len(self.services)


class _Allocator:
    """One run of giving out addresses.

    Args:
        pools: The pools by name.
        usable: Address → the name of its pool.
        recorded: Address → the Service that had it first.
        foreign: The addresses that other load balancers have given out.
    """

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
        self._automatic_pools = [name for name, pool in pools.items() if pool.auto_assign]
        self._free = set(usable)
        self._owners: dict[str, _Owners] = {}
        # (sharing key, IP version) → the addresses of Services with that key. The dict serves as an ordered set.
        self._shared_addresses: dict[tuple[str, int], dict[str, None]] = {}
        # (pool name, IP version) for each family that a pool has.
        self._pool_families = {(name, _family(address)) for address, name in usable.items()}
        # (pool name, IP version) → the addresses that no Service requests, in order. Some may have been taken since.
        self._unrequested: defaultdict[tuple[str, int], deque[str]] = defaultdict(deque)

    def run(self, applicants: list[_RequestingService], result: Allocation) -> None:
        """Give the applicants their addresses, and add those and the problems to `result`."""
        self._keep_existing_addresses(applicants)
        self._collect_unrequested(applicants)
        for applicant in applicants:
            result.problems += self._assign_missing(applicant)
            service = applicant.service
            families = [family for family in service.families if family in applicant.assigned]
            result.addresses[service.key] = tuple(applicant.assigned[family] for family in families)
        result.owners = {address: owners.services for address, owners in self._owners.items()}

    def _keep_existing_addresses(self, applicants: list[_RequestingService]) -> None:
        """Let the Services keep their addresses, in three rounds from the strongest claim to the weakest."""
        recorded_by_service: dict[str, list[str]] = {}
        for address, key in self._recorded.items():
            recorded_by_service.setdefault(key, []).append(address)

        # An address that is both in the status and recorded wins even against another load balancer.
        for applicant in applicants:
            service = applicant.service
            confirmed = [address for address in service.ingress if self._recorded.get(address) == service.key]
            self._assign_if_possible(applicant, confirmed)
        self._free -= self._foreign

        # Then come the addresses that are only in the status, and last those that are only recorded.
        for applicant in applicants:
            self._assign_if_possible(applicant, applicant.service.ingress)
        for applicant in applicants:
            self._assign_if_possible(applicant, recorded_by_service.get(applicant.service.key, ()))

    def _collect_unrequested(self, applicants: list[_RequestingService]) -> None:
        """Queue the free addresses for the Services that accept any. Requested ones are held back."""
        requested: set[str] = set()
        for applicant in applicants:
            requested.update(applicant.requests.values())
        for address, pool_name in self._usable.items():
            if address in self._free and address not in requested:
                self._unrequested[pool_name, _family(address)].append(address)

    def _assign_if_possible(self, applicant: _RequestingService, addresses: Iterable[str]) -> None:
        """Give a Service those of the addresses that it needs and may have."""
        for address in addresses:
            family = _family(address)
            requests_another = family in applicant.requests and applicant.requests[family] != address
            if family not in applicant.missing_families or requests_another or not self._may_have(applicant, address):
                continue
            applicant.assigned[family] = address
            self._free.discard(address)
            self._owners.setdefault(address, _Owners(address)).add(applicant)
            if sharing_key := applicant.service.sharing_key:
                shared = self._shared_addresses.setdefault((sharing_key, family), {})
                shared[address] = None  # a dict serves as an ordered set

    def _may_have(self, applicant: _RequestingService, address: str) -> bool:
        """Return whether the address is in the Service's pool, and is free or can be shared."""
        if address not in self._free:
            owners = self._owners.get(address)
            if owners is None or owners.sharing_blocker(applicant):
                return False
        return self._is_in_pool(applicant, address)

    def _is_in_pool(self, applicant: _RequestingService, address: str) -> bool:
        """Return whether the address is in the pool that the Service names, or in any pool if it names none."""
        if address not in self._usable:
            return False
        if applicant.service.pool not in self._pools:
            # An unknown pool counts as none: a typing error or a renamed pool must not take an address away.
            return True
        return self._usable[address] == applicant.service.pool

    def _pools_for(self, service: LoadBalancerService) -> list[str]:
        """Return the names of the pools from which a Service gets an address that it does not request."""
        return [service.pool] if service.pool else self._automatic_pools

    def _assign_missing(self, applicant: _RequestingService) -> list[Finding]:
        """Give a Service the addresses that it lacks, and return the problems. RequireDualStack gets all or none."""
        service = applicant.service
        if service.pool and service.pool not in self._pools:
            message = f"the pool {service.pool[:63]!a} in the annotation {POOL_ANNOTATION} does not exist"
            return [problem(service.key, findings.UNKNOWN_POOL, f"{message}; expected one of {', '.join(self._pools)}")]

        available = []
        failed_families = []
        for family in applicant.missing_families:
            address = applicant.requests.get(family) or self._choose_address(applicant, family)
            if address in self._owners and len(self._owners[address].services) >= MAX_SHARING:
                message = f"at most {MAX_SHARING} Services can share {address}"
                return [problem(service.key, findings.ADDRESS_IN_USE, message)]
            if address is not None and self._may_have(applicant, address):
                available.append(address)
            else:
                failed_families.append(family)
        must_get_none = service.needs_all and bool(failed_families)
        if not must_get_none:
            self._assign_if_possible(applicant, available)

        problems = []
        for family in failed_families:
            if family in applicant.requests:
                problems.append(self._explain_refused_request(applicant, applicant.requests[family]))
            elif shortage := self._explain_shortage(applicant, family):
                problems.append(shortage)
        return problems

    def _explain_refused_request(self, applicant: _RequestingService, address: str) -> Finding:
        """Return why a Service does not get the address that it requests."""
        service = applicant.service
        if not self._is_in_pool(applicant, address):
            pool = f"the pool {service.pool}" if service.pool else "any pool"
            return problem(service.key, findings.ADDRESS_NOT_IN_POOL, f"{address} is not an address of {pool}")

        message = f"{address} is in use by another Service"
        if address in self._owners:
            blocker = self._owners[address].sharing_blocker(applicant)
            if blocker:
                message += f"; {blocker}"
        return problem(service.key, findings.ADDRESS_IN_USE, message)

    def _explain_shortage(self, applicant: _RequestingService, family: int) -> Finding | None:
        """Return why no address of an IP version is left for a Service, or None if it can do without one."""
        service = applicant.service
        pool_names = self._pools_for(service)
        pools = f"the pool {pool_names[0]}" if len(pool_names) == 1 else "the set of pools with autoAssign"
        allowed_pool_has_family = any((name, family) in self._pool_families for name in pool_names)
        if allowed_pool_has_family:
            return problem(service.key, findings.POOL_EXHAUSTED, f"{pools} has no free IPv{family} address")
        if applicant.assigned and not service.needs_all:
            return None

        message = f"{pools} has no IPv{family} addresses"
        other_pool_has_family = any((name, family) in self._pool_families for name in self._pools)
        if other_pool_has_family:
            message += f"; choose another pool with the annotation {POOL_ANNOTATION}"
        return problem(service.key, findings.POOL_EXHAUSTED, message)

    def _choose_address(self, applicant: _RequestingService, family: int) -> str | None:
        """Return an address that the Service can share, or the first free one that no Service requests, or None."""
        shared = self._shared_addresses.get((applicant.service.sharing_key, family), ())
        for address in islice(shared, MAX_TRIED):
            if self._may_have(applicant, address):
                return address

        for pool_name in self._pools_for(applicant.service):
            queue = self._unrequested[pool_name, family]
            while queue and queue[0] not in self._free:
                queue.popleft()
            if queue:
                return queue[0]
        return None
