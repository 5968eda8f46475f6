"""The decoded host records, with the indexes that keep a question about one host from reading all of them."""

from collections.abc import Iterable

from kubefort.kubeadm.addresses import canonical
from kubefort.model.hosts.status import Facts
from kubefort.model.settings.cluster import CONTROL_PLANE

from kubefort_coordinator.core.state.records.documents import HostRecord


def identifiers(address: str, facts: Facts) -> set[str]:
    """Return the values that no other host should have: the machine ID, the product UUID and the addresses."""
    is_ipv6 = ":" in address
    other_family = [candidate for candidate in facts.addresses if (":" in candidate) != is_ipv6]
    # A host's second address is the first one of the other IP family, or the next one if that is the virtual IP.
    addresses = [address, *other_family[:2]]
    values = {canonical(host_address) for host_address in addresses}
    values.add(facts.machine_id)
    values.add(facts.product_uuid.lower())
    values.discard("")  # a fact that the host could not read
    return values


class HostIndex:
    """All hosts, and the control-plane hosts, by name and in enrolment order."""

    def __init__(self, hosts: Iterable[HostRecord]) -> None:
        self.all: dict[str, HostRecord] = {}
        self.control_planes: dict[str, HostRecord] = {}
        self._names_by_identifier: dict[str, tuple[str, ...]] = {}
        for host in hosts:
            self.put(host)

    def put(self, host: HostRecord) -> None:
        """Add a host, or replace its earlier record."""
        old = self.all.get(host.name)
        self.all[host.name] = host
        if old is not None and old.role != host.role:
            # Build the whole index again, to keep it in enrolment order.
            self.control_planes = {name: record for name, record in self.all.items() if record.role == CONTROL_PLANE}
        elif host.role == CONTROL_PLANE:
            self.control_planes[host.name] = host

        if old is None:
            self._add_identifiers(host)
        elif old.address != host.address or old.facts != host.facts:
            self._remove_identifiers(old)
            self._add_identifiers(host)

    def delete(self, name: str) -> None:
        host = self.all.pop(name, None)
        if host is not None:
            self._remove_identifiers(host)
        self.control_planes.pop(name, None)

    def sharing(self, keys: Iterable[str]) -> list[HostRecord]:
        """Return the hosts that have any of these `identifiers`, sorted by name."""
        names: set[str] = set()
        for key in keys:
            names.update(self._names_by_identifier.get(key, ()))
        return [self.all[name] for name in sorted(names)]

    def _add_identifiers(self, host: HostRecord) -> None:
        for identifier in identifiers(host.address, host.facts):
            names = self._names_by_identifier.get(identifier, ())
            self._names_by_identifier[identifier] = (*names, host.name)

    def _remove_identifiers(self, host: HostRecord) -> None:
        for identifier in identifiers(host.address, host.facts):
            names = self._names_by_identifier.pop(identifier)
            remaining = tuple(name for name in names if name != host.name)
            if remaining:
                self._names_by_identifier[identifier] = remaining
