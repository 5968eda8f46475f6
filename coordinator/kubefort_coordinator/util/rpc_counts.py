"""Count RPCs for the metrics endpoint. Plain counters, so that prometheus_client is imported only for a scrape."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field


@dataclass
class RpcCounts:
    """Totals by the full name of a method that the server implements.

    Attributes:
        errors: By method and name of the gRPC status code.
        timed: The finished calls that have a single response. `seconds` is the time that they took.
    """

    started: Counter[str] = field(default_factory=Counter)
    errors: Counter[tuple[str, str]] = field(default_factory=Counter)
    timed: Counter[str] = field(default_factory=Counter)
    seconds: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))

    def finished(self, method: str, seconds: float) -> None:
        self.timed[method] += 1
        self.seconds[method] += seconds
