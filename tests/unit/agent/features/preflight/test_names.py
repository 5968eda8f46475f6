from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.settings.cluster import Cluster
from kubefort_agent.features.preflight.names import host_name
from kubefort_agent.system import Host, facts

from tests.support.agent.binaries import Failure, FakeBinaries

Place = Callable[[str, str], Path]

SPEC = NodeSpec(1, Cluster("v1.36.2"), Node("n1.example.org", "192.0.2.1", "worker"), "enrolled")


@pytest.fixture(autouse=True)
def own_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "n1.example.org")
    monkeypatch.setattr(facts, "addresses", lambda: ("2001:db8::1",))


@pytest.mark.parametrize(
    ("name", "suggestion"),
    [
        ("Node1", "node1"),
        ("node_1", "node-1"),
        ("-a", "a"),
        ("a" * 64, "a" * 63),
        (f"{'a' * 40}.{'b' * 40}", f"{'a' * 40}.{'b' * 22}"),
    ],
)
async def test_invalid_node_name_is_an_error_with_a_suggestion(host: Host, name: str, suggestion: str) -> None:
    spec = msgspec.structs.replace(SPEC, node=Node(name, "192.0.2.1", "worker"))
    (check,) = await host_name(host, spec)
    assert (check.severity, check.hint) == ("error", f"hostnamectl set-hostname {suggestion}")


async def test_hostname_changed_after_join_is_a_warning(
    host: Host, place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    place("/etc/hosts", "192.0.2.1 other\n")
    monkeypatch.setattr("socket.gethostname", lambda: "other")
    (check,) = await host_name(host, SPEC)
    assert (check.severity, check.hint) == ("warning", "hostnamectl set-hostname n1.example.org")


async def test_hostname_that_resolves_to_loopback_is_a_warning(host: Host, place: Place) -> None:
    place("/etc/hosts", "127.0.0.1 localhost\n127.0.1.1 n1.example.org n1  # installer\n")
    (check,) = await host_name(host, SPEC)
    assert check.severity == "warning"
    assert all(fact in check.message for fact in ("127.0.1.1", "loopback", "192.0.2.1"))
    assert check.hint == "sed -i '1i 192.0.2.1 n1.example.org' /etc/hosts"


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        ("192.0.2.1", ""),
        ("2001:db8::1", ""),
        ("192.0.2.9", "192.0.2.9"),
        ("", "n1.example.org not found"),
    ],
)
async def test_hostname_must_resolve_to_this_host(
    host: Host, binaries: FakeBinaries, answer: str, expected: str
) -> None:
    binaries.add("getent", f"{answer}   STREAM n1.example.org" if answer else Failure(code=2))
    found = await host_name(host, SPEC)
    assert [check.hint for check in found] == (["echo '192.0.2.1 n1.example.org' >> /etc/hosts"] if expected else [])
    assert expected in "".join(check.message for check in found)
