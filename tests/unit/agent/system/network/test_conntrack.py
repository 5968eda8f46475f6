"""Only an open TCP connection from a source that is not ignored keeps an address in use."""

import ipaddress

import pytest
from kubefort_agent import raw_netlink
from kubefort_agent.raw_netlink import attribute
from kubefort_agent.system.network.conntrack import destinations_in_use

ESTABLISHED = 3
TIME_WAIT = 7


def entry(source: str, destination: str, tcp_state: int | None) -> bytes:
    """Build a ctnetlink message. Without `tcp_state`, it is that of another protocol."""
    source_type = 3 if ":" in source else 1
    addresses = attribute(source_type, ipaddress.ip_address(source).packed)
    addresses += attribute(source_type + 1, ipaddress.ip_address(destination).packed)
    message = bytes(4) + attribute(1, attribute(1, addresses))
    if tcp_state is not None:
        message += attribute(4, attribute(1, attribute(1, bytes([tcp_state]))))
    return message


@pytest.mark.parametrize(
    ("source", "destination", "tcp_state", "expected"),
    [
        ("198.51.100.1", "192.0.2.1", ESTABLISHED, {"192.0.2.1"}),
        ("2001:db8:1::1", "2001:db8::1", ESTABLISHED, {"2001:db8::1"}),
        ("198.51.100.1", "192.0.2.1", TIME_WAIT, set()),
        ("198.51.100.1", "192.0.2.1", None, set()),
        ("10.244.0.2", "192.0.2.1", ESTABLISHED, set()),
        ("192.0.2.1", "198.51.100.1", ESTABLISHED, set()),
    ],
)
def test_which_connections_count(
    monkeypatch: pytest.MonkeyPatch, source: str, destination: str, tcp_state: int | None, expected: set[str]
) -> None:
    monkeypatch.setattr(raw_netlink, "query", lambda *_: [entry(source, destination, tcp_state)])
    assert destinations_in_use(["192.0.2.1", "2001:db8::1"], ["10.244.0.0/16"]) == expected
