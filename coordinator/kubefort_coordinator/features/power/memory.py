"""What a coordinator has observed since a host's agent disconnected. In memory: a new leader observes for itself."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf

from kubefort.model.power import PowerReading


@dataclass
class Absence:
    """One absence of a host. Times are on the coordinator's monotonic clock, except for `renewed`.

    Attributes:
        disconnected_at: Identifies the absence; see AgentSession.
        lease, lease_at: The lease's renewTime, and when that value was first seen. `lease_changed`: it replaced one.
        renewed: The same renewTime, in seconds since 1970 on the host's clock, or 0.
        alive_at: When the host last answered a probe.
        power: The last reading of the BMC. `powered_at` is when one showed that the host had come on.
        bmc_returned: The BMC answers again after it was unreachable, as it does after a power loss.
        reported: The reasons of the refusals that have been recorded as events.
        attempts, attempted_at: How many operations have been started in a row without success, and when the last was.
        succeeded: The ID of the last operation that reset that count.
    """

    disconnected_at: float
    since: float
    lease: str = ""
    lease_at: float = 0.0
    lease_changed: bool = False
    renewed: float = 0.0
    alive_at: float = -inf
    power: PowerReading | None = None
    powered_at: float = -inf
    bmc_returned: bool = False
    reported: set[str] = field(default_factory=set)
    attempts: int = 0
    attempted_at: float = -inf
    succeeded: str = ""
