"""The bound on the downloads that the coordinator serves at once, and the queue of the hosts that wait.

    waiting ──a free slot──▶ sending ──TURN_S──▶ overdue ──STALLED_S──▶ stalled
       ▲                                             │                      │
       └────────────── the host has taken its last chunk ───────────────────┘

Each worker gets a time slice, which ends whatever the worker does, so one that reads slowly or not at all costs the
others no more than one that reads fast. Control-plane hosts go first, and keep their slots as long as they read.
A host has one time slice, and one chunk in memory, at a time.

An operation can also limit each host's rate, so that an upgrade does not starve workloads of network or disk bandwidth.
"""

import asyncio
import contextlib
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from kubefort_coordinator.core.state.records.access import Records

SLOTS = 16
"""Hosts that are sent to at once. They fill the link unless each takes less than a sixteenth of it."""
OVERDUE = 32
"""Further hosts that may still be taking the last chunk of a time slice. It protects a slow link."""
TURN_S = 2.0
STALLED_S = 30.0
"""Seconds after which an overdue host no longer counts, because it uses none of the link."""


@dataclass(eq=False)
class _DownloadingHost:
    """A host with downloads.

    Attributes:
        urgent: Whether it goes first, and keeps its slot as long as it reads.
        downloads: The number of its open downloads.
        delayed: Whether it has had to wait for other hosts.
        active: Whether it has requested a chunk in its current time slice.
        waiting: Its downloads that wait for a time slice.
        current: Its download that is sending, overdue or stalled.
        timer: Moves `current` to the next of those states.
    """

    name: str
    urgent: bool
    downloads: int = 0
    delayed: bool = False
    active: bool = False
    waiting: deque[Download] = field(default_factory=deque)
    current: Download | None = None
    timer: asyncio.TimerHandle | None = None


@dataclass(eq=False)
class Download:
    """One download. `may_send` is set during its time slice."""

    host: _DownloadingHost
    may_send: asyncio.Event = field(default_factory=asyncio.Event)

    async def wait(self, timeout: float) -> None:
        """Wait for the requested time slice. Return at once if it has begun, even if it is over by now."""
        if self in self.host.waiting:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    await self.may_send.wait()


class DownloadQueue:
    """Gives downloads their time slices. No call costs more with more hosts."""

    def __init__(self, slots: int = SLOTS) -> None:
        self._slots = slots
        self.limiters: defaultdict[str, RateLimiter] = defaultdict(RateLimiter)  # by host
        self._hosts: dict[str, _DownloadingHost] = {}
        self._urgent_queue: OrderedDict[_DownloadingHost, None] = OrderedDict()
        self._normal_queue: OrderedDict[_DownloadingHost, None] = OrderedDict()
        self._sending: set[_DownloadingHost] = set()
        self._overdue: set[_DownloadingHost] = set()

    @property
    def sending(self) -> int:
        """The number of hosts that have a time slice."""
        return len(self._sending)

    @property
    def waiting(self) -> int:
        """The number of hosts that wait for a slot."""
        return len(self._urgent_queue) + len(self._normal_queue)

    def delays(self, hosts: Iterable[str]) -> bool:
        """Return whether one of these hosts has to take turns with others. That includes its own time slices."""
        return self.waiting > 0 and any(name in self._hosts and self._hosts[name].delayed for name in hosts)

    @contextlib.contextmanager
    def download(self, name: str, *, urgent: bool) -> Iterator[Download]:
        """Yield a download of the host `name`. Call `request` before each chunk."""
        host = self._hosts.setdefault(name, _DownloadingHost(name, urgent))
        host.downloads += 1
        download = Download(host)
        try:
            yield download
        finally:
            self.release(download)
            host.downloads -= 1
            if not host.downloads:
                del self._hosts[name]

    def request(self, download: Download) -> bool:
        """Return whether the download may send a chunk now. If not, it is queued until `may_send` is set."""
        host = download.host
        is_current = host.current is download
        if is_current:
            host.active = True
        if download.may_send.is_set():
            return True
        if download in host.waiting:
            return False

        host.waiting.append(download)
        # A current download that may not send is overdue or stalled: its time slice is over. This request shows that
        # the host has now taken the last chunk, so the download stops being the current one.
        self._requeue_and_fill_slots(host, ends_current=is_current)
        # If a slot was free, the host has got it just now, which has set `current` and that download's `may_send`.
        waits_for_other_hosts = host.current is None
        if waits_for_other_hosts:
            host.delayed = True
        return download.may_send.is_set()

    def release(self, download: Download) -> None:
        """Give up the download's time slice, or its position in the queue."""
        host = download.host
        download.may_send.clear()
        if download in host.waiting:
            host.waiting.remove(download)
        self._requeue_and_fill_slots(host, ends_current=host.current is download)

    def _requeue_and_fill_slots(self, host: _DownloadingHost, *, ends_current: bool) -> None:
        """Queue the host if it needs a slot, and otherwise remove it from its queue. Then fill the free slots.

        With `ends_current`, the host first gives up its current download's slot. It may get a slot again at once.
        """
        if ends_current:
            if host.timer is not None:
                host.timer.cancel()
            host.timer = None
            host.current = None
            self._sending.discard(host)
            self._overdue.discard(host)
        queue = self._urgent_queue if host.urgent else self._normal_queue
        if host.waiting and host.current is None:
            queue.setdefault(host)
        else:
            queue.pop(host, None)
        self._fill_slots()

    def _fill_slots(self) -> None:
        """Give the free slots to the hosts that wait. Each overdue host beyond OVERDUE takes up a slot."""
        usable_slots = self._slots - max(0, len(self._overdue) - OVERDUE)
        while self.waiting and self.sending < usable_slots:
            queue = self._urgent_queue or self._normal_queue
            host, _ = queue.popitem(last=False)
            host.current = host.waiting.popleft()
            host.current.may_send.set()
            self._start_turn(host, host.current)

    def _start_turn(self, host: _DownloadingHost, download: Download) -> None:
        host.active = False
        host.timer = asyncio.get_running_loop().call_later(TURN_S, self._end_turn, host, download)
        self._sending.add(host)

    def _end_turn(self, host: _DownloadingHost, download: Download) -> None:
        """End a time slice, which makes the host overdue. An urgent host that is reading gets another one instead."""
        if host.urgent and host.active:
            self._start_turn(host, download)
            return
        download.may_send.clear()
        self._sending.remove(host)
        self._overdue.add(host)
        host.timer = asyncio.get_running_loop().call_later(STALLED_S, self._stall, host)
        self._fill_slots()

    def _stall(self, host: _DownloadingHost) -> None:
        self._overdue.remove(host)
        self._fill_slots()


def rate_limit(records: Records) -> int | None:
    """Return the lowest per-host limit that a running operation requests, in bytes per second, or None."""
    limits = (operation.arguments.get("bandwidth") for operation in records.running())
    return min((limit for limit in limits if isinstance(limit, int) and limit > 0), default=None)


class RateLimiter:
    """Rate limiter shared by all concurrent downloads of one host. Idle time earns no burst."""

    def __init__(self) -> None:
        self._free_at = 0.0

    def delay(self, size: int, rate: int, now: float) -> float:
        """Return the seconds to wait before sending `size` bytes at `rate` bytes per second. `now` is monotonic."""
        begin = max(self._free_at, now)
        self._free_at = begin + size / rate
        return begin - now
