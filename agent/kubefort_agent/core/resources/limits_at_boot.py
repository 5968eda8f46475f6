"""The unit that raises the kernel limits early in each boot."""

from dataclasses import dataclass
from pathlib import Path

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.link import Symlink
from kubefort_agent.core.resources.sysctl import KernelLimit
from kubefort_agent.core.resources.undo import RemoveUnit, Undo
from kubefort_agent.system import Host, kernel, overrides
from kubefort_agent.system.systemd import UNITS

UNIT = "kubefort-kernel-limits.service"

PATH = UNITS / UNIT
_LINK = Symlink(UNITS / "multi-user.target.wants" / UNIT, str(PATH))
_CONTENT = """\
# Written by kubefort-agent. To choose another value for a limit, set it in /etc/sysctl.d.
[Unit]
Description=Raise kernel limits for pods (Kubefort)
DefaultDependencies=no
After=systemd-sysctl.service
# containerd, Docker, the kubelet and all other ordinary services start after this target, even if this unit fails.
Before=sysinit.target shutdown.target
Conflicts=shutdown.target

[Service]
Type=oneshot
RemainAfterExit=yes
TimeoutSec=10
{commands}

[Install]
WantedBy=multi-user.target
"""
_RAISE = 'if [ -w "$$0" ] && [ "$$(cat "$$0")" -lt "$$1" ]; then echo "$$1" >"$$0"; fi'
"""A shell script whose arguments are a file in /proc/sys and its minimum. systemd turns $$ into $."""


@dataclass(frozen=True)
class LimitsAtBoot(Resource):
    """A unit that raises `limits` before any pod starts, except for those that the host's owner sets.

    The unit needs only a shell, so it also works if the agent is slow, broken or removed. A file in /etc/sysctl.d
    cannot do this job: it would lower a limit whose default is higher, and some defaults grow with the host's memory.

    The unit matters only at the next boot, so it is not started, and systemd is not reloaded for it.
    """

    limits: tuple[KernelLimit, ...]
    key = f"unit {UNIT}"
    check_interval_s = 60.0
    # The owner may set a limit and reboot right afterwards.
    watched = (PATH, _LINK.path, Path("/etc/sysctl.conf"), Path("/etc/sysctl.d/*"))

    async def diff(self, host: Host) -> tuple[str, ...]:
        return await self._file(host).diff(host) + await _LINK.diff(host)

    async def apply(self, host: Host) -> None:
        await self._file(host).apply(host)
        await _LINK.apply(host)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RemoveUnit(UNIT), *await _LINK.undo(host))

    def _file(self, host: Host) -> File:
        set_by_owner = overrides.owner_sysctls(host.root)
        commands = [_command(limit) for limit in self.limits if not limit.is_among(set_by_owner)]
        if not commands:  # systemd rejects a service without a command
            commands = ["ExecStart=/bin/true"]
        return File(PATH, _CONTENT.format(commands="\n".join(commands)).encode())


def _command(limit: KernelLimit) -> str:
    """Return the unit's line that raises a limit. With "-", the next line runs even if the kernel refuses the value."""
    path = kernel.sysctl_path(limit.name, Path("/"))
    return f"ExecStart=-/bin/sh -c '{_RAISE}' {path} {limit.minimum}"
