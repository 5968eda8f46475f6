"""Decide which messages are due. No I/O, and no clock of its own.

An error is sent once it has lasted, together with all other errors of that moment, because they often have one cause.
It has ended once it has stayed away, so that one that comes and goes remains one error. The messages of a topic get
rarer while there are many. Nothing is lost by that: the next message has everything that has waited.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from kubefort.model.reports.health import Finding
from msgspec.structs import replace

from kubefort_coordinator.features.notifications import messages
from kubefort_coordinator.features.notifications.messages import News
from kubefort_coordinator.features.notifications.records import Notification, NotificationHistory, Topic

RECENT_S = 6 * 3600.0
PAUSES_S = (0.0, 60.0, 300.0, 900.0, 3600.0)
"""The pause after the last message of a topic, by the number of its messages within RECENT_S."""
GATHER_S: dict[Topic, float] = {"stopped": 15.0, "booted": 120.0, "patches": 0.0, "upgraded": 0.0}
"""News waits until no more of its topic has come for this long. After a power cut, hosts return over minutes."""
MAX_GATHER_S = 900.0
PAST_NEWS_KEPT = 100
"""News that no longer applies stays known, because it can come back, as a patch does after a rollback."""


class Cause(NamedTuple):
    """An error on a host, or with the host "", in the cluster. It has no subject, because workloads choose those."""

    reason: str
    host: str


class Situation(NamedTuple):
    """The cluster at one moment.

    Attributes:
        errors: The findings that are errors, causes first.
        error_after_s: How long an error must last.
        now: Seconds since 1970. `monotonic` measures how long things last.
    """

    errors: Sequence[Finding]
    news: Sequence[News]
    error_after_s: float
    now: float
    monotonic: float


class Decision(NamedTuple):
    history: NotificationHistory
    messages: list[Notification]


def causes_of(errors: Iterable[Finding]) -> set[Cause]:
    return {Cause(error.reason, host) for error in errors for host in error.hosts or ("",)}


class Observations:
    """How long errors and news have been there. A new leader starts without any, which only makes it wait longer."""

    def __init__(self) -> None:
        self._present: set[Cause] = set()
        self._observed_at = 0.0
        self._present_s: dict[Cause, float] = {}
        self._last_seen: dict[Cause, float] = {}
        self._news_since: dict[str, float] = {}

    def observe(self, present: set[Cause], told: set[Cause], monotonic: float, quiet_s: float) -> set[Cause]:
        """Note the errors of this moment. Return those that have now been away for `quiet_s`, and forget them."""
        for cause in present & self._present:
            self._present_s[cause] = self._present_s.get(cause, 0.0) + monotonic - self._observed_at
        self._present = present
        self._observed_at = monotonic
        for cause in present | (told - self._last_seen.keys()):
            self._last_seen[cause] = monotonic
        gone = {cause for cause, seen in self._last_seen.items() if monotonic - seen >= quiet_s}
        for cause in gone:
            del self._last_seen[cause]
            self._present_s.pop(cause, None)
        return gone

    def lasting(self, seconds: float) -> set[Cause]:
        """Return the current errors that have been there for this long in total."""
        return {cause for cause in self._present if self._present_s.get(cause, 0.0) >= seconds}

    def gathered(self, unsent: Sequence[News], monotonic: float) -> dict[Topic, list[News]]:
        """Note the news that has not been sent. Return that of each topic which has waited long enough for more."""
        self._news_since = {item.key: self._news_since.get(item.key, monotonic) for item in unsent}
        ready = {}
        for topic, gather_s in GATHER_S.items():
            news = [item for item in unsent if item.topic == topic]
            ages = [monotonic - self._news_since[item.key] for item in news]
            if news and (min(ages) >= gather_s or max(ages) >= MAX_GATHER_S):
                ready[topic] = news
        return ready


def decide(history: NotificationHistory, situation: Situation, observations: Observations) -> Decision:
    """Return the messages to send now, and the history after them. This updates `observations`."""
    decider = _Decider(history, situation, observations)
    decider.send_news()
    decider.send_lasting_errors()
    decider.send_ended_errors()
    return Decision(decider.history(), decider.messages)


class _Decider:
    def __init__(self, history: NotificationHistory, situation: Situation, observations: Observations) -> None:
        self.messages: list[Notification] = []
        self._old = history
        self._situation = situation
        self._observations = observations
        self._news = list(history.news)
        self._lasting_reasons = set(history.lasting)
        self._sent: dict[Topic, tuple[float, ...]] = {}
        for topic, times in history.sent.items():
            # A time in the future is from a clock that has been set back since.
            if recent := tuple(time for time in times if 0 <= situation.now - time < RECENT_S):
                self._sent[topic] = recent

        self._present = causes_of(situation.errors)
        told = {Cause(reason, host) for reason, hosts in history.errors.items() for host in hosts}
        # Each recent end doubles the time for which an error must stay away, so a slow flap becomes one error too.
        quiet_s = situation.error_after_s * 2 ** (1 + len(self._sent.get("ended", ())))
        self._told = told - observations.observe(self._present, told, situation.monotonic, quiet_s)

    def send_news(self) -> None:
        known = set(self._news)
        unsent = [item for item in self._situation.news if item.key not in known]
        for topic, news in self._observations.gathered(unsent, self._situation.monotonic).items():
            if not self._may_send(topic):
                continue
            # What has stopped an operation, or what it has broken, gets no second message.
            errors = self._situation.errors if topic == "stopped" else ()
            self._send(topic, messages.of_news(topic, news, errors))
            self._told |= causes_of(errors)
            self._news += [item.key for item in news]

    def send_lasting_errors(self) -> None:
        lasting = self._observations.lasting(self._situation.error_after_s)
        untold = lasting - self._told
        if untold and self._may_send("errors"):
            new_first = sorted(self._situation.errors, key=lambda error: untold.isdisjoint(causes_of([error])))
            self._send("errors", messages.lasting_errors(new_first, self._situation.error_after_s))
            self._told |= self._present
        self._lasting_reasons |= _reasons(lasting & self._told)

    def send_ended_errors(self) -> None:
        remaining = self._lasting_reasons & _reasons(self._told)
        ended = self._lasting_reasons - remaining
        is_another_ending = not remaining <= _reasons(self._present)
        if ended and not is_another_ending and self._may_send("ended"):
            self._send("ended", messages.ended_errors(sorted(ended), sorted(remaining)))
            self._lasting_reasons = remaining

    def _may_send(self, topic: Topic) -> bool:
        times = self._sent.get(topic, ())
        return not times or self._situation.now - times[-1] >= PAUSES_S[min(len(times), len(PAUSES_S) - 1)]

    def _send(self, topic: Topic, message: Notification) -> None:
        self.messages.append(message)
        self._sent[topic] = (*self._sent.get(topic, ()), self._situation.now)

    def history(self) -> NotificationHistory:
        errors: dict[str, list[str]] = {}
        for cause in sorted(self._told):
            errors.setdefault(cause.reason, []).append(cause.host)
        current = {item.key for item in self._situation.news}
        dropped = set([key for key in self._news if key not in current][:-PAST_NEWS_KEPT])
        return replace(
            self._old,
            errors={reason: tuple(hosts) for reason, hosts in errors.items()},
            lasting=tuple(sorted(self._lasting_reasons)),
            news=tuple(key for key in self._news if key not in dropped),
            sent=self._sent,
        )


def _reasons(causes: Collection[Cause]) -> set[str]:
    return {cause.reason for cause in causes}
