"""Compare the coordinator's clock with those of the hosts, before it acts in a way that a correction would not undo.

No clock is known to be right, and a site may have no NTP server, so the only evidence is that clocks agree.
"""

from typing import NamedTuple

from kubefort.errors import Refused
from kubefort.model.text import format_names
from kubefort.pki.ca import BACKDATED

from kubefort_coordinator.core.context import Coordinator

MAX_SKEW_S = 30.0
"""The most by which the clock of a host that enrols may differ from the coordinator's."""
TOLERANCE_S = BACKDATED.total_seconds()
"""Clocks that differ by less accept each other's new certificates."""


class ClockComparison(NamedTuple):
    """The names of the connected hosts whose clocks are within TOLERANCE_S of the coordinator's, and of the others.

    `coordinator_host` shares the coordinator's clock, and so confirms nothing. It is None if the coordinator runs on
    none of the hosts, or on the only one, whose word must then do.
    """

    agree: list[str]
    differ: list[str]
    coordinator_host: str | None = None

    @property
    def disputed(self) -> bool:
        """Whether most hosts contradict the coordinator's clock."""
        return len(self.differ) > len(self.agree)

    @property
    def confirmed(self) -> bool:
        """Whether another host confirms the clock, and most do not contradict it.

        The lack of contradiction is not enough: if the clock is years ahead, no host can connect.
        """
        return any(name != self.coordinator_host for name in self.agree) and not self.disputed


def compare(coordinator: Coordinator) -> ClockComparison:
    """Compare the clocks, as of each host's last report."""
    hosts = coordinator.records.hosts()
    address = coordinator.records.settings().address
    # The coordinator's own host shares its clock, and so cannot confirm it, unless there is no other host to ask.
    coordinator_host = None
    if len(hosts) > 1:
        coordinator_host = next((host.name for host in hosts if host.address == address), None)

    agree: list[str] = []
    differ: list[str] = []
    for host in hosts:
        session = coordinator.sessions.session(host.name)
        if not session.connections or not session.is_current or not session.status or not session.status.facts.time:
            continue
        # Compare the host's time in its last report with the coordinator's time when it last heard from the host.
        if abs(session.status.facts.time - session.last_seen) <= TOLERANCE_S:
            agree.append(host.name)
        else:
            differ.append(host.name)
    return ClockComparison(agree, differ, coordinator_host)


def require_undisputed(coordinator: Coordinator, action: str) -> None:
    """Raise Refused if most connected hosts contradict the coordinator's clock. `action` completes "cannot"."""
    comparison = compare(coordinator)
    if comparison.disputed:
        raise Refused(
            f"cannot {action}: the coordinator's clock differs by more than {TOLERANCE_S / 60:.0f} minutes from "
            f"those of most hosts ({format_names(comparison.differ)})",
            "run `kfctl doctor`, and correct the clocks that are wrong",
        )


def check_clock(host: str, host_time: float, coordinator_time: float) -> None:
    """Raise Refused if a host's clock differs from the coordinator's by more than MAX_SKEW_S."""
    offset = host_time - coordinator_time
    if abs(offset) > MAX_SKEW_S:
        direction = "ahead of" if offset > 0 else "behind"
        raise Refused(
            f"the clock of {host} is {abs(offset):.0f} s {direction} the coordinator's",
            "synchronize the clock, for example with `systemctl restart systemd-timesyncd` or chrony",
        )
