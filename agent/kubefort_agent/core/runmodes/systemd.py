"""Run mode systemd: one unit per component, with the bundle's binary in a directory named after the version.

At boot a unit waits only for the local network setup; an address that is not yet assigned just causes another restart.
A crash-looping unit backs off (systemd 254 and newer; older versions ignore these settings), but only up to kubelet's
initial backoff, because systemd never resets a unit's restart count, however long it has been running since.
"""

from pathlib import Path

from kubefort.disks import guard
from kubefort.kubeadm import hardening
from kubefort.kubeadm.names import unit_name
from kubefort.model.hosts.log import LogQuery

from kubefort_agent.core.components.component import OOM_SCORE_ADJ, Component, Context, Mount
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
    context.require_artifact("binary", component.name)
    return (runner,)


def unit(component: Component, context: Context) -> str:
    """Return the text of the unit file."""
    after = "network.target" if component.name == "etcd" else "network.target etcd.service"
    lines = [
        "[Unit]",
        f"Description={component.title} (Kubefort)",
        f"After={after}",
        "StartLimitIntervalSec=0",
        "",
        "[Service]",
        *_process_settings(component, context),
        SERVICE,
    ]
    # These override settings in SERVICE.
    if any(_is_under(mount, HOMES) for mount in component.mounts):
        lines += ["ProtectHome=tmpfs", ""]
    if component.filters_packets:
        lines += [*PACKETS, ""]
    lines += ["[Install]", "WantedBy=multi-user.target", ""]
    return "\n".join(lines)


def _process_settings(component: Component, context: Context) -> list[str]:
    """Return the lines of the [Service] section that differ between components: the command and its environment."""
    binary = component.binary or str(DIRECTORY / context.spec.cluster.kubernetes_version / component.name)
    arguments = component.command[1:]
    command = " \\\n    ".join(quoted(word) for word in (binary, *arguments))

    lines: list[str] = []
    if component.data:
        lines.append(guard(component.name))  # waits for the disk with the data
    lines.append(f"ExecStart={command}")
    for variable, value in component.environment:
        lines.append("Environment=" + quoted(f"{variable}={value}", in_command=False))
    for mount in component.mounts:
        lines += _mount_settings(mount)
    if component.stop_signal is not None:
        lines.append(f"KillSignal={component.stop_signal}")
    if not component.privileged:
        lines.append("DynamicUser=yes")
    if not context.facts.oom_restricted:
        lines.append(f"OOMScoreAdjust={OOM_SCORE_ADJ}")
    if context.facts.cgroup_version == 2:
        lines += ACCOUNTING
    return lines


def quoted(word: str, *, in_command: bool = True) -> str:
    """Quote a word so that systemd reads it unchanged (systemd.service(5): quoting, specifiers, variables)."""
    word = word.replace("%", "%%")
    if in_command:  # systemd expands variables only there
        word = word.replace("$", "$$")
    has_special_characters = any(character in word for character in " \t\r\n\"'\\;")
    if word and not has_special_characters:
        return word
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n").replace("\t", "\\t")
    return '"' + escaped.replace("\r", "\\r") + '"'  # to systemd, a carriage return ends a line too


def _is_under(mount: Mount, directories: tuple[str, ...]) -> bool:
    return any(Path(mount.mount_path).is_relative_to(directory) for directory in directories)


def _mount_settings(mount: Mount) -> tuple[str, ...]:
    """Return a mount's settings. The host is read-only, so only writable, remapped or hidden paths need any."""
    if mount.host_path != mount.mount_path or _is_under(mount, (*HOMES, *TEMPORARY)):
        setting = "BindReadOnlyPaths" if mount.read_only else "BindPaths"
        paths = quoted(f"{mount.host_path}:{mount.mount_path}", in_command=False)
        return (f"{setting}={paths}",)
    if mount.read_only:
        return ()
    path = quoted(mount.host_path, in_command=False)
    return (f"ReadWritePaths=-{path}",)  # with "-", the path need not exist
