"""What the controller of Service addresses has last decided. It is kept in memory, because each pass rebuilds it."""

from __future__ import annotations

from dataclasses import dataclass, field

from kubefort.model.bgp import Bgp
from kubefort.model.health import Problem, Reason
from kubefort.model.service_addresses import ServiceLoadBalancer

_COMMANDS = {
    Reason.POOL_EXHAUSTED: "add addresses to serviceLoadBalancer in cluster.yaml, then: kfctl apply",
    Reason.ADDRESS_CONFLICT: "find the machine with this MAC address\n"
    "switch off a removed or revoked host, and uninstall a former load balancer",
    Reason.ADDRESS_NOT_HELD: "kfctl vip status\non these nodes: journalctl -u kubefort-vip -n 50",
    Reason.ADDRESS_HELD_TWICE: "kfctl vip status\ncheck that VRRP (IP protocol 112) passes between these nodes",
}
_ERRORS = (Reason.ADDRESS_CONFLICT, Reason.ADDRESS_NOT_HELD, Reason.ADDRESS_HELD_TWICE)
"""The other reasons are warnings: any author of a Service can cause them."""


def problem(service: str, reason: Reason, message: str) -> Problem:
    """Return a problem for the author of a Service. `message` names no other Service, which may be another tenant's."""
    namespace, _, name = service.partition("/")
    command = _COMMANDS.get(reason, f"kubectl describe service {name} --namespace {namespace}")
    return Problem(reason, message, "", command, (), "error" if reason in _ERRORS else "warning", service)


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
