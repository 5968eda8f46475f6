"""What the coordinator is asking agents, apart from their specs. core.api.fleet sends it over their streams."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from kubefort.model import connectivity
from kubefort.model.bgp import Bgp
from kubefort.model.cluster import VirtualIP
from kubefort.model.health import BUSY_GRACE_S, HostHealth, Life
from kubefort.model.service_addresses import ServiceLoadBalancer
from kubefort.model.spec import Upgrade
from kubefort.model.status import Check
from kubefort.v1.fleet_pb2 import ProbeHost

from kubefort_coordinator.core.agents.log_relay import LogRelay
from kubefort_coordinator.core.agents.remote_checks import RemoteChecks
from kubefort_coordinator.core.agents.traffic_pause import TrafficPauses
from kubefort_coordinator.core.util import background
from kubefort_coordinator.core.util.notifier import Notifier


class Questions:
    """The open requests of each kind. `notifier` returns what wakes a host's stream."""

    def __init__(self, notifier: Callable[[str], Notifier]) -> None:
        self.logs = LogRelay(notifier)
        self.holds = TrafficPauses(notifier)
        self.preflight: RemoteChecks[Upgrade | VirtualIP | Bgp | ServiceLoadBalancer, tuple[Check, ...]] = RemoteChecks(
            notifier
        )
        self.health: RemoteChecks[None, HostHealth] = RemoteChecks(notifier)
        self.pods: RemoteChecks[connectivity.Request, connectivity.Answer] = RemoteChecks(notifier)
        self.probes: RemoteChecks[ProbeHost, tuple[Life, str]] = RemoteChecks(notifier)
        self.keys: RemoteChecks[tuple[str, ...], Sequence[tuple[str, bytes]]] = RemoteChecks(notifier)

    async def ask_health(self, host: str) -> HostHealth:
        """Return a host's health now. Raises TimeoutError after BUSY_GRACE_S.

        The question stays open after a timeout or a cancellation, so that a late answer still ends the host's silence.
        """
        return await asyncio.shield(background.start(self.health.ask(host, None, BUSY_GRACE_S, BUSY_GRACE_S)))
