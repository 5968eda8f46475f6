"""Remove the rules of kube-proxy's previous mode."""

from dataclasses import dataclass

from kubefort.errors import Unavailable
from kubefort.kubeadm.addresses import host_port
from kubefort.system.http import Exchange
from kubefort.system.retry import within

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.starts import RECORDS, read_record, write_record
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.system import processes
from kubefort_agent.system.host import Host
from kubefort_agent.system.network import proxy_rules

_RECORD = "kube-proxy-mode"
_CHANGING = "changing"
"""Recorded instead of a mode while the rules of the previous mode have not been removed yet."""
_REQUEST_TIMEOUT_S = 2.0
_MAX_RESPONSE_BYTES = 4096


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
        recorded = read_record(host, _RECORD)
        if recorded == self.mode:
            return ()
        if recorded != _CHANGING:
            return (f"kube-proxy mode: is {recorded or 'not recorded'}, expected {self.mode}",)
        if await self._is_mode_in_effect(host):
            return ("kube-proxy: the rules of the previous mode will be removed",)
        return ()

    async def apply(self, host: Host) -> None:
        if read_record(host, _RECORD):
            write_record(host, _RECORD, _CHANGING)
            if not await self._is_mode_in_effect(host):
                return
            await proxy_rules.remove_except(self.mode, host.root)
        write_record(host, _RECORD, self.mode)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RestoreFile(str(RECORDS / _RECORD)),)

    async def _is_mode_in_effect(self, host: Host) -> bool:
        """Return whether kube-proxy reports `mode`, or for the mode "none", whether no kube-proxy runs."""
        if self.mode == "none":
            return not processes.named("kube-proxy", host.root)
        exchange = Exchange(f"http://{host_port(*self.metrics)}", "/proxyMode")
        try:
            response = await within(_REQUEST_TIMEOUT_S, exchange.send_alone(_MAX_RESPONSE_BYTES))
        except Unavailable, TimeoutError:
            return False
        return response.body == self.mode.encode()
