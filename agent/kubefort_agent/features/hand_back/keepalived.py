"""Serve the virtual IP with keepalived (keepalived.conf(5)) instead of kubefort-vip.

Both speak VRRP version 3 in the same group, so hosts can switch one at a time while the address has one holder.
"""

import asyncio
import contextlib
import ipaddress
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import InvalidInput
from kubefort.kubeadm.addresses import API_PORT, host_port
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.network.vip import SOCKET_PATH, VipRequest
from kubefort.model.settings.cluster import VirtualIP
from kubefort.system import files
from kubefort.system.retry import within

from kubefort_agent.core.components.network import VIP_UNIT
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import difference, restore_step
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.features.virtual_ip.resources import VipConfig, VipInterfaces, interfaces
from kubefort_agent.system import Host
from kubefort_agent.vip import client

UNIT = "keepalived.service"
CONFIG = Path("/etc/keepalived/keepalived.conf")
CURL = "/usr/bin/curl"

_PLAIN_NAME = re.compile(r"[A-Za-z0-9_.@:-]+")
"""keepalived.conf gives a meaning to other characters, such as "#", "!", "$" and braces."""
_HIGHEST_PRIORITY = 200
_PRIORITY_RANGE = 180
_CONNECT_TIMEOUT_S = 3.0

_TEXT = """\
# The virtual IP of the Kubernetes API, as `kfctl hand-back` left it.
global_defs {{
    vrrp_version 3
    script_user root
    enable_script_security
    # A holder that gets no CPU for three seconds is replaced while it still has the address.
    vrrp_priority -15
}}

vrrp_script api_server {{
    script "{check}"
    interval 3
    fall 3
    rise 1
    init_fail
}}

vrrp_instance kubernetes_api {{
    # A host that returns leaves the address where it is.
    state BACKUP
    nopreempt
    interface {vrrp_interface}
    virtual_router_id {vrid}
    priority {priority}
    advert_int 1
{unicast}    virtual_ipaddress {{
        {address} dev {interface}
    }}
    track_script {{
        api_server
    }}
}}
"""


def _port(spec: NodeSpec) -> int:
    """Return the port on which this host serves the clients of the virtual IP."""
    return spec.balancer.port if spec.balancer else API_PORT


def health_check(spec: NodeSpec) -> tuple[str, ...]:
    """Return the command that succeeds while this host can serve clients.

    Like the kubelet's probe, it verifies no certificate, so one that has expired does not also take the address away.
    """
    url = f"https://{host_port(str(ipaddress.ip_address(spec.node.address)), _port(spec))}/readyz"
    options = ("--disable", "--silent", "--show-error", "--fail", "--insecure", "--globoff", "--noproxy", "*")
    return (CURL, *options, "--max-time", "2.5", "--output", "/dev/null", url)


def configuration(spec: NodeSpec, vip: VirtualIP, chosen: VipInterfaces) -> str:
    """Return keepalived.conf. Raises InvalidInput if it cannot hold the name of an interface."""
    vrrp_interface = chosen.vrrp or chosen.address
    for name in (chosen.address, vrrp_interface):
        if not _PLAIN_NAME.fullmatch(name):
            raise InvalidInput(f"cannot name the interface {name!r} in {CONFIG}", "rename the interface")
    control_planes = spec.control_planes()
    rank = [node.name for node in control_planes].index(spec.node.name)
    # After the holder has left, a backup waits (256 - priority) / 256 intervals (RFC 9568, section 6.1). Priorities
    # that are far apart let the first take over before the second tries.
    priority = _HIGHEST_PRIORITY - rank * (_PRIORITY_RANGE // len(control_planes))

    peers = [ipaddress.ip_address(node.address) for node in control_planes if node.name != spec.node.name]
    unicast_lines = []
    if vip.transport == "unicast" and peers:
        unicast_lines = [f"unicast_src_ip {ipaddress.ip_address(spec.node.address)}", "unicast_peer {"]
        unicast_lines += [f"    {peer}" for peer in peers]
        unicast_lines.append("}")
    return _TEXT.format(
        check=" ".join(health_check(spec)),
        vrrp_interface=vrrp_interface,
        vrid=vip.vrid,
        priority=priority,
        unicast="".join(f"    {line}\n" for line in unicast_lines),
        address=ipaddress.ip_interface(vip.address),
        interface=chosen.address,
    )


@dataclass(frozen=True)
class ReleasedVip(Resource):
    """kubefort-vip does not hold the address. If it were only stopped, it would keep it until keepalived has it too."""

    key = "released virtual IP"

    async def diff(self, host: Host) -> tuple[str, ...]:
        status = await client.status(host.path(SOCKET_PATH))
        return ("kubefort-vip holds the virtual IP",) if status.get("state") == "active" else ()

    async def apply(self, host: Host) -> None:
        await client.ask(VipRequest(command="leave"), host.path(SOCKET_PATH))


@dataclass(frozen=True)
class KeepalivedConfig(Resource):
    """keepalived.conf, which replaces kubefort-vip.

    keepalived starts at boot if the file exists, and kubefort-vip if its own does. So that one is removed first.
    """

    spec: NodeSpec
    vip: VirtualIP
    replaces: tuple[str, ...] = (Unit(VIP_UNIT, "").key, VipConfig.key)
    key = f"file {CONFIG}"
    watched = (CONFIG,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        return difference(host.path(CONFIG), CONFIG, self._content(host), 0o644)

    async def apply(self, host: Host) -> None:
        await host.systemd.stop(VIP_UNIT)  # undoing the unit leaves it running if it ran before the agent wanted it
        files.write(host.path(CONFIG), self._content(host))

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (restore_step(host, CONFIG),)

    def _content(self, host: Host) -> bytes:
        return configuration(self.spec, self.vip, interfaces(self.spec, self.vip, host.root)).encode()


@dataclass(frozen=True)
class AnsweringVip(Resource):
    """The evidence that some host holds the virtual IP. A running keepalived is none."""

    address: str
    port: int
    key = "answering virtual IP"

    async def diff(self, host: Host) -> tuple[str, ...]:
        try:
            _, writer = await within(_CONNECT_TIMEOUT_S, asyncio.open_connection(self.address, self.port))
        except OSError, TimeoutError:
            return (f"{host_port(self.address, self.port)} does not answer; see `journalctl -u keepalived`",)
        writer.close()
        with contextlib.suppress(OSError):
            await writer.wait_closed()
        return ()

    async def apply(self, host: Host) -> None:
        """Do nothing: keepalived takes the address."""


def keepalived(spec: NodeSpec) -> Iterator[Resource]:
    """Yield the resources that serve the virtual IP on a host that is being handed back."""
    if spec.hand_back is None or not spec.vips:
        return
    vip = spec.vips[0]
    yield ReleasedVip()
    yield KeepalivedConfig(spec, vip)
    # Its peers change if a control-plane host is removed while the hand-back has stopped.
    yield Unit(UNIT, "", restart_on=tuple(node.address for node in spec.control_planes()))
    yield AnsweringVip(vip.address.partition("/")[0], _port(spec))
