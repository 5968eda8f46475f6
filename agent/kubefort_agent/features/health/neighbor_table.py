"""Warn before the next hops of the pod routes fill the kernel's neighbor table. The limit is never changed."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from kubefort import findings
from kubefort.model.status import Check

from kubefort_agent.core.watchers.watcher import Found, HostWatcher
from kubefort_agent.system import Host

FULL_RATIO = 0.8
"""The rest of the table is for the host's pods and for other machines."""


def warnings(host: Host) -> Iterator[Check]:
    """Yield a warning for each IP family whose next hops are near the limit."""
    next_hops = Counter(6 if ":" in each else 4 for each in set(host.route_file.routes.values()))
    for family, count in sorted(next_hops.items()):
        name = f"net.ipv{family}.neigh.default.gc_thresh3"
        try:
            limit = int(host.path(f"/proc/sys/{name.replace('.', '/')}").read_text())
        except (OSError, ValueError):  # only the initial network namespace has the file
            continue
        if count >= FULL_RATIO * limit:
            message = f"the neighbor table can overflow and drop packets: {name} is {limit} for {count} hosts"
            yield findings.NEIGHBOR_TABLE.check(message, parameter=str(family))


class NeighborTableWatcher(HostWatcher):
    name, interval_s = "neighbor-table", 60.0

    async def check(self) -> Found:
        return warnings(self._host)
