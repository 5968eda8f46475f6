import struct

import msgspec
import pytest
from kubefort.model.network.vip import VipAuth, VipFile, VipKey
from kubefort_agent.vip.auth import AuthError
from kubefort_agent.vip.flow_messages import FLOWS, SUBSCRIBE, Codec, KnownFlows, Message

from tests.support.vip.machine import A, B, C

OPEN = VipFile(interface="eth0", addresses=("10.0.0.100/32",), vrid=51, priority=254, source="10.0.0.1")
SIGNED = msgspec.structs.replace(
    OPEN, auth=VipAuth(mode="enforce", keys=(VipKey(id=3, secret="ab" * 32),), send_key_id=3)
)


def flows(*ports: int, list_id: int = 1, session: bytes = bytes(8)) -> Message:
    return Message(FLOWS, session, list_id, 12, b"".join(A + C + struct.pack("!HH", 6443, port) for port in ports))


def ports(known: KnownFlows) -> list[int]:
    return [int.from_bytes(flow[-2:]) for flow in known]


def cause(codec: Codec, data: bytes, source: bytes = A, destination: bytes = B) -> str:
    with pytest.raises(AuthError) as raised:
        codec.decode(SIGNED, data, source, destination)
    return raised.value.cause


def test_message_is_accepted_once_and_only_by_the_process_that_subscribed() -> None:
    backup = Codec()
    message = flows(1, 2, session=backup.session)
    data = Codec().encode(SIGNED, message, 7, A, B)
    assert cause(backup, data, source=C) == cause(backup, data, destination=C) == "auth-forged"
    assert backup.decode(SIGNED, data, A, B) == message
    assert cause(backup, data) == cause(Codec(), data) == "auth-replayed"


def test_no_changed_shortened_or_unsigned_message_is_accepted() -> None:
    backup = Codec()
    data = Codec().encode(SIGNED, flows(1, session=backup.session), 7, A, B)
    for at in range(len(data)):
        assert cause(backup, data[:at])
        assert cause(backup, data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])
    assert cause(backup, Codec().encode(OPEN, Message(SUBSCRIBE, bytes(8)), 8, A, B)) == "auth-missing"


def test_flow_is_kept_until_two_later_lists_have_begun() -> None:
    known = KnownFlows()
    known.add(0.0, A, flows(1, 2))
    known.add(1.0, A, flows(2, 3, list_id=2))
    assert (ports(known), known.count()) == ([2, 3, 1], 2)
    known.add(2.0, A, flows(list_id=3))
    assert ports(known) == [2, 3]
    known.forget(before=2.5)
    assert ports(known) == []


def test_lists_and_senders_are_bounded() -> None:
    known, full = KnownFlows(), flows(*range(96))
    for _ in range(2000):
        known.add(0.0, A, full)
    assert 1 << 15 < known.count() <= 1 << 16
    for number in range(100):
        known.add(0.0, bytes([10, 0, 1, number]), flows(1000 + number))
    assert ports(known) == [1099, 1098, 1097, 1096]
