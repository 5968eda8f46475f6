"""Report the time and the CPU seconds of each phase of an operation. Moments are time.time() values."""

import bisect
import json
import os
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.cluster.operator import Operator

INTERVAL_S = 0.1


class Cost(NamedTuple):
    s: float
    cpu_s: float


def _busy_s() -> float:
    """Return the CPU seconds that the whole machine has used since it booted."""
    user, nice, system, _, _, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")


class CpuLog:
    """A context manager that samples the machine's CPU time: that of all lab hosts, and of the benchmark itself."""

    def __init__(self) -> None:
        self.samples: list[tuple[float, float]] = []
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._sample, daemon=True)

    def __enter__(self) -> CpuLog:
        self.samples.append((time.time(), _busy_s()))
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()
        self.samples.append((time.time(), _busy_s()))

    def _sample(self) -> None:
        while not self._stop.wait(INTERVAL_S):
            self.samples.append((time.time(), _busy_s()))

    def _at(self, moment: float) -> float:
        after = bisect.bisect(self.samples, (moment,))
        if after in (0, len(self.samples)):
            return self.samples[-1 if after else 0][1]
        (start, low), (end, high) = self.samples[after - 1 : after + 1]
        return low + (high - low) * (moment - start) / (end - start)

    def cost(self, start: float, end: float) -> Cost:
        return Cost(round(end - start, 1), round(self._at(end) - self._at(start), 1))

    @property
    def total(self) -> Cost:
        return self.cost(self.samples[0][0], self.samples[-1][0])

    def of_phases(self, operation: Any) -> dict[str, Cost]:
        """Return the cost of each phase, and of what preceded and followed the operation."""
        phases = operation["phases"]
        return {
            "before the operation": self.cost(self.samples[0][0], operation["created"]),
            **{f"{n} {each['title']}": self.cost(each["started"], each["ended"]) for n, each in enumerate(phases, 1)},
            "after the operation": self.cost(phases[-1]["ended"], self.samples[-1][0]),
        }


def newest(operator: Operator, kind: str) -> Any:
    """Return the newest operation of a kind. Another may have followed it, and may be restarting the coordinator."""
    found: list[Any] = []

    def listed() -> bool:
        operations = json.loads(operator.first.run("kfctl", "operation", "list", "-o", "json"))
        found.extend(each for each in operations if each["kind"] == kind)
        return bool(found)

    operator.retry(f"kfctl lists the {kind}", listed, 120)
    return max(found, key=lambda each: each["created"])


def table(costs: Mapping[str, Cost]) -> str:
    return "\n".join(f"{title:70} {each.s:6.1f} s {each.cpu_s:6.1f} CPU s" for title, each in costs.items())


def sides() -> tuple[str, ...]:
    """Return which of "ours" and "peer" to measure, from BENCH_ONLY."""
    return {"": ("ours", "peer"), "ours": ("ours",), "peer": ("peer",)}[os.environ.get("BENCH_ONLY", "")]
