"""What the controller of Service addresses has last decided. It is kept in memory, because each pass rebuilds it."""

from __future__ import annotations

from dataclasses import dataclass, field

from kubefort.model.network.bgp import Bgp
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fixes
from kubefort.model.reports.health import Problem, Reason

_STATUS = fixes.inspect("kfctl", "vip", "status")
_FIXES: dict[Reason, Fixes] = {
    Reason.POOL_EXHAUSTED: (
        fixes.by_hand("add addresses to serviceLoadBalancer in cluster.yaml, and run `kfctl apply`"),
    ),
    Reason.ADDRESS_CONFLICT: (
        fixes.by_hand("find the machine with this MAC address"),
        fixes.by_hand("switch off a removed or revoked host, and uninstall a former load balancer"),
    ),
    Reason.ADDRESS_NOT_HELD: (_STATUS, fixes.logs("kubefort-vip")),
    Reason.ADDRESS_HELD_TWICE: (_STATUS, fixes.by_hand("check that VRRP (IP protocol 112) passes between these nodes")),
}
_ERRORS = (Reason.ADDRESS_CONFLICT, Reason.ADDRESS_NOT_HELD, Reason.ADDRESS_HELD_TWICE)
"""The other reasons are warnings: any author of a Service can cause them."""


def problem(service: str, reason: Reason, message: str) -> Problem:
    """Return a problem for the author of a Service. `message` names no other Service, which may be another tenant's."""
    namespace, _, name = service.partition("/")
    todo = _FIXES.get(reason) or (fixes.inspect("kubectl", "describe", "service", name, "--namespace", namespace),)
    return Problem(reason, message, "", todo, (), "error" if reason in _ERRORS else "warning", service)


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
    problems: tuple[Problem, ...] = ()
    unwritten: int = 0
    changed: dict[str, float] = field(default_factory=dict)
    lapses: dict[str, Lapse] = field(default_factory=dict)
    error: str = ""
    peers: dict[str, tuple[Bgp | None, dict[str, str], tuple[str, ...]]] = field(default_factory=dict)
