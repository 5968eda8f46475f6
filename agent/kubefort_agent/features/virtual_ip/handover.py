"""Make this host give up the virtual IP: before a component behind it restarts, and when it is no longer wanted."""

import asyncio
import contextlib

from kubefort.errors import Unavailable
from kubefort.kubeadm.names import BALANCERS
from kubefort.model.network.vip import SOCKET_PATH, VipRequest

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.undo_files import UndoStep
from kubefort_agent.core.runmodes import RUN_MODES
from kubefort_agent.system import Host
from kubefort_agent.vip.client import ask
lazy from kubefort_agent.vip.anycast import clean

SERVING = frozenset(mode.key(name) for mode in RUN_MODES.values() for name in ("kube-apiserver", "etcd", *BALANCERS))
"""Keys of the resources that serve clients of the virtual IP. Applying one of them may restart it."""


async def move_vip_before_restart(host: Host, resource: Resource) -> None:
    """Move the virtual IP to another host if applying `resource` may restart a component that serves its clients."""
    if resource.key in SERVING:
        with contextlib.suppress(Unavailable):  # kubefort-vip is not running on this host
            await ask(VipRequest(command="move"), host.path(SOCKET_PATH), timeout=3.0)


class LeaveVipGroup(UndoStep, frozen=True):
    """Makes a kubefort-vip that keeps running for Service addresses give up the virtual IP.

    It does not do so merely because its configuration file is gone, which may be an accident.
    """

    async def run(self, host: Host) -> None:
        try:
            await ask(VipRequest(command="leave"), host.path(SOCKET_PATH))
        except Unavailable:  # It has stopped. If it was killed, its BGP announcement is still there.
            await asyncio.to_thread(clean, host.path(SOCKET_PATH.parent))
