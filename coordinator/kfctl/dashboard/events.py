"""Choose which events the dashboard keeps, and which of them the page has asked for."""

from collections import Counter
from collections.abc import Iterable, Sequence

from kubefort.model.hosts.status import Event

from kfctl.dashboard import paging
from kfctl.dashboard.paging import Params


def surplus(events: Sequence[Event], keep: int) -> list[Event]:
    """Return the events to drop so that `keep` remain. `events` are in order of arrival.

    They are the oldest of the hosts that have the most, so that one host cannot displace the events of the others.
    """
    counts: Counter[str] = Counter()
    later_of_its_host = {}
    for event in reversed(events):
        later_of_its_host[event] = counts[event.host]
        counts[event.host] += 1
    return sorted(later_of_its_host, key=lambda event: later_of_its_host[event])[keep:]


def matching_events(events: Iterable[Event], params: Params) -> list[Event]:
    """Return the events that pass all filters. Only `q` is a search; `host` is a whole name."""
    host = _typed_host(params)
    kind = params.get("kind")
    reason = params.get("reason")
    if host:
        events = [event for event in events if event.host == host]
    if kind:
        events = [event for event in events if event.kind == kind]
    if reason:
        events = [event for event in events if event.reason == reason]
    return [event for event in events if paging.matches(params, event.host, event.reason, event.message)]


def suggested_hosts(events: Iterable[Event], params: Params) -> list[str]:
    """Return one page of the hosts that have events, and whose names contain what is typed into the host filter."""
    typed = _typed_host(params)
    names = {event.host for event in events if event.host and typed in event.host}
    return sorted(names)[: paging.SIZE]


def _typed_host(params: Params) -> str:
    return params.get("host", "").strip().lower()  # a phone's keyboard adds a capital and a space
