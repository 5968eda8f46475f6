"""The MTU of the routed pod network: in the CNI configuration for new pods, and on the devices of running pods.

A pod tells its TCP peers the segment size that its own MTU allows. If the host's way out is narrower, a peer that gets
no ICMP keeps sending packets that never arrive.
"""

from __future__ import annotations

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

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import before, difference
from kubefort_agent.core.resources.pod_attachments import BRIDGE, NETWORK
from kubefort_agent.core.resources.route_choice import pack
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.system import Host
from kubefort_agent.system.network.interfaces import assigned
from kubefort_agent.system.pods import attachments

CNI_CONFIG = Path("/etc/cni/net.d/10-kubefort.conflist")
RAISE_AFTER_S = 600.0
"""How long a larger MTU must fit before pods get it. A route may flap, and at boot the narrowest may come last."""

_OUTSIDE = {False: pack("1.0.0.0"), True: pack("2000::")}
"""Whether IPv6 → an address to which the default route leads. No packet is sent to it."""
_MIN_IPV4_MTU = 576
_SET_MTU = 0x8922  # SIOCSIFMTU, netdevice(7)


@dataclass(frozen=True)
class CniConfig(Resource):
    """The CNI configuration: a bridge with the host's pod CIDRs. Pod traffic is routed, not masqueraded.

    Attributes:
        address: The host's advertise address.
        mtu: The owner's choice in bytes, or 0 to derive it from the host's routes.
    """

    cidrs: tuple[str, ...]
    address: str
    mtu: int = 0
    expires: ClassVar[bool] = True  # a change of the host's network is no drift
    key = f"file {CNI_CONFIG}"
    watched = (CNI_CONFIG,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        return difference(host.path(CNI_CONFIG), CNI_CONFIG, self._content(host), 0o644)

    async def apply(self, host: Host) -> None:
        files.write(host.path(CNI_CONFIG), self._content(host), 0o644)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (before(host, CNI_CONFIG),)

    def _content(self, host: Host) -> bytes:
        ipam = {
            "type": "host-local",
            "ranges": [[{"subnet": cidr}] for cidr in self.cidrs],
            "routes": [{"dst": "::/0" if ":" in cidr else "0.0.0.0/0"} for cidr in self.cidrs],
        }
        bridge = {"type": "bridge", "bridge": BRIDGE, "isGateway": True, "ipMasq": False, "hairpinMode": True}
        bridge |= {"mtu": self.mtu or self._derived_mtu(host), "ipam": ipam}
        portmap = {"type": "portmap", "capabilities": {"portMappings": True}}
        config = {"cniVersion": "0.3.1", "name": NETWORK, "plugins": [bridge, portmap]}
        return (json.dumps(config, indent=2) + "\n").encode()

    def _derived_mtu(self, host: Host) -> int:
        """Return the MTU that fits, or the file's smaller one until RAISE_AFTER_S have passed."""
        lowest = MIN_MTU if any(":" in cidr for cidr in self.cidrs) else _MIN_IPV4_MTU
        fitting = max(lowest, min([MAX_MTU, *self._limits(host)]))
        current = configured_mtu(host)
        if lowest <= current < fitting and time.monotonic() - host.routes.mtu_needed_at < RAISE_AFTER_S:
            return current
        if fitting <= current:
            host.routes.mtu_needed_at = time.monotonic()
        return fitting

    def _limits(self, host: Host) -> list[int]:
        """Return the MTUs of the default routes of the pods' IP families, and of the way to the other hosts."""
        outside = (_OUTSIDE[":" in cidr] for cidr in self.cidrs)
        found = [route.mtu for each in outside for route in host.routes.lookup(bytes(len(each)), [each]).values()]
        if host.routes.mtu_to_hosts:
            return [*found, host.routes.mtu_to_hosts]
        home = host.routes.device(assigned().get(pack(self.address), ""))
        return [*found, home.mtu] if home else found


def configured_mtu(host: Host) -> int:
    """Return the MTU that a new pod gets, or 0 if the CNI configuration is missing or damaged."""
    with contextlib.suppress(OSError, *MALFORMED):
        return int(json.loads(host.path(CNI_CONFIG).read_bytes())["plugins"][0]["mtu"])
    return 0


@dataclass(frozen=True)
class PodMtu(Resource):
    """The running pods and their bridge have the MTU of new pods. A bridge silently drops what a port cannot take."""

    check_interval_s: ClassVar[float] = 45.0  # it is also checked after each change of the CNI configuration
    expires: ClassVar[bool] = True
    key = "pod-mtu"

    async def diff(self, host: Host) -> tuple[str, ...]:
        mtu = configured_mtu(host)
        return tuple(f"{name}: MTU differs, expected {mtu}" for name in _differing(host, mtu))

    async def apply(self, host: Host) -> None:
        mtu = configured_mtu(host)
        for name, pod in _differing(host, mtu).items():
            if pod:  # first, because only the host's end is compared
                with contextlib.suppress(OSError):  # a pod can rename or replace its device
                    namespace = attachments.namespace_of(host, pod)
                    in_pod = attachments.open_socket(namespace, socket.AF_INET, socket.SOCK_DGRAM)
                    _set(in_pod, attachments.INTERFACE, mtu)
            try:
                _set(socket.socket(socket.AF_INET, socket.SOCK_DGRAM), name, mtu)
            except OSError as error:
                if error.errno != errno.ENODEV:  # the pod has ended
                    raise


def _differing(host: Host, mtu: int) -> dict[str, attachments.Attachment | None]:
    """Return the host's devices that have another MTU, each with its pod. The bridge comes last, and has none."""
    pods = {each.host_devices[-1]["name"]: each for each in attachments.running(host) if each.network == NETWORK}
    devices = {**pods, BRIDGE: None} if pods and mtu else {}
    return {name: pod for name, pod in devices.items() if (found := host.routes.device(name)) and found.mtu != mtu}


def _set(in_namespace: socket.socket, device: str, mtu: int) -> None:
    """Set the MTU of a device in the socket's network namespace, and close the socket."""
    with in_namespace:
        fcntl.ioctl(in_namespace, _SET_MTU, struct.pack("16si20x", device.encode(), mtu))
