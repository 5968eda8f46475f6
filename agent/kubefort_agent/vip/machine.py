"""The VRRP state machine (RFC 9568 section 6.4). It maps events and a time in seconds to actions, and does no I/O.

    Initialize ──startup──▶ Backup ──master down timer──▶ Master
         ▲                    ▲ ◀──higher priority, or handover──┘
         └──shutdown, link down┴── from both states

It extends the RFC in these ways:

- Backups wait in the order of their priorities, so that only one of them takes over (`_backups_ahead`).
- An unhealthy router lowers its priority instead of leaving the group.
- A router whose server is only slow lowers it less. A backup that is doing better "relieves" it: it takes over, with a
  drain. It starts with the highest priority, so that the takeover stands if the server has just recovered.
- In a planned handover, the master keeps the VIP until it receives an advertisement from its successor.
- A master whose own timer fires far too late releases the VIP first, and then listens for another master.
- A master steps down if a lower-priority master keeps ignoring its advertisements. That indicates one-way packet loss
  or rejected authentication.
"""

import math
from enum import Enum

import msgspec
from kubefort.model.network.vip import VipFile

from kubefort_agent.vip.codec import pack_address

# What a router subtracts from its priority while its server is down, and while it is slow.
HEALTH_PENALTY = 100
SLOW_PENALTY = 30
# The configured priorities in a group should be close together, so a gap this large reveals the master's penalty.
HEALTH_GAP = HEALTH_PENALTY // 2
SLOW_GAP = SLOW_PENALTY // 2

# A master advertises this priority to say that it is leaving.
LEAVING_PRIORITY = 0
# A router that has relieved a slow master advertises this priority for RELIEF_TAKE_S.
TAKE_PRIORITY = 255
RELIEF_TAKE_S = 1.0
# How long after its server has recovered a master may still be relieved. A backup that has decided to take over cannot
# cancel that while it waits for the kernel's RTNL lock.
LATE_RELIEF_S = 5.0

# After this many advertisements from a lower-priority master, a master steps down for at least IGNORED_HOLD_S.
MAX_IGNORED_ADVERTS = 8
IGNORED_HOLD_S = 30.0

OFFER_TIMEOUT_S = 1.0
PREPARE_TIMEOUT_S = 0.3
# A master that has made no offer keeps the VIP, so its successor can wait for nft on a busy host.
PREPARE_LIMIT_S = 10.0

_SKEW_MARGIN_S = 0.05
_ADDRESS_CONFLICT_RETRY_S = 1.0
# Backups take over 3 intervals after the last advertisement, which is 2 intervals after the master's deadline.
_LATE_INTERVALS = 2
_VERY_LATE_INTERVALS = 6
# A master down timer that fires more than this late is extended once, by _EXTENSION_INTERVALS.
_NOTICEABLE_DELAY_INTERVALS = 1 / 8
_EXTENSION_INTERVALS = 1 / 2

# Backups with these priorities wait in order. Lower priorities were chosen for another reason, and their skew times
# keep them apart.
_HIGHEST_ORDERED_PRIORITY = 254
_LOWEST_ORDERED_PRIORITY = 246
# The last backup must act before the skew time of an unhealthy router, which is 0.4 intervals.
_MAX_BACKUPS_AHEAD = 3
_RELIEF_SPACING_S = 0.2

# The time of an event that has not happened yet.
_LONG_AGO = -math.inf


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
        source=pack_address(config.source),
        interval=config.interval_ms / 1000,
        version=config.version,
        preempt=config.preempt,
        preempt_delay=config.preempt_delay_s,
        hold=config.hold_s,
        drain=config.drain_s > 0,
    )


class _LiveMaster(msgspec.Struct, frozen=True):
    """A master that can still serve its connections. It counts as alive until `alive_until`."""

    address: bytes
    alive_until: float


class _PendingTakeover(msgspec.Struct, frozen=True):
    """A takeover from the router at the address `master` that waits for the Prepare action to finish."""

    master: bytes
    reason: str


class StateMachine:
    """One virtual router. At `deadline`, first pass in all received advertisements, then call `timer`.

    Each event is a method that returns the actions which the caller must perform, in order.

    Attributes:
        deadline: When the master down timer (backup) or the advertisement timer (master) fires. None outside the group.
        healthy: False if the server is down. A server that is only `slow` counts as healthy.
        takeover_delay: How long a master must have been slow before this router takes over, or None for never. The
            caller keeps it up to date.
        predecessor: The live master for which this master prepared its takeover, or None.
        relieved: Whether the router that took over did so for a slow server that has recovered since.
        unhealthy_master_at: When this router last heard a master that was slow or unhealthy.
    """

    # Set by `startup` and `_become_backup`: the advertisement interval of the current master.
    master_interval: float
    # Set by `_become`: whether the master down timer may be extended once if it fires late.
    _may_extend_timer: bool
    # Set by `_become_master`.
    _advertised_at: float
    _claimed_at: float
    _announced_at: float
    # The advertisements of a lower-priority master, each of which shows that it has ignored this one.
    _ignored_count: int
    _ignored_since: float
    # Set by `_hand_over`.
    _offer: Send
    _offer_until: float

    def __init__(self, settings: RouterSettings, *, healthy: bool) -> None:
        self.settings = settings
        self.state = State.INITIALIZE
        self.reason = "not started"
        self.deadline: float | None = None
        self.transitions = 0
        self.late_timers = 0
        self.handing_over = False
        self.stopping = False

        # This host's server.
        self.healthy = healthy
        self.slow = False
        self.relieved = False
        self._recovered_at = _LONG_AGO

        # What a backup knows about the master.
        self.unhealthy_master_at = _LONG_AGO
        self._live_master: _LiveMaster | None = None
        self._master_slow_since: float | None = None
        self._master_is_leaving = False

        # Taking over from a live master.
        self.takeover_delay: float | None = None
        self.predecessor: bytes | None = None
        self._pending_takeover: _PendingTakeover | None = None
        self._relieving = False
        self._prepare_until = 0.0
        self._take_priority_until = 0.0

        # When this router may preempt again: after its start, after a handover, and after it was ignored as a master.
        self._startup_hold_until = 0.0
        self._handover_hold_until = 0.0
        self._ignored_hold_until = 0.0

    @property
    def preparing(self) -> bool:
        """Return whether a takeover waits for `prepared`."""
        return self._pending_takeover is not None

    def priority(self, now: float) -> int:
        """Return the priority that this router advertises at time `now`."""
        if now < self._take_priority_until:
            return TAKE_PRIORITY
        priority = self.settings.priority
        if not self.healthy:
            priority -= HEALTH_PENALTY
        elif self.slow:
            priority -= SLOW_PENALTY
        # Priority 0 is reserved for leaving.
        return max(1, priority)

    def skew_time(self, now: float) -> float:
        """Return Skew_Time in seconds. It is shorter for a higher priority, so the best backup acts first."""
        unit = self.master_interval if self.settings.version == 3 else 1.0
        return (256 - self.priority(now)) / 256 * unit

    def master_down_interval(self, now: float) -> float:
        """Return Master_Down_Interval (Active_Down_Interval in RFC 9568) in seconds."""
        return 3 * self.master_interval + self.skew_time(now)

    def startup(self, now: float) -> list[Action]:
        """Join the group as a backup."""
        self.master_interval = self.settings.interval
        self._startup_hold_until = now + self.settings.preempt_delay
        self._become(State.BACKUP, "started, listening for a master")
        self.deadline = now + self.master_down_interval(now)
        return []

    def leave(self, reason: str) -> list[Action]:
        """Leave the group immediately, without sending an advertisement."""
        was_master = self.state is State.MASTER
        self._become(State.INITIALIZE, reason)
        self.deadline = None
        return [ReleaseVip()] if was_master else []

    def shutdown(self, now: float) -> list[Action]:
        """Leave the group. A master first waits for a successor or a timeout. Done when the state is INITIALIZE."""
        self.stopping = True
        if self.state is not State.MASTER:
            return self.leave("stopped")
        return self._hand_over(now, to=None)

    def move(self, now: float, to: bytes | None) -> list[Action]:
        """Offer the VIP to the router `to` (None: to any backup), and keep it until the successor advertises."""
        if self.state is not State.MASTER:
            return []
        return self._hand_over(now, to)

    def prepared(self, now: float) -> list[Action]:
        """Continue the takeover after the Prepare action has finished or failed."""
        if self.state is not State.BACKUP or self._pending_takeover is None:
            return []
        if self._relieving:
            self._take_priority_until = now + RELIEF_TAKE_S
        return self._become_master(now, self._pending_takeover.reason)

    def reconfigure(self, now: float, settings: RouterSettings) -> list[Action]:
        """Apply settings that can change without leaving the group: priority, interval and preemption."""
        self.settings = settings
        return self._advertise_if_master(now)

    def set_health(self, now: float, *, healthy: bool, slow: bool = False) -> list[Action]:
        """Record the health of this host's server. If it has changed, a master advertises its new priority at once."""
        if healthy == self.healthy and slow == self.slow:
            return []
        if self.slow:
            self._recovered_at = now
        self.healthy = healthy
        self.slow = slow
        return self._advertise_if_master(now)

    def receive(
        self, now: float, source: bytes, priority: int, interval: float, *, offer: bool = False
    ) -> list[Action]:
        """Handle a valid advertisement. `interval` is the sender's interval in seconds. See Send for `offer`."""
        actions: list[Action] = []
        if self._is_late_master(now, _LATE_INTERVALS):
            # This router was silent for so long that the sender had reason to take over.
            actions += self._step_down_after_stall(now)
        if self.state is State.BACKUP:
            actions += self._receive_as_backup(now, source, priority, interval, offer=offer)
        elif self.state is State.MASTER:
            actions += self._receive_as_master(now, source, priority, interval)
        return actions

    def timer(self, now: float) -> list[Action]:
        """Fire the timer of the current state, if it is due."""
        if self.deadline is None or now < self.deadline:
            return []
        if self.state is State.BACKUP:
            return self._on_master_down_timer(now, late_s=now - self.deadline)
        return self._on_advertisement_timer(now)

    def postpone(self, seconds: float) -> None:
        """Delay the master's next advertisement by `seconds`, because a slow claim delayed the previous one."""
        if self.state is State.MASTER and self.deadline is not None:
            self.deadline += seconds
            self._take_priority_until += seconds

    def address_conflict(self, now: float, reason: str) -> None:
        """Stay a backup for another second, because a host outside the group uses the VIP."""
        self._become(State.BACKUP, reason)
        self.deadline = now + _ADDRESS_CONFLICT_RETRY_S

    # The Backup state.

    def _on_master_down_timer(self, now: float, late_s: float) -> list[Action]:
        """Take over, unless the timer fired so late that this host, and not the master, may have stalled.

        A backup has only this timer. It fires in one of these cases, and `late_s` seconds after its deadline:

        - This host was suspended for longer than the timer runs. Listen for another full interval.
        - A takeover is pending, and the rules that forward connections are not ready in time. Take over without them.
        - The master has not advertised for the master down interval, or is being preempted. Take over, but wait once
          more if the timer was noticeably late. A slow master that goes silent while it is being relieved counts as
          this case, so its pending takeover is dropped first.
        """
        if late_s > self.master_down_interval(now):
            # This host was suspended, so its knowledge of the master is out of date. Listen again.
            self.late_timers += 1
            self._pending_takeover = None
            self.deadline = now + self.master_down_interval(now)
            return []

        if self._relieving:
            # The slow master has gone silent, so there is nothing to forward.
            self._pending_takeover = None
            self._relieving = False
            self._live_master = None
        if self._pending_takeover is not None:
            # The Prepare action has timed out. Take over without waiting for it.
            return self._become_master(now, self._pending_takeover.reason)

        was_delayed = late_s > self.master_interval * _NOTICEABLE_DELAY_INTERVALS
        if was_delayed and self._may_extend_timer and not self._master_is_alive(now):
            # A network or hypervisor stall that delayed this timer may also have delayed the master's packets.
            self._may_extend_timer = False
            self.late_timers += 1
            self.deadline = now + self.master_interval * _EXTENSION_INTERVALS
            return []

        silence_ms = self.master_down_interval(now) * 1000
        return self._take_over(now, f"no advertisement from a master for {silence_ms:.0f} ms")

    def _receive_as_backup(
        self, now: float, source: bytes, priority: int, interval: float, *, offer: bool
    ) -> list[Action]:
        """Continue a pending takeover from the sender. Otherwise, follow the sender or start to preempt it.

        A takeover is pending while this router waits for `prepared`, that is, for the rules that forward the
        master's connections. An ordinary one continues while the master is leaving or has no higher priority. One
        that relieves a slow master continues while that master is slow.

        `_live_master` is the master to which a later takeover would forward connections, or None if it would
        forward none.
        """
        self._record_master_health(now, priority)  # updates `_master_slow_since`

        is_taking_over_from_sender = self._pending_takeover is not None and source == self._pending_takeover.master
        if is_taking_over_from_sender and self._relieving:
            master_is_still_slow = self._master_slow_since is not None
            if master_is_still_slow:
                # Keep waiting for `prepared`: a takeover without forwarding would break connections.
                self.deadline = now + self.master_down_interval(now)
                return []
        elif is_taking_over_from_sender:
            # This also sets `_master_is_leaving` if the advertisement says so.
            self._set_prepare_timeout(now, priority, interval)
            if self._master_is_leaving or priority <= self.priority(now):
                return []

        # Any pending takeover is cancelled: the master has recovered or failed, or another backup was faster.
        self._pending_takeover = None
        self._relieving = False
        self._master_is_leaving = priority == LEAVING_PRIORITY

        if self._master_is_leaving:
            self._live_master = _LiveMaster(source, now + OFFER_TIMEOUT_S) if offer else None
            self._may_extend_timer = False
            self.deadline = now + self.skew_time(now)
            return []

        if self._is_master_unhealthy(now, priority):
            # Do not forward connections to an unhealthy master. If they are reset, the clients reconnect to this host.
            self._live_master = None
        else:
            self._live_master = _LiveMaster(source, now + 2 * interval)

        if priority >= self.priority(now) or not self._may_preempt(now, priority):
            self._follow_master(now, priority, interval)
            return self._relieve_if_slow(now, priority)
        self._start_preempting(now, priority, interval)
        return []

    def _record_master_health(self, now: float, master_priority: int) -> None:
        """Infer from the master's priority whether its server is slow or down, and record since when."""
        gap = self.settings.priority - master_priority
        master_is_slow = SLOW_GAP <= gap < HEALTH_GAP
        if not master_is_slow:
            self._master_slow_since = None
        elif self._master_slow_since is None:
            self._master_slow_since = now
        if gap >= SLOW_GAP:
            self.unhealthy_master_at = now

    def _set_prepare_timeout(self, now: float, master_priority: int, interval: float) -> None:
        """Set how long a pending takeover still waits for `prepared`, after an advertisement from the master."""
        if self._master_is_leaving:
            # The timeout has started with the master's first offer.
            return
        if master_priority == LEAVING_PRIORITY:
            self._master_is_leaving = True
            self.deadline = now + PREPARE_TIMEOUT_S
        elif now < self._prepare_until and not self._is_master_unhealthy(now, master_priority):
            # The master still serves the clients, so waiting does no harm.
            self.deadline = now + max(PREPARE_TIMEOUT_S, 2 * interval)

    def _follow_master(self, now: float, master_priority: int, interval: float) -> None:
        """Accept the master, and restart the master down timer."""
        self._may_extend_timer = True
        self.master_interval = interval
        wait = _wait_after_silence(self.priority(now), master_priority, interval)
        self.deadline = now + self.master_down_interval(now) + wait

    def _start_preempting(self, now: float, master_priority: int, interval: float) -> None:
        """Let the master down timer expire although the master is alive. Shorten it if the master is unhealthy."""
        self._may_extend_timer = False
        if self._is_master_unhealthy(now, master_priority) and self.deadline is not None:
            configured_priority = master_priority + HEALTH_PENALTY
            wait = _wait_after_failed_check(self.priority(now), configured_priority, interval)
            self.deadline = min(self.deadline, now + wait + self.skew_time(now))

    def _relieve_if_slow(self, now: float, master_priority: int) -> list[Action]:
        """Take over if the master's server is slow, and this router is doing better and has waited long enough."""
        if self._master_slow_since is None:  # the master is not slow
            return []
        if self.takeover_delay is None:  # this host's server is no better
            return []
        if now < self._ignored_hold_until:  # this router has stepped down because another master did not hear it
            return []
        master_configured_priority = master_priority + SLOW_PENALTY
        wait_s = self.takeover_delay + _wait_after_slow_check(self.settings.priority, master_configured_priority)
        if now - self._master_slow_since < wait_s:
            return []

        # `_take_over` replaces the deadline with the timeout of its Prepare action.
        master_down_deadline = self.deadline
        actions = self._take_over(now, "the master's server is slow, and this host's is not")
        if self.preparing:
            # The Prepare action of a relief has no timeout. The timer fires only if the master goes silent.
            self._relieving = True
            self.deadline = master_down_deadline
        return actions

    def _is_master_unhealthy(self, now: float, master_priority: int) -> bool:
        """Return whether the master's server is down while this host's is not."""
        return self.healthy and self.priority(now) - master_priority >= HEALTH_GAP

    def _may_preempt(self, now: float, master_priority: int) -> bool:
        """Return whether this router may take the VIP from a live master that has a lower priority."""
        if now < self._ignored_hold_until:
            return False
        if self._is_master_unhealthy(now, master_priority):
            return True
        return self.settings.preempt and now >= self._startup_hold_until and now >= self._handover_hold_until

    def _master_is_alive(self, now: float) -> bool:
        return self._live_master is not None and now <= self._live_master.alive_until

    def _take_over(self, now: float, reason: str) -> list[Action]:
        """Become the master. If the current master is alive, first set up forwarding of its connections."""
        if not self.settings.drain or not self._master_is_alive(now):
            return self._become_master(now, reason)
        assert self._live_master is not None
        master = self._live_master.address
        self._pending_takeover = _PendingTakeover(master, reason)
        self._prepare_until = now + PREPARE_LIMIT_S
        if self._master_is_leaving:
            self.deadline = now + PREPARE_TIMEOUT_S
        else:
            # Wait at least for the master's next advertisement, which extends the timeout.
            self.deadline = now + max(PREPARE_TIMEOUT_S, 2 * self.master_interval)
        return [Prepare(master)]

    # The Master state.

    def _on_advertisement_timer(self, now: float) -> list[Action]:
        """Send the next advertisement. During a handover, also repeat the offer or let it time out."""
        if self._is_late_master(now, _VERY_LATE_INTERVALS):
            # The host may have lost packets, and backups that stalled this long wait a whole master down interval.
            return self._step_down_after_stall(now)
        if self._is_late_master(now, _LATE_INTERVALS):
            # Stay the master. No advertisement was waiting, so the backups probably stalled too, as on a busy
            # hypervisor.
            self.late_timers += 1

        if self.handing_over and now >= self._offer_until:
            if self.stopping:
                return [Send(LEAVING_PRIORITY), *self.leave("stopped, no backup took over")]
            self._become(State.MASTER, "handover timed out, no backup took over")  # clears `handing_over`

        actions = self._advertise(now, due_at=self.deadline)
        # An offer is useful only while a successor still has the time to prepare.
        if self.handing_over and now < self._offer_until - PREPARE_TIMEOUT_S:
            # Repeat the offer: it may have been lost, and the advertisement cancels one that has not been acted on.
            actions.append(self._offer)
        return actions

    def _receive_as_master(self, now: float, source: bytes, priority: int, interval: float) -> list[Action]:
        """Handle an advertisement from a second master, and decide which of the two keeps the VIP."""
        if priority == LEAVING_PRIORITY:
            return self._advertise_if_master(now)
        sender_took_over_from_slow_master = priority == TAKE_PRIORITY
        was_slow_until_recently = now - self._recovered_at < LATE_RELIEF_S
        self.relieved = sender_took_over_from_slow_master and was_slow_until_recently
        if self.handing_over:
            return self._finish_handover(now, interval)

        local_priority = self.priority(now)
        # With equal priorities, the higher address wins.
        sender_wins = priority > local_priority or (priority == local_priority and source > self.settings.source)
        if sender_wins:
            return self._receive_from_winner(now, source, priority, interval)

        self._count_ignored_advertisement(now)
        if self._is_persistently_ignored(now):
            self._ignored_hold_until = now + IGNORED_HOLD_S
            reason = (
                f"a master with priority {priority} does not receive advertisements from this host "
                f"(priority {local_priority})"
            )
            return self._become_backup(now, reason, interval)
        return self._defend_vip(now)

    def _receive_from_winner(self, now: float, source: bytes, priority: int, interval: float) -> list[Action]:
        """Give the VIP to a second master that outranks this one, unless this router has just replaced that master."""
        master_for_s = now - self._claimed_at
        if source == self.predecessor and master_for_s < 2 * self.settings.interval:
            # The packet crossed this router's first advertisement, on which the predecessor releases the VIP.
            return []

        # A router that has only just claimed the VIP lost a race, and has nothing to drain.
        sender_took_over_from_slow_master = priority == TAKE_PRIORITY
        lost_race = not sender_took_over_from_slow_master and master_for_s <= self.settings.interval
        drain = self.healthy and not lost_race
        local_priority = self.priority(now)
        reason = f"preempted by priority {priority} (local priority {local_priority})"
        # Advertise once more, so that the winner detects the second master and announces the VIP to clients again.
        return [Send(local_priority), *self._become_backup(now, reason, interval, drain=drain)]

    def _defend_vip(self, now: float) -> list[Action]:
        """Tell the clients and a lower-priority master that this router holds the VIP. Both are rate limited."""
        actions: list[Action] = []
        if now - self._announced_at >= self.settings.interval:
            self._announced_at = now
            actions.append(AnnounceVip())
        if now - self._advertised_at >= self.settings.interval / 4:
            actions += self._advertise(now)
        return actions

    @property
    def _ignored_window_s(self) -> float:
        return 2 * MAX_IGNORED_ADVERTS * self.settings.interval

    def _count_ignored_advertisement(self, now: float) -> None:
        if self._ignored_count == 0 or now - self._ignored_since > self._ignored_window_s:
            self._ignored_since = now
            self._ignored_count = 0
        self._ignored_count += 1

    def _is_persistently_ignored(self, now: float) -> bool:
        """Return whether a lower-priority master has advertised often, and not just in one short burst."""
        lasted_long_enough = now - self._ignored_since >= self._ignored_window_s / 4
        return self._ignored_count >= MAX_IGNORED_ADVERTS and lasted_long_enough

    def _is_late_master(self, now: float, intervals: int) -> bool:
        """Return whether this router is a master that is not stopping, and is `intervals` late with advertising."""
        if self.deadline is None or self.state is not State.MASTER or self.stopping:
            return False
        return now - self.deadline >= intervals * self.settings.interval

    def _step_down_after_stall(self, now: float) -> list[Action]:
        """Release the VIP and listen for another master, which may have taken over while this host stalled."""
        assert self.deadline is not None
        self.late_timers += 1
        reason = f"advertisement timer was {(now - self.deadline) * 1000:.0f} ms late, checking for another master"
        actions = self._become_backup(now, reason, self.settings.interval)
        # If the backups have stalled too, take the VIP back before one of them takes it.
        self.deadline -= self.settings.interval / 2
        return actions

    def _hand_over(self, now: float, to: bytes | None) -> list[Action]:
        """Advertise priority 0 to the router `to` (None: to all), and keep the VIP while waiting for a successor."""
        self.handing_over = True
        self._take_priority_until = 0.0
        offer = self.settings.drain and self.settings.version == 3
        if offer:
            # The successor needs time to prepare, so keep advertising meanwhile.
            self._offer_until = now + OFFER_TIMEOUT_S
            self.deadline = now + self.settings.interval
        else:
            # Stay silent until the skew time of every backup has passed.
            longest_skew_time = self.settings.interval if self.settings.version == 3 else 1.0
            self._offer_until = now + (longest_skew_time + _SKEW_MARGIN_S)
            self.deadline = self._offer_until
        self._offer = Send(LEAVING_PRIORITY, to, offer)
        return [self._offer]

    def _finish_handover(self, now: float, successor_interval: float) -> list[Action]:
        """Release the VIP with a drain, because the successor has advertised."""
        self._handover_hold_until = now + self.settings.hold
        if self.stopping:
            self.leave("stopped, handed over")
            return [ReleaseVip(drain=True)]
        return self._become_backup(now, "handed over", successor_interval, drain=True)

    def _advertise_if_master(self, now: float) -> list[Action]:
        """Advertise immediately if this router is the master and is not handing over."""
        if self.state is State.MASTER and not self.handing_over:
            return self._advertise(now)
        return []

    def _advertise(self, now: float, due_at: float | None = None) -> list[Action]:
        """Advertise, and schedule the next advertisement.

        `due_at` is the time for which the timer had scheduled this one. Counting from it keeps the timer from drifting.
        """
        interval = self.settings.interval
        if due_at is not None and due_at + interval > now:
            self.deadline = due_at + interval
        else:
            self.deadline = now + interval
        self._advertised_at = now
        return [Send(self.priority(now))]

    # The transitions.

    def _become_master(self, now: float, reason: str) -> list[Action]:
        self.predecessor = self._pending_takeover.master if self._pending_takeover else None
        self._become(State.MASTER, reason)
        self._claimed_at = now
        self._announced_at = now
        self._ignored_count = 0
        # Claim before advertising, so that this host already serves the VIP when the old master releases it.
        return [Claim(), *self._advertise(now)]

    def _become_backup(self, now: float, reason: str, master_interval: float, *, drain: bool = False) -> list[Action]:
        self._become(State.BACKUP, reason)
        self.master_interval = master_interval
        self.deadline = now + self.master_down_interval(now)
        return [ReleaseVip(drain)]

    def _become(self, state: State, reason: str) -> None:
        """Enter a state. This ends any handover or takeover, and forgets what is known about the master."""
        if state is not self.state:
            self.transitions += 1
        self.state = state
        self.reason = reason
        self.handing_over = False
        self._may_extend_timer = True
        self._relieving = False
        self._master_slow_since = None
        self._pending_takeover = None
        self._live_master = None


def _backups_ahead(priority: int, master_priority: int) -> int:
    """Return how many backups take over before the one with `priority`, at most _MAX_BACKUPS_AHEAD.

    Backups wait in order, so that only one of them takes the address. Kubefort gives its routers the priorities 254,
    253, and so on, because that makes planned moves fast. Their skew times then differ by 0.4 ms, which is less than it
    takes to claim the address and advertise.
    """
    ahead = _HIGHEST_ORDERED_PRIORITY - priority
    if priority < master_priority <= _HIGHEST_ORDERED_PRIORITY:
        # One of the higher priorities belongs to the master, and not to a backup.
        ahead -= 1
    return max(0, min(ahead, _MAX_BACKUPS_AHEAD))


def _wait_after_silence(priority: int, master_priority: int, interval: float) -> float:
    """Return what to add to the master down interval. The first backup adds nothing, so failover is no slower."""
    if priority < _LOWEST_ORDERED_PRIORITY:
        return 0.0
    return _backups_ahead(priority, master_priority) * interval / 10


def _wait_after_failed_check(priority: int, master_priority: int, interval: float) -> float:
    """Return how long to wait, besides the skew time, after a master with this configured priority became unhealthy."""
    return interval + _backups_ahead(priority, master_priority) * interval / 4


def _wait_after_slow_check(priority: int, master_priority: int) -> float:
    """Return how long to wait for the earlier backups to relieve a slow master. Each must first set up forwarding."""
    return _backups_ahead(priority, master_priority) * _RELIEF_SPACING_S
