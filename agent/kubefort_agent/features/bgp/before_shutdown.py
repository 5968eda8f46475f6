"""Make the routers prefer other hosts as soon as a shutdown begins.

The kubelet stops the pods, and the API server's, before systemd stops kubefort-vip.
"""

import asyncio
from pathlib import Path

from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.network import vip_services
from kubefort.model.network.vip import SOCKET_PATH, VipRequest
from kubefort.system.process import CommandFailed

from kubefort_agent.core.watchers.watcher import HostWatcher
from kubefort_agent.system import boot
from kubefort_agent.vip import client

HOLD_S = 600.0


def _announces_addresses(spec: NodeSpec) -> bool:
    return any(vip.mode == "bgp" for vip in spec.vips) or any(address.bgp for address in spec.service_addresses)


class ShutdownWatcher(HostWatcher):
    """Listens to logind while the host announces an address. The listener outlasts a check, so it misses nothing."""

    name = "bgp-shutdown"
    interval_s = 2.0

    run_dir: Path = SOCKET_PATH.parent
    _listener: asyncio.Task[None] | None = None

    def is_needed(self, spec: NodeSpec) -> bool:
        return _announces_addresses(spec)

    async def check(self) -> None:
        spec = self._spec()
        if spec is None or not _announces_addresses(spec):
            if self._listener is not None:
                self._listener.cancel()
                self._listener = None
            return
        if self._listener is None:
            self._listener = asyncio.create_task(self._leave_at_shutdown())
        listener = self._listener
        done, _ = await asyncio.wait({listener}, timeout=self.interval_s)
        if done:
            self._listener = None
            listener.result()  # raises if the listener has failed

    async def _leave_at_shutdown(self) -> None:
        try:
            await boot.wait_for_shutdown()
        except CommandFailed:  # the host has no D-Bus, of which preflight warns
            await asyncio.sleep(HOLD_S)
            return
        await client.leave_services(self.run_dir / vip_services.SOCKET_PATH.name, HOLD_S)
        spec = self._spec()
        if spec is not None and spec.vips and not spec.runs_vrrp:
            await client.ask(VipRequest(command="move", hold_s=HOLD_S), self.run_dir / SOCKET_PATH.name)
