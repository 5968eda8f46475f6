"""What this coordinator has observed about BMCs and missing hosts. A new leader observes for itself."""

import asyncio
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from kubefort.model.reports.power_refusal import PowerRefusal
from kubefort.model.settings.power import Bmc, PowerReading

MAX_CONCURRENT_READS = 16
"""Each read of a BMC is a process of about 40 MB."""


@dataclass
class Absence:
    """One absence of a host. Times are on the coordinator's monotonic clock unless stated otherwise.

    Attributes:
        disconnected_at: Identifies the absence; see AgentSession.
        since: When this coordinator noticed the absence.
        lease: The renewTime of the node's lease, or None if it has not been read.
        lease_seen_at: When that value was first seen.
        lease_changed: Whether that value replaced an earlier one.
        renewed: The same renewTime, in seconds since 1970 on the host's clock, or 0.
        first_boot: The first boot of another host that was seen during the absence, in seconds since 1970, or 0.
        alive_at: When the host last answered a probe, if it has.
        power: The last reading of the BMC.
        powered_at: When the host was last powered on, or a reading showed that it had come on.
        bmc_returned: The BMC answers again after it was unreachable, as it does after a power loss.
        lost_power: True if the BMC was unreachable since it last showed the host on, False if not, or None if it
            has been neither unreachable nor on.
        reported: The reasons of the refusals that have been recorded as events.
        attempts: How many operations have been started in a row without success.
        attempted_at: When the last operation was started, if any was.
        last_success_id: The ID of the last operation that reset `attempts`.
    """

    disconnected_at: float
    since: float
    lease: str | None = None
    lease_seen_at: float = 0.0
    lease_changed: bool = False
    renewed: float = 0.0
    first_boot: float = 0.0
    alive_at: float | None = None
    power: PowerReading | None = None
    powered_at: float | None = None
    bmc_returned: bool = False
    lost_power: bool | None = None
    reported: set[str] = field(default_factory=set)
    attempts: int = 0
    attempted_at: float | None = None
    last_success_id: str | None = None


@dataclass
class PowerMemory:
    """What is known about each host, by its name, and the limits on calls to BMCs.

    Attributes:
        readings: The newest reading, with the BMC that it is from.
        fence_refusals: Why a missing host is not fenced.
        outage_at: When this coordinator found that its own host had booted while none was leading (monotonic).
        locks: One for each BMC that is in use, by its address and port.
        reads: Limits how many BMCs are read at the same time.
    """

    readings: dict[str, tuple[Bmc, PowerReading]] = field(default_factory=dict)
    absences: dict[str, Absence] = field(default_factory=dict)
    fence_refusals: dict[str, PowerRefusal] = field(default_factory=dict)
    outage_at: float | None = None
    locks: WeakValueDictionary[tuple[str, int], asyncio.Lock] = field(default_factory=WeakValueDictionary)
    reads: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(MAX_CONCURRENT_READS))
