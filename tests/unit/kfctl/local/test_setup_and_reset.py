from __future__ import annotations

import json
from pathlib import Path

import pytest
from kfctl.actions import reset_local
from kfctl.api import credentials
from kfctl.api.credentials import Operator
from kfctl.local import coordinator_setup, this_host
from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable
from kubefort.model import document
from kubefort.model.cluster import Cluster
from kubefort.model.spec import Node, NodeSpec
from kubefort.pki import identity
from kubefort.pki.identity import Identity
from kubefort.system import paths

from tests.support.kfctl.cli import program
from tests.support.kfctl.fake_coordinator import CertificateAuthority, FakeCoordinator, Running

COUNTS = coordinator_setup._counts


def calls(tmp_path: Path) -> list[str]:
    path = tmp_path / "calls"
    return path.read_text().splitlines() if path.exists() else []


@pytest.fixture
def answering(monkeypatch: pytest.MonkeyPatch) -> None:
    async def at_once(*_: object) -> None:
        pass

    async def counts(who: Operator) -> bool:
        return True

    monkeypatch.setattr(this_host, "wait_for_port", at_once)
    monkeypatch.setattr(coordinator_setup, "_counts", counts)
    monkeypatch.setattr(this_host, "hostname", lambda: "cp1")


def fake_setup(directory: Path, ca: str) -> None:
    """A kubefort-coordinator that prints the authority's pin and admits every operator."""
    signed = directory.parent / "signed.pem"
    signed.write_text(ca + ca)
    program(
        directory, "kubefort-coordinator", f'test -z "$7" || cp {signed} "$7"\necho {identity.certificate_hash(ca)}'
    )


async def test_setup_keeps_the_operator_that_it_made(programs: Path, tmp_path: Path, answering: None) -> None:
    ca = CertificateAuthority().pem
    fake_setup(programs, ca)
    program(programs, "systemctl", "exit 0")
    config = tmp_path / "kfctl.json"
    who = await coordinator_setup.coordinator("10.0.0.1", config)
    assert who.address == "10.0.0.1:7444"
    assert who.identity.ca == ca
    assert config.stat().st_mode & 0o777 == 0o600
    assert "systemctl start kubefort-coordinator.service" in calls(tmp_path)
    assert await coordinator_setup.coordinator("10.0.0.1", config) == credentials.load(config) == who
    assert sum("--operator-csr" in call for call in calls(tmp_path)) == 1


async def test_an_operator_of_an_earlier_coordinator_is_replaced(
    programs: Path, tmp_path: Path, answering: None
) -> None:
    program(programs, "systemctl", "exit 0")
    config = tmp_path / "kfctl.json"
    fake_setup(programs, CertificateAuthority().pem)
    old = await coordinator_setup.coordinator("10.0.0.1", config)
    newer = CertificateAuthority().pem
    fake_setup(programs, newer)
    who = await coordinator_setup.coordinator("10.0.0.1", config)
    assert who.identity.key != old.identity.key
    assert who.identity.ca == newer


@pytest.mark.parametrize("how", ["expired", "revoked", "good"])
async def test_an_operator_who_does_not_count_any_more_is_replaced(
    programs: Path, tmp_path: Path, answering: None, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    monkeypatch.setattr(coordinator_setup, "_counts", COUNTS)
    fake = FakeCoordinator()
    with Running(fake) as running:
        program(programs, "systemctl", "exit 0")
        fake_setup(programs, fake.ca.pem)
        config = tmp_path / "kfctl.json"
        fake.ca.days_used, fake.ca.days_left = (10, -1) if how == "expired" else (0, 365)
        old = running.operator("root@cp1")
        credentials.save(config, old)
        if how == "revoked":
            fake.failures["GetOverview"] = Refused("root@cp1 is not known (any more)")
        assert (await coordinator_setup.coordinator("10.0.0.1", config) == old) is (how == "good")


async def test_a_missing_coordinator_package_is_named(programs: Path, tmp_path: Path, answering: None) -> None:
    with pytest.raises(InvalidInput, match="kubefort-coordinator is not installed") as caught:
        await coordinator_setup.coordinator("10.0.0.1", tmp_path / "kfctl.json")
    assert "install the package" in caught.value.hint


async def test_a_setup_that_fails_keeps_its_words(programs: Path, tmp_path: Path, answering: None) -> None:
    program(programs, "kubefort-coordinator", "echo 'kubefort-coordinator: the disk is full' >&2; exit 1")
    with pytest.raises(KubefortError, match="cannot be set up: the disk is full"):
        await coordinator_setup.coordinator("10.0.0.1", tmp_path / "kfctl.json")
    assert not (tmp_path / "kfctl.json").exists()


async def test_a_port_that_stays_closed_is_named() -> None:
    with pytest.raises(Unavailable, match=r"the coordinator does not answer at 127\.0\.0\.1:9 after 0 s"):
        await this_host.wait_for_port("127.0.0.1", 9, 0.05, "the coordinator", "u")


async def test_addresses_that_change_are_no_hosts_and_those_beside_the_chosen_one_come_first(
    programs: Path,
) -> None:
    docker = {"addr_info": [{"local": "172.17.0.1"}]}
    link = [{"local": "10.0.0.1"}, {"local": "fd00::dead", "temporary": True}, {"local": "fd00::1"}, {}]
    program(programs, "ip", f"echo '{json.dumps([docker, {'addr_info': link}, {}])}'")
    assert await this_host.addresses("10.0.0.1") == ("10.0.0.1", "fd00::1", "172.17.0.1")


@pytest.mark.parametrize("name", ["Node1", "localhost", "a_b", "x" * 64])
def test_host_names_that_kubernetes_does_not_take(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setattr(this_host, "_read", lambda _: name)
    with pytest.raises(InvalidInput) as caught:
        this_host.hostname()
    assert "hostnamectl set-hostname" in caught.value.hint


@pytest.fixture
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, programs: Path) -> Path:
    """A host with an agent that owns one file, and a systemctl whose start lets the agent do its work."""
    for name, value in (
        ("IDENTITY", "identity"),
        ("ARTIFACTS", "artifacts"),
        ("SPEC", "spec.json"),
        ("LEDGER", "owned.json"),
        ("AGENT_CONFIG", "agent.yaml"),
    ):
        monkeypatch.setattr(paths, name, tmp_path / value)
    monkeypatch.setattr(this_host, "require_root", lambda _: None)
    CertificateAuthority().identity("w1").save(paths.IDENTITY)
    spec = NodeSpec(7, Cluster("v1.36.2"), Node("w1", "10.0.0.2", "worker"), "node", paused_until=9e9)
    paths.SPEC.write_bytes(document.encode(spec))
    paths.AGENT_CONFIG.write_text("coordinator: [10.0.0.1:7444]\n")
    (tmp_path / "owned.json").write_text(json.dumps([{"key": "file:/a", "undo": []}]))
    return tmp_path


async def test_a_local_reset_lets_the_agent_leave_and_forgets_everything(state: Path, programs: Path) -> None:
    leave = f'case "$1" in start) cp {state}/spec.json {state}/seen.json; echo "[]" > {state}/owned.json;; esac'
    program(programs, "systemctl", leave)
    await reset_local.clean(30)
    seen = document.decode((state / "seen.json").read_bytes(), NodeSpec, "spec")
    assert (seen.stage, seen.generation, seen.paused_until) == ("absent", 8, 0.0)
    left = {path.name for path in state.iterdir()} - {"seen.json", "programs", "calls"}
    assert left == set()
    assert calls(state)[-1] == "systemctl disable --now kubefort-agent.service"


async def test_an_agent_that_cannot_leave_keeps_its_identity(state: Path, programs: Path) -> None:
    program(programs, "systemctl", "exit 0")
    with pytest.raises(KubefortError, match="the agent still has to remove 1 things"):
        await reset_local.clean(0.05)
    assert (paths.IDENTITY / "tls.key").exists()


def test_an_operators_file_comes_back_as_it_was(tmp_path: Path) -> None:
    who = Operator("10.0.0.1:7444", Identity("-----KEY\nabc\n-----END\n", "cert\n", "ca\n"))
    credentials.save(tmp_path / "kfctl.json", who)
    assert credentials.load(tmp_path / "kfctl.json") == who


@pytest.mark.parametrize("content", ["{", '{"address": 1}', '{"nonsense": 1}', ""])
def test_an_operators_file_that_is_none_is_an_error(tmp_path: Path, content: str) -> None:
    path = tmp_path / "kfctl.json"
    path.write_text(content)
    with pytest.raises(InvalidInput, match=r"kfctl\.json is damaged"):
        credentials.load(path)
