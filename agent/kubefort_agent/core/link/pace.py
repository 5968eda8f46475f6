"""When the link pings, reports and reconnects. The coordinator slows down the workers of a large fleet."""

import contextlib
import random
import time
from pathlib import Path

import msgspec
from kubefort.model.hosts.status import NodeStatus
from kubefort.system import files
from kubefort.v1 import fleet_pb2

MAX_PING_S = 60.0
MAX_REPORT_S = 300.0
MAX_SPREAD_S = 120.0
CLOCK_STEP_S = 1.0
"""A step of the host's clock of this size is reported at once, because the coordinator checks for clock skew."""


def _clamp(seconds: float, maximum: float) -> float:
    """Limit an interval to the range from 0 to `maximum`. NaN becomes 0."""
    return min(seconds, maximum) if seconds > 0 else 0.0


class SavedPace(msgspec.Struct):
    """The content of pace.json, in seconds."""

    ping_s: float = 0.0
    spread_s: float = 0.0


def _load(path: Path | None) -> SavedPace:
    try:
        return msgspec.json.decode(path.read_bytes(), type=SavedPace) if path else SavedPace()
    except OSError, msgspec.DecodeError, RecursionError:
        return SavedPace()


class StatusPace:
    """The last Pace that a coordinator sent (see fleet.proto), and the last status on the current stream.

    The intervals are also kept in the file `path`, because after a power loss all agents of a fleet start at once.
    The file is only a hint: errors in reading or writing it are ignored.

    Attributes:
        ping_s: The seconds of silence after which to ping. With 0, the channel's default applies.
        report_s: The seconds after which to repeat a status that has not changed. With 0, every status is sent.
        spread_s: The longest random delay before an attempt to connect. It is 0 unless the fleet is large.
    """

    def __init__(self, path: Path | None = None) -> None:
        self._path = path
        self._saved = _load(path)
        self.ping_s = _clamp(self._saved.ping_s, MAX_PING_S)
        self.spread_s = _clamp(self._saved.spread_s, MAX_SPREAD_S)
        self.report_s = 0.0
        self._last_status: NodeStatus | None = None
        self._last_status_at = 0.0
        self._clock_offset = 0.0  # the wall clock minus the monotonic clock, in the last status
        self._has_received_pace = False

    def follow(self, pace: fleet_pb2.Pace) -> None:
        """Adopt the coordinator's intervals. Any Pace after the first on a stream also asks for the status."""
        self.ping_s = _clamp(pace.ping_s, MAX_PING_S)
        self.report_s = _clamp(pace.report_s, MAX_REPORT_S)
        self.spread_s = _clamp(pace.spread_s, MAX_SPREAD_S)
        rounded = SavedPace(round(self.ping_s), round(self.spread_s))  # so that not every join causes a write
        if self._path is not None and rounded != self._saved:
            with contextlib.suppress(OSError):
                files.write(self._path, msgspec.json.encode(rounded))
                self._saved = rounded
        if self._has_received_pace:
            self._last_status = None  # makes the next status due
        self._has_received_pace = True

    def begin_stream(self) -> None:
        """Report at the default interval until this coordinator says otherwise."""
        self._last_status = None
        self._has_received_pace = False
        self.report_s = 0.0

    def needs_new_channel(self, channel_ping_s: float, default_s: float) -> bool:
        """Return whether a channel's ping interval is off by more than a factor of two. gRPC cannot change it."""
        wanted_ping_s = max(self.ping_s, default_s)
        ratio = wanted_ping_s / channel_ping_s
        return ratio < 0.5 or ratio > 2

    def record_if_due(self, status: NodeStatus) -> bool:
        """Return whether this status must be sent, and if so record it as sent.

        It must if it has changed, if the host's clock has stepped, or if `report_s` has passed.
        """
        now = time.monotonic()
        clock_offset = status.facts.time - now
        # The time and `busy` change all the time, so they do not count as changes.
        timeless_facts = msgspec.structs.replace(status.facts, time=0.0)
        comparable_status = msgspec.structs.replace(status, facts=timeless_facts, busy=False)

        has_changed = comparable_status != self._last_status
        has_clock_stepped = abs(clock_offset - self._clock_offset) >= CLOCK_STEP_S
        is_repeat_due = now - self._last_status_at >= self.report_s
        if not (has_changed or has_clock_stepped or is_repeat_due):
            return False
        self._last_status = comparable_status
        self._last_status_at = now
        self._clock_offset = clock_offset
        return True

    def spread_delay(self, least_s: float) -> float:
        """Return the seconds until the next attempt to connect: a random part of `spread_s`, but at least `least_s`."""
        return max(least_s, random.uniform(0, self.spread_s))  # noqa: S311 - jitter, not a secret
