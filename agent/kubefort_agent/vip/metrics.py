"""Format the status as Prometheus metrics. This runs in a separate process, because the router serves no HTTP."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from kubefort.model.network.vip import VipStatus
from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

_STATES = ("initialize", "backup", "active")


class _LabeledValue(NamedTuple):
    labels: dict[str, str]
    value: float


@dataclass
class _Collector:
    metrics: Iterable[Metric]

    def collect(self) -> Iterable[Metric]:
        return self.metrics


def text(status: VipStatus) -> str:
    """Render the status in the Prometheus text exposition format, version 0.0.4."""
    health = status.health
    connections = status.connections
    states = [_LabeledValue({"state": state}, state == status.state) for state in _STATES]
    rejected = [_LabeledValue({"reason": reason}, count) for reason, count in sorted(status.rejected.items())]
    peers_heard = [_LabeledValue({"peer": peer.address}, peer.ago_s) for peer in status.peers]
    offsets = [
        _LabeledValue({"peer": peer.address}, peer.clock_offset_s)
        for peer in status.peers
        if peer.clock_offset_s is not None
    ]
    metrics = (
        _metric("holder", "Whether this host holds the virtual IP.", status.holder),
        _metric("state", "1 for the current VRRP state.", states),
        _metric("state_seconds", "Seconds since the last state change.", status.since_s),
        _metric("transitions_total", "VRRP state transitions.", status.transitions),
        _metric("priority", "Configured priority.", status.priority),
        _metric("effective_priority", "Advertised priority.", status.effective_priority),
        _metric("advert_interval_seconds", "Advertisement interval.", status.interval_ms / 1000),
        _metric("adverts_sent_total", "Advertisements sent.", status.sent),
        _metric("adverts_received_total", "Valid advertisements received.", status.received),
        _metric("adverts_lost_total", "Advertisements that were late or lost.", status.lost),
        _metric("packets_refused_total", "Rejected packets, by reason.", rejected),
        _metric("peer_clock_offset_seconds", "A peer's last advertised time minus the local time.", offsets),
        _metric("peer_heard_seconds", "Seconds since a peer's last advertisement.", peers_heard),
        _metric("healthy", "Whether this host's API server is neither slow nor down.", health.healthy),
        _metric("health_checks_total", "Health checks run.", health.checks),
        _metric("health_check_failures_total", "Failed health checks.", health.failures),
        _metric("connections_known", "Connections in the holder's list.", connections.known),
        _metric("connection_subscribers", "Backups that receive this holder's list.", connections.subscribers),
        _metric("connection_tickles_total", "Tickle ACKs sent to clients.", connections.tickles),
        _metric("connection_resets_total", "Connections aborted after losing the address.", connections.resets),
        _metric("connection_messages_refused_total", "Rejected messages about connections.", connections.rejected),
        _metric("late_timers_total", "Late timers that forced a check for a master.", status.late_timers),
        _metric("worst_timer_delay_seconds", "Longest timer delay since startup.", status.worst_late_ms / 1000),
        _metric("real_time", "Whether real-time scheduling and memory locking are active.", status.real_time),
    )
    return generate_latest(_Collector(metrics)).decode()


def _metric(name: str, help_text: str, values: float | list[_LabeledValue]) -> Metric:
    """Return a metric with one value, or with one for each set of labels. A name that ends in _total is a counter."""
    name = f"kubefort_vip_{name}"
    family_class = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
    family = family_class(name, help_text)
    samples = values if isinstance(values, list) else [_LabeledValue({}, values)]
    for labels, value in samples:
        family.add_sample(name, labels, value)
    return family
