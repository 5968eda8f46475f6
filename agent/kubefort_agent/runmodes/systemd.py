"""Run mode systemd: a unit per component; its program comes from the bundle, below a path that names the version.

At boot nothing is waited for but the local network setup: an address that is not there yet only means another restart.
One that ends again and again backs off (systemd 254 and newer; older ones pass over these settings), but to no more
than kubelet's first pause: systemd never forgets a unit's restarts, however long it has run well since.
"""

from __future__ import annotations

from pathlib import Path

from kubefort.kubeadm.names import unit_name
from kubefort.model.log import LogQuery

from kubefort_agent.components import SCORE, Component, Context, Mount
from kubefort_agent.host import journal
from kubefort_agent.host.loglines import Log
from kubefort_agent.resources import RequiredBinary, Resource, Unit
from kubefort_agent.resources.binary import DIRECTORY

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
"""Beside SERVICE, for what sets up the host's packet filter: its capabilities come to the others."""

ACCOUNTING = ("CPUAccounting=yes", "IOAccounting=yes")
"""With control groups of version 2 only. In version 1 the last unit that asks for a controller takes it along when it
goes: systemd empties that controller's whole tree, kubelet's pods too, and nobody can `kubectl exec` into them."""


def key(component: str) -> str:
    return Unit(f"{unit_name(component)}.service", "").key


def log(component: str, query: LogQuery, root: Path) -> Log:
    return journal.read(f"{unit_name(component)}.service", query)


def resources(component: Component, context: Context, replaces: tuple[str, ...]) -> tuple[Resource, ...]:
    """The component as a unit. Raises InvalidInput when the bundle has no program for it."""
    content = unit(component, context)
    runner = Unit(
        f"{unit_name(component.name)}.service",
        content,
        restart_on=(component.restarted,) if component.restarted else (),
        read_at_start=component.read_at_start,
        replaces=replaces,
    )
    if component.binary:
        return (RequiredBinary(component.binary, component.name), runner)
    context.artifact("binary", component.name)
    return (runner,)


def unit(component: Component, context: Context) -> str:
    """The unit file's text."""
    program = component.binary or str(DIRECTORY / context.spec.cluster.kubernetes_version / component.name)
    command = " \\\n    ".join(quoted(word) for word in (program, *component.command[1:]))
    lines = [
        "[Unit]",
        f"Description={component.title} (Kubefort)",
        f"After=network.target{'' if component.name == 'etcd' else ' etcd.service'}",
        "StartLimitIntervalSec=0",
        "",
        "[Service]",
        f"ExecStart={command}",
        *(f"Environment={quoted(f'{variable}={value}', dollar='$')}" for variable, value in component.environment),
        *(line for mount in component.mounts for line in _mount(mount)),
        *([f"KillSignal={component.stop_signal}"] if component.stop_signal else []),
        *([] if component.privileged else ["DynamicUser=yes"]),
        *([] if context.facts.oom_restricted else [f"OOMScoreAdjust={SCORE}"]),
        *(ACCOUNTING if context.facts.cgroup_version == 2 else ()),
        SERVICE,
        *((*PACKETS, "") if component.filters_packets else ()),
        "[Install]",
        "WantedBy=multi-user.target",
        "",
    ]
    return "\n".join(lines)


def quoted(word: str, dollar: str = "$$") -> str:
    """A word as systemd reads it back unchanged (systemd.service(5): quoting, specifiers, variables)."""
    word = word.replace("%", "%%").replace("$", dollar)
    if word and not set(word) & set(" \t\n\"'\\;"):
        return word
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n").replace("\t", "\\t")
    return f'"{escaped}"'


def _mount(mount: Mount) -> tuple[str, ...]:
    """The file system is the host's, read-only: said is only what may be written and what is seen elsewhere."""
    if mount.host_path != mount.mount_path:
        kind = "BindReadOnlyPaths" if mount.read_only else "BindPaths"
        return (f"{kind}={quoted(f'{mount.host_path}:{mount.mount_path}', dollar='$')}",)
    return () if mount.read_only else (f"ReadWritePaths=-{quoted(mount.host_path, dollar='$')}",)
