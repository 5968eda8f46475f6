"""Report whether the host needs a reboot."""

from kubefort_agent.core.watchers.watcher import HostWatcher


class RebootWatcher(HostWatcher):
    """Refreshes the reboot status. It needs no `forget`: a change of packages or kernels makes the status unknown."""

    name = "reboot-required"
    interval_s = 10.0
    deadline_s = 180.0

    async def check(self) -> None:
        if await self._report.reboot.refresh():
            self._report.changed.set()
