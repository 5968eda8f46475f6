"""Find a routing daemon of the host's owner that cannot run next to Kubefort's BIRD."""

import asyncio
import contextlib
import os
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import psutil
from kubefort.kubeadm.addresses import canonical
from kubefort.model.network.bgp import BGP_PORT, BgpPeer

from kubefort_agent.system.processes import on_host_network, procfs


class DaemonClash(NamedTuple):
    message: str
    hint: str


async def clashes(peers: Sequence[BgpPeer], bird_pids: Collection[int], root: Path) -> list[DaemonClash]:
    """Return what other processes than Kubefort's BIRD have in the way of sessions with `peers`.

    A router accepts one session from an address. Two daemons can bind BFD's port, but only one gets the packets.
    """
    if not peers:
        return []
    return await asyncio.to_thread(_find_clashes, peers, bird_pids, root)


def _find_clashes(peers: Sequence[BgpPeer], bird_pids: Collection[int], root: Path) -> list[DaemonClash]:
    """Return a clash for each other process that has a BGP session with one of `peers`, or holds a BFD port."""
    routers = {canonical(peer.address) for peer in peers}
    bfd_ports = {peer.bfd_port for peer in peers if peer.bfd}
    # The agent itself connects to silent peers to probe them.
    ignored_pids = {*bird_pids, os.getpid()}
    all_clashes = []
    with procfs(root):
        for pid, connection in _sockets(set(on_host_network(root)) - ignored_pids):
            if not connection.laddr:
                continue
            is_udp = connection.status == psutil.CONN_NONE
            if is_udp and connection.laddr.port in bfd_ports:
                message = f"{_describe_process(pid)} already uses UDP port {connection.laddr.port}, which BFD needs"
                hint = "turn off BFD in that daemon, or set `bfd: false` for this host's peers"
                all_clashes.append(DaemonClash(message, hint))
            elif connection.status == psutil.CONN_ESTABLISHED and connection.raddr:
                remote = canonical(connection.raddr.ip)
                if remote in routers and BGP_PORT in (connection.laddr.port, connection.raddr.port):
                    message = f"{_describe_process(pid)} already has a BGP session with {remote}"
                    hint = "end that session, or give this host another peer in `bgp.peers`"
                    all_clashes.append(DaemonClash(message, hint))
    return list(dict.fromkeys(all_clashes))


def _sockets(pids: Collection[int]) -> Iterator[tuple[int, Any]]:
    for pid in sorted(pids):
        with contextlib.suppress(psutil.Error):
            yield from ((pid, connection) for connection in psutil.Process(pid).net_connections("inet"))


def _describe_process(pid: int) -> str:
    try:
        return f"{psutil.Process(pid).name()} (process {pid})"
    except psutil.Error:
        return "another process"
