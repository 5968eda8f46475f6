"""The MTU of the routed pod network: in the CNI configuration for new pods, and on the devices of running pods.

A pod tells its TCP peers the segment size that its own MTU allows. If the host's way out is narrower, a peer that gets
no ICMP keeps sending packets that never arrive.
"""

import contextlib
import errno
import fcntl
import json
import socket
import struct
import time
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from kubefort.errors import MALFORMED
from kubefort.model.network.tunnel import MAX_MTU, MIN_MTU
from kubefort.system import files

from kubefort_agent.core.resources import policy_wait
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import difference, restore_step
from kubefort_agent.core.resources.pod_attachments import BRIDGE, NETWORK, veth_name
from kubefort_agent.core.resources.route_choice import pack
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.system import Host
from kubefort_agent.system.network.interfaces import assigned
from kubefort_agent.system.pods import attachments

CNI_CONFIG = Path("/etc/cni/net.d/10-kubefort.conflist")
RAISE_AFTER_S = 600.0
"""How long a larger MTU must fit before pods get it. A route may flap, and at boot the narrowest may come last."""

_OUTSIDE_IPV4 = pack("1.0.0.0")
_OUTSIDE_IPV6 = pack("2000::")
"""Addresses to which the default route leads. No packet is sent to them."""
_MIN_IPV4_MTU = 576
_SIOCSIFMTU = 0x8922  # see netdevice(7)


@dataclass(frozen=True)
class CniConfig(Resource):
    """The CNI configuration: a bridge with the host's pod CIDRs. Pod traffic is routed, not masqueraded.

    Attributes:
        address: The host's advertise address.
        mtu: The owner's choice in bytes, or 0 to derive it from the host's routes.
        waits_for_policies: Whether the plugin of `policy_wait` comes first.
    """

    cidrs: tuple[str, ...]
    address: str
    mtu: int = 0
    waits_for_policies: bool = False
    expires: ClassVar[bool] = True  # a change of the host's network is no drift
    key = f"file {CNI_CONFIG}"
    watched = (CNI_CONFIG,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        return difference(host.path(CNI_CONFIG), CNI_CONFIG, self._content(host), 0o644)

    async def apply(self, host: Host) -> None:
        files.write(host.path(CNI_CONFIG), self._content(host), 0o644)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (restore_step(host, CNI_CONFIG),)

    def _content(self, host: Host) -> bytes:
        ranges = [[{"subnet": cidr}] for cidr in self.cidrs]
        default_routes = [{"dst": "::/0" if ":" in cidr else "0.0.0.0/0"} for cidr in self.cidrs]
        ipam = {"type": "host-local", "ranges": ranges, "routes": default_routes}
        bridge = {
            "type": "bridge",
            "bridge": BRIDGE,
            "isGateway": True,
            "ipMasq": False,
            "hairpinMode": True,
            "mtu": self.mtu or self._choose_mtu(host),
            "ipam": ipam,
        }
        portmap = {"type": "portmap", "capabilities": {"portMappings": True}}
        plugins: list[object] = [bridge, portmap]
        if self.waits_for_policies:
            plugins.insert(0, {"type": policy_wait.PLUGIN})
        config = {"cniVersion": policy_wait.CNI_VERSION, "name": NETWORK, "plugins": plugins}
        return (json.dumps(config, indent=2) + "\n").encode()

    def _choose_mtu(self, host: Host) -> int:
        """Return the MTU for new pods, based on the host's routes.

        The MTU is lowered at once, but raised only after the routes have allowed a larger one for RAISE_AFTER_S.
        To measure that, `host.routes.mtu_needed_at` is updated whenever they do not.
        """
        has_ipv6 = any(":" in cidr for cidr in self.cidrs)
        minimum_mtu = MIN_MTU if has_ipv6 else _MIN_IPV4_MTU
        route_limit = min([MAX_MTU, *self._route_mtus(host)])
        fitting_mtu = max(minimum_mtu, route_limit)
        current_mtu = configured_mtu(host)
        if current_mtu is None or current_mtu < minimum_mtu:
            return fitting_mtu
        if fitting_mtu <= current_mtu:
            host.routes.mtu_needed_at = time.monotonic()
            return fitting_mtu
        larger_mtu_has_fitted_for_s = time.monotonic() - host.routes.mtu_needed_at
        if larger_mtu_has_fitted_for_s < RAISE_AFTER_S:
            return current_mtu
        return fitting_mtu

    def _route_mtus(self, host: Host) -> list[int]:
        """Return the MTUs of the default routes of the pods' IP families, and of the way to the other hosts."""
        mtus = []
        for cidr in self.cidrs:
            outside_address = _OUTSIDE_IPV6 if ":" in cidr else _OUTSIDE_IPV4
            any_source = bytes(len(outside_address))
            for default_route in host.routes.lookup(any_source, [outside_address]).values():
                mtus.append(default_route.mtu)
        if host.routes.mtu_to_hosts:
            mtus.append(host.routes.mtu_to_hosts)
            return mtus
        # No route to another host is known, so use the device that has the advertise address.
        device_name = assigned().get(pack(self.address))
        if device_name is not None:
            device = host.routes.device(device_name)
            if device is not None:
                mtus.append(device.mtu)
        return mtus


def configured_mtu(host: Host) -> int | None:
    """Return the MTU that a new pod gets, or None if the CNI configuration is missing or damaged."""
    try:
        plugins = json.loads(host.path(CNI_CONFIG).read_bytes())["plugins"]
        bridges = [plugin for plugin in plugins if "mtu" in plugin]
        return int(bridges[0]["mtu"])
    except (OSError, *MALFORMED):
        return None


@dataclass(frozen=True)
class PodMtu(Resource):
    """The running pods and their bridge have the MTU of new pods. A bridge silently drops what a port cannot take."""

    check_interval_s: ClassVar[float] = 45.0  # it is also checked after each change of the CNI configuration
    expires: ClassVar[bool] = True
    key = "pod-mtu"

    async def diff(self, host: Host) -> tuple[str, ...]:
        mtu = configured_mtu(host)
        if not mtu:
            return ()
        return tuple(f"{device}: MTU differs, expected {mtu}" for device in _devices_with_other_mtu(host, mtu))

    async def apply(self, host: Host) -> None:
        mtu = configured_mtu(host)
        if not mtu:
            return
        for device, pod in _devices_with_other_mtu(host, mtu).items():
            # Set the pod's end of the veth pair first. `diff` compares only the host's end, so that one must be last.
            if pod is not None:
                with contextlib.suppress(OSError):  # a pod can rename or replace its device
                    namespace = attachments.namespace_of(host, pod)
                    pod_socket = attachments.open_socket(namespace, socket.AF_INET, socket.SOCK_DGRAM)
                    _set_mtu(pod_socket, attachments.INTERFACE, mtu)
            try:
                _set_mtu(socket.socket(socket.AF_INET, socket.SOCK_DGRAM), device, mtu)
            except OSError as error:
                if error.errno != errno.ENODEV:  # ENODEV means that the pod has ended
                    raise


def _devices_with_other_mtu(host: Host, mtu: int) -> dict[str, attachments.Attachment | None]:
    """Return device name → pod for the pods' devices on the host whose MTU is not `mtu`.

    The bridge comes last, with None as its pod.
    """
    pod_by_device: dict[str, attachments.Attachment | None] = {
        veth_name(pod): pod for pod in attachments.running(host) if pod.network == NETWORK
    }
    if not pod_by_device:
        return {}
    pod_by_device[BRIDGE] = None
    differing = {}
    for name, pod in pod_by_device.items():
        device = host.routes.device(name)
        if device is not None and device.mtu != mtu:
            differing[name] = pod
    return differing


def _set_mtu(in_namespace: socket.socket, device: str, mtu: int) -> None:
    """Set the MTU of a device in the socket's network namespace, and close the socket."""
    with in_namespace:
        fcntl.ioctl(in_namespace, _SIOCSIFMTU, struct.pack("16si20x", device.encode(), mtu))
