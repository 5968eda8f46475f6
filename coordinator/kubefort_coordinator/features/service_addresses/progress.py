"""What the controller of Service addresses has last decided. It is kept in memory, because each pass rebuilds it."""

from __future__ import annotations

from dataclasses import dataclass, field

from kubefort import findings
from kubefort.model.network.bgp import Bgp
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding


def problem(service: str, declared: findings.FindingType, message: str) -> Finding:
    """Return a problem for the author of a Service. `message` names no other Service, which may be another tenant's."""
    namespace, _, name = service.partition("/")
    todo = declared.fixes or (fixes.inspect("kubectl", "describe", "service", name, "--namespace", namespace),)
    return declared.report(message, fixes=todo, subject=service)


@dataclass(frozen=True)
class Lapse:
    """A Node that is not Ready, or is `ready` again. The change counts from `until`, in monotonic seconds."""

    ready: bool
    until: float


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
        error: Why changes to Services are not followed at the moment, or "".
        peers: Host name → the settings and labels from which its BGP peers were last worked out, and their addresses.
    """

    pool: ServiceLoadBalancer | None = None
    leaving: frozenset[str] = frozenset()
    problems: tuple[Finding, ...] = ()
    unwritten: int = 0
    changed: dict[str, float] = field(default_factory=dict)
    lapses: dict[str, Lapse] = field(default_factory=dict)
    error: str = ""
    peers: dict[str, tuple[Bgp | None, dict[str, str], tuple[str, ...]]] = field(default_factory=dict)
