import json
import shutil
from pathlib import Path

import pytest
import yaml
from kfctl.api import credentials
from kfctl.local import enrolment, this_host
from kubefort.errors import Refused
from kubefort.model import document
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.settings.cluster import Cluster
from kubefort.system import paths

from tests.support.kfctl.cli import Kfctl
from tests.support.kfctl.fake_coordinator import CertificateAuthority, FakeCoordinator, Running, operation

OLD, CLOSED = "192.0.2.9", "127.0.0.1:1"


@pytest.fixture(autouse=True)
def restarted(coordinator: Running, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Make this the host w1 at 10.0.0.2, whose coordinator was at OLD. Return the list of restarted services."""
    units: list[str] = []

    async def start(unit: str, restart: bool = False) -> None:
        units.extend([unit] * restart)

    async def addresses() -> tuple[str, ...]:
        return ("10.0.0.2",)

    for name in ("IDENTITY", "SPEC", "AGENT_CONFIG"):
        monkeypatch.setattr(paths, name, tmp_path / name)
    monkeypatch.setattr(this_host, "start_service", start)
    monkeypatch.setattr(this_host, "addresses", addresses)
    monkeypatch.setattr(this_host, "require_root", lambda _: None)
    coordinator.fake.ca.identity("w1").save(paths.IDENTITY)
    coordinator.fake.states = [operation("succeeded")]
    enrolment.set_coordinator_address(f"{OLD}:{coordinator.port}")
    store_spec("10.0.0.2")
    return units


def store_spec(address: str) -> None:
    paths.SPEC.write_bytes(document.encode(NodeSpec(1, Cluster("v1.36.2"), Node("w1", address, "worker"), "node")))


def tried() -> list[str]:
    return [each.rpartition(":")[0] for each in yaml.safe_load(paths.AGENT_CONFIG.read_text())["coordinator"]]


def test_agent_and_kfctl_follow_a_verified_coordinator(
    kfctl: Kfctl, coordinator: Running, restarted: list[str], tmp_path: Path
) -> None:
    config, before = tmp_path / "kfctl.json", (paths.IDENTITY / "tls.crt").read_text()
    credentials.save(config, credentials.Operator(f"{OLD}:7444", coordinator.operator().identity))
    assert kfctl("address", "reconnect", f"127.0.0.1:{coordinator.enrolment_port}").exit_code == 0
    assert (tried(), restarted) == (["127.0.0.1"], [enrolment.AGENT])
    assert credentials.read(config).address == f"127.0.0.1:{coordinator.port}"
    assert (paths.IDENTITY / "tls.crt").read_text() == before


def test_worker_of_three_lost_coordinators_follows_the_restored_one(
    kfctl: Kfctl, coordinator: Running, restarted: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paths, "FLEET_PORT", 1)  # closed, like those of the lost hosts
    lost = tuple(Node(f"cp{number}", f"127.0.0.{number}", "control-plane") for number in (1, 2, 3))
    spec = NodeSpec(1, Cluster("v1.36.2"), Node("w1", "10.0.0.2", "worker"), "node", peers=lost, store_epoch=1)
    paths.SPEC.write_bytes(document.encode(spec))
    assert kfctl("address", "reconnect", f"127.0.0.1:{coordinator.enrolment_port}").exit_code == 0
    assert (tried(), restarted) == (["127.0.0.1"], [enrolment.AGENT])


@pytest.mark.parametrize("case", ["other cluster", "unknown host", "no answer", "dry run"])
def test_nothing_changes_unless_the_coordinator_accepts_the_host(
    kfctl: Kfctl, coordinator: Running, fake: FakeCoordinator, restarted: list[str], *, case: str, tmp_path: Path
) -> None:
    if case == "other cluster":
        own_ca = CertificateAuthority()
        own_ca.identity("w1").save(paths.IDENTITY)
        credentials.save(tmp_path / "kfctl.json", credentials.Operator(f"{OLD}:7444", own_ca.identity("root")))
    elif case == "unknown host":
        fake.failures["WatchOwnOperation"] = Refused("w1 not found")
    address = CLOSED if case == "no answer" else f"127.0.0.1:{coordinator.enrolment_port}"
    result = kfctl("address", "reconnect", address, *(["--dry-run"] if case == "dry run" else []))
    assert (result.exit_code == 0) == (case == "dry run")
    assert (tried(), restarted) == ([OLD], [])


def test_moved_host_does_not_need_an_answer_and_keeps_the_previous_address(kfctl: Kfctl) -> None:
    store_spec("10.9.0.2")
    assert json.loads(kfctl("address", "reconnect", CLOSED, "-o", "json").stdout)["status"] == "waiting"
    assert tried() == ["127.0.0.1", OLD]


def test_machine_outside_the_cluster_updates_only_kfctl(
    kfctl: Kfctl, coordinator: Running, restarted: list[str], tmp_path: Path
) -> None:
    shutil.rmtree(paths.IDENTITY)
    config = tmp_path / "kfctl.json"
    credentials.save(config, credentials.Operator(f"{OLD}:{coordinator.port}", coordinator.operator().identity))
    assert kfctl("address", "reconnect", "127.0.0.1").exit_code == 0
    assert (credentials.read(config).address, restarted) == (f"127.0.0.1:{coordinator.port}", [])


@pytest.mark.parametrize(("own", "used"), [(OLD, "127.0.0.1"), ("192.0.2.8", OLD)])
def test_kfctl_reaches_a_local_coordinator_whose_address_is_gone(
    coordinator: Running, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, own: str, used: str
) -> None:
    config = tmp_path / "kfctl.json"
    monkeypatch.setattr(paths, "OPERATOR_CONFIG", config)
    credentials.save(config, credentials.Operator(f"{OLD}:7444", coordinator.operator().identity))
    store_spec(own)
    assert credentials.load(config).address == f"{used}:7444"
    assert credentials.read(config).address == f"{OLD}:7444"
