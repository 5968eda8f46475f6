"""The VRRP state machine (RFC 9568 section 6.4). It maps events and a time in seconds to actions, and does no I/O.

    Initialize ──startup──▶ Backup ──master down timer──▶ Master
         ▲                    ▲ ◀──higher priority, or handover──┘
         └──shutdown, link down┴── from both states

It extends the RFC in these ways, and lets the backups take turns (`_turn`):

- An unhealthy router lowers its priority instead of leaving the group.
- A router whose server is only slow lowers it less. A backup that is doing better takes over, with a drain. It
  starts with the highest priority, so that the takeover stands if the server has just recovered.
- In a planned handover, the master keeps the VIP until it receives an advertisement from its successor.
- A master whose own timer fires far too late releases the VIP first, and then listens for another master.
- A master steps down if a lower-priority master keeps ignoring its advertisements. That indicates one-way packet loss
  or rejected authentication.
"""

from __future__ import annotations

import math
from enum import Enum

import msgspec
from kubefort.model.network.vip import VipFile

from kubefort_agent.vip.codec import pack

HEALTH_PENALTY = 100
# The configured priorities in a group should be close together, so a gap this large means a failed health check.
HEALTH_GAP = HEALTH_PENALTY // 2
SLOW_PENALTY = 30
SLOW_GAP = SLOW_PENALTY // 2
TAKE_PRIORITY = 255
MAX_IGNORED_ADVERTS = 8
IGNORED_HOLD_S = 30.0
OFFER_TIMEOUT_S = 1.0
PREPARE_TIMEOUT_S = 0.3
# A master that has made no offer keeps the VIP, so its successor can wait for nft on a busy host.
PREPARE_LIMIT_S = 10.0
RELIEF_TAKE_S = 1.0
# A backup that has decided to take over cannot turn back while it waits for the kernel's RTNL lock.
LATE_RELIEF_S = 5.0

_HIGHEST_IN_TURN = 254
# Lower priorities were chosen for another reason, and their skew times keep them apart.
_LOWEST_IN_TURN = 246
# The last turn must come before the skew time of an unhealthy router, which is 0.4 intervals.
_LAST_TURN = 3


class State(Enum):
    INITIALIZE = "initialize"
    BACKUP = "backup"
    MASTER = "active"  # RFC 9568 renamed the Master state of RFC 5798 to Active.


class Send(msgspec.Struct, frozen=True):
    """Send an advertisement with this priority to the group, or only to the router at the packed address `to`.

    `offer` applies to priority 0. It means that the sender keeps the VIP until a successor advertises, so the
    successor has time to prepare.
    """

    priority: int
    to: bytes | None = None
    offer: bool = False


class Prepare(msgspec.Struct, frozen=True):
    """Set up forwarding of existing connections to the live master `source` before a takeover, then call `prepared`."""

    source: bytes


class Claim(msgspec.Struct, frozen=True):
    """Add the VIP to the interface and announce it."""


class ReleaseVip(msgspec.Struct, frozen=True):
    """Remove the VIP. With `drain`, another router has taken it over: keep serving the existing connections."""

    drain: bool = False


class AnnounceVip(msgspec.Struct, frozen=True):
    """Announce the VIP again, because another router has claimed it in the meantime."""


Action = Send | Prepare | Claim | ReleaseVip | AnnounceVip


class RouterSettings(msgspec.Struct, frozen=True):
    """The settings of the state machine. All times are in seconds.

    `source` is this router's packed address, and `interval` is the advertisement interval. `hold` is how long the
    router does not preempt after a handover. With `drain`, a takeover from a live master waits for `prepared`.
    """

    priority: int
    source: bytes
    interval: float
    version: int
    preempt: bool
    preempt_delay: float
    hold: float
    drain: bool


def settings(config: VipFile) -> RouterSettings:
    """Extract the settings of the state machine from the configuration file."""
    return RouterSettings(
        priority=config.priority,
        source=pack(config.source),
        interval=config.interval_ms / 1000,
        version=config.version,
        preempt=config.preempt,
        preempt_delay=config.preempt_delay_s,
        hold=config.hold_s,
        drain=config.drain_s > 0,
    )


class StateMachine:
    """One virtual router. At `deadline`, first pass in all received advertisements, then call `timer`.

    Attributes:
        healthy: False if the server is down. A server that is only `slow` counts as healthy.
        takeover_delay: How long a master must have been slow before this router takes over, or None for never. The
            caller keeps it up to date.
        predecessor: The live master for which this master prepared its takeover, or b"".
        relieved: Whether the router that took over did so for a slow server that has recovered since.
        unhealthy_master_at: When this router last heard a master that was slow or unhealthy.
    """

    # Each of these is set on entry to the state that uses it: by `startup`, `_become_master` or `_hand_over`.
    master_interval: float
    _grace_used: bool
    _sent_at: float
    _claimed_at: float
    _announced_at: float
    _ignored_count: int
    _ignored_since: float
    _offer_until: float
    _offer: Send

    def __init__(self, settings: RouterSettings, healthy: bool) -> None:
        self.settings = settings
        self.healthy = healthy
        self.slow = False
        self.takeover_delay: float | None = None
        self.predecessor = b""
        self.relieved = False
        self.unhealthy_master_at = self._recovered_at = -math.inf
        self.state = State.INITIALIZE
        self.deadline: float | None = None
        self.reason = "not started"
        self.transitions = 0
        self.late_timers = 0
        self.handing_over = False
        self.stopping = False
        self._preparing: tuple[bytes, str] | None = None
        self._live_master: tuple[bytes, float] | None = None
        self._slow_since = math.inf
        self._relieving = self._offered = False
        self._prepare_until = 0.0
        self._preempt_from = self._hold_until = self._ignored_until = self._take_until = 0.0

    @property
    def preparing(self) -> bool:
        return self._preparing is not None

    def priority(self, now: float) -> int:
        """Return the priority that this router advertises at time `now`."""
        if now < self._take_until:
            return TAKE_PRIORITY
        return max(1, self.settings.priority - (self.slow * SLOW_PENALTY if self.healthy else HEALTH_PENALTY))

    def skew_time(self, now: float) -> float:
        unit = self.master_interval if self.settings.version == 3 else 1.0
        return (256 - self.priority(now)) / 256 * unit

    def master_down_interval(self, now: float) -> float:
        """Return Master_Down_Interval (Active_Down_Interval in RFC 9568) in seconds."""
        return 3 * self.master_interval + self.skew_time(now)

    def startup(self, now: float) -> list[Action]:
        self.master_interval = self.settings.interval
        self._preempt_from = now + self.settings.preempt_delay
        self._become(State.BACKUP, "started, listening for a master")
        self.deadline = now + self.master_down_interval(now)
        return []

    def leave(self, reason: str) -> list[Action]:
        """Leave the group immediately, without sending an advertisement."""
        held = self.state is State.MASTER
        self._become(State.INITIALIZE, reason)
        self.deadline = None
        return [ReleaseVip()] if held else []

    def shutdown(self, now: float) -> list[Action]:
        """Leave the group. A master first waits for a successor or a timeout. Done when the state is INITIALIZE."""
        self.stopping = True
        if self.state is not State.MASTER:
            return self.leave("stopped")
        return self._hand_over(now, None)

    def move(self, now: float, to: bytes | None) -> list[Action]:
        """Offer the VIP to the router `to` (None: to any backup), and keep it until the successor advertises."""
        return self._hand_over(now, to) if self.state is State.MASTER else []

    def prepared(self, now: float) -> list[Action]:
        """Continue the takeover after the Prepare action has finished or failed."""
        if self.state is not State.BACKUP or self._preparing is None:
            return []
        if self._relieving:
            self._take_until = now + RELIEF_TAKE_S
        return self._become_master(now, self._preparing[1])

    def reconfigure(self, now: float, settings: RouterSettings) -> list[Action]:
        """Apply settings that can change without leaving the group: priority, interval and preemption."""
        self.settings = settings
        return self._advertise_if_master(now)

    def health(self, now: float, healthy: bool, slow: bool = False) -> list[Action]:
        if (healthy, slow) == (self.healthy, self.slow):
            return []
        if self.slow:
            self._recovered_at = now
        self.healthy = healthy
        self.slow = slow
        return self._advertise_if_master(now)

    def receive(self, now: float, source: bytes, priority: int, interval: float, offer: bool = False) -> list[Action]:
        """Handle a valid advertisement. `interval` is the sender's interval in seconds. See Send for `offer`."""
        # Backups take over 3 intervals after the last advertisement, which is 2 intervals after the deadline.
        released = self._step_back(now) if self._is_late(now, 2) else []
        if self.state is State.BACKUP:
            return released + self._receive_as_backup(now, source, priority, interval, offer)
        if self.state is State.MASTER:
            return released + self._receive_as_master(now, source, priority, interval)
        return released

    def timer(self, now: float) -> list[Action]:
        if self.deadline is None or now < self.deadline:
            return []
        late = now - self.deadline
        if self.state is State.BACKUP:
            if late > self.master_down_interval(now):
                self.late_timers += 1
                self._preparing = None
                self.deadline = now + self.master_down_interval(now)
                return []
            if self._relieving:  # The slow master has gone silent, so there is nothing to forward.
                self._preparing = None
                self._relieving = False
                self._live_master = None
            if self._preparing is not None:
                return self._become_master(now, self._preparing[1])
            if late > self.master_interval / 8 and not self._grace_used and not self._master_is_alive(now):
                # A network or hypervisor stall that delayed this timer may also have delayed the master's packets.
                self._grace_used = True
                self.late_timers += 1
                self.deadline = now + self.master_interval / 2
                return []
            return self._take_over(
                now, f"no advertisement from a master for {self.master_down_interval(now) * 1000:.0f} ms"
            )
        # No advertisement was waiting, so the backups were probably held up too, as on a busy hypervisor. After a
        # longer time they wait for a whole master down interval, and the host may have lost packets.
        if self._is_late(now, 6):
            return self._step_back(now)
        self.late_timers += self._is_late(now, 2)
        if self.handing_over and now >= self._offer_until:
            if self.stopping:
                return [Send(0), *self.leave("stopped, no backup took over")]
            self._become(State.MASTER, "handover timed out, no backup took over")
        # Repeat an offer: it may have been lost, and this advertisement cancels one that has not been acted on.
        again = [self._offer] if self.handing_over and now < self._offer_until - PREPARE_TIMEOUT_S else []
        return [*self._advertise(now, self.deadline), *again]

    def postpone(self, seconds: float) -> None:
        """Delay the master's next advertisement by `seconds`, because a slow claim delayed the previous one."""
        if self.state is State.MASTER and self.deadline is not None:
            self.deadline += seconds
            self._take_until += seconds

    def address_conflict(self, now: float, reason: str) -> None:
        """Stay a backup for another second, because a host outside the group uses the VIP."""
        self._become(State.BACKUP, reason)
        self.deadline = now + 1.0

    def _receive_as_backup(
        self, now: float, source: bytes, priority: int, interval: float, offer: bool
    ) -> list[Action]:
        slow = SLOW_GAP <= self.settings.priority - priority < HEALTH_GAP
        self._slow_since = min(self._slow_since, now) if slow else math.inf
        if self.settings.priority - priority >= SLOW_GAP:
            self.unhealthy_master_at = now
        if self._preparing is not None and source == self._preparing[0]:
            if not self._relieving and self._keeps_preparing(now, priority, interval):
                return []
            if self._relieving and slow:  # A takeover without forwarding would break connections.
                self.deadline = now + self.master_down_interval(now)
                return []
        self._preparing = None
        self._grace_used = self._relieving = False
        self._offered = priority == 0
        if priority == 0:
            self._live_master = (source, now + OFFER_TIMEOUT_S) if offer else None
            # The master has announced that it is leaving, so do not extend the wait for it.
            self._grace_used = True
            self.deadline = now + self.skew_time(now)
            return []
        # Do not forward connections to an unhealthy master. If they are reset, the clients reconnect to this host.
        self._live_master = None if self._is_unhealthy(now, priority) else (source, now + 2 * interval)
        own = self.priority(now)
        if priority >= own or not self._preempts(now, priority):
            self.master_interval = interval
            self.deadline = now + self.master_down_interval(now) + _turn_after_silence(own, priority, interval)
            return self._relieve(now, priority) if slow else []
        # Preempt the live master: let the master down timer expire, and do not extend it.
        self._grace_used = True
        if self._is_unhealthy(now, priority) and self.deadline is not None:
            wait = _turn_after_failed_check(own, priority + HEALTH_PENALTY, interval)
            self.deadline = min(self.deadline, now + wait + self.skew_time(now))
        return []

    def _keeps_preparing(self, now: float, priority: int, interval: float) -> bool:
        """Wait for `prepared` while the master serves. Return False if this router would no longer preempt it."""
        if priority == 0 and not self._offered:
            self._offered = True
            self.deadline = now + PREPARE_TIMEOUT_S
        if not self._offered and now < self._prepare_until and not self._is_unhealthy(now, priority):
            self.deadline = now + max(PREPARE_TIMEOUT_S, 2 * interval)
        return self._offered or priority <= self.priority(now)

    def _receive_as_master(self, now: float, source: bytes, priority: int, interval: float) -> list[Action]:
        own = self.priority(now)
        if priority == 0:
            return self._advertise_if_master(now)
        self.relieved = priority == TAKE_PRIORITY and now - self._recovered_at < LATE_RELIEF_S
        higher = priority > own or (priority == own and source > self.settings.source)
        if self.handing_over:
            self._hold_until = now + self.settings.hold
            if self.stopping:
                self.leave("stopped, handed over")
                return [ReleaseVip(drain=True)]
            return self._become_backup(now, "handed over", interval, drain=True)
        if higher and source == self.predecessor and now - self._claimed_at < 2 * self.settings.interval:
            return []  # It crossed this router's first advertisement, on which the predecessor lets go.
        if higher:
            # A router that has only just claimed the VIP lost a race, and has nothing to drain.
            drain = self.healthy and (priority == TAKE_PRIORITY or now - self._claimed_at > self.settings.interval)
            reason = f"preempted by priority {priority} (local priority {own})"
            # Advertise once more, so that the winner detects the second master and announces the VIP to clients again.
            return [Send(own), *self._become_backup(now, reason, interval, drain)]
        if self._is_ignored(now):
            self._ignored_until = now + IGNORED_HOLD_S
            reason = (
                f"a master with priority {priority} does not receive advertisements from this host (priority {own})"
            )
            return self._become_backup(now, reason, interval)
        actions: list[Action] = []
        if now - self._announced_at >= self.settings.interval:
            self._announced_at = now
            actions.append(AnnounceVip())
        if now - self._sent_at >= self.settings.interval / 4:
            actions += self._advertise(now)
        return actions

    def _relieve(self, now: float, priority: int) -> list[Action]:
        """Take over from a master whose server is slow, if this router is doing better and has waited long enough."""
        if self.takeover_delay is None or now < self._ignored_until:
            return []
        wait = self.takeover_delay + _turn_after_slow_check(self.settings.priority, priority + SLOW_PENALTY)
        if now - self._slow_since < wait:
            return []
        deadline = self.deadline
        actions = self._take_over(now, "the master's server is slow, and this host's is not")
        if self.preparing:
            self._relieving = True
            self.deadline = deadline
        return actions

    def _is_late(self, now: float, intervals: int) -> bool:
        if self.deadline is None or self.state is not State.MASTER or self.stopping:
            return False
        return now - self.deadline >= intervals * self.settings.interval

    def _step_back(self, now: float) -> list[Action]:
        """Release the VIP and listen for another master, but not for as long as backups that were also held up."""
        assert self.deadline is not None
        self.late_timers += 1
        reason = f"advertisement timer was {(now - self.deadline) * 1000:.0f} ms late, checking for another master"
        actions = self._become_backup(now, reason)
        self.deadline -= self.settings.interval / 2
        return actions

    def _is_unhealthy(self, now: float, priority: int) -> bool:
        return self.healthy and self.priority(now) - priority >= HEALTH_GAP

    def _preempts(self, now: float, priority: int) -> bool:
        if now < self._ignored_until:
            return False
        if self._is_unhealthy(now, priority):
            return True
        return self.settings.preempt and now >= self._preempt_from and now >= self._hold_until

    def _is_ignored(self, now: float) -> bool:
        window = 2 * MAX_IGNORED_ADVERTS * self.settings.interval
        if not self._ignored_count or now - self._ignored_since > window:
            self._ignored_since = now
            self._ignored_count = 0
        self._ignored_count += 1
        return self._ignored_count >= MAX_IGNORED_ADVERTS and now - self._ignored_since >= window / 4

    def _take_over(self, now: float, reason: str) -> list[Action]:
        """Become the master. If the current master is alive, first set up forwarding of its connections."""
        if not self.settings.drain or self._live_master is None or not self._master_is_alive(now):
            return self._become_master(now, reason)
        self._preparing = (self._live_master[0], reason)
        self._prepare_until = now + PREPARE_LIMIT_S
        self.deadline = now + max(PREPARE_TIMEOUT_S, 0.0 if self._offered else 2 * self.master_interval)
        return [Prepare(self._live_master[0])]

    def _master_is_alive(self, now: float) -> bool:
        return self._live_master is not None and now <= self._live_master[1]

    def _become_master(self, now: float, reason: str) -> list[Action]:
        self.predecessor = self._preparing[0] if self._preparing else b""
        self._become(State.MASTER, reason)
        self._claimed_at = now
        self._announced_at = now
        self._ignored_count = 0
        # Claim before advertising, so that this host already serves the VIP when the old master releases it.
        return [Claim(), *self._advertise(now)]

    def _become_backup(
        self, now: float, reason: str, interval: float | None = None, drain: bool = False
    ) -> list[Action]:
        self._become(State.BACKUP, reason)
        self.master_interval = interval or self.settings.interval
        self.deadline = now + self.master_down_interval(now)
        return [ReleaseVip(drain)]

    def _hand_over(self, now: float, to: bytes | None) -> list[Action]:
        """Advertise priority 0 and wait for a successor. A backup that does not support offers waits its skew time."""
        self.handing_over = True
        self._take_until = 0.0
        offer = self.settings.drain and self.settings.version == 3
        unit = self.settings.interval if self.settings.version == 3 else 1.0
        self._offer_until = now + (OFFER_TIMEOUT_S if offer else unit + 0.05)
        self.deadline = now + self.settings.interval if offer else self._offer_until
        self._offer = Send(0, to, offer)
        return [self._offer]

    def _advertise_if_master(self, now: float) -> list[Action]:
        """Advertise immediately if this router is the master and is not handing over."""
        return self._advertise(now) if self.state is State.MASTER and not self.handing_over else []

    def _advertise(self, now: float, due: float = 0.0) -> list[Action]:
        """Advertise, and schedule the next one an interval after `due`, or after `now` if that time has passed."""
        following = due + self.settings.interval
        self.deadline = following if following > now else now + self.settings.interval
        self._sent_at = now
        return [Send(self.priority(now))]

    def _become(self, state: State, reason: str) -> None:
        if state is not self.state:
            self.transitions += 1
        self.state = state
        self.reason = reason
        self.handing_over = self._grace_used = self._relieving = False
        self._slow_since = math.inf
        self._preparing = self._live_master = None


def _turn(own: int, master: int) -> int:
    """Return how many backups come before the router with priority `own`, at most _LAST_TURN.

    Backups take turns, so that only one of them takes the address. Kubefort gives its routers the priorities 254, 253,
    and so on, because that makes planned moves fast. Their skew times then differ by 0.4 ms, which is less than it
    takes to claim the address and advertise.
    """
    return max(0, min(_HIGHEST_IN_TURN - own - (own < master <= _HIGHEST_IN_TURN), _LAST_TURN))


def _turn_after_silence(own: int, master: int, interval: float) -> float:
    """Return what to add to the master down interval. The first backup adds nothing, so failover is no slower."""
    return _turn(own, master) * interval / 10 if own >= _LOWEST_IN_TURN else 0.0


def _turn_after_failed_check(own: int, master: int, interval: float) -> float:
    """Return how long to wait, besides the skew time, after a master with this configured priority became unhealthy."""
    return interval + _turn(own, master) * interval / 4


def _turn_after_slow_check(own: int, master: int) -> float:
    """Return how long to wait for the earlier backups to relieve a slow master. Each must first set up forwarding."""
    return _turn(own, master) * 0.2
