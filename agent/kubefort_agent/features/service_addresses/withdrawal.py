"""Withdraw the Service addresses of BGP pools: before BIRD restarts, and when they are no longer wanted."""

import asyncio
import contextlib

from kubefort.model.network import bgp
from kubefort.model.network.vip_services import SOCKET_PATH
from kubefort.system.process import run

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.undo_files import UndoStep
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.system import Host
from kubefort_agent.vip.announce import Announcements, RouteOwner
from kubefort_agent.vip.client import leave_services, status
from kubefort_agent.vip.services.announcer import WITHDRAW_S, left_over
from kubefort_agent.vip.services.rules import TABLE

BIRD = Unit(bgp.UNIT, "").key
"""Applying this resource may restart BIRD, which withdraws all addresses at once."""


async def leave_before_bird_restarts(host: Host, resource: Resource) -> None:
    """If `resource` is BIRD's unit, announce the addresses as leaving, and give the routers time to prefer others."""
    if resource.key == BIRD and await leave_services(host.path(SOCKET_PATH), 2 * WITHDRAW_S):
        await asyncio.sleep(WITHDRAW_S)


class WithdrawServiceAddresses(UndoStep, frozen=True):
    """Withdraws the Service addresses of BGP pools that a killed kubefort-vip left. A running one does so itself."""

    async def run(self, host: Host) -> None:
        with contextlib.suppress(TimeoutError):
            if left_over() and not await status(host.path(SOCKET_PATH)):
                Announcements(RouteOwner.SERVICES).write({})
                for family in ("ip", "ip6"):
                    await run("nft", "delete", "table", family, TABLE, check=False)
