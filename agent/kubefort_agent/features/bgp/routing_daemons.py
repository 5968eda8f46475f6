"""Find a routing daemon of the host's owner that cannot run next to Kubefort's BIRD."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any

import psutil
from kubefort.kubeadm.addresses import canonical
from kubefort.model.network.bgp import BGP_PORT, BgpPeer

from kubefort_agent.system.processes import on_host_network, procfs


async def clashes(peers: Sequence[BgpPeer], own: Collection[int], root: Path) -> list[tuple[str, str]]:
    """Return (message, hint) for each socket that is in the way of the sessions, except those of the PIDs `own`.

    A router accepts one session from an address. Two daemons can bind BFD's port, but only one gets the packets.
    """
    addresses = {canonical(peer.address) for peer in peers}
    ports = {peer.bfd_port for peer in peers if peer.bfd_port is not None}

    def find() -> list[tuple[str, str]]:
        found = []
        with procfs(root):
            for pid, each in _sockets(
                set(on_host_network(root)) - {*own, os.getpid()}
            ):  # the agent probes silent peers
                if not each.laddr:
                    continue
                if each.status == psutil.CONN_NONE and each.laddr.port in ports:
                    message = f"{_name(pid)} already uses UDP port {each.laddr.port}, which BFD needs"
                    found.append((message, "turn off BFD in that daemon, or set `bfd: false` for this host's peers"))
                elif each.status == psutil.CONN_ESTABLISHED and each.raddr:
                    router = canonical(each.raddr.ip)
                    if router in addresses and BGP_PORT in (each.laddr.port, each.raddr.port):
                        message = f"{_name(pid)} already has a BGP session with {router}"
                        found.append((message, "end that session, or give this host another peer in `bgp.peers`"))
        return list(dict.fromkeys(found))

    return await asyncio.to_thread(find) if peers else []


def _sockets(pids: Collection[int]) -> Iterator[tuple[int, Any]]:
    for pid in sorted(pids):
        with contextlib.suppress(psutil.Error):
            yield from ((pid, connection) for connection in psutil.Process(pid).net_connections("inet"))


def _name(pid: int) -> str:
    try:
        return f"{psutil.Process(pid).name()} (process {pid})"
    except psutil.Error:
        return "another process"
