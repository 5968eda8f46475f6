"""The package update and the reboot of a host.

Both start only while the connected coordinator asks for them. The spec on disk is not enough: the operation may have
been aborted, and the node uncordoned, while the agent was stopped or disconnected.
"""

from __future__ import annotations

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
        if code:
            why = f"the package manager exited with code {code}: {os_update.last_output(directory)}"
            raise ResourceError(reasons.PACKAGE_INSTALL_FAILED, why)
        return ("the packages are being updated",) if code is None else ()

    async def apply(self, host: Host) -> None:
        running = await os_update.is_running()
        if not running and await self.diff(host) and _is_requested(host, self.request):
            await os_update.start(host.path(os_update.DIRECTORY), self.family, self.request.id)
        for _ in range(UPDATE_WAIT_S):
            if not await self.diff(host) or not _is_requested(host, self.request):
                return
            await asyncio.sleep(1.0)


@dataclass(frozen=True)
class Rebooted(Resource):
    """A boot other than the one in the request, so that the host reboots only once, whichever process dies.

    The groups in `stopped` are stopped in order before the shutdown, while etcd and the network still work, so that
    their clients can finish their requests. The agent starts them again after the boot.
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

    async def _blocker(self) -> str:
        if await os_update.is_running():
            return "a package update is still running"
        blocked = await boot.is_shutdown_blocked()
        return "a process inhibits the shutdown; see `systemd-inhibit --list`" if blocked else ""
