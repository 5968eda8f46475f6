"""kubefort-vip beside Debian's keepalived, in network namespaces, in one run; the last line is one JSON object.

BENCH_ROUNDS (20) rounds of each event, medians. What has no end is looked at for FOR_EVER seconds.
"""

from __future__ import annotations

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

from tests.bench.cpu_stalls import standstills
from tests.bench.vip_pair import BUSY, OURS, PEER, Pair, RequiredBinary, at_hand, busy

ROUNDS = max(1, int(os.environ.get("BENCH_ROUNDS", "20")))
PAIRS = 5
FOR_EVER = 5.0
FALSE_SECONDS = 300 * min(1.0, ROUNDS / 20)
COST_SECONDS = 30 * min(1.0, ROUNDS / 20)

Row = dict[str, Any]
Once = Callable[[Pair, float], float]


def row(event: str, values: Iterable[list[float]], unit: str = "ms", digits: int = 1) -> Row:
    """`values`: ours, and the peer's."""
    ours, peer = values
    middle, other = round(statistics.median(ours), digits), round(statistics.median(peer), digits)
    # None where the peer has nothing to compare with.
    made: Row = {"event": event, "unit": unit, "ours": middle, "peer": other, "ratio": None}
    if other:
        made["ratio"] = round(middle / other, 3)
    for key, found in (("ours_range", ours), ("peer_range", peer)):
        made[key] = [round(min(found), digits), round(max(found), digits)]
    spans = " ".join(f"[{low:g}, {high:g}]" for low, high in (made["ours_range"], made["peer_range"]))
    print(f"{event:<58} {middle:>9g} {other:>9g} {unit:<10} {made['ratio']!s:>7}  {spans}", flush=True)
    return made


def both(event: str, interval_ms: int, once: Once, pairs: int = 1, loops: int = 0, **how: Any) -> Row:
    """Ours first, then the peer, on the same machine a moment later."""
    return row(event, (rounds(program, interval_ms, once, pairs, loops) for program in (OURS, PEER)), **how)


def rounds(program: RequiredBinary, interval_ms: int, once: Once, pairs: int, loops: int) -> list[float]:
    """Spread evenly over the phases between two adverts, and dealt out to so many pairs of hosts at the same time."""
    phases = [(number + 0.5) / ROUNDS for number in range(ROUNDS)]
    hands = [phases[first::pairs] for first in range(min(pairs, ROUNDS))]
    with ThreadPoolExecutor(len(hands), initializer=prompt) as threads, contextlib.ExitStack() as opened:
        made = list(threads.map(lambda _: opened.enter_context(Pair(program, interval_ms)), hands))
        opened.enter_context(busy(loops))
        found = threads.map(lambda pair, hand: [once(pair, phase) for phase in hand], made, hands)
        return [value for values in found for value in values]


def false_take_overs() -> Row:
    """Both at the same time, under the same load. What follows a standstill of the machine is nobody's fault."""
    interval = 0.010
    with Pair(OURS, 10) as ours, Pair(PEER, 10) as peer, busy(BUSY), standstills() as stood:
        since = time.time()
        time.sleep(FALSE_SECONDS)
        taken = [pair.taken(since) for pair in (ours, peer)]
    found = [[at for at in moments if not any(a <= at <= b + 3 * interval for a, b in stood)] for moments in taken]
    longest = max((end - begin for begin, end in stood), default=0.0)
    excused = [len(every) - len(false) for every, false in zip(taken, found, strict=True)]
    print(
        f"the machine stood still {len(stood)} times, for {longest * 1000:.0f} ms at most; take-overs then: {excused}"
    )
    event = f"false take-overs in {FALSE_SECONDS:.0f} s, adverts every 10 ms, {BUSY} busy loops"
    return row(event, ([float(len(false))] for false in found), "times", 0)


def cost() -> list[Row]:
    """Both at the same time."""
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
    made = []
    for loops, load in ((0, "idle"), (BUSY, f"{BUSY} busy loops")):
        for interval in (1000, 100, 10):
            # Only where a round takes long, and a millisecond is nothing, several pairs may disturb each other.
            pairs = PAIRS if interval == 1000 else 1
            made.append(both(f"hard cut, adverts every {interval} ms, {load}", interval, Pair.cut, pairs, loops))
    made.append(both("graceful stop, adverts every 100 ms", 100, Pair.stop))
    event = "planned hand-over, 200 requests/s, 21 connections: broken"
    made.append(both(event, 100, lambda pair, _: pair.hand_over(), 2, unit="times", digits=0))
    for number in (signal.SIGKILL, signal.SIGSTOP):
        event = f"two holders after {number.name}, adverts every 100 ms (at most {FOR_EVER:.0f} s)"
        made.append(both(event, 100, lambda pair, _, number=number: pair.two_holders(number, FOR_EVER), PAIRS))  # type: ignore[misc]
    return [*made, false_take_overs(), *cost()]


def prompt() -> None:
    """For this thread: cuts come at the moment that was chosen, whatever else runs; programs begin without it."""
    os.sched_setscheduler(0, os.SCHED_FIFO | os.SCHED_RESET_ON_FORK, os.sched_param(5))


def main() -> int:
    if missing := at_hand():
        print(missing, file=sys.stderr)
        return 1
    prompt()
    print(f"{'medians of ' + str(ROUNDS):<58} {'ours':>9} {'peer':>9} {'':<10} {'ratio':>7}  [min, max]", flush=True)
    made = rows()
    headline = made[1]
    print(json.dumps({"bench": "vip", **{k: headline[k] for k in ("ours", "peer", "ratio", "unit")}, "rows": made}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
