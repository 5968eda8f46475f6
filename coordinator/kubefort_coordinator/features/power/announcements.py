"""Store a host's announcement of its own shutdown or reboot, so that its absence is not taken for a failure."""

import contextlib
from typing import Literal

from kubefort.errors import KubefortError
from kubefort.system import shutdown
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.features.power.records import POWER_RECORD


def record(coordinator: Coordinator, name: str, kind: Literal["shutdown", "reboot"]) -> None:
    """Store an announcement. Nothing acts on a host without a BMC, so its announcement is dropped."""
    host = coordinator.records.require_host(name)
    if host.bmc is None or POWER_RECORD.of(host).announced == kind:
        return
    power = replace(POWER_RECORD.of(host), announced=kind, announced_at=coordinator.clock())
    coordinator.publisher.update_part(name, POWER_RECORD, power)


async def record_own(coordinator: Coordinator, address: str) -> None:
    """Store the shutdown of a stopping leader's own host. Its agent stops at the same time, and finds no leader."""
    local_hosts = [host for host in coordinator.records.control_plane_hosts() if host.address == address]
    if not local_hosts or local_hosts[0].bmc is None:
        return
    with contextlib.suppress(KubefortError):
        kind = await shutdown.under_way()
        if kind:
            record(coordinator, local_hosts[0].name, kind)


def clear(coordinator: Coordinator, name: str) -> None:
    """Forget the announcement of a host whose agent connects. The agent that announced it exited afterwards.

    The boot ID does not decide this, because a soft reboot keeps it.
    """
    power = POWER_RECORD.of(coordinator.records.require_host(name))
    if power.announced:
        power = replace(power, announced="", announced_at=0.0)
        coordinator.publisher.update_part(name, POWER_RECORD, power)
