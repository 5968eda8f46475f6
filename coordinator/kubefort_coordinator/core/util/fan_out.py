"""Do the same work for many hosts, a bounded number at a time, so that no host can fail or hold up the others."""

import asyncio
import itertools
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass

from kubefort.errors import KubefortError

AT_ONCE = 64


@dataclass(frozen=True)
class FanOutResult[T]:
    """The outcome of `fan_out`. Each host is in exactly one field, and each field is in the order of the request.

    Attributes:
        results: What the work returned.
        failures: What the work raised; a TimeoutError if it was cancelled for taking too long.
        not_asked: The hosts whose work had not started when the total time ran out.
    """

    results: dict[str, T]
    failures: dict[str, KubefortError | OSError]
    not_asked: tuple[str, ...]


async def fan_out[T](
    hosts: Iterable[str],
    work: Callable[[str], Awaitable[T]],
    *,
    timeout: float | None,
    at_once: int = AT_ONCE,
    total: float | None = None,
) -> FanOutResult[T]:
    """Await `work(host)` for each host, in order, and at most `at_once` at a time.

    Each call has `timeout` seconds from its own start, and all together have `total` seconds. None means no limit.
    KubefortError and OSError, which includes TimeoutError, count as failures of the host. Any other exception is a bug:
    it cancels the remaining work and is raised.
    """
    names = list(dict.fromkeys(hosts))  # without duplicates
    unstarted = iter(names)  # shared by all workers
    results: dict[str, T] = {}
    failures: dict[str, KubefortError | OSError] = {}
    clock = asyncio.get_running_loop().time
    total_deadline = None if total is None else clock() + total

    async def worker() -> None:
        while total_deadline is None or clock() < total_deadline:
            host = next(unstarted, None)
            if host is None:
                return
            host_deadline = None if timeout is None else clock() + timeout
            try:
                async with asyncio.timeout_at(_earliest(host_deadline, total_deadline)):
                    results[host] = await work(host)
            except (KubefortError, OSError) as error:
                failures[host] = error
            await asyncio.sleep(0)  # work that never waits must not block the event loop for the whole fleet

    workers = [asyncio.create_task(worker()) for _ in range(min(at_once, len(names)))]
    try:
        await asyncio.gather(*workers)
    finally:
        for task in workers:
            task.cancel()
        await asyncio.gather(*workers, return_exceptions=True)
    return FanOutResult(
        results={name: results[name] for name in names if name in results},
        failures={name: failures[name] for name in names if name in failures},
        not_asked=tuple(unstarted),
    )


def _earliest(*deadlines: float | None) -> float | None:
    """Return the earliest of the deadlines that are set, or None if none is."""
    return min((deadline for deadline in deadlines if deadline is not None), default=None)


def in_turns[T](items: Iterable[T], name: Callable[[T], str]) -> list[T]:
    """Return the first item of each namespace, then the second of each, and so on. `name` returns namespace/name.

    A caller that handles only the first items then serves every namespace, however many items one of them has.
    """
    seen: Counter[str] = Counter()
    rounds: defaultdict[int, list[T]] = defaultdict(list)
    for item in items:
        namespace = name(item).partition("/")[0]
        rounds[seen[namespace]].append(item)
        seen[namespace] += 1
    return list(itertools.chain.from_iterable(rounds.values()))
