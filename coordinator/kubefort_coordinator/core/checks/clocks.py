"""Compare the coordinator's clock with those of the hosts, before it acts in a way that a correction would not undo.

No clock is known to be right, and a site may have no NTP server, so the only evidence is that clocks agree.
"""

from __future__ import annotations

from typing import NamedTuple

from kubefort.errors import Refused
from kubefort.model.text import format_names
from kubefort.pki.ca import BACKDATED

from kubefort_coordinator.core.context import Coordinator

TOLERANCE_S = BACKDATED.total_seconds()
"""Clocks that differ by less accept each other's new certificates."""


class Comparison(NamedTuple):
    """The names of the connected hosts whose clocks are within TOLERANCE_S of the coordinator's, and of the others.

    `own` is the host that shares the coordinator's clock, and so confirms nothing, unless it is the only host.
    """

    agree: list[str]
    differ: list[str]
    own: str = ""

    @property
    def disputed(self) -> bool:
        """Whether most hosts contradict the coordinator's clock."""
        return len(self.differ) > len(self.agree)

    @property
    def confirmed(self) -> bool:
        """Whether a host confirms the clock, and most do not contradict it. None connects if it is years ahead."""
        return any(name != self.own for name in self.agree) and not self.disputed


def compare(coordinator: Coordinator) -> Comparison:
    """Compare the clocks, as of each host's last report."""
    hosts = coordinator.records.hosts()
    address = coordinator.records.settings().address
    found = Comparison([], [], next((host.name for host in hosts if host.address == address and len(hosts) > 1), ""))
    for host in hosts:
        session = coordinator.sessions.session(host.name)
        if session.connections and session.is_current and session.status and session.status.facts.time:
            agrees = abs(session.status.facts.time - session.last_seen) <= TOLERANCE_S
            (found.agree if agrees else found.differ).append(host.name)
    return found


def require_undisputed(coordinator: Coordinator, action: str) -> None:
    """Raise Refused if most connected hosts contradict the coordinator's clock. `action` completes "cannot"."""
    if (found := compare(coordinator)).disputed:
        raise Refused(
            f"cannot {action}: the coordinator's clock differs by more than {TOLERANCE_S / 60:.0f} minutes from "
            f"those of most hosts ({format_names(found.differ)})",
            "run `kfctl doctor`, and correct the clocks that are wrong",
        )
