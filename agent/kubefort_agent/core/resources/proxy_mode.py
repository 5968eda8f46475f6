"""Remove the rules of kube-proxy's previous mode."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from kubefort.system.retry import within

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.starts import RECORDS, record_start, started_with
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.system import processes
from kubefort_agent.system.host import Host
from kubefort_agent.system.network import proxy_rules

_RECORD = "kube-proxy-mode"
_CHANGING = "changing"


@dataclass(frozen=True)
class ProxyMode(Resource):
    """After a change of `mode`, removes the other modes' rules as soon as the old kube-proxy has gone.

    The DaemonSet changes after the hosts do, so waiting for the old kube-proxy does not count as a difference. The
    first mode is only recorded: an adopted host may have a kube-proxy that Kubefort does not manage.

    Attributes:
        metrics: The address and port at which kube-proxy tells its mode.
    """

    mode: str
    metrics: tuple[str, int]
    key = "kube-proxy mode"

    async def diff(self, host: Host) -> tuple[str, ...]:
        recorded = started_with(host, _RECORD)
        if recorded == self.mode or (recorded == _CHANGING and not await self._is_in_use(host)):
            return ()
        if recorded == _CHANGING:
            return ("kube-proxy: the rules of the previous mode will be removed",)
        return (f"kube-proxy mode: is {recorded or 'not recorded'}, expected {self.mode}",)

    async def apply(self, host: Host) -> None:
        if started_with(host, _RECORD):
            record_start(host, _RECORD, _CHANGING)
            if not await self._is_in_use(host):
                return
            await proxy_rules.remove_except(self.mode, host.root)
        record_start(host, _RECORD, self.mode)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RestoreFile(str(RECORDS / _RECORD)),)

    async def _is_in_use(self, host: Host) -> bool:
        if self.mode == "none":
            return not processes.named("kube-proxy", host.root)
        try:
            return (await within(2.0, self._ask())).endswith(f"\r\n\r\n{self.mode}".encode())
        except OSError:
            return False

    async def _ask(self) -> bytes:
        reader, writer = await asyncio.open_connection(*self.metrics)
        try:
            writer.write(b"GET /proxyMode HTTP/1.0\r\n\r\n")
            return await reader.read(4096)
        finally:
            writer.close()
