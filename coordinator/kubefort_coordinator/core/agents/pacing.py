"""How often the workers of a large fleet ping, report and reconnect, so that the total does not grow with the fleet."""

from dataclasses import dataclass

from kubefort.model.settings.cluster import CONTROL_PLANE

from kubefort_coordinator.core.state.records.access import Records

SMALL_FLEET = 250
"""Up to this number of workers, all agents keep their default intervals."""
PINGS_PER_S = 80.0
REPORTS_PER_S = 15.0
CONNECTS_PER_S = 150.0
"""What all workers together send, until the intervals reach their maximum."""
MAX_PING_S = 60.0
MAX_REPORT_S = 300.0
MAX_SPREAD_S = 120.0
DEFAULT_PING_S = 10.0
PING_TIMEOUT_S = 5.0


@dataclass(frozen=True)
class AgentPace:
    """The fields of the message Pace in fleet.proto. With 0, an agent keeps its default."""

    ping_s: float = 0.0
    report_s: float = 0.0
    spread_s: float = 0.0

    @property
    def keepalive_s(self) -> int:
        """The interval of the TCP keepalives that the coordinator's kernel sends to the host's."""
        return max(1, round(self.ping_s / 10))


def pace_for(workers: int) -> AgentPace:
    """Return the pace of each of this many workers."""
    if workers <= SMALL_FLEET:
        return AgentPace()
    return AgentPace(
        ping_s=min(workers / PINGS_PER_S, MAX_PING_S),
        report_s=min(workers / REPORTS_PER_S, MAX_REPORT_S),
        spread_s=min(workers / CONNECTS_PER_S, MAX_SPREAD_S),
    )


def silence_limit(ping_s: float) -> float:
    """Return the seconds without a byte after which an agent that says it pings at this interval counts as gone."""
    if ping_s > DEFAULT_PING_S:  # false for NaN, which a host could send
        return min(ping_s, MAX_PING_S) + PING_TIMEOUT_S
    return DEFAULT_PING_S + PING_TIMEOUT_S


class Pacing:
    """Knows the workers and their addresses. Only the first question reads every host record."""

    def __init__(self, records: Records) -> None:
        self._records = records
        self._address_of: dict[str, str] = {}
        self._addresses: set[str] = set()
        self._stale: set[str] | None = None  # the hosts to read again; None until all were read once
        records.watchers.append(self._changed)

    def workers(self) -> AgentPace:
        """Return the current pace of workers."""
        self._refresh()
        return pace_for(len(self._address_of))

    def of(self, host: str) -> AgentPace:
        """Return the pace of a host. Control-plane hosts always keep the defaults."""
        pace = self.workers()
        return pace if host in self._address_of else AgentPace()

    def is_worker_address(self, address: str) -> bool:
        self._refresh()
        return address in self._addresses

    def _changed(self, kind: str, name: str) -> None:
        if kind == "host" and self._stale is not None:
            self._stale.add(name)

    def _refresh(self) -> None:
        """Read the host records that have changed since the last call."""
        if self._stale is None:  # the first call reads them all
            stale_names = {host.name for host in self._records.hosts()}
        else:
            stale_names = self._stale
        self._stale = set()
        for name in stale_names:
            if name in self._address_of:
                self._addresses.discard(self._address_of.pop(name))
            host = self._records.host(name)
            if host is not None and host.role != CONTROL_PLANE:
                self._address_of[name] = host.address
                self._addresses.add(host.address)
