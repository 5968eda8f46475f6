"""The virtual IP, before this host may ever hold it: are the address and its group's number free here?"""

from __future__ import annotations

import asyncio

from kubefort.errors import KubefortError
from kubefort.model.cluster import VirtualIP
from kubefort.model.spec import NodeSpec
from kubefort.model.status import Check
from kubefort.model.vip import VipProbe

from kubefort_agent.components.vip import vip_file
from kubefort_agent.host import Host, facts
from kubefort_agent.host.netlink import interface_of

LISTEN_S = 1.3
"""Seconds: most routers speak once a second, ours ten times."""


async def virtual_ip(host: Host, spec: NodeSpec) -> list[Check]:
    """VirtualIP: listens for VRRP and asks for the address, both until nothing was found once."""
    vip = spec.cluster.vip
    if vip is None or not spec.is_control_plane:
        return []
    address = vip.address.partition("/")[0]
    if address in facts.addresses(host.root):
        message = f"the virtual IP {address} is an address of this host already"
        return [Check("VirtualIP-Address", "error", message, f"ip address del {address} dev DEVICE")]
    if (":" in address) != (":" in spec.node.address):
        message = f"the virtual IP {address} and this host's address {spec.node.address} are not of one family"
        return [Check("VirtualIP-Address", "error", message, "kfctl init --vip=ADDRESS   # one of the hosts' network")]
    try:
        interface = vip.interface or interface_of(spec.node.address, host.root)
        return [*await host.cached_check(address, (vip, interface), lambda: _listen(spec, vip, interface))]
    except KubefortError as error:
        return [Check("VirtualIP-Interface", "error", error.message, error.hint)]


async def _listen(spec: NodeSpec, vip: VirtualIP, interface: str) -> tuple[Check, ...]:
    from kubefort_agent.vip.probe import probe  # only here, for it costs memory

    heard = await asyncio.to_thread(probe, vip_file(spec, vip, interface, {}), LISTEN_S)
    return (*foreign_routers(spec, vip, heard), *holder(spec, vip, heard))


def foreign_routers(spec: NodeSpec, vip: VirtualIP, heard: VipProbe) -> list[Check]:
    """Routers that speak with our VRID and are no members of the cluster."""
    members = {peer.address for peer in spec.peers}
    taken = {speaker.vrid for speaker in heard.speakers}
    free = next((number for number in range(vip.vrid + 1, 256) if number not in taken), 1)
    hint = (
        "give that one another VRID (keepalived: virtual_router_id)"
        if members
        else f"write `vrid: {free}` below `vip:` into cluster.yaml, then: kfctl init --config=cluster.yaml"
    )
    return [
        Check(
            "VirtualIP-VRID",
            "error",
            f"{speaker.address} speaks VRRP here with the VRID {vip.vrid}, for {', '.join(speaker.addresses)}; "
            "needed is one that nobody else has",
            hint,
        )
        for speaker in heard.speakers
        if speaker.vrid == vip.vrid and speaker.address not in members
    ]


def holder(spec: NodeSpec, vip: VirtualIP, heard: VipProbe) -> list[Check]:
    """Somebody who has the address. Where the cluster runs, that is one of its hosts, and they watch for others."""
    if not heard.in_use or len(spec.control_planes()) > 1:
        return []
    hint = "kfctl init --vip=ADDRESS   # one that nobody has, or take it from that host"
    return [Check("VirtualIP-Address", "error", f"the virtual IP {heard.in_use}, needed is a free one", hint)]


CHECKS = {"VirtualIP": virtual_ip}
