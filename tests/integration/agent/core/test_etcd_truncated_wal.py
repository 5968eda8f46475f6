"""A real etcd whose WAL is truncated before its first entry, as after a power failure."""

import asyncio
import os
import urllib.request
from pathlib import Path

from kubefort_agent.core.resources.etcd_data import EtcdData
from kubefort_agent.system import Host
from kubefort_agent.system.etcd_wal import FIRST

from tests.support.servers.binaries import etcd
from tests.support.servers.processes import Process, eventually, free_ports


class Member:
    """An etcd of one member on a host that has no other processes."""

    def __init__(self, host: Host, log: Path) -> None:
        client, peer = free_ports(2)
        self.host, self.data, self.log = host, host.path("/var/lib/etcd"), log
        self.url = f"http://127.0.0.1:{client}"
        peers = f"http://127.0.0.1:{peer}"
        self.argv = [str(etcd()), "--name=a", f"--data-dir={self.data}", f"--initial-cluster=a={peers}"]
        self.argv += [f"--listen-client-urls={self.url}", f"--advertise-client-urls={self.url}"]
        self.argv += [f"--listen-peer-urls={peers}", f"--initial-advertise-peer-urls={peers}"]

    def start(self) -> Process:
        process = Process(self.log, *self.argv)
        for link in list(self.host.path("/proc").glob("[0-9]*")):
            link.unlink()
        self.host.path(f"/proc/{process.pid}").symlink_to(f"/proc/{process.pid}")
        return process

    async def healthy(self) -> None:
        def ask() -> None:
            with urllib.request.urlopen(f"{self.url}/health", timeout=3) as answer:
                assert b'"true"' in answer.read()

        await asyncio.to_thread(ask)


async def test_etcd_is_reinitialised_only_if_its_wal_has_no_entries(tmp_path: Path) -> None:
    host = Host(root=tmp_path / "root")
    for directory in ("proc", "var/lib/etcd"):
        host.path(directory).mkdir(parents=True)
    for name in ("self", "stat", "uptime"):
        host.path(f"/proc/{name}").symlink_to(f"/proc/{name}")
    member, data = Member(host, tmp_path / "log"), EtcdData()
    process = member.start()
    try:
        await eventually(member.healthy, process, but=OSError)
        assert await data.diff(host) == ()
        process.kill()
        host.check_cache.clear()
        assert await data.diff(host) == ()

        cut_off(member.data / "member/wal" / FIRST)
        host.check_cache.clear()  # as after a boot
        await asyncio.sleep(2.5)  # the log is older than the next etcd, also in whole seconds
        process = member.start()
        assert await data.diff(host) == ("/var/lib/etcd/member: the WAL is truncated before its first entry",)
        await data.apply(host)
        await eventually(lambda: ended(process), seconds=30)
        process = member.start()
        await eventually(member.healthy, process, but=OSError)
        assert await data.diff(host) == ()
    finally:
        process.kill()


async def ended(process: Process) -> None:
    assert not process.running


def cut_off(log: Path) -> None:
    """Keep only the three records that etcd syncs before it publishes the WAL: checksum, metadata, empty snapshot."""
    content = log.read_bytes()
    end = 0
    for _ in range(3):
        frame = int.from_bytes(content[end : end + 8], "little")
        end += 8 + (frame & ((1 << 56) - 1)) + (frame >> 56 & 7)
    with log.open("r+b") as file:
        file.seek(end)
        file.write(bytes(os.path.getsize(log) - end))
