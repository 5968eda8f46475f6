"""The systemd unit of kubelet."""

from __future__ import annotations

from dataclasses import dataclass

from kubefort_agent.host import Host, staticpods
from kubefort_agent.resources.unit import Unit


@dataclass(frozen=True)
class KubeletUnit(Unit):
    """Delays a restart while kubelet is starting the control-plane pods, because a restart would delay them."""

    async def apply(self, host: Host) -> None:
        await staticpods.wait_until_started(host)
        await super().apply(host)
