"""The child process that changes routes and devices for `netlink`. Only this file and kubefort-vip import pyroute2."""

from __future__ import annotations

import asyncio
import errno

from pyroute2 import AsyncIPRoute, NetlinkError

from kubefort_agent.host.child import serve

PROTOCOL = 75
"""The protocol number of Kubefort's routes, unused in /etc/iproute2/rt_protos. The agent changes only these routes."""


async def change(changes: list[tuple[str, str, str]]) -> list[str]:
    """Apply the changes: (replace, destination, gateway), (del, destination, "") or (unlink, device, "").

    Return an error message for each change, empty on success, so that one unreachable host does not block other routes.
    """
    async with AsyncIPRoute() as netlink:
        return [await _change(netlink, *each) for each in changes]


async def _change(netlink: AsyncIPRoute, command: str, target: str, via: str) -> str:
    try:
        if command == "unlink":
            for index in await netlink.link_lookup(ifname=target):
                await netlink.link("del", index=index)
        else:
            gateway = {"gateway": via} if via else {}
            await netlink.route(command, dst=target, proto=PROTOCOL, **gateway)
    except NetlinkError as error:
        if command != "del" or error.code != errno.ESRCH:
            return _error_message(command, target, via, error)
    return ""


def _error_message(command: str, target: str, via: str, error: NetlinkError) -> str:
    if error.code in (errno.ENETUNREACH, errno.EHOSTUNREACH):
        return f"cannot add route to {target} via {via}: pod network `routed` requires all hosts on the same subnet"
    return f"netlink request `{f'{command} {target} {via}'.strip()}` failed: {error}"


if __name__ == "__main__":
    serve(lambda changes: asyncio.run(change(changes)))
