"""What one host may cost the coordinator. A host that exceeds a budget is slowed down; nothing that it sent is lost."""

from __future__ import annotations

from dataclasses import dataclass, field

from kubefort_coordinator.core.util.budget import Budget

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
    """

    reports: Budget = field(default_factory=lambda: Budget(10, 600))
    peak: Budget = field(default_factory=lambda: Budget(150, 100))
    calls: Budget = field(default_factory=lambda: Budget(10, 400))
    logs: Budget = field(default_factory=lambda: Budget(2048, 8192))
    downloads: Budget = field(default_factory=lambda: Budget(32 << 20, 2 << 30))
