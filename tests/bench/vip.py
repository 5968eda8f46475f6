"""make bench-vip: compare kubefort-vip with Debian's keepalived in network namespaces. The last line is JSON.

Conditions that may never end are observed for MAX_OBSERVATION_S seconds.

Environment:
    BENCH_ROUNDS: Rounds of each event (default 20). The median is reported.
"""

import contextlib
import json
import os
import signal
import statistics
import sys
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from tests.bench.cpu_stalls import cpu_stalls
from tests.bench.vip_pair import BUSY, OURS, PEER, Daemon, Pair, busy, missing_tools

ROUNDS = max(1, int(os.environ.get("BENCH_ROUNDS", "20")))
PAIRS = 5
MAX_OBSERVATION_S = 5.0
FALSE_SECONDS = 300 * min(1.0, ROUNDS / 20)
COST_SECONDS = 30 * min(1.0, ROUNDS / 20)

Row = dict[str, Any]
Once = Callable[[Pair, float], float]


def row(event: str, values: Iterable[list[float]], unit: str = "ms", digits: int = 1) -> Row:
    """Print and return one result row. `values` holds kubefort-vip's samples, then keepalived's."""
    ours, peer = values
    median, other = round(statistics.median(ours), digits), round(statistics.median(peer), digits)
    # The ratio is None if the peer's median is zero.
    results: Row = {"event": event, "unit": unit, "ours": median, "peer": other, "ratio": None}
    if other:
        results["ratio"] = round(median / other, 3)
    for key, found in (("ours_range", ours), ("peer_range", peer)):
        results[key] = [round(min(found), digits), round(max(found), digits)]
    spans = " ".join(f"[{low:g}, {high:g}]" for low, high in (results["ours_range"], results["peer_range"]))
    print(f"{event:<58} {median:>9g} {other:>9g} {unit:<10} {results['ratio']!s:>7}  {spans}", flush=True)
    return results


def both(event: str, interval_ms: int, once: Once, pairs: int = 1, loops: int = 0, **how: Any) -> Row:
    """Measure kubefort-vip and then keepalived on the same machine."""
    return row(event, (rounds(daemon, interval_ms, once, pairs, loops) for daemon in (OURS, PEER)), **how)


def rounds(daemon: Daemon, interval_ms: int, once: Once, pairs: int, loops: int) -> list[float]:
    """Run ROUNDS rounds, spread evenly over the advertisement interval, on `pairs` pairs of hosts concurrently."""
    phases = [(number + 0.5) / ROUNDS for number in range(ROUNDS)]
    batches = [phases[first::pairs] for first in range(min(pairs, ROUNDS))]
    with (
        ThreadPoolExecutor(len(batches), initializer=use_realtime_priority) as threads,
        contextlib.ExitStack() as opened,
    ):
        results = list(threads.map(lambda _: opened.enter_context(Pair(daemon, interval_ms)), batches))
        opened.enter_context(busy(loops))
        found = threads.map(lambda pair, batch: [once(pair, phase) for phase in batch], results, batches)
        return [value for values in found for value in values]


def false_takeovers() -> Row:
    """Count false takeovers of both daemons under the same load. Takeovers after a CPU stall do not count."""
    interval = 0.010
    with Pair(OURS, 10) as ours, Pair(PEER, 10) as peer, busy(BUSY), cpu_stalls() as stalls:
        since = time.time()
        time.sleep(FALSE_SECONDS)
        takeovers = [pair.takeovers(since) for pair in (ours, peer)]
    found = [[at for at in moments if not any(a <= at <= b + 3 * interval for a, b in stalls)] for moments in takeovers]
    longest = max((end - begin for begin, end in stalls), default=0.0)
    excused = [len(every) - len(false) for every, false in zip(takeovers, found, strict=True)]
    print(f"{len(stalls)} CPU stalls, the longest {longest * 1000:.0f} ms; takeovers during stalls: {excused}")
    event = f"false take-overs in {FALSE_SECONDS:.0f} s, adverts every 10 ms, {BUSY} busy loops"
    return row(event, ([float(len(false))] for false in found), "times", 0)


def cost() -> list[Row]:
    """Measure the memory and CPU use of both daemons at the same time."""
    with Pair(OURS, 100) as ours, Pair(PEER, 100) as peer:
        for pair in (ours, peer):
            pair.pinger.close()
        before = [pair.used()[1] for pair in (ours, peer)]
        time.sleep(COST_SECONDS)
        after = [pair.used() for pair in (ours, peer)]
    memory = [[megabytes] for megabytes, _ in after]
    share = [[(end - begin) / COST_SECONDS * 100] for (_, end), begin in zip(after, before, strict=True)]
    event = "cost, adverts every 100 ms:"
    return [row(f"{event} resident memory", memory, "MB", 2), row(f"{event} processor", share, "% of core", 3)]


def rows() -> list[Row]:
    results = []
    for loops, load in ((0, "idle"), (BUSY, f"{BUSY} busy loops")):
        for interval in (1000, 100, 10):
            # Concurrent pairs disturb each other, so use them only for long rounds, where a millisecond is noise.
            pairs = PAIRS if interval == 1000 else 1
            results.append(both(f"hard cut, adverts every {interval} ms, {load}", interval, Pair.cut, pairs, loops))
    results.append(both("graceful stop, adverts every 100 ms", 100, Pair.stop))
    event = "planned hand-over, 200 requests/s, 21 connections: broken"
    results.append(both(event, 100, lambda pair, _: pair.hand_over(), 2, unit="times", digits=0))
    for number in (signal.SIGKILL, signal.SIGSTOP):
        event = f"two holders after {number.name}, adverts every 100 ms (at most {MAX_OBSERVATION_S:.0f} s)"
        once = lambda pair, _, number=number: pair.two_holders(number, MAX_OBSERVATION_S)  # noqa: E731
        results.append(both(event, 100, once, PAIRS))
    return [*results, false_takeovers(), *cost()]


def use_realtime_priority() -> None:
    """Give this thread real-time priority so that faults occur on time. Child processes do not inherit it."""
    os.sched_setscheduler(0, os.SCHED_FIFO | os.SCHED_RESET_ON_FORK, os.sched_param(5))


def main() -> int:
    if missing := missing_tools():
        print(missing, file=sys.stderr)
        return 1
    use_realtime_priority()
    print(f"{'medians of ' + str(ROUNDS):<58} {'ours':>9} {'peer':>9} {'':<10} {'ratio':>7}  [min, max]", flush=True)
    results = rows()
    headline = results[1]
    print(json.dumps({"bench": "vip", **{k: headline[k] for k in ("ours", "peer", "ratio", "unit")}, "rows": results}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
