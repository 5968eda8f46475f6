"""Check that the host's addresses last, and that its pods, kernel and components get what the settings say.

On a member, the agent repeats the checks in REPEATED for `kfctl doctor`.
"""

import asyncio
import contextlib
import re
import socket
from collections.abc import Iterator
from typing import cast

from kubefort import findings
from kubefort.kubeadm import kubelet
from kubefort.kubeadm.names import BALANCERS, PORTS, PROXY, unit_name
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check, Severity
from kubefort.model.settings.cluster import arguments
from kubefort.system import own_addresses
from kubefort.system.own_addresses import AddressSuitability
from kubefort.system.process import run
from kubefort.system.retry import within

from kubefort_agent.core.components import kernel_settings
from kubefort_agent.core.components.host_files import PROXY_ENVIRONMENT
from kubefort_agent.core.components.kubelet import FLAGS_FILE, UNIT, pod_resolv_conf
from kubefort_agent.core.resources import resolv_conf, sysctl
from kubefort_agent.core.resources.containerd_merge import RUNTIMES
from kubefort_agent.core.resources.starts import started_with
from kubefort_agent.features.adopt import running_kubelet
from kubefort_agent.features.preflight import apparmor_signals, executables
from kubefort_agent.system import Host, kernel, overrides, processes, systemd, unit_files
from kubefort_agent.system.network import dns
from kubefort_agent.system.runtimes import containerd_config

SYSTEMD_OPEN_FILES = 1024
"""The soft limit of a unit without LimitNOFILE, such as that of containerd 2."""
DNS_TIMEOUT_S = 3.0
_RCODE_REFUSED = 5
_OPEN_FILES_TOKEN = "open files"  # noqa: S105 - a key of the check cache
_OPEN_FILES_RESULT = "open files found"

_STATES = {
    AddressSuitability.TENTATIVE: "is tentative: duplicate address detection has not finished",
    AddressSuitability.DEPRECATED: "is deprecated or about to expire",
    AddressSuitability.TEMPORARY: "is a temporary IPv6 address, which the kernel replaces within days",
    AddressSuitability.DUPLICATE: "is also used by another machine",
}


async def lasting_address(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the node's addresses stay. Certificates and etcd's member list contain them (LastingAddress)."""
    checks = []
    for assigned in await own_addresses.assigned():
        if assigned.address not in (spec.node.address, spec.node.second_address):
            continue
        if assigned.state in _STATES:  # it lists only the states that are a problem
            is_new_host = not spec.adopted and not spec.reaches("prepared")
            severity: Severity = "error" if is_new_host and not assigned.state.is_usable else "warning"
            message = f"the node's address {assigned.address} {_STATES[assigned.state]}"
            hint = f"use a static address; `ip address show dev {assigned.device}` lists the host's"
            checks.append(Check("LastingAddress", severity, message, hint))
        elif assigned.leased:
            message = f"the node's address {assigned.address} is a lease from DHCP or a router, so it can change"
            checks.append(Check("LastingAddress", "warning", message, "reserve it for this host, or make it static"))
        is_etcd_address = (
            spec.is_control_plane and not spec.cluster.external_etcd and assigned.address == spec.node.address
        )
        if is_etcd_address and ":" in assigned.address:
            checks += _check_privacy_extensions(host, assigned.device)
    return checks


def _check_privacy_extensions(host: Host, device: str) -> list[Check]:
    """Warn if the kernel prefers temporary IPv6 addresses as the source of connections from a device."""
    name = f"net/ipv6/conf/{device}/use_tempaddr"
    if kernel.read_sysctl(name, host.root) != "2":
        return []
    message = f"connections from {device} use temporary addresses, which other etcd members can reject"
    hint = f"turn off IPv6 privacy extensions in the network's configuration, and run `sysctl -w {name}=0`"
    return [Check("LastingAddress", "warning", message, hint)]


async def pod_name_servers(host: Host, spec: NodeSpec) -> list[Check]:
    """Warn if the host has name servers, but its pods get none that they can use (PodNameServers)."""
    pod_copy = pod_resolv_conf(spec)
    configured_path = kubelet.chosen(spec.cluster).get("resolvConf")
    # An empty resolvConf means that pods are meant to inherit no name servers.
    if configured_path == "":
        return []
    path = configured_path or resolv_conf.SOURCES[0]
    listed, _ = resolv_conf.parse(host.path(path))
    if not listed:
        return []
    if configured_path:
        pod_servers = pod_copy.usable(listed)
    else:
        # Pods get Kubefort's copy of resolv.conf, which names a fallback if the host has no server that they can use.
        upstream_servers, _ = pod_copy.upstream(host)
        pod_servers = upstream_servers or [pod_copy.fallback]

    if not pod_servers:
        reason = "which pods cannot reach"
    elif pod_servers == [pod_copy.fallback] and not await _serves_dns(pod_copy.fallback):
        reason = f"and no resolver serves queries at {pod_copy.fallback}"
    else:
        return []
    message = (
        "pods have no upstream name server, so they cannot resolve names outside the cluster: "
        f"{path} lists {', '.join(listed[:3])}, {reason}"
    )
    return [findings.POD_NAME_SERVERS.check(message, parameter=pod_copy.fallback)]


async def _serves_dns(address: str) -> bool:
    """Return whether a resolver at an address of this host accepts a query. No packet leaves the host."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    loop = asyncio.get_running_loop()
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as udp:
        udp.setblocking(False)  # noqa: FBT003 - it takes no keyword
        udp.bind((address, 0))
        udp.connect((address, dns.PORT))
        await loop.sock_sendall(udp, dns.query(1, "localhost", ipv6=False))
        response = await within(DNS_TIMEOUT_S, loop.sock_recv(udp, 512))
        # The response code is the low four bits of the fourth byte (RFC 1035 section 4.1.1).
        return len(response) > 3 and response[3] & 0xF != _RCODE_REFUSED
    return False


async def open_files(host: Host, spec: NodeSpec) -> list[Check]:
    """Warn if pods inherit systemd's default limit from the host's own containerd (OpenFiles)."""
    will_use_bundled_unit = spec.cluster.container_runtime.source == "bundle"
    if will_use_bundled_unit and not containerd_config.has_bundled_unit(host.root):
        return []
    # Check again only if the unit has changed. `Host.cached_check` does not suit, because it repeats a failed check.
    token = systemd.change_token(containerd_config.UNIT, host.root)
    if token is None or host.check_cache.get(_OPEN_FILES_TOKEN) != token:
        host.check_cache[_OPEN_FILES_RESULT] = await _check_open_files_limit(host)
        host.check_cache[_OPEN_FILES_TOKEN] = token
    return list(cast("tuple[Check, ...]", host.check_cache[_OPEN_FILES_RESULT]))


async def _check_open_files_limit(host: Host) -> tuple[Check, ...]:
    unit = containerd_config.UNIT
    # The process does not tell: Go raises its own soft limit, and restores it for its children.
    shown = await run("systemctl", "show", "--property=LimitNOFILESoft", "--value", unit, check=False)
    limit = shown.stdout.strip()
    is_low = limit.isdecimal() and int(limit) <= SYSTEMD_OPEN_FILES
    if not is_low or not (await host.systemd.show(unit)).exists:
        return ()
    config = containerd_config.current(host.root, await host.containerd.version())
    if config.value((*RUNTIMES, "runc", "base_runtime_spec")):  # the owner sets the limits there
        return ()
    message = f"pods can open only {limit} files, the limit of {unit}; the bundle's containerd allows 1048576"
    return (findings.OPEN_FILES.check(message),)


async def kernel_parameters(host: Host, spec: NodeSpec) -> list[Check]:
    """Warn if another file undoes a kernel parameter at each boot, until the agent sets it again (SysctlOverride)."""
    written = dict(re.findall(r"^(\S+) = (.*)$", unit_files.read(host.root, sysctl.PATH), re.MULTILINE))
    wanted = written | {parameter.name: parameter.value for parameter in kernel_settings.sysctls(spec)}
    checks = []
    for name, value, file in overrides.sysctls(host.root, sysctl.PATH, wanted):
        message = (
            f"{file} sets {name} to {value[:40]} at boot and at `sysctl --system`, but the node needs {wanted[name]}"
        )
        checks.append(findings.SYSCTL_OVERRIDE.check(message, parameter=str(file)))
    return checks


async def overridden_settings(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that nothing on the host takes the place of a setting of a component (SettingOverride)."""
    # While kubeadm's kubelet still runs, the checks of the adoption judge it.
    if spec.adopted and not started_with(host, UNIT):
        return []
    if not spec.reaches("node"):
        return _check_planned_kubelet(host, spec)
    return [*_check_running_kubelet(host, spec), *_check_replaced_commands(host, spec), *_check_http_proxy(host)]


def _check_planned_kubelet(host: Host, spec: NodeSpec) -> list[Check]:
    """Return an error for each setting that the owner's files will override once the kubelet starts."""
    cluster = spec.running.cluster
    flags = {"hostname-override": spec.node.name, **cluster.component("kubelet").extra_args}
    service = running_kubelet.planned(host.root, spec)
    words: list[str] = []
    for word in service.command[1:]:
        if word == running_kubelet.PLACEHOLDER:  # stands for Kubefort's flags
            words += [f"--{flag}={value}" for flag, value in arguments(flags)]
        else:
            words.append(word)
    # systemd replaces %H with the hostname.
    words = [word.replace("%H", spec.node.name) for word in words]
    reasons = overrides.kubelet(host.root, words, cluster.kubelet, flags)

    owner_files = set()
    for line in service.lines:
        if line.path:  # the lines of Kubefort's own unit have none
            owner_files.add(line.path)
        elif line.key == "EnvironmentFile":
            owner_files.add(line.value.lstrip("-"))  # a leading "-" marks the file as optional
    owner_files.discard(str(FLAGS_FILE))
    paths = ", ".join(sorted(owner_files))
    return [
        findings.SETTING_OVERRIDE.check(f"on this host, {reason}; see {paths}", parameter="kubelet", severity="error")
        for reason in dict.fromkeys(reasons.values())
    ]


def _check_running_kubelet(host: Host, spec: NodeSpec) -> list[Check]:
    """Warn about each setting that the command line of the running kubelet overrides."""
    cluster = spec.running.cluster
    pid, words = overrides.kubelet_process(host.root)
    if not pid:
        return []
    reasons = overrides.kubelet(host.root, words, cluster.kubelet, cluster.component("kubelet").extra_args)
    return [findings.SETTING_OVERRIDE.check(reason, parameter="kubelet") for reason in dict.fromkeys(reasons.values())]


def _check_replaced_commands(host: Host, spec: NodeSpec) -> Iterator[Check]:
    """Warn about each drop-in that replaces the command of a component that runs as a systemd unit."""
    components = (*PORTS, PROXY, *BALANCERS)
    for name, mode in run_modes(spec).items():
        if mode != "systemd" or name not in components:
            continue
        for path in overrides.command_drop_ins(host.root, f"{unit_name(name)}.service"):
            message = f"{path} replaces the command of {name}; use extraArgs instead"
            yield findings.SETTING_OVERRIDE.check(message, parameter=unit_name(name))


def _check_http_proxy(host: Host) -> Iterator[Check]:
    """Warn if containerd or the kubelet runs without the proxy variables that Kubefort has written for it."""
    variables = re.findall(r"^(HTTPS?_PROXY)=(.*)$", unit_files.read(host.root, PROXY_ENVIRONMENT), re.MULTILINE)
    if not variables:
        return
    for name in ("containerd", "kubelet"):
        pids = processes.masters(name, "", host.root)
        if not pids:
            continue
        try:
            environment = processes.environment(pids[0], host.root)
        except OSError:
            continue
        if any(environment.get(variable) != value for variable, value in variables):
            yield findings.SETTING_OVERRIDE.check(f"{name} does not run with the proxy in cluster.yaml", parameter=name)


REPEATED = {
    "PodNameServers": pod_name_servers,
    "OpenFiles": open_files,
    "SysctlOverride": kernel_parameters,
    "SettingOverride": overridden_settings,
    "NoExecMount": executables.mount_options,
    "Fapolicyd": executables.fapolicyd,
}
CHECKS = {"LastingAddress": lasting_address, **REPEATED}
REPEATED["AppArmor"] = apparmor_signals.signals  # preflight runs it as a part of the check AppArmor in runtime_parts
