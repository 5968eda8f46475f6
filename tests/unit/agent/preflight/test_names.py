from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest
from kubefort.model.cluster import Cluster
from kubefort.model.spec import Node, NodeSpec
from kubefort_agent.host import Host
from kubefort_agent.preflight.names import host_name

from tests.support.agent.binaries import FakeBinaries

Place = Callable[[str, str], Path]

SPEC = NodeSpec(1, Cluster("v1.36.2"), Node("n1.example.org", "192.0.2.1", "worker"), "enrolled")


@pytest.fixture(autouse=True)
def own_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "n1.example.org")


@pytest.mark.parametrize(
    ("name", "better"),
    [
        ("Node1", "node1"),
        ("node_1", "node-1"),
        ("-a", "a"),
        ("a" * 64, "a" * 63),
        (f"{'a' * 40}.{'b' * 40}", f"{'a' * 40}.{'b' * 22}"),
    ],
)
async def test_names_that_a_node_cannot_have(host: Host, name: str, better: str) -> None:
    spec = msgspec.structs.replace(SPEC, node=Node(name, "192.0.2.1", "worker"))
    (check,) = await host_name(host, spec)
    assert (check.severity, check.hint) == ("error", f"hostnamectl set-hostname {better}")


async def test_a_host_that_was_renamed_since(host: Host, place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    place("/etc/hosts", "192.0.2.1 other\n")
    monkeypatch.setattr("socket.gethostname", lambda: "other")
    (check,) = await host_name(host, SPEC)
    assert (check.severity, check.hint) == ("warning", "hostnamectl set-hostname n1.example.org")


async def test_a_name_that_debians_installer_gave_to_loopback(host: Host, place: Place) -> None:
    place("/etc/hosts", "127.0.0.1 localhost\n127.0.1.1 n1.example.org n1  # installer\n")
    (check,) = await host_name(host, SPEC)
    assert check.severity == "warning"
    assert "127.0.1.1, where nobody else reaches it; needed is 192.0.2.1" in check.message
    assert check.hint == "sed -i '1i 192.0.2.1 n1.example.org' /etc/hosts"


@pytest.mark.parametrize(
    ("answer", "says"),
    [
        ("192.0.2.1", ""),
        ("2001:db8::1", ""),
        ("192.0.2.9", "resolves to 192.0.2.9, which is not this host"),
        ("", "neither /etc/hosts nor DNS knows n1.example.org"),
    ],
)
async def test_what_the_name_service_says_of_the_own_name(
    host: Host, place: Place, binaries: FakeBinaries, answer: str, says: str
) -> None:
    place("/proc/net/if_inet6", "20010db8000000000000000000000001 02 40 00 80 eth0\n")
    binaries.add("getent", f"print('{answer}   STREAM n1.example.org') if {answer!r} else sys.exit(2)")
    found = await host_name(host, SPEC)
    assert [check.hint for check in found] == (["echo '192.0.2.1 n1.example.org' >> /etc/hosts"] if says else [])
    assert says in "".join(check.message for check in found)
