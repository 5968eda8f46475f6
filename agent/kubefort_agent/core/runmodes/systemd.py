"""Run mode systemd: one unit per component, with the bundle's binary in a directory named after the version.

At boot a unit waits only for the local network setup; an address that is not yet assigned just causes another restart.
A crash-looping unit backs off (systemd 254 and newer; older versions ignore these settings), but only up to kubelet's
initial backoff, because systemd never resets a unit's restart count, however long it has been running since.
"""

from __future__ import annotations

from pathlib import Path

from kubefort.disks import guard
from kubefort.kubeadm import hardening
from kubefort.kubeadm.names import unit_name
from kubefort.model.hosts.log import LogQuery

from kubefort_agent.core.components.component import SCORE, Component, Context, Mount
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.binary import DIRECTORY
from kubefort_agent.core.resources.required_binary import RequiredBinary
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.system import journal, systemd
from kubefort_agent.system.log_lines import Log

SERVICE = """\
Type=exec
Restart=always
RestartSec=1
RestartSteps=8
RestartMaxDelaySec=10
TimeoutStopSec=30
LimitNOFILE=1048576
MemoryAccounting=yes
TasksAccounting=yes
TasksMax=infinity

CapabilityBoundingSet=CAP_NET_BIND_SERVICE CAP_DAC_READ_SEARCH
NoNewPrivileges=yes
ProtectSystem=strict
ProtectHome=yes
PrivateTmp=yes
PrivateDevices=yes
ProtectKernelTunables=yes
ProtectKernelModules=yes
ProtectKernelLogs=yes
ProtectControlGroups=yes
ProtectHostname=yes
ProtectClock=yes
RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
LockPersonality=yes
SystemCallArchitectures=native
SystemCallFilter=@system-service
SystemCallErrorNumber=EPERM
UMask=0077
"""


PACKETS = ("CapabilityBoundingSet=CAP_NET_ADMIN CAP_NET_RAW", "ProtectKernelTunables=no")
"""Added to SERVICE for components that configure the packet filter. systemd merges the capability sets."""

HOMES = ("/home", "/root", "/run/user")
TEMPORARY = ("/tmp", "/var/tmp")  # noqa: S108
"""The directories that ProtectHome and PrivateTmp hide. A volume in one of them needs a bind mount."""

ACCOUNTING = ("CPUAccounting=yes", "IOAccounting=yes")
"""For cgroup v2 only. With cgroup v1, when the last unit that uses a controller stops, systemd empties that
controller's whole tree, including kubelet's pods, and `kubectl exec` into them fails."""


def key(component: str) -> str:
    return Unit(f"{unit_name(component)}.service", "").key


def log(component: str, query: LogQuery, root: Path) -> Log:
    return journal.read(f"{unit_name(component)}.service", query)


async def restarts(component: str, root: Path) -> int:
    return await systemd.restarts(f"{unit_name(component)}.service")


def resources(component: Component, context: Context, replaces: tuple[str, ...]) -> tuple[Resource, ...]:
    """Return the unit that runs the component. Raises InvalidInput if the bundle lacks its binary."""
    content = unit(component, context)
    runner = Unit(
        f"{unit_name(component.name)}.service",
        content,
        restart_on=(component.restarted,) if component.restarted else (),
        read_at_start=component.read_at_start,
        replaces=replaces,
        mode=hardening.file_mode(context.spec.cluster),
    )
    if component.binary:
        return (RequiredBinary(component.binary, component.name), runner)
    context.artifact("binary", component.name)
    return (runner,)


def unit(component: Component, context: Context) -> str:
    """Return the text of the unit file."""
    binary = component.binary or str(DIRECTORY / context.spec.cluster.kubernetes_version / component.name)
    command = " \\\n    ".join(quoted(word) for word in (binary, *component.command[1:]))
    lines = [
        "[Unit]",
        f"Description={component.title} (Kubefort)",
        f"After=network.target{'' if component.name == 'etcd' else ' etcd.service'}",
        "StartLimitIntervalSec=0",
        "",
        "[Service]",
        *([guard(component.name)] if component.data else []),
        f"ExecStart={command}",
        *(f"Environment={quoted(f'{variable}={value}', dollar='$')}" for variable, value in component.environment),
        *(line for mount in component.mounts for line in _mount(mount)),
        *([f"KillSignal={component.stop_signal}"] if component.stop_signal else []),
        *([] if component.privileged else ["DynamicUser=yes"]),
        *([] if context.facts.oom_restricted else [f"OOMScoreAdjust={SCORE}"]),
        *(ACCOUNTING if context.facts.cgroup_version == 2 else ()),
        SERVICE,
        *(("ProtectHome=tmpfs", "") if any(_under(mount, HOMES) for mount in component.mounts) else ()),
        *((*PACKETS, "") if component.filters_packets else ()),
        "[Install]",
        "WantedBy=multi-user.target",
        "",
    ]
    return "\n".join(lines)


def quoted(word: str, dollar: str = "$$") -> str:
    """Quote a word so that systemd reads it unchanged (systemd.service(5): quoting, specifiers, variables)."""
    word = word.replace("%", "%%").replace("$", dollar)
    if word and not set(word) & set(" \t\n\"'\\;"):
        return word
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n").replace("\t", "\\t")
    return f'"{escaped}"'


def _under(mount: Mount, directories: tuple[str, ...]) -> bool:
    return any(Path(mount.mount_path).is_relative_to(directory) for directory in directories)


def _mount(mount: Mount) -> tuple[str, ...]:
    """Return a mount's settings. The host is read-only, so only writable, remapped or hidden paths need any."""
    if mount.host_path != mount.mount_path or _under(mount, (*HOMES, *TEMPORARY)):
        kind = "BindReadOnlyPaths" if mount.read_only else "BindPaths"
        return (f"{kind}={quoted(f'{mount.host_path}:{mount.mount_path}', dollar='$')}",)
    return () if mount.read_only else (f"ReadWritePaths=-{quoted(mount.host_path, dollar='$')}",)
