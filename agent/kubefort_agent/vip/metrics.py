"""Format the status as Prometheus metrics. This runs in a separate process, because the router serves no HTTP."""

from __future__ import annotations

from collections.abc import Iterable

from kubefort.model.network.vip import VipStatus

_STATES = ("initialize", "backup", "active")

Sample = tuple[dict[str, str], float]


def text(status: VipStatus) -> str:
    """Render the status in the Prometheus text exposition format, version 0.0.4."""
    health = status.health
    peers = status.peers
    flows = status.connections
    offsets = [({"peer": p.address}, p.clock_offset_s) for p in peers if p.clock_offset_s is not None]
    metrics = (
        _metric("holder", "gauge", "Whether this host holds the virtual IP.", status.holder),
        _metric(
            "state", "gauge", "1 for the current VRRP state.", [({"state": s}, s == status.state) for s in _STATES]
        ),
        _metric("state_seconds", "gauge", "Seconds since the last state change.", status.since_s),
        _metric("transitions_total", "counter", "VRRP state transitions.", status.transitions),
        _metric("priority", "gauge", "Configured priority.", status.priority),
        _metric("effective_priority", "gauge", "Advertised priority.", status.effective_priority),
        _metric("advert_interval_seconds", "gauge", "Advertisement interval.", status.interval_ms / 1000),
        _metric("adverts_sent_total", "counter", "Advertisements sent.", status.sent),
        _metric("adverts_received_total", "counter", "Valid advertisements received.", status.received),
        _metric("adverts_lost_total", "counter", "Advertisements that were late or lost.", status.lost),
        _metric(
            "packets_refused_total",
            "counter",
            "Rejected packets, by reason.",
            [({"reason": reason}, count) for reason, count in sorted(status.rejected.items())],
        ),
        _metric("peer_clock_offset_seconds", "gauge", "A peer's last advertised time minus the local time.", offsets),
        _metric(
            "peer_heard_seconds",
            "gauge",
            "Seconds since a peer's last advertisement.",
            [({"peer": p.address}, p.ago_s) for p in peers],
        ),
        _metric("healthy", "gauge", "Whether this host's API server is neither slow nor down.", health.healthy),
        _metric("health_checks_total", "counter", "Health checks run.", health.checks),
        _metric("health_check_failures_total", "counter", "Failed health checks.", health.failures),
        _metric("connections_known", "gauge", "Connections in the holder's list.", flows.known),
        _metric("connection_subscribers", "gauge", "Backups that receive this holder's list.", flows.subscribers),
        _metric("connection_tickles_total", "counter", "Tickle ACKs sent to clients.", flows.tickles),
        _metric("connection_resets_total", "counter", "Connections aborted after losing the address.", flows.resets),
        _metric("connection_messages_refused_total", "counter", "Rejected messages about connections.", flows.rejected),
        _metric("late_timers_total", "counter", "Late timers that forced a check for a master.", status.late_timers),
        _metric(
            "worst_timer_delay_seconds", "gauge", "Longest timer delay since startup.", status.worst_late_ms / 1000
        ),
        _metric("real_time", "gauge", "Whether real-time scheduling and memory locking are active.", status.real_time),
    )
    return "".join(line + "\n" for metric in metrics for line in metric)


def _metric(name: str, kind: str, help_text: str, values: float | list[Sample]) -> Iterable[str]:
    samples: list[Sample] = values if isinstance(values, list) else [({}, values)]
    name = f"kubefort_vip_{name}"
    yield f"# HELP {name} {help_text}"
    yield f"# TYPE {name} {kind}"
    for labels, value in samples:
        inside = ",".join(f'{label}="{_escaped(label_value)}"' for label, label_value in labels.items())
        yield f"{name}{{{inside}}} {value:.15g}" if inside else f"{name} {value:.15g}"


def _escaped(label_value: str) -> str:
    return label_value.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
