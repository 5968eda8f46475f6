import json
from pathlib import Path

import pytest
from kfctl.actions.hosts import reset_local
from kfctl.api import credentials
from kfctl.api.credentials import Operator
from kfctl.local import coordinator_setup, this_host
from kubefort.errors import InvalidInput, KubefortError, Unavailable
from kubefort.firewall.rules import COORDINATOR, RuleSet
from kubefort.model import document
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.settings.cluster import Cluster
from kubefort.pki import identity
from kubefort.pki.identity import Identity
from kubefort.system import paths

from tests.support.kfctl.cli import fake_binary
from tests.support.kfctl.identities import aged, new_ca, of_another_cluster

IS_ACCEPTED = coordinator_setup._is_accepted


def calls(tmp_path: Path) -> list[str]:
    path = tmp_path / "calls"
    return path.read_text().splitlines() if path.exists() else []


@pytest.fixture
def answering(monkeypatch: pytest.MonkeyPatch) -> None:
    async def at_once(*_: object) -> None:
        pass

    async def accepted(who: Operator) -> bool:
        return True

    monkeypatch.setattr(this_host, "wait_for_port", at_once)
    monkeypatch.setattr(coordinator_setup, "_is_accepted", accepted)
    monkeypatch.setattr(this_host, "hostname", lambda: "cp1")


def fake_setup(directory: Path, ca: str) -> None:
    """Create a fake kubefort-coordinator that prints the CA certificate hash and accepts every operator."""
    signed = directory.parent / "signed.pem"
    signed.write_text(ca + ca)
    fake_binary(
        directory, "kubefort-coordinator", f'test -z "$7" || cp {signed} "$7"\necho {identity.certificate_hash(ca)}'
    )


async def test_repeated_setup_keeps_operator_credentials(binaries: Path, tmp_path: Path, answering: None) -> None:
    ca = new_ca().certificate
    fake_setup(binaries, ca)
    fake_binary(binaries, "systemctl", "exit 0")
    config = tmp_path / "kfctl.json"
    who = await coordinator_setup.coordinator("10.0.0.1", config)
    assert who.address == "10.0.0.1:7444"
    assert who.identity.ca == ca
    assert config.stat().st_mode & 0o777 == 0o600
    assert "systemctl start kubefort-coordinator.service" in calls(tmp_path)
    assert await coordinator_setup.coordinator("10.0.0.1", config) == credentials.load(config) == who
    assert sum("--operator-csr" in call for call in calls(tmp_path)) == 1


async def test_credentials_from_earlier_coordinator_are_replaced(
    binaries: Path, tmp_path: Path, answering: None
) -> None:
    fake_binary(binaries, "systemctl", "exit 0")
    config = tmp_path / "kfctl.json"
    fake_setup(binaries, new_ca().certificate)
    old = await coordinator_setup.coordinator("10.0.0.1", config)
    newer = new_ca().certificate
    fake_setup(binaries, newer)
    who = await coordinator_setup.coordinator("10.0.0.1", config)
    assert who.identity.key != old.identity.key
    assert who.identity.ca == newer


@pytest.mark.parametrize("how", ["expired", "revoked", "good"])
def test_expired_or_revoked_credentials_are_replaced(cluster, binaries, answering, monkeypatch, how):
    monkeypatch.setattr(coordinator_setup, "_is_accepted", IS_ACCEPTED)
    ca, config = cluster.coordinator.pki.fleet_ca, cluster.add_operator("alice", "admin")
    fake_binary(binaries, "systemctl", "exit 0")
    fake_setup(binaries, ca.certificate)
    old = credentials.read(config)
    if how == "expired":
        old = Operator(old.address, aged(old.identity, ca, days_left=-1))
        credentials.save(config, old)
    if how == "revoked":
        cluster.call("RevokeOperator", name="alice")
    assert (cluster.do(coordinator_setup.coordinator("10.0.0.1", config)) == old) is (how == "good")


async def test_setup_fails_if_coordinator_is_not_installed(binaries: Path, tmp_path: Path, answering: None) -> None:
    with pytest.raises(InvalidInput, match="kubefort-coordinator is not installed") as caught:
        await coordinator_setup.coordinator("10.0.0.1", tmp_path / "kfctl.json")
    assert "install the package" in caught.value.hint


async def test_failed_setup_reports_stderr(binaries: Path, tmp_path: Path, answering: None) -> None:
    fake_binary(binaries, "kubefort-coordinator", "echo 'kubefort-coordinator: the disk is full' >&2; exit 1")
    with pytest.raises(KubefortError, match="coordinator: the disk is full") as caught:
        await coordinator_setup.coordinator("10.0.0.1", tmp_path / "kfctl.json")
    assert "kubefort-coordinator:" not in caught.value.message
    assert not (tmp_path / "kfctl.json").exists()


async def test_port_timeout_names_the_address() -> None:
    with pytest.raises(Unavailable, match=r"the coordinator.*127\.0\.0\.1:9"):
        await this_host.wait_for_port("127.0.0.1", 9, 0.05, "the coordinator", "u")


async def test_addresses_omit_temporary_ones_and_start_with_preferred_interface(
    binaries: Path,
) -> None:
    docker = {"ifname": "docker0", "addr_info": [{"local": "172.17.0.1", "prefixlen": 16}]}
    link = [{"local": "10.0.0.1", "prefixlen": 24}, {"local": "fd00::dead", "prefixlen": 64, "temporary": True}]
    link += [{"local": "fd00::1", "prefixlen": 64}, {}]
    fake_binary(binaries, "ip", f"echo '{json.dumps([docker, {'addr_info': link}, {}])}'")
    assert await this_host.addresses("10.0.0.1") == ("10.0.0.1", "fd00::1", "172.17.0.1")


@pytest.mark.parametrize("name", ["Node_1", "localhost", "a_b", "x" * 64])
def test_invalid_host_name_is_rejected(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setattr(this_host, "_read", lambda _: name)
    with pytest.raises(InvalidInput) as caught:
        this_host.hostname()
    assert "hostnamectl set-hostname" in caught.value.hint


@pytest.fixture
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, binaries: Path) -> Path:
    """Set up a host whose agent owns one file, and return its state directory."""
    for name, value in (
        ("IDENTITY", "identity"),
        ("ARTIFACTS", "artifacts"),
        ("SPEC", "spec.json"),
        ("LEDGER", "owned.json"),
        ("AGENT_CONFIG", "agent.yaml"),
    ):
        monkeypatch.setattr(paths, name, tmp_path / value)
    monkeypatch.setattr(this_host, "require_root", lambda _: None)
    of_another_cluster("w1").save(paths.IDENTITY)
    spec = NodeSpec(7, Cluster("v1.36.2"), Node("w1", "10.0.0.2", "worker"), "node", paused_until=9e9)
    paths.SPEC.write_bytes(document.encode(spec))
    paths.AGENT_CONFIG.write_text("coordinator: [10.0.0.1:7444]\n")
    (tmp_path / "owned.json").write_text(json.dumps([{"key": "file:/a", "undo": []}]))
    return tmp_path


async def test_local_reset_cleans_host_and_removes_enrolment(
    state: Path, binaries: Path, firewall: list[RuleSet]
) -> None:
    start = f'cp {state}/spec.json {state}/seen.json; echo "[]" > {state}/owned.json'
    leave = f'case "$1" in start) {start};; is-active) exit 3;; esac'
    fake_binary(binaries, "systemctl", leave)
    await reset_local.clean(30)
    seen = document.decode((state / "seen.json").read_bytes(), NodeSpec, "spec")
    assert (seen.stage, seen.generation, seen.paused_until) == ("absent", 8, 0.0)
    left = {path.name for path in state.iterdir()} - {"seen.json", "binaries", "calls"}
    assert left == set()
    assert calls(state)[-2] == "systemctl stop kubefort-agent.service"
    assert firewall == [RuleSet(COORDINATOR)]


async def test_local_reset_keeps_certificate_if_cleanup_times_out(state: Path, binaries: Path) -> None:
    fake_binary(binaries, "systemctl", "exit 0")
    with pytest.raises(KubefortError, match="1 resource"):
        await reset_local.clean(0.05)
    assert (paths.IDENTITY / "tls.key").exists()


def test_credentials_round_trip(tmp_path: Path) -> None:
    who = Operator("10.0.0.1:7444", Identity("-----KEY\nabc\n-----END\n", "cert\n", "ca\n"))
    credentials.save(tmp_path / "kfctl.json", who)
    assert credentials.load(tmp_path / "kfctl.json") == who


@pytest.mark.parametrize("content", ["{", '{"address": 1}', '{"nonsense": 1}', ""])
def test_malformed_credentials_file_is_rejected(tmp_path: Path, content: str) -> None:
    path = tmp_path / "kfctl.json"
    path.write_text(content)
    with pytest.raises(InvalidInput, match=r"parse .*kfctl\.json"):
        credentials.load(path)


def test_node_name_is_the_one_that_the_kubelet_registers(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for pid, network, name in (("self", "a", ""), ("1", "b", "in-a-container"), ("2", "a", "Node-2")):
        (tmp_path / network).touch()
        (tmp_path / pid / "ns").mkdir(parents=True)
        (tmp_path / pid / "ns/net").symlink_to(tmp_path / network)
        (tmp_path / pid / "comm").write_text("kubelet\n")
        (tmp_path / pid / "cmdline").write_text(f"kubelet\0--hostname-override\0{name}\0")
    override, read = this_host._hostname_override, this_host._read
    monkeypatch.setattr(paths, "SPEC", tmp_path / "spec.json")
    monkeypatch.setattr(this_host, "_hostname_override", lambda: override(tmp_path))
    monkeypatch.setattr(this_host, "_read", lambda path: "NODE-1" if path.endswith("/hostname") else read(path))
    assert this_host.hostname() == "node-2"
    (tmp_path / "2/comm").unlink()
    assert this_host.hostname() == "node-1"
    paths.SPEC.write_bytes(
        document.encode(NodeSpec(1, Cluster("v1.34.3"), Node("n3", "", "worker"), "node", adopted=True))
    )
    assert this_host.hostname() == "n3"
