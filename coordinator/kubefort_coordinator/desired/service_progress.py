"""What the controller of Service addresses has last decided. It is kept in memory, because each pass rebuilds it."""

from __future__ import annotations

from dataclasses import dataclass, field

from kubefort.model.service_addresses import ServiceLoadBalancer


@dataclass(frozen=True)
class Notice:
    """Something that the author of a Service should know. It names no other Service, which may be another tenant's."""

    service: str
    reason: str
    message: str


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
        notices: Why Services lack an address.
        unwritten: The number of Services whose status is not up to date.
        changed: Address → when its candidates last changed, in monotonic seconds.
        lapses: The nodes whose readiness is in doubt, by name.
        error: Why changes to Services are not followed at the moment, or "".
    """

    pool: ServiceLoadBalancer | None = None
    leaving: frozenset[str] = frozenset()
    notices: tuple[Notice, ...] = ()
    unwritten: int = 0
    changed: dict[str, float] = field(default_factory=dict)
    lapses: dict[str, Lapse] = field(default_factory=dict)
    error: str = ""
