"""The shutdown of the cluster that is under way, if any.

It is kept in memory only. It thus needs no quorum to go on, and nothing of it is left to act on after the next boot.
"""

import asyncio
from collections.abc import Awaitable, Callable

from kubefort.errors import Refused, Unavailable
from kubefort.model.hosts.cluster_shutdown import Countdown, Step
from kubefort.model.operations.operation import OperationState
from kubefort.system.retry import unless
from kubefort.v1.fleet_pb2 import ShutDown
from msgspec.structs import replace


class ShutdownOrders:
    """Holds the order for the hosts, and suspends all other work. `wake` tells every host's stream of a change.

    Attributes:
        state: The progress of the last shutdown, once its phases run.
        leaderless: This coordinator is not the leader, and serves only so that the cluster can be shut down.
    """

    def __init__(self, wake: Callable[[], None], monotonic: Callable[[], float]) -> None:
        self._wake = wake
        self._monotonic = monotonic
        self.countdown: Countdown | None = None
        self.state: OperationState | None = None
        self.requested_by = ""
        self.leaderless = False
        self._suspended = asyncio.Event()
        self._resumed = asyncio.Event()
        self._resumed.set()

    @property
    def suspends(self) -> bool:
        """Whether all other work is suspended. No spec is sent then."""
        return self._suspended.is_set()

    def serve_without_leader(self) -> None:
        self.leaderless = True
        self._suspend()

    def begin(self, countdown: Countdown, requested_by: str = "") -> None:
        """Begin a shutdown. If one is under way, only bring its deadline forward."""
        if self.countdown is None:
            self.state = None
            self.requested_by = requested_by
            self.countdown = countdown
        else:
            self.countdown = self.countdown.merged(countdown)
        self._suspend()
        self._wake()

    def order(self, step: Step) -> None:
        """Let the hosts take the steps up to this one."""
        if self.countdown is not None:
            self.begin(replace(self.countdown, step=step))

    def skip(self, empty_tiers: tuple[Step, ...]) -> None:
        """Give the time of these tiers to the others, unless pods are already stopping by another schedule."""
        if self.countdown is not None and self.countdown.step == "prepare":
            self.begin(replace(self.countdown, empty_tiers=empty_tiers))

    def end(self) -> None:
        """Give up the shutdown and resume all other work: the hosts were off, but this coordinator's host was not."""
        self.countdown = None
        if not self.leaderless:
            self._suspended.clear()
            self._resumed.set()
        self._wake()

    def message(self) -> ShutDown | None:
        """Return the order for a host. After the last phase there is none: a host that connects has been powered on."""
        countdown = self.countdown
        have_phases_ended = self.state is not None and self.state.status != "running"
        if countdown is None or have_phases_ended:
            return None
        left_s = min(countdown.deadline - self._monotonic(), countdown.total_s)
        if left_s <= 0:
            return None
        return ShutDown(
            total_s=countdown.total_s, left_s=left_s, step=countdown.step, empty_tiers=countdown.empty_tiers
        )

    def admit(self, *, changes: bool) -> None:
        """Raise Refused or Unavailable if a request cannot be served now. `changes` is false if it only reads.

        Do not call this for the request that shuts the cluster down.
        """
        if self.countdown is not None and (changes or self.leaderless):
            raise Refused(
                "the cluster is shutting down",
                "wait until the hosts are off, then power them on; `kfctl shutdown` shows the progress",
            )
        if self.leaderless:
            raise Unavailable("no coordinator is the leader", "power on enough control-plane hosts for an etcd quorum")

    async def suspending(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run `work`, except during a shutdown. That cancels it just as stopping the coordinator would."""
        while True:
            await self._resumed.wait()
            has_finished = await unless(self._suspended, work())
            if has_finished:
                return

    def _suspend(self) -> None:
        self._resumed.clear()
        self._suspended.set()
