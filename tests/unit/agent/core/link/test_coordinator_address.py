import json
from pathlib import Path

import pytest
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.settings.cluster import Cluster
from kubefort.system import files, paths
from kubefort_agent.core.link import coordinator_address
from kubefort_agent.system import Host, facts
from msgspec.structs import replace


def spec(generation: int, plane: str, own: str = "10.0.0.9") -> NodeSpec:
    peers = (Node("cp1", plane, "control-plane"),)
    return NodeSpec(generation, Cluster("v1.36.2"), Node("w1", own, "worker"), "node", peers)


@pytest.mark.parametrize(
    ("old", "new", "before", "after"),
    [
        ("10.0.0.1", "10.0.0.5", "10.0.0.1:7444,110.0.0.1:7444", "10.0.0.5:7444,110.0.0.1:7444"),
        ("fd00::1", "fd00::5", "[fd00::1]:7444", "[fd00::5]:7444"),
        ("10.0.0.2", "10.0.0.5", "10.0.0.1:7444", "10.0.0.1:7444"),
    ],
)
def test_saved_addresses_follow_the_coordinators_host(
    tmp_path: Path, old: str, new: str, before: str, after: str
) -> None:
    host = Host(tmp_path)
    files.write(host.path(paths.AGENT_CONFIG), json.dumps({"coordinator": before.split(",")}))
    files.write(host.path(paths.OPERATOR_CONFIG), json.dumps({"address": before}), 0o600)
    assert not coordinator_address.save_changes(host, spec(2, old), spec(1, new))
    assert not coordinator_address.save_changes(host, replace(spec(1, old), term=9), spec(2, new))
    assert coordinator_address.save_changes(host, spec(1, old), spec(2, new)) == (before != after)
    assert coordinator_address.configured(host, None) == tuple(after.split(","))
    assert json.loads(host.path(paths.OPERATOR_CONFIG).read_text()) == {"address": after}
    assert host.path(paths.OPERATOR_CONFIG).stat().st_mode & 0o777 == 0o600


def test_only_a_coordinators_host_that_lost_its_address_uses_loopback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    host, moved = Host(tmp_path), spec(1, "10.0.0.1", own="10.0.0.8")
    monkeypatch.setattr(facts, "addresses", lambda: ("10.0.0.9",))
    assert coordinator_address.configured(host, moved) == ()
    host.path(paths.COORDINATOR).mkdir(parents=True)
    assert coordinator_address.configured(host, moved) == ("127.0.0.1:7444",)
    assert coordinator_address.configured(host, spec(1, "10.0.0.1")) == ()


def test_only_a_lost_own_address_may_be_the_coordinators_now(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(facts, "addresses", lambda: ("10.0.0.9",))
    assert coordinator_address.former_own(spec(1, "10.0.0.1", own="10.0.0.8")) == ("10.0.0.8:7444",)
    assert coordinator_address.former_own(spec(1, "10.0.0.1", own="10.0.0.9")) == ()
