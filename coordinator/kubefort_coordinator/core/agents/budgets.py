"""What one host may cost the coordinator. A host that exceeds a budget is slowed down; nothing that it sent is lost."""

from dataclasses import dataclass, field

from kubefort_coordinator.core.util.budget import TokenBucket

UNIT_BYTES = 4096
"""A message costs one unit, and one more for each UNIT_BYTES."""


@dataclass
class HostBudgets:
    """The budgets of one host. The bursts cover a join, or the events that queued up while the host was disconnected.

    Attributes:
        reports: Statuses and events, in units.
        peak: The same reports. It spreads their burst over a few seconds, so that other clients are served meanwhile.
        calls: RPCs, in units.
        logs: Log lines that an operator requested, in units.
        downloads: Artifacts, in bytes.

    The arguments of each TokenBucket are the amount per second and the burst.
    """

    reports: TokenBucket = field(default_factory=lambda: TokenBucket(10, 600))
    peak: TokenBucket = field(default_factory=lambda: TokenBucket(150, 100))
    calls: TokenBucket = field(default_factory=lambda: TokenBucket(10, 400))
    logs: TokenBucket = field(default_factory=lambda: TokenBucket(2048, 8192))
    downloads: TokenBucket = field(default_factory=lambda: TokenBucket(32 << 20, 2 << 30))
