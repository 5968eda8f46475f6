"""Format the status as Prometheus metrics. This runs in a separate process, because the router serves no HTTP."""

from collections.abc import Iterable
from typing import NamedTuple

from kubefort.model.network.vip import VipStatus

_STATES = ("initialize", "backup", "active")


class _LabeledValue(NamedTuple):
    labels: dict[str, str]
    value: float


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
        _metric("holder", "gauge", "Whether this host holds the virtual IP.", status.holder),
        _metric("state", "gauge", "1 for the current VRRP state.", states),
        _metric("state_seconds", "gauge", "Seconds since the last state change.", status.since_s),
        _metric("transitions_total", "counter", "VRRP state transitions.", status.transitions),
        _metric("priority", "gauge", "Configured priority.", status.priority),
        _metric("effective_priority", "gauge", "Advertised priority.", status.effective_priority),
        _metric("advert_interval_seconds", "gauge", "Advertisement interval.", status.interval_ms / 1000),
        _metric("adverts_sent_total", "counter", "Advertisements sent.", status.sent),
        _metric("adverts_received_total", "counter", "Valid advertisements received.", status.received),
        _metric("adverts_lost_total", "counter", "Advertisements that were late or lost.", status.lost),
        _metric("packets_refused_total", "counter", "Rejected packets, by reason.", rejected),
        _metric("peer_clock_offset_seconds", "gauge", "A peer's last advertised time minus the local time.", offsets),
        _metric("peer_heard_seconds", "gauge", "Seconds since a peer's last advertisement.", peers_heard),
        _metric("healthy", "gauge", "Whether this host's API server is neither slow nor down.", health.healthy),
        _metric("health_checks_total", "counter", "Health checks run.", health.checks),
        _metric("health_check_failures_total", "counter", "Failed health checks.", health.failures),
        _metric("connections_known", "gauge", "Connections in the holder's list.", connections.known),
        _metric("connection_subscribers", "gauge", "Backups that receive this holder's list.", connections.subscribers),
        _metric("connection_tickles_total", "counter", "Tickle ACKs sent to clients.", connections.tickles),
        _metric(
            "connection_resets_total", "counter", "Connections aborted after losing the address.", connections.resets
        ),
        _metric(
            "connection_messages_refused_total", "counter", "Rejected messages about connections.", connections.rejected
        ),
        _metric("late_timers_total", "counter", "Late timers that forced a check for a master.", status.late_timers),
        _metric(
            "worst_timer_delay_seconds", "gauge", "Longest timer delay since startup.", status.worst_late_ms / 1000
        ),
        _metric("real_time", "gauge", "Whether real-time scheduling and memory locking are active.", status.real_time),
    )
    return "".join(line + "\n" for metric in metrics for line in metric)


def _metric(name: str, kind: str, help_text: str, values: float | list[_LabeledValue]) -> Iterable[str]:
    """Yield the lines of one metric, which has either a single value or a value for each set of labels."""
    samples = values if isinstance(values, list) else [_LabeledValue({}, values)]
    name = f"kubefort_vip_{name}"
    yield f"# HELP {name} {help_text}"
    yield f"# TYPE {name} {kind}"
    for labels, value in samples:
        label_list = ",".join(f'{label}="{_escaped(label_value)}"' for label, label_value in labels.items())
        yield f"{name}{{{label_list}}} {value:.15g}" if label_list else f"{name} {value:.15g}"


def _escaped(label_value: str) -> str:
    return label_value.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
