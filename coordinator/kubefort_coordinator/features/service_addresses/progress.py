"""What the controller of Service addresses has last decided. It is kept in memory, because each pass rebuilds it."""

from dataclasses import dataclass, field
from typing import NamedTuple

from kubefort import findings
from kubefort.model.network.bgp import Bgp
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding


def problem(service: str, finding_type: findings.FindingType, message: str) -> Finding:
    """Return a problem for the author of a Service. `message` names no other Service, which may be another tenant's."""
    namespace, _, name = service.partition("/")
    suggested_fixes = finding_type.fixes or (
        fixes.inspect("kubectl", "describe", "service", name, "--namespace", namespace),
    )
    return finding_type.report(message, fixes=suggested_fixes, subject=service)


@dataclass(frozen=True)
class Lapse:
    """A node whose readiness has changed lately.

    Attributes:
        ready: Whether the node is Ready again, as opposed to not Ready.
        until: When the grace period ends and the change begins to count, in monotonic seconds.
    """

    ready: bool
    until: float


class CachedPeers(NamedTuple):
    """The addresses of a host's BGP peers, with the settings and the labels from which they were worked out."""

    settings: Bgp | None
    labels: dict[str, str]
    addresses: tuple[str, ...]


@dataclass
class ServiceProgress:
    """The result of the last pass.

    Attributes:
        pool: The pool that the stored addresses are from.
        leaving: The hosts that were known to be draining.
        problems: Why Services lack an address.
        unwritten: The number of Services whose status is not up to date.
        changed: Address → when its candidates last changed, in monotonic seconds.
        lapses: The nodes whose readiness is in doubt, by name.
        error: Why changes to Services are not followed at the moment, or None.
        peers: The BGP peers of each host, by name.
    """

    pool: ServiceLoadBalancer | None = None
    leaving: frozenset[str] = frozenset()
    problems: tuple[Finding, ...] = ()
    unwritten: int = 0
    changed: dict[str, float] = field(default_factory=dict)
    lapses: dict[str, Lapse] = field(default_factory=dict)
    error: str | None = None
    peers: dict[str, CachedPeers] = field(default_factory=dict)
