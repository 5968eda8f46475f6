"""kubelet's unit."""

from __future__ import annotations

from dataclasses import dataclass

from kubefort_agent.host import Host, staticpods
from kubefort_agent.resources.unit import Unit


@dataclass(frozen=True)
class KubeletUnit(Unit):
    """Is not restarted while it starts the control plane's pods: they would have to wait for the next kubelet."""

    async def apply(self, host: Host) -> None:
        await staticpods.wait_until_started(host)
        await super().apply(host)
