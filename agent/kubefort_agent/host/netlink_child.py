"""The child process that removes devices for `netlink`. Only this file and kubefort-vip import pyroute2."""

from __future__ import annotations

import asyncio

from pyroute2 import AsyncIPRoute, NetlinkError

from kubefort_agent.host.child import serve


async def remove(devices: list[str]) -> list[str]:
    """Remove the devices that exist. Return an error message for each device, empty on success."""
    async with AsyncIPRoute() as netlink:
        return [await _remove(netlink, each) for each in devices]


async def _remove(netlink: AsyncIPRoute, device: str) -> str:
    try:
        for index in await netlink.link_lookup(ifname=device):
            await netlink.link("del", index=index)
    except NetlinkError as error:
        return f"cannot remove the device {device}: {error}"
    return ""


if __name__ == "__main__":
    serve(lambda devices: asyncio.run(remove(devices)))
