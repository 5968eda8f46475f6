"""Combine recent repairs into series, each of which is one Kubernetes Event.

An object has one series for each reason, so no number of repairs creates more Events.
"""

import hashlib
import time
from dataclasses import dataclass, field
from typing import NamedTuple

from kubefort.model.document import Object
from kubefort.model.hosts import reasons
from kubefort.model.hosts.status import Event
from kubefort.model.text import one_line

from kubefort_coordinator.core import hooks

COMPONENT = "kubefort"
KEPT_S = 3600.0
"""A series ends this long after its last repair. That is the default of kube-apiserver's --event-ttl."""
MAX_DESCRIPTIONS = 5
MAX_DESCRIPTION_LENGTH = 200
OBJECT_RESTORED = "ObjectRestored"

_FIXED_DESCRIPTIONS = {
    reasons.IMAGE_REPAIRED: "repaired a damaged image",
    reasons.STATE_MOVED_ASIDE: "moved damaged state aside, so that its component rebuilds it",
}
"""The messages of these events can quote a file or a log, and more users can read Events than those."""
_NAMING_REASONS = (reasons.DRIFT_REPAIRED, reasons.RESTORED_AT_START, reasons.NODE_RESTORED)
"""The messages of these events only name what was restored."""


class SeriesKey(NamedTuple):
    """The repaired object, and the reason of its Event. `namespace` is "" for a cluster-scoped object."""

    api_version: str
    kind: str
    namespace: str
    name: str
    reason: str

    @property
    def is_node(self) -> bool:
        return (self.api_version, self.kind) == ("v1", "Node")


@dataclass
class RepairSeries:
    """The repairs of one object for one reason.

    Attributes:
        first, last: Unix times.
        descriptions: What the latest repairs restored, the newest first.
        written_count: The `count` that needs no further write.
    """

    first: float
    last: float
    count: int = 0
    descriptions: list[str] = field(default_factory=list)
    written_count: int = 0


class RecentRepairs:
    """The series that have not ended. `last_event` is the number of the newest stored event that was looked at."""

    def __init__(self) -> None:
        self.series: dict[SeriesKey, RepairSeries] = {}
        self.last_event = 0

    def add_event(self, event: Event) -> None:
        """Count an event of `kfctl events` for its Node, if it is a repair. Its diff is never used."""
        key = SeriesKey("v1", "Node", "", event.host, event.reason)
        if event.reason in _NAMING_REASONS:
            self._add(key, event.message, event.time)
        elif event.reason in _FIXED_DESCRIPTIONS:
            self._add(key, _FIXED_DESCRIPTIONS[event.reason], event.time)

    def add_object(self, restored: hooks.ObjectRestored, now: float) -> None:
        key = SeriesKey(restored.api_version, restored.kind, restored.namespace, restored.name, OBJECT_RESTORED)
        self._add(key, "put back the deleted object", now)

    def _add(self, key: SeriesKey, description: str, at: float) -> None:
        series = self.series.get(key)
        if series is None or at - series.last > KEPT_S:
            series = RepairSeries(first=at, last=at)
            self.series[key] = series
        series.count += 1
        series.last = max(series.last, at)
        newest = one_line(description, MAX_DESCRIPTION_LENGTH)
        earlier = [other for other in series.descriptions if other != newest]
        series.descriptions = [newest, *earlier][:MAX_DESCRIPTIONS]

    def expire(self, now: float) -> None:
        self.series = {key: series for key, series in self.series.items() if now - series.last <= KEPT_S}


def kubernetes_event(key: SeriesKey, series: RepairSeries, uid: str) -> Object:
    """Return the Event for a series. Its name depends only on `key`, so a new leader adds no duplicate."""
    digest = hashlib.sha256(" ".join(key).encode()).hexdigest()[:16]
    subject = {"apiVersion": key.api_version, "kind": key.kind, "name": key.name, "uid": uid}
    if key.namespace:
        subject["namespace"] = key.namespace
    advice = "Kubefort manages this object; change it with `kfctl config edit`"
    if key.is_node:
        advice = f"For details, run `kfctl events --host {key.name}`"
    return {
        "apiVersion": "v1",
        "kind": "Event",
        # The API server accepts an Event about a cluster-scoped object only in the namespace default.
        "metadata": {"namespace": key.namespace or "default", "name": f"{COMPONENT}.{digest}"},
        "involvedObject": subject,
        # Every boot loses routes and kernel settings, so restoring those is no warning.
        "type": "Normal" if key.reason == reasons.RESTORED_AT_START else "Warning",
        "reason": key.reason,
        "message": f"{'; '.join(series.descriptions)}. {advice}",
        "source": {"component": COMPONENT},
        "firstTimestamp": _timestamp(series.first),
        "lastTimestamp": _timestamp(series.last),
        "count": series.count,
    }


def _timestamp(unix_time: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(unix_time))
