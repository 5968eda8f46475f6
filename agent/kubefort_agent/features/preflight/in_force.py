"""Check that the host's addresses last, and that its pods, kernel and components get what the settings say.

On a member, the agent repeats the checks in REPEATED for `kfctl doctor`.
"""

from __future__ import annotations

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
from kubefort.model.hosts.status import Check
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
from kubefort_agent.features.preflight import executables
from kubefort_agent.system import Host, kernel, overrides, processes, systemd, unit_files
from kubefort_agent.system.network import dns
from kubefort_agent.system.runtimes import containerd_config

SYSTEMD_OPEN_FILES = 1024
"""The soft limit of a unit without LimitNOFILE, such as that of containerd 2."""
DNS_TIMEOUT_S = 3.0
_REFUSED = 5

_STATES = {
    AddressSuitability.TENTATIVE: "is tentative: duplicate address detection has not finished",
    AddressSuitability.DEPRECATED: "is deprecated or about to expire",
    AddressSuitability.TEMPORARY: "is a temporary IPv6 address, which the kernel replaces within days",
    AddressSuitability.DUPLICATE: "is also used by another machine",
}


async def lasting_address(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the node's addresses stay. Certificates and etcd's member list contain them (LastingAddress)."""
    own = await own_addresses.assigned()
    found = []
    for each in (each for each in own if each.address in (spec.node.address, spec.node.second_address)):
        if each.state in _STATES:
            hint = f"use a static address; `ip address show dev {each.device}` lists the host's"
            is_error = not each.state.is_usable and not spec.adopted and not spec.reaches("prepared")
            message = f"the node's address {each.address} {_STATES[each.state]}"
            found.append(Check("LastingAddress", "error" if is_error else "warning", message, hint))
        elif each.leased:
            message = f"the node's address {each.address} is a lease from DHCP or a router, so it can change"
            found.append(Check("LastingAddress", "warning", message, "reserve it for this host, or make it static"))
        name = f"net/ipv6/conf/{each.device}/use_tempaddr"
        has_peers = spec.is_control_plane and not spec.cluster.external_etcd and each.address == spec.node.address
        if has_peers and ":" in each.address and kernel.read_sysctl(name, host.root) == "2":
            message = f"connections from {each.device} use temporary addresses, which other etcd members can reject"
            hint = f"turn off IPv6 privacy extensions in the network's configuration, and run `sysctl -w {name}=0`"
            found.append(Check("LastingAddress", "warning", message, hint))
    return found


async def pod_name_servers(host: Host, spec: NodeSpec) -> list[Check]:
    """Warn if the host has name servers, but its pods get none that they can use (PodNameServers)."""
    copy = pod_resolv_conf(spec)
    own = kubelet.chosen(spec.cluster).get("resolvConf")
    if own == "":
        return []
    listed = resolv_conf.parse(host.path(own or resolv_conf.SOURCES[0]))[0]
    usable = copy.usable(listed) if own else copy.upstream(host)[0] or [copy.fallback]
    if not listed or (usable and (usable != [copy.fallback] or await _serves_dns(copy.fallback))):
        return []
    message = (
        "pods have no upstream name server, so they cannot resolve names outside the cluster: "
        f"{own or resolv_conf.SOURCES[0]} lists {', '.join(listed[:3])}"
        + (f", and no resolver serves queries at {copy.fallback}" if usable else ", which pods cannot reach")
    )
    return [findings.POD_NAME_SERVERS.check(message, parameter=copy.fallback)]


async def _serves_dns(address: str) -> bool:
    """Return whether a resolver at an address of this host accepts a query. No packet leaves the host."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    loop = asyncio.get_running_loop()
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as udp:
        udp.setblocking(False)
        udp.bind((address, 0))
        udp.connect((address, dns.PORT))
        await loop.sock_sendall(udp, dns.query(1, "localhost", ipv6=False))
        response = await within(DNS_TIMEOUT_S, loop.sock_recv(udp, 512))
        return len(response) > 3 and response[3] & 0xF != _REFUSED
    return False


async def open_files(host: Host, spec: NodeSpec) -> list[Check]:
    """Warn if pods inherit systemd's default limit from the host's own containerd (OpenFiles)."""
    unit = containerd_config.UNIT

    async def check() -> tuple[Check, ...]:
        # The process does not tell: Go raises its own soft limit, and restores it for its children.
        shown = await run("systemctl", "show", "--property=LimitNOFILESoft", "--value", unit, check=False)
        limit = shown.stdout.strip()
        if not limit.isdecimal() or int(limit) > SYSTEMD_OPEN_FILES or not (await host.systemd.show(unit)).exists:
            return ()
        config = containerd_config.current(host.root, await host.containerd.version())
        if config.value((*RUNTIMES, "runc", "base_runtime_spec")):  # the owner sets the limits there
            return ()
        message = f"pods can open only {limit} files, the limit of {unit}; the bundle's containerd allows 1048576"
        return (findings.OPEN_FILES.check(message),)

    if spec.cluster.container_runtime.source == "bundle" and not containerd_config.has_bundled_unit(host.root):
        return []
    token = systemd.change_token(unit, host.root)
    if token is None or host.check_cache.get("open files") != token:  # `cached_check` would repeat a failed check
        host.check_cache["open files found"] = await check()
        host.check_cache["open files"] = token
    return list(cast("tuple[Check, ...]", host.check_cache["open files found"]))


async def kernel_parameters(host: Host, spec: NodeSpec) -> list[Check]:
    """Warn if another file undoes a kernel parameter at each boot, until the agent sets it again (SysctlOverride)."""
    written = dict(re.findall(r"^(\S+) = (.*)$", unit_files.read(host.root, sysctl.PATH), re.MULTILINE))
    wanted = written | {sysctl.name: sysctl.value for sysctl in kernel_settings.sysctls(spec)}
    return [
        findings.SYSCTL_OVERRIDE.check(
            f"{file} sets {name} to {value[:40]} at boot and at `sysctl --system`, but the node needs {wanted[name]}",
            parameter=str(file),
        )
        for name, value, file in overrides.sysctls(host.root, sysctl.PATH, wanted)
    ]


async def overridden_settings(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that nothing on the host takes the place of a setting of a component (SettingOverride)."""
    cluster = spec.running.cluster
    fields = cluster.kubelet
    flags = cluster.component("kubelet").extra_args
    if spec.adopted and not started_with(host, UNIT):  # the checks of an adoption judge kubeadm's kubelet
        return []
    if spec.reaches("node"):
        pid, words = overrides.kubelet_process(host.root)
        found = overrides.kubelet(host.root, words, fields, flags) if pid else {}
        return list(_warnings(host, spec, list(found.values())))
    flags = {"hostname-override": spec.node.name, **flags}
    own = [f"--{flag}={value}" for flag, value in arguments(flags)]
    service = running_kubelet.planned(host.root, spec)
    words = [each for word in service.command[1:] for each in (own if word == running_kubelet.PLACEHOLDER else [word])]
    found = overrides.kubelet(host.root, [word.replace("%H", spec.node.name) for word in words], fields, flags)
    lines = (line for line in service.lines if line.path or line.key == "EnvironmentFile")
    paths = ", ".join(sorted({line.path or line.value.lstrip("-") for line in lines} - {str(FLAGS_FILE)}))
    messages = (f"on this host, {fromkey}; see {paths}" for fromkey in dict.fromkeys(found.values()))
    return [findings.SETTING_OVERRIDE.check(message, parameter="kubelet", severity="error") for message in messages]


def _warnings(host: Host, spec: NodeSpec, of_kubelet: list[str]) -> Iterator[Check]:
    warning = findings.SETTING_OVERRIDE.check
    yield from (warning(fromkey, parameter="kubelet") for fromkey in dict.fromkeys(of_kubelet))
    own = (*PORTS, PROXY, *BALANCERS)
    for name in (name for name, mode in run_modes(spec).items() if mode == "systemd" and name in own):
        for path in overrides.command_drop_ins(host.root, f"{unit_name(name)}.service"):
            yield warning(f"{path} replaces the command of {name}; use extraArgs instead", parameter=unit_name(name))
    proxies = re.findall(r"^(HTTPS?_PROXY)=(.*)$", unit_files.read(host.root, PROXY_ENVIRONMENT), re.MULTILINE)
    for name in ("containerd", "kubelet") if proxies else ():
        for pid in processes.masters(name, "", host.root)[:1]:
            with contextlib.suppress(OSError):
                if not set(proxies) <= processes.environment(pid, host.root).items():
                    yield warning(f"{name} does not run with the proxy in cluster.yaml", parameter=name)


REPEATED = {
    "PodNameServers": pod_name_servers,
    "OpenFiles": open_files,
    "SysctlOverride": kernel_parameters,
    "SettingOverride": overridden_settings,
    "NoExecMount": executables.mount_options,
    "Fapolicyd": executables.fapolicyd,
}
CHECKS = {"LastingAddress": lasting_address, **REPEATED}
