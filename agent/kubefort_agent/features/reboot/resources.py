"""The package update and the reboot of a host.

Both start only while the connected coordinator asks for them. The spec on disk is not enough: the operation may have
been aborted, and the node uncordoned, while the agent was stopped or disconnected.
"""

import asyncio
import time
from dataclasses import dataclass

from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import RebootSpec
from kubefort.system.process import CommandFailed

from kubefort_agent.core.resources.base import Resource, ResourceError
from kubefort_agent.core.resources.stop_barrier import stop_all
from kubefort_agent.features.reboot import os_update
from kubefort_agent.system import Host, boot

UPDATE_WAIT_S = 60
"""Seconds for which a pass waits for the package manager, before it repairs drift again."""
SHUTDOWN_WAIT_S = 600.0
"""Seconds for which a pass waits for the shutdown, so that the next pass does not start what this one has stopped."""


def _is_requested(host: Host, request: RebootSpec) -> bool:
    """Return whether the connected coordinator still asks for this reboot, and the host is not paused."""
    spec = host.current_spec()
    return spec is not None and spec.reboot == request and spec.paused_until <= time.time()


@dataclass(frozen=True)
class UpdatedPackages(Resource):
    """The distribution's packages, updated once for each request. A failed update is not repeated. Has no undo."""

    request: RebootSpec
    family: str
    key = "package update"

    async def diff(self, host: Host) -> tuple[str, ...]:
        directory = host.path(os_update.DIRECTORY)
        if self.family not in os_update.FAMILIES:
            raise ResourceError(reasons.PACKAGE_INSTALL_FAILED, "the distribution does not use apt, dnf or zypper")
        code = os_update.exit_code(directory, self.request.id)
        if code is None:
            return ("the packages are being updated",)
        if code != 0:
            message = f"the package manager exited with code {code}: {os_update.last_output(directory)}"
            raise ResourceError(reasons.PACKAGE_INSTALL_FAILED, message)
        return ()

    async def apply(self, host: Host) -> None:
        """Start the update unless one is running, and wait up to UPDATE_WAIT_S for it to finish."""
        running = await os_update.is_running()
        if not running and await self.diff(host) and _is_requested(host, self.request):
            await os_update.start(host.path(os_update.DIRECTORY), self.family, self.request.id)
        for _ in range(UPDATE_WAIT_S):
            if not await self.diff(host) or not _is_requested(host, self.request):
                return
            await asyncio.sleep(1.0)


@dataclass(frozen=True)
class Rebooted(Resource):
    """In sync once the host's boot ID differs from the request's, so the host reboots once, whichever process dies.

    The groups in `stopped` are stopped in order before the shutdown, while etcd and the network still work, so
    that their clients can finish their requests. The agent starts them again after the boot.
    """

    request: RebootSpec
    stopped: tuple[tuple[Resource, ...], ...] = ()
    key = "reboot"

    async def diff(self, host: Host) -> tuple[str, ...]:
        if boot.boot_id(host.root) != self.request.boot_id:
            return ()
        return (await self._blocker() or "the host has not rebooted yet",)

    async def apply(self, host: Host) -> None:
        if await self._blocker() or not _is_requested(host, self.request):
            return
        for group in self.stopped:
            await stop_all(host, group)
        if not _is_requested(host, self.request):  # withdrawn while they were stopping
            return
        try:
            await boot.reboot()
        except CommandFailed as error:
            if not await boot.is_shutting_down():
                raise ResourceError(reasons.REBOOT_FAILED, error.message) from error
        await asyncio.sleep(SHUTDOWN_WAIT_S)

    async def _blocker(self) -> str | None:
        """Return why the host must not reboot now, or None if it may."""
        if await os_update.is_running():
            return "a package update is still running"
        if await boot.is_shutdown_blocked():
            return "a process inhibits the shutdown; see `systemd-inhibit --list`"
        return None
