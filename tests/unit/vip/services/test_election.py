"""Test the election and the wire format together, with a network that is a function call."""

import itertools
import time
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kubefort.model.network.vip import VipAuth, VipKey
from kubefort.model.network.vip_services import ServicesFile, SharedAddress
from kubefort_agent.vip.auth import trailer
from kubefort_agent.vip.codec import Advertisement, CodecError, encode, pack_address
from kubefort_agent.vip.services.election import Election
from kubefort_agent.vip.services.group import ServiceGroup
from kubefort_agent.vip.services.wire import HOLDS, Peer, identifier
from kubefort_agent.vip.sockets import Packet

NODES = A, B, C = "10.0.0.1", "10.0.0.2", "10.0.0.3"
AUTH = VipAuth(mode="enforce", keys=(VipKey(id=1, secret="ab" * 32),), send_key_id=1)
ADDRESS = "10.0.0.200"


def config(source: str, order: tuple[str, ...], revision: int = 0) -> ServicesFile:
    shared = SharedAddress(address=ADDRESS, interface="eth0", candidates=order, revision=revision)
    return ServicesFile(interface="eth0", source=source, vrid=52, auth=AUTH, addresses=(shared,))


class Network:
    def __init__(self) -> None:
        self.now = 100.0
        self.nodes = {node: Election(config(node, NODES)) for node in NODES}
        for node in NODES:
            self.able(node)
        self.run(10)

    def able(self, node: str, able: bool = True, sure: bool = True) -> None:
        election = self.nodes[node]
        election.set_ability(self.now, election.entries[pack_address(ADDRESS)], able=able, sure=sure)

    def holders(self) -> list[str]:
        return [node for node, election in self.nodes.items() if election.entries[pack_address(ADDRESS)].held]

    def run(self, seconds: float) -> list[list[str]]:
        """Return the holders after each step."""
        seen = []
        for _ in range(round(seconds * 10)):
            self.now += 0.1
            for node, election in self.nodes.items():
                entries = election.entries.values()
                election.decide(
                    self.now, {entry.address: entry.former_holder for entry in entries if entry.former_holder}
                )
                for other in set(NODES) - {node}:
                    receiver = self.nodes[other].peers[pack_address(node)]
                    receiver.expires_at = self.now + 1
                    for packet in election.peers[pack_address(other)].outgoing():
                        receiver.receive(packet)
                seen.append(self.holders())
        return seen


@settings(max_examples=40, deadline=None)
@given(st.lists(st.tuples(st.sampled_from(NODES), st.permutations(NODES)), max_size=6))
def test_nodes_with_different_specs_agree_and_never_leave_the_address_without_a_holder(
    changes: list[tuple[str, list[str]]],
) -> None:
    network = Network()
    for revision, (node, order) in enumerate(changes, 1):
        network.nodes[node].configure(config(node, tuple(order), revision))
        network.able(node)
        seen = network.run(1.5)
        assert all(seen)
        assert seen[-12:] == [seen[-1]] * 12
        assert len(seen[-1]) == 1


def test_a_node_that_returns_waits_before_it_takes_the_address_back() -> None:
    network = Network()
    network.able(A, False)
    assert network.run(1)[-1] == [B]
    network.able(A)
    assert network.run(4)[-1] == [B]
    assert network.run(2)[-1] == [A]


def test_a_node_that_is_unsure_of_its_endpoint_holds_only_as_a_last_resort() -> None:
    network = Network()
    network.able(A, sure=False)
    assert network.run(1)[-1] == [B]
    network.able(B, False)
    network.able(C, False)
    assert network.run(1)[-1] == [A]


def test_the_address_stays_while_no_node_is_doing_better() -> None:
    network = Network()
    network.able(A, sure=False)
    assert network.run(1)[-1] == [B]
    for node, able, sure in ((A, True, True), (A, True, False), (C, True, False), (B, True, False), (B, True, True)):
        network.able(node, able, sure)
        assert all(holders == [B] for holders in network.run(10))
    for node in (A, C, B):
        network.able(node, False)
        assert all(holders == [B] for holders in network.run(10))
    network.able(C)
    assert network.run(1)[-1] == [C]


def test_a_node_that_was_busy_takes_the_address_back_if_the_coordinator_changes_the_candidates() -> None:
    network = Network()
    for sure in (False, True):
        network.able(A, sure=sure)
        assert network.run(10)[-1] == [B]
    network.nodes[A].configure(config(A, (A, C, B), 1))
    network.able(A)
    assert network.run(1)[-1] == [A]


def test_an_address_without_candidates_is_released() -> None:
    network = Network()
    network.nodes[A].configure(config(A, (), 1))
    network.able(A)
    network.nodes[A].decide(network.now, {})
    assert network.holders() == []


@pytest.mark.parametrize("addresses", [(A, B), ("fd00::1", "fd00::2")])
def test_many_claims_fit_the_mtu_survive_loss_and_then_cost_one_header(addresses: tuple[str, str]) -> None:
    one, two = map(pack_address, addresses)
    sender, receiver = Peer(two, one), Peer(one, two)
    claims = {identifier(number.to_bytes(4)): HOLDS | number % 3 for number in range(4095)}
    sender.set_local_claims(pack_address("192.0.2.1"), claims)
    packets = sender.outgoing()
    assert max(len(b"".join(packet)) for packet in packets) <= 1280 - 40 - 8 - 28
    assert max(map(len, packets)) <= 255
    assert not any(receiver.receive(packet) for packet in packets[1:])
    assert receiver.receive(sender.outgoing()[0])
    assert claims.items() <= receiver.claims.items()
    assert receiver.second_address == pack_address("192.0.2.1")
    receiver.set_local_claims(None, {})
    sender.receive(*receiver.outgoing())
    assert [len(b"".join(packet)) for packet in sender.outgoing()] == [16]


def test_an_advertisement_for_another_node_is_rejected() -> None:
    sender = Peer(pack_address(B), pack_address(A))
    sender.set_local_claims(None, {})
    with pytest.raises(CodecError) as caught:
        Peer(pack_address(A), pack_address(C)).receive(*sender.outgoing())
    assert caught.value.cause == "wrong-receiver"


def test_a_peer_cannot_send_more_claims_than_any_pool_has() -> None:
    sender = Peer(pack_address(B), pack_address(A))
    sender.set_local_claims(None, {identifier(number.to_bytes(4)): 0 for number in range(5 * 4096)})
    with pytest.raises(CodecError) as caught:
        Peer(pack_address(A), pack_address(B)).receive(sender.outgoing()[0])
    assert caught.value.cause == "length"


def test_a_flood_of_forged_advertisements_takes_less_cpu_time_than_an_interval(tmp_path: Path) -> None:
    group, own, source = ServiceGroup(tmp_path, tmp_path), config(A, NODES), pack_address(B)
    group.configure(own, Election(own).peers)
    advertisement = Advertisement(3, own.vrid, 100, 100, (bytes(4),) * 244)
    forged = encode(advertisement, source, pack_address(A), trailer(1, b"wrong", 1, advertisement, source))
    flood = itertools.repeat(Packet(source, pack_address(A), 255, forged, False), 100_000)
    begin = time.thread_time()
    assert not group.receive(mock.Mock(receive=lambda _: flood), 1.0)
    assert time.thread_time() - begin < 0.1
    assert 0 < group.rejected["auth-forged"] < 100_000
