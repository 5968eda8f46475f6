"""The decoded host records, with the indexes that keep a question about one host from reading all of them."""

from __future__ import annotations

from collections.abc import Iterable

from kubefort.kubeadm.addresses import canonical
from kubefort.model.hosts.status import Facts
from kubefort.model.settings.cluster import CONTROL_PLANE

from kubefort_coordinator.core.state.records.documents import HostRecord


def identifiers(address: str, facts: Facts) -> set[str]:
    """Return the values that no other host should have.

    A host's second address is the first one of the other IP family, or the next one if that is the virtual IP.
    """
    second = [each for each in facts.addresses if (":" in each) != (":" in address)][:2]
    return {facts.machine_id, facts.product_uuid.lower(), *map(canonical, (address, *second))} - {""}


class HostIndex:
    """All hosts, and the control-plane hosts, by name and in enrolment order."""

    def __init__(self, hosts: Iterable[HostRecord]) -> None:
        self.all: dict[str, HostRecord] = {}
        self.control_planes: dict[str, HostRecord] = {}
        self._names: dict[str, tuple[str, ...]] = {}
        for host in hosts:
            self.put(host)

    def put(self, host: HostRecord) -> None:
        old = self.all.get(host.name)
        self.all[host.name] = host
        if old is not None and old.role != host.role:
            self.control_planes = {name: each for name, each in self.all.items() if each.role == CONTROL_PLANE}
        elif host.role == CONTROL_PLANE:
            self.control_planes[host.name] = host
        if old is None or (old.address, old.facts) != (host.address, host.facts):
            self._unlist(old)
            for key in identifiers(host.address, host.facts):
                self._names[key] = (*self._names.get(key, ()), host.name)

    def delete(self, name: str) -> None:
        self._unlist(self.all.pop(name, None))
        self.control_planes.pop(name, None)

    def sharing(self, keys: Iterable[str]) -> list[HostRecord]:
        """Return the hosts that have any of these `identifiers`, sorted by name."""
        return [self.all[name] for name in sorted({name for key in keys for name in self._names.get(key, ())})]

    def _unlist(self, host: HostRecord | None) -> None:
        if host is not None:
            for key in identifiers(host.address, host.facts):
                if others := tuple(name for name in self._names.pop(key) if name != host.name):
                    self._names[key] = others
