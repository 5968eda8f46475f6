"""What `wait-for-etcd` concludes from a real member in each stage of its start."""

import asyncio
import socket
from pathlib import Path

from kubefort.system import tls
from kubefort_agent.wait_for_etcd import MemberState, ask

from tests.lab import debian
from tests.support.servers.ca import CertificateAuthority
from tests.support.servers.processes import Process, etcd_argv, eventually, free_ports

OWN = "127.0.0.1"
HEALTH = "/health?exclude=NOSPACE"


async def test_a_member_serves_only_after_its_own_comparison_and_has_a_quorum_later(tmp_path: Path) -> None:
    binary = debian.etcd_binaries("trixie")["etcd"]
    ca = CertificateAuthority()
    (tmp_path / "ca.crt").write_bytes(ca.certificate)
    context = tls.client_context(tmp_path / "ca.crt")
    context.load_cert_chain(*ca.issue("member").write(tmp_path, "etcd"))
    client, peer, other_client, other_peer = free_ports(4)
    cluster = f"m0=https://{OWN}:{peer},m1=https://{OWN}:{other_peer}"
    processes = []

    def start(name: str, *ports: int) -> Process:
        argv = etcd_argv(binary, name, tmp_path, *ports, cluster, "new")
        # The long election timeout also makes a member wait longer for a peer's hash.
        flags = ("--experimental-initial-corrupt-check=true", "--election-timeout=3000", "--snapshot-count=1")
        processes.append(Process(tmp_path / f"{name}.log", *argv, *flags))
        return processes[-1]

    async def expect(port: int, path: str, state: MemberState) -> None:
        assert await asyncio.to_thread(ask, context, OWN, (OWN, port), path) is state

    async def has_stored_its_peer() -> None:
        """Before its first Raft snapshot, etcd 3.5 knows no peer at its start, and asks none."""
        assert any(b"m1" in file.read_bytes() for file in (tmp_path / "m0/member/snap").glob("*.snap"))

    async def is_comparing() -> None:
        assert "starting initial corruption check" in (tmp_path / "m0.log").read_text()

    try:
        await expect(peer, "/version", MemberState.STARTING)  # the port is closed
        first = start("m0", client, peer)
        await eventually(lambda: expect(peer, "/version", MemberState.SERVING), first)
        await expect(client, HEALTH, MemberState.STARTING)
        second = start("m1", other_client, other_peer)
        await eventually(lambda: expect(client, HEALTH, MemberState.SERVING), first, second)
        other_ca = tls.client_context(CertificateAuthority("other").certificate.decode())
        assert ask(other_ca, OWN, (OWN, peer), "/version") is MemberState.UNKNOWN

        await eventually(has_stored_its_peer, first)
        first.kill()
        second.kill()
        with socket.create_server((OWN, other_peer)):  # a peer that has bound its port, and does not answer
            first = start("m0", client, peer)
            await eventually(is_comparing, first)
            assert tls.served_certificate(OWN, peer, tmp_path / "etcd.crt"), "a handshake alone would mislead"
            await expect(peer, "/version", MemberState.STARTING)
    finally:
        for process in processes:
            process.kill()


def test_a_host_that_lacks_its_own_address_keeps_waiting() -> None:
    (port,) = free_ports(1)
    assert ask(tls.client_context(), "192.0.2.77", (OWN, port), "/version") is MemberState.STARTING
