"""When the link pings, reports and reconnects. The coordinator slows down the workers of a large fleet."""

from __future__ import annotations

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


def _clamp(seconds: float, most: float) -> float:
    return min(seconds, most) if seconds > 0 else 0.0  # also for NaN


class SavedPace(msgspec.Struct):
    """The content of pace.json, in seconds."""

    ping_s: float = 0.0
    spread_s: float = 0.0


def _load(path: Path | None) -> SavedPace:
    try:
        return msgspec.json.decode(path.read_bytes(), type=SavedPace) if path else SavedPace()
    except (OSError, msgspec.DecodeError, RecursionError):
        return SavedPace()


class StatusPace:
    """The last Pace that a coordinator sent (see fleet.proto), and the last status on the current stream.

    The intervals are also kept in the file `path`, because after a power loss all agents of a fleet start at once.
    The file is only a hint: errors in reading or writing it are ignored.
    """

    def __init__(self, path: Path | None = None) -> None:
        self._path = path
        self._saved = _load(path)
        self.ping_s, self.spread_s = _clamp(self._saved.ping_s, MAX_PING_S), _clamp(self._saved.spread_s, MAX_SPREAD_S)
        self.report_s = 0.0
        self._sent: NodeStatus | None = None
        self._sent_at = self._clock_offset = 0.0
        self._followed = False

    def follow(self, pace: fleet_pb2.Pace) -> None:
        """Adopt the coordinator's intervals. Any Pace after the first on a stream also asks for the status."""
        self.ping_s = _clamp(pace.ping_s, MAX_PING_S)
        self.report_s = _clamp(pace.report_s, MAX_REPORT_S)
        self.spread_s = _clamp(pace.spread_s, MAX_SPREAD_S)
        wanted = SavedPace(round(self.ping_s), round(self.spread_s))  # so that not every join causes a write
        if self._path is not None and wanted != self._saved:
            with contextlib.suppress(OSError):
                files.write(self._path, msgspec.json.encode(wanted))
                self._saved = wanted
        if self._followed:
            self._sent = None
        self._followed = True

    def begin_stream(self) -> None:
        """Report at the default interval until this coordinator says otherwise."""
        self._sent = None
        self._followed = False
        self.report_s = 0.0

    def needs_new_channel(self, ping_s: float, default_s: float) -> bool:
        """Return whether a channel that pings at `ping_s` is far off the pace. gRPC cannot change an open one."""
        return not 0.5 <= max(self.ping_s, default_s) / ping_s <= 2

    def take_turn(self, status: NodeStatus) -> bool:
        """Return whether to send this status, and if so remember it as sent."""
        now = time.monotonic()
        offset = status.facts.time - now
        timeless = msgspec.structs.replace(status, facts=msgspec.structs.replace(status.facts, time=0.0), busy=False)
        known = timeless == self._sent and abs(offset - self._clock_offset) < CLOCK_STEP_S
        if known and now - self._sent_at < self.report_s:
            return False
        self._sent = timeless
        self._sent_at = now
        self._clock_offset = offset
        return True

    def pause(self, least: float) -> float:
        """Return the seconds until the next attempt to connect."""
        return max(least, random.uniform(0, self.spread_s))  # noqa: S311 - jitter, not a secret
