"""What the CNI plugins of the routed pod network set up once for each pod, and never look at again."""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import json
import os
import socket
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import KubefortError
from kubefort.model.hosts import connectivity
from kubefort.model.network.routes import pack_network
from kubefort.system.process import run
from pyroute2 import AsyncIPRoute, NetlinkError

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.system import Host
from kubefort_agent.system.network import netfilter
from kubefort_agent.system.pods import attachments
from kubefort_agent.system.pods.attachments import Attachment

NETWORK = "kubefort"
BRIDGE = "cni0"

_UP = 0x1
_NO_DAD = 0x2
_KERNEL = 2
_LINK = 253
"""IFF_UP, IFA_F_NODAD, RTPROT_KERNEL and RT_SCOPE_LINK."""
_HOST_PORTS = "CNI-HOSTPORT-DNAT"


def _pods(host: Host) -> list[Attachment]:
    return [each for each in attachments.running(host) if each.network == NETWORK]


def _index(name: str) -> int:
    with contextlib.suppress(OSError):
        return socket.if_nametoindex(name)
    return 0


def _gateways(pods: Sequence[Attachment]) -> set[ipaddress.IPv4Interface | ipaddress.IPv6Interface]:
    found = {(each["gateway"], each["address"].partition("/")[2]) for pod in pods for each in pod.result["ips"]}
    return {ipaddress.ip_interface(f"{address}/{prefix}") for address, prefix in found}


@dataclass(frozen=True)
class PodBridge(Resource):
    """The bridge of the running pods: it is up, has their gateway address and their route, and has their devices."""

    check_interval_s: ClassVar[float] = 45.0  # the kernel reports most changes at once
    key = "pod-bridge"

    async def diff(self, host: Host) -> tuple[str, ...]:
        if not (pods := [pod for pod in _pods(host) if _index(pod.host_devices[-1]["name"])]):
            return ()
        if not (bridge := _index(BRIDGE)):
            return (f"{BRIDGE}: is missing",)
        routed = {each.destination for each in host.routes.read() if each.device == bridge and not each.gateway}
        lacking = (gateway for gateway in _gateways(pods) if pack_network(str(gateway.network)) not in routed)
        return (
            *(f"{BRIDGE}: is down, or lacks the address {each} or its route" for each in lacking),
            *(f"pod {each.namespace}/{each.name}: is not attached to {BRIDGE}" for each in _detached(host, pods)),
        )

    async def apply(self, host: Host) -> None:
        if not (pods := _pods(host)):
            return
        try:
            async with AsyncIPRoute() as netlink:
                if not _index(BRIDGE):  # with the MAC address that the pods know
                    await netlink.link("add", ifname=BRIDGE, kind="bridge", address=pods[0].host_devices[0]["mac"])
                await netlink.link("set", index=(bridge := _index(BRIDGE)), state="up")
                for each in _gateways(pods):
                    flags = _NO_DAD if each.version == 6 else 0
                    address = {"address": str(each.ip), "prefixlen": each.network.prefixlen, "flags": flags}
                    await netlink.addr("replace", index=bridge, **address)
                    route = {"scope": _LINK, "prefsrc": str(each.ip)} if each.version == 4 else {"priority": 256}
                    await netlink.route("replace", dst=str(each.network), oif=bridge, proto=_KERNEL, **route)
                for pod in _detached(host, pods):
                    if index := _index(pod.host_devices[-1]["name"]):
                        await netlink.link("set", index=index, master=bridge, state="up")
                        await netlink.brport("set", index=index, mode=1)  # hairpin
        except NetlinkError as error:
            if error.code != errno.ENODEV:  # a pod has ended
                raise KubefortError(f"cannot repair {BRIDGE}: {os.strerror(error.code)}") from error


def _detached(host: Host, pods: Sequence[Attachment]) -> Iterator[Attachment]:
    for pod in pods:
        device = host.path("/sys/class/net") / pod.host_devices[-1]["name"]
        master = os.path.basename(os.readlink(device / "master")) if (device / "master").is_symlink() else ""
        try:
            is_up = int((device / "flags").read_text(), 16) & _UP
        except OSError:  # the pod has ended
            continue
        if master != BRIDGE or not is_up:
            yield pod


@dataclass(frozen=True)
class HostPorts(Resource):
    """The rules for the host ports of running pods, which the plugin in the directory `plugins` writes again.

    They are listed as rarely as those of Masquerade.
    """

    plugins: str
    check_interval_s: ClassVar[float] = 45.0  # a change of the ruleset is noticed at once
    key = "host-ports"

    async def diff(self, host: Host) -> tuple[str, ...]:
        if not (pods := _with_host_ports(host)):
            return ()

        async def check() -> tuple[str, ...]:
            lacking = await _without_rules(host, pods)
            return tuple(f"pod {each.namespace}/{each.name}: its host ports have no rules" for each in lacking)

        generation = netfilter.generation()
        interval = 60 if generation is None or netfilter.has_legacy(host.root) else 600
        token = (generation, {pod.sandbox for pod in pods}, time.monotonic() // interval)
        return await host.cached_check(self.key, token, check)

    async def apply(self, host: Host) -> None:
        for pod in await _without_rules(host, _with_host_ports(host)):
            try:
                await self._portmap(host, pod, "ADD")
            finally:
                if pod.sandbox not in host.containerd.tasks():  # the runtime's own DEL may have come first
                    await self._portmap(host, pod, "DEL")

    async def _portmap(self, host: Host, pod: Attachment, command: str) -> None:
        """Call the plugin as the CNI specification describes."""
        configuration = {
            "cniVersion": pod.result["cniVersion"],
            "name": NETWORK,
            "type": "portmap",
            "runtimeConfig": {"portMappings": pod.port_mappings},
            "prevResult": pod.result,
        }
        environment = {
            "CNI_COMMAND": command,
            "CNI_CONTAINERID": pod.sandbox,
            "CNI_NETNS": str(attachments.namespace_of(host, pod)),
            "CNI_IFNAME": attachments.INTERFACE,
            "CNI_PATH": self.plugins,
        }
        await run(f"{self.plugins}/portmap", stdin=json.dumps(configuration).encode(), env=environment, timeout=30)


def _with_host_ports(host: Host) -> list[Attachment]:
    return [pod for pod in _pods(host) if pod.port_mappings and pod.namespace != connectivity.NAMESPACE]


def _maps_ports(pod: Attachment, version: int) -> bool:
    """The plugin writes no rule for a port whose hostIP is of another IP family."""
    hosts = (mapping.get("HostIP") or mapping.get("hostIP") for mapping in pod.port_mappings)
    has_address = any(address.version == version for address in pod.addresses)
    return has_address and any(not host or (":" in host) == (version == 6) for host in hosts)


async def _without_rules(host: Host, pods: Sequence[Attachment]) -> list[Attachment]:
    lacking: dict[str, Attachment] = {}
    for binary, version in (("iptables", 4), ("ip6tables", 6)):
        if some := [pod for pod in pods if _maps_ports(pod, version)]:
            jumps, rules = [
                (await run(binary, "-w", "-t", "nat", "-S", chain, check=False, timeout=30)).stdout
                for chain in ("PREROUTING", _HOST_PORTS)
            ]
            lacking |= {pod.sandbox: pod for pod in some if _HOST_PORTS not in jumps or pod.sandbox not in rules}
    return [pod for sandbox, pod in lacking.items() if sandbox in host.containerd.tasks()]
