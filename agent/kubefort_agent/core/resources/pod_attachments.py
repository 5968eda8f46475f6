"""Repair the bridge and the host port rules of running pods. The CNI plugins set them up only when a pod starts."""

import errno
import ipaddress
import json
import os
import socket
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import KubefortError
from kubefort.model.hosts import connectivity
from kubefort.model.network.routes import pack_network
from kubefort.system import file_status
from kubefort.system.process import run
from pyroute2 import AsyncIPRoute, NetlinkError

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.masquerade import ruleset_token
from kubefort_agent.system import Host
from kubefort_agent.system.pods import attachments
from kubefort_agent.system.pods.attachments import Attachment

NETWORK = "kubefort"
BRIDGE = "cni0"

_IFF_UP = 0x1
_IFA_F_NODAD = 0x2
_RTPROT_KERNEL = 2
_RT_SCOPE_LINK = 253
_IPV6_SUBNET_ROUTE_METRIC = 256
_HAIRPIN_MODE = 1
_HOST_PORTS_CHAIN = "CNI-HOSTPORT-DNAT"


def _running_pods(host: Host) -> list[Attachment]:
    """Return the running pods that are in the routed pod network."""
    return [pod for pod in attachments.running(host) if pod.network == NETWORK]


def veth_name(pod: Attachment) -> str:
    """Return the name of the host's end of a pod's veth pair."""
    return pod.host_devices[-1]["name"]


def _device_index(name: str) -> int | None:
    """Return the index of a network device, or None if it does not exist."""
    try:
        return socket.if_nametoindex(name)
    except OSError:
        return None


def _gateways(pods: Sequence[Attachment]) -> set[ipaddress.IPv4Interface | ipaddress.IPv6Interface]:
    """Return the pods' gateway addresses, each with the prefix length of the pods' subnet."""
    gateways = set()
    for pod in pods:
        for ip_config in pod.result["ips"]:
            _, _, prefix_length = ip_config["address"].partition("/")
            gateways.add(f"{ip_config['gateway']}/{prefix_length}")
    return {ipaddress.ip_interface(gateway) for gateway in gateways}


@dataclass(frozen=True)
class PodBridge(Resource):
    """The bridge of the running pods: it is up, has their gateway address and their route, and has their devices."""

    check_interval_s: ClassVar[float] = 45.0  # the kernel reports most changes at once
    key = "pod-bridge"

    async def diff(self, host: Host) -> tuple[str, ...]:
        pods = [pod for pod in _running_pods(host) if _device_index(veth_name(pod)) is not None]
        if not pods:
            return ()
        bridge_index = _device_index(BRIDGE)
        if bridge_index is None:
            return (f"{BRIDGE}: is missing",)
        # The route alone is checked, because the kernel removes it when the bridge goes down or loses its address.
        bridge_subnets = {
            route.destination for route in host.routes.read() if route.device == bridge_index and not route.gateway
        }
        lines = []
        for gateway in _gateways(pods):
            if pack_network(str(gateway.network)) not in bridge_subnets:
                lines.append(f"{BRIDGE}: is down, or lacks the address {gateway} or its route")
        for pod in _detached_pods(host, pods):
            lines.append(f"pod {pod.namespace}/{pod.name}: is not attached to {BRIDGE}")
        return tuple(lines)

    async def apply(self, host: Host) -> None:
        pods = _running_pods(host)
        if not pods:
            return
        try:
            async with AsyncIPRoute() as netlink:
                if _device_index(BRIDGE) is None:
                    # Use the bridge's previous MAC address, which the pods still know. Every pod's CNI result lists the
                    # bridge as its first device.
                    previous_mac = pods[0].host_devices[0]["mac"]
                    await netlink.link("add", ifname=BRIDGE, kind="bridge", address=previous_mac)
                bridge_index = _device_index(BRIDGE) or 0  # the kernel rejects 0 if the bridge has vanished again
                await netlink.link("set", index=bridge_index, state="up")
                for gateway in _gateways(pods):
                    await _add_gateway(netlink, bridge_index, gateway)
                for pod in _detached_pods(host, pods):
                    veth_index = _device_index(veth_name(pod))
                    if veth_index is not None:
                        await netlink.link("set", index=veth_index, master=bridge_index, state="up")
                        await netlink.brport("set", index=veth_index, mode=_HAIRPIN_MODE)
        except NetlinkError as error:
            if error.code != errno.ENODEV:  # ENODEV means that a pod has ended meanwhile
                raise KubefortError(f"cannot repair {BRIDGE}: {os.strerror(error.code)}") from error


async def _add_gateway(
    netlink: AsyncIPRoute, bridge_index: int, gateway: ipaddress.IPv4Interface | ipaddress.IPv6Interface
) -> None:
    """Give the bridge a gateway address, and the route to its subnet as the kernel would add it."""
    address = str(gateway.ip)
    route_options: dict[str, object]
    if gateway.version == 4:
        flags = 0
        route_options = {"scope": _RT_SCOPE_LINK, "prefsrc": address}
    else:
        flags = _IFA_F_NODAD
        route_options = {"priority": _IPV6_SUBNET_ROUTE_METRIC}
    await netlink.addr("replace", index=bridge_index, address=address, prefixlen=gateway.network.prefixlen, flags=flags)
    await netlink.route("replace", dst=str(gateway.network), oif=bridge_index, proto=_RTPROT_KERNEL, **route_options)


def _detached_pods(host: Host, pods: Sequence[Attachment]) -> Iterator[Attachment]:
    """Yield the pods whose veth device is down or is not a port of the bridge."""
    for pod in pods:
        device = host.path("/sys/class/net") / veth_name(pod)
        master_link = device / "master"
        is_on_bridge = file_status.is_symlink(master_link) and master_link.readlink().name == BRIDGE
        try:
            flags = int((device / "flags").read_text(), 16)
        except OSError:  # the pod has ended
            continue
        if not is_on_bridge or not flags & _IFF_UP:
            yield pod


@dataclass(frozen=True)
class HostPorts(Resource):
    """The iptables rules for the host ports of running pods.

    If they are missing, the portmap plugin in the directory `plugins` is called to write them again.
    """

    plugins: str
    check_interval_s: ClassVar[float] = 45.0  # a change of the ruleset is noticed at once
    key = "host-ports"

    async def diff(self, host: Host) -> tuple[str, ...]:
        pods = _pods_with_host_ports(host)
        if not pods:
            return ()
        token = (ruleset_token(host), {pod.sandbox for pod in pods})
        return await host.cached_check(self.key, token, lambda: self._check(host, pods))

    async def _check(self, host: Host, pods: Sequence[Attachment]) -> tuple[str, ...]:
        broken_pods = await _pods_without_rules(host, pods)
        return tuple(f"pod {pod.namespace}/{pod.name}: its host ports have no rules" for pod in broken_pods)

    async def apply(self, host: Host) -> None:
        for pod in await _pods_without_rules(host, _pods_with_host_ports(host)):
            try:
                await self._call_portmap(host, pod, "ADD")
            finally:
                # If the pod has ended meanwhile, the runtime's DEL may have come before this ADD.
                if pod.sandbox not in host.containerd.tasks():
                    await self._call_portmap(host, pod, "DEL")

    async def _call_portmap(self, host: Host, pod: Attachment, command: str) -> None:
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


def _pods_with_host_ports(host: Host) -> list[Attachment]:
    return [pod for pod in _running_pods(host) if pod.port_mappings and pod.namespace != connectivity.NAMESPACE]


def _needs_rules(pod: Attachment, ip_version: int) -> bool:
    """Return whether the portmap plugin writes rules for the pod in one IP family."""
    if not any(address.version == ip_version for address in pod.addresses):
        return False
    for mapping in pod.port_mappings:
        host_ip = mapping.get("HostIP") or mapping.get("hostIP")
        if not host_ip:  # the port is open in all IP families
            return True
        host_ip_version = 6 if ":" in host_ip else 4
        if host_ip_version == ip_version:
            return True
    return False


async def _list_nat_chain(binary: str, chain: str) -> str:
    output = await run(binary, "-w", "-t", "nat", "-S", chain, check=False, timeout=30)
    return output.stdout


async def _pods_without_rules(host: Host, pods: Sequence[Attachment]) -> list[Attachment]:
    """Return the pods that lack the rules for their host ports in any IP family, and that are still running."""
    pod_by_sandbox: dict[str, Attachment] = {}
    for binary, ip_version in (("iptables", 4), ("ip6tables", 6)):
        pods_of_family = [pod for pod in pods if _needs_rules(pod, ip_version)]
        if not pods_of_family:
            continue
        chain_is_reached = _HOST_PORTS_CHAIN in await _list_nat_chain(binary, "PREROUTING")
        rules = await _list_nat_chain(binary, _HOST_PORTS_CHAIN)
        for pod in pods_of_family:
            # The comment of a pod's rule has its sandbox ID.
            if not chain_is_reached or pod.sandbox not in rules:
                pod_by_sandbox[pod.sandbox] = pod
    return [pod for pod in pod_by_sandbox.values() if pod.sandbox in host.containerd.tasks()]
