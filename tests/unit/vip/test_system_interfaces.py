import json
import shutil
import socket
import struct
import subprocess
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest
from kubefort.model.network.vip import VipFile, VipReply, VipRequest
from kubefort_agent.vip import arp, auth, codec, drain, netlink
from kubefort_agent.vip.group import OFFER_MARKER_MS, Group
from kubefort_agent.vip.sequence_store import SequenceStore
from kubefort_agent.vip.sockets import Packet
from kubefort_agent.vip.status import StatusConnection, StatusServer

A, B, GROUP = codec.pack_address("10.0.0.1"), codec.pack_address("10.0.0.2"), codec.pack_address("224.0.0.18")
MAC = bytes.fromhex("020000000001")


def config(**overrides: Any) -> VipFile:
    base: dict[str, Any] = {"interface": "eth0", "addresses": ("10.0.0.100/32",), "vrid": 51, "priority": 254}
    return VipFile(**{**base, "source": "10.0.0.1", **overrides})


def packet(sender: Group, priority: int = 200, ttl: int = 255, offer: bool = False) -> Packet:
    advertisement, trailer = sender.next_advertisement(priority, offer=offer)
    return Packet(sender.source, GROUP, ttl, codec.encode(advertisement, sender.source, GROUP, trailer), False)


def test_group_accepts_advertisements_from_its_members() -> None:
    local, remote = Group(config()), Group(config(source="10.0.0.2"))
    received = local.receive(packet(remote, 200), 1.0)
    assert received is not None
    assert (received.source, received.priority, received.interval, received.offer) == (B, 200, 0.1, False)
    assert local.peer_statuses(1.5)[0].ago_s == 0.5
    assert local.pseudo_header is True


@pytest.mark.parametrize(
    ("remote", "local", "ttl", "cause"),
    [
        ({"vrid": 52}, {}, 255, "vrid"),
        ({}, {}, 254, "ttl"),
        ({"source": "10.0.0.1"}, {}, 255, "own-source"),
        ({}, {"peers": ("10.0.0.3",)}, 255, "wrong-source"),
        ({"version": 2, "interval_ms": 1000}, {}, 255, "version"),
        ({"addresses": ("10.0.0.200/32",)}, {}, 255, "addresses"),
        ({"version": 2, "interval_ms": 2000}, {"version": 2, "interval_ms": 1000}, 255, "interval"),
    ],
)
def test_rejected_packets_are_counted_by_cause(
    remote: dict[str, Any], local: dict[str, Any], ttl: int, cause: str
) -> None:
    group = Group(config(**local))
    sender = Group(config(**{"source": "10.0.0.2", **remote}))
    assert group.receive(packet(sender, ttl=ttl), 0.0) is None
    assert group.rejected == {cause: 1}
    assert group.received == 0


def test_one_common_address_is_enough() -> None:
    group = Group(config())
    sender = Group(config(source="10.0.0.2", addresses=("10.0.0.100/32", "10.0.0.101/32")))
    assert group.receive(packet(sender), 0.0) is not None


def test_an_offer_is_a_priority_0_with_a_longer_interval() -> None:
    group, sender = Group(config()), Group(config(source="10.0.0.2"))
    group.receive(packet(sender), 0.0)
    offer, leave = group.receive(packet(sender, 0, offer=True), 0.1), group.receive(packet(sender, 0), 0.2)
    assert offer is not None
    assert leave is not None
    assert (offer.offer, leave.offer) == (True, False)
    assert offer.interval == 0.1
    assert sender.next_advertisement(0, offer=True)[0].interval_ms == 100 + OFFER_MARKER_MS


def test_lost_advertisements_are_counted() -> None:
    group, sender = Group(config()), Group(config(source="10.0.0.2"))
    for now in (0.0, 0.1, 0.2, 0.5, 0.61):
        group.receive(packet(sender), now)
    assert group.lost == 2


def test_gratuitous_arp_maps_the_address_to_the_mac() -> None:
    request, reply = arp.gratuitous(MAC, A)
    assert arp.parse_claim(request) == arp.parse_claim(reply) == (MAC, A)
    assert (request[21], reply[21]) == (1, 2)
    assert arp.parse_claim(arp.arp(1, MAC, bytes(4), bytes(6), A)) is None
    assert arp.parse_claim(b"\0" * 60) is None


def test_neighbour_advertisement_has_the_override_flag_and_a_valid_checksum() -> None:
    address = codec.pack_address("fd00::100")
    (frame,) = arp.gratuitous(MAC, address)
    header, body = frame[14:54], frame[54:]
    assert frame[:6] == bytes.fromhex("333300000001")
    assert (header[7], body[0], body[4] & 0x20) == (255, 136, 0x20)
    assert body[8:24] == address
    pseudo = header[8:40] + struct.pack("!II", len(body), 58)
    assert codec.checksum(pseudo + body) == 0


@pytest.mark.parametrize(("source", "family"), [("10.0.0.1", "ip"), ("fd00::1", "ip6")])
def test_forwarding_rules_contain_the_vip_and_the_old_master(source: str, family: str) -> None:
    address = "10.0.0.100/32" if family == "ip" else "fd00::100/128"
    old_master = "10.0.0.2" if family == "ip" else "fd00::2"
    rules = drain.ruleset(config(source=source, addresses=(address,)), "eth0", codec.pack_address(old_master))
    assert f"table {family} kubefort_vip" in rules
    assert f"dup to {old_master}" in rules
    assert address.partition("/")[0] in rules
    nft = shutil.which("nft", path="/usr/sbin:/usr/bin")
    if nft is not None:
        checked = subprocess.run([nft, "-c", "-f", "-"], input=rules, capture_output=True, text=True, check=False)
        assert checked.returncode == 0 or "permitted" in checked.stderr, checked.stderr


def test_drain_resumes_after_a_restart_without_removing_the_address() -> None:
    class Recorder:
        def __init__(self, local: bool) -> None:
            self.local, self.changes = local, list[str]()

        def is_local(self, _: bytes) -> bool:
            return self.local

        def replace_address(self, index: int, cidr: str, _: int) -> None:
            self.changes.append(f"put {cidr} on {index}")

        def delete_address(self, index: int, cidr: str) -> None:
            self.changes.append(f"drop {cidr} from {index}")

    settings = config(source="fd00::1", addresses=("fd00::100/64",))
    for local, changes, state in ((True, ["put fd00::100/128 on 1"], "serving"), (False, [], None)):
        kernel = Recorder(local)
        resumed = drain.ConnectionDrain(cast(netlink.Kernel, kernel), settings)
        resumed.resume(5.0, "eth0")
        assert (kernel.changes, resumed.state(5.0)) == (changes, state)


def test_sequence_number_survives_sigkill_and_power_loss(tmp_path: Path) -> None:
    run, state = tmp_path / "run", tmp_path / "state"
    sequence, verifier = auth.Sequence(), auth.Verifier("enforce", {})
    store = SequenceStore(run, state)
    sent = sequence.next(1_800_000_000.0)
    store.record(sequence)
    verifier.seen[B, 7] = 12345
    store._write(store.content(sequence, verifier))

    after_kill, receiver_state = auth.Sequence(), auth.Verifier("enforce", {})
    SequenceStore(run, state).restore(after_kill, receiver_state)
    assert after_kill.last == sent
    assert receiver_state.seen == {(B, 7): 12345}

    after_power_loss = auth.Sequence()
    SequenceStore(tmp_path / "new-run", state).restore(after_power_loss, auth.Verifier("enforce", {}))
    assert auth.newer(after_power_loss.last, sent)
    assert auth.newer(after_power_loss.next(0.0), sent)  # The clock was reset to 1970.


def test_corrupt_sequence_file_is_ignored(tmp_path: Path) -> None:
    (tmp_path / "sequence.json").write_bytes(b"\xff{")
    sequence = auth.Sequence()
    SequenceStore(tmp_path / "run", tmp_path).restore(sequence, auth.Verifier("enforce", {}))
    assert sequence.last == 0


def ask(path: Path, server: StatusServer, line: bytes) -> dict[str, Any]:
    with socket.socket(socket.AF_UNIX) as unix:
        unix.connect(str(path))
        unix.sendall(line)
        for _ in range(3):
            server.step(0.0, set(server.filenos()))
        answer: dict[str, Any] = json.loads(unix.recv(65536))
        return answer


def test_status_socket_replies_to_each_request_with_one_line(tmp_path: Path) -> None:
    path = tmp_path / "vip.sock"

    def handle(_: StatusConnection, request: VipRequest) -> VipReply:
        return VipReply(ok=True, message=request.command)

    server = StatusServer(path, handle)
    try:
        assert path.stat().st_mode & 0o777 == 0o600
        assert ask(path, server, b'{"command": "status"}\n')["message"] == "status"
        assert ask(path, server, b'{"command": "dance"}\n')["ok"] is False
        assert ask(path, server, b"\xff\xfe\n")["ok"] is False
    finally:
        server.close()
    assert not path.exists()
    assert msgspec.json.decode(b'{"command": "move"}', type=VipRequest).hold_s is None
