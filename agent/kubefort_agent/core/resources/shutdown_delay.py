"""The time for which the kubelet may delay a shutdown, to stop its pods."""

from dataclasses import dataclass
from pathlib import Path

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import difference, restore_step, write_generated
from kubefort_agent.core.resources.starts import forget_start
from kubefort_agent.core.resources.undo import ReloadLogind, Undo
from kubefort_agent.system import logind
from kubefort_agent.system.host import Host

PATH = Path("/etc/systemd/logind.conf.d/zz-kubefort.conf")
KUBELET_DROP_IN = PATH.with_name("99-kubelet.conf")
"""The kubelet writes this file if the limit is too low. That is not enough: the drop-in of unattended-upgrades sorts
after it and sets 30 s, and the kubelet then gives up on graceful shutdown (kubernetes#102818)."""


@dataclass(frozen=True)
class ShutdownDelay(Resource):
    """Raises logind's InhibitDelayMaxSec to `seconds`. A higher limit that the owner has set is kept."""

    seconds: int
    check_interval_s = 60.0
    key = "shutdown delay"
    watched = (PATH,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        return difference(host.path(PATH), PATH, self._content(host), 0o644)

    async def apply(self, host: Host) -> None:
        if logind.inhibit_delay(host.root) < self.seconds:  # the kubelet reads the limit only at startup
            forget_start(host, "kubelet.service")
        write_generated(host, PATH, self._content(host))
        await logind.reload()

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (restore_step(host, KUBELET_DROP_IN), restore_step(host, PATH), ReloadLogind())

    def _content(self, host: Host) -> bytes:
        owners_limit = logind.inhibit_delay(host.root, without=host.path(PATH))
        setting = "" if owners_limit >= self.seconds else f"InhibitDelayMaxSec={self.seconds}\n"
        return f"# Written by kubefort-agent, for the kubelet's graceful node shutdown.\n[Login]\n{setting}".encode()
