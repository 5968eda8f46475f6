import asyncio
from pathlib import Path

import pytest
import yaml
from cryptography.x509 import load_pem_x509_csr
from kfctl.actions.setup import join as joining
from kfctl.actions.setup.join import JoinOptions, ensure_enrolled, join
from kfctl.local import enrolment, this_host
from kfctl.local.enrolment import JoinTarget
from kfctl.output.progress import Lines
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model import document
from kubefort.model.hosts.status import Facts
from kubefort.pki import identity
from kubefort.pki.identity import Identity
from kubefort.system import paths

from tests.support.kfctl.cli import fake_binary
from tests.support.kfctl.fake_coordinator import CertificateAuthority, FakeCoordinator, Running, operation

CA_CERT_HASH = "sha256:" + "0" * 64
TOKEN = "abcdef.0123456789abcdef"


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("10.0.0.1", "10.0.0.1:7443"),
        ("10.0.0.1:9443", "10.0.0.1:9443"),
        ("cp1.example", "cp1.example:7443"),
        ("fd00::1", "[fd00::1]:7443"),
        ("[fd00::1]:9443", "[fd00::1]:9443"),
    ],
)
def test_coordinator_address_is_parsed(address: str, expected: str) -> None:
    assert JoinTarget.parse(address, TOKEN, CA_CERT_HASH).address == expected


@pytest.mark.parametrize(
    ("address", "token", "ca_cert_hash", "output"),
    [
        ("10.0.0.1:", TOKEN, CA_CERT_HASH, "address"),
        ("a:b", TOKEN, CA_CERT_HASH, "address"),
        ("10.0.0.1", "abcdef", CA_CERT_HASH, "token"),
        ("10.0.0.1", TOKEN.upper(), CA_CERT_HASH, "token"),
        ("10.0.0.1", TOKEN, "sha256:12", "--ca-cert-hash"),
    ],
)
def test_malformed_join_arguments_are_rejected(address: str, token: str, ca_cert_hash: str, output: str) -> None:
    with pytest.raises(InvalidInput, match=f"invalid .*{output}") as caught:
        JoinTarget.parse(address, token, ca_cert_hash)
    assert "kfctl token create" in caught.value.hint


@pytest.fixture
def calls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, bool]]:
    """Keep this host's state in a temporary directory. Return the list that records started services."""
    started: list[tuple[str, bool]] = []

    async def start(unit: str, restart: bool = False) -> None:
        started.append((unit, restart))

    async def stop(unit: str) -> None:
        pass

    monkeypatch.setattr(paths, "IDENTITY", tmp_path / "identity")
    monkeypatch.setattr(paths, "SPEC", tmp_path / "spec.json")
    monkeypatch.setattr(paths, "RUN", tmp_path / "run")
    monkeypatch.setattr(paths, "KUBERNETES", tmp_path / "kubernetes")
    monkeypatch.setattr(paths, "ETCD_DATA", tmp_path / "etcd")
    monkeypatch.setattr(paths, "AGENT_CONFIG", tmp_path / "agent.yaml")
    monkeypatch.setattr(this_host, "start_service", start)
    monkeypatch.setattr(this_host, "stop_service", stop)
    monkeypatch.setattr(this_host, "require_root", lambda _: None)
    monkeypatch.setattr(this_host, "hostname", lambda: "w1")
    return started


def options(coordinator: Running, ignored: tuple[str, ...] = ()) -> JoinOptions:
    ca_cert_hash = identity.certificate_hash(coordinator.fake.ca.pem)
    return JoinOptions(JoinTarget("127.0.0.1", coordinator.enrolment_port, TOKEN, ca_cert_hash), "", ignored)


async def test_join_enrols_starts_agent_and_follows_operation(
    coordinator: Running, fake: FakeCoordinator, calls: list[tuple[str, bool]], capsys: pytest.CaptureFixture[str]
) -> None:
    paths.AGENT_CONFIG.write_text("logLevel: debug\n")
    fake.states = [operation(), operation("succeeded")]
    await join(options(coordinator, ("NumCPU",)), 30, "text")
    request = fake.requests("Enrol")[0]
    assert request.token == TOKEN
    assert list(request.ignored_checks) == ["NumCPU"]
    facts = document.decode(request.facts, Facts, "facts")
    assert (facts.hostname, facts.address) == ("w1", "127.0.0.1")
    assert Identity.load(paths.IDENTITY).common_name == "w1"
    assert sorted(path.name for path in paths.IDENTITY.iterdir()) == ["ca.crt", "tls.crt", "tls.key"]
    settings = yaml.safe_load(paths.AGENT_CONFIG.read_text())
    assert settings == {"logLevel": "debug", "coordinator": [f"127.0.0.1:{coordinator.port}"]}
    assert calls == [(enrolment.AGENT, True)]
    assert "w1 joined" in capsys.readouterr().out


@pytest.mark.parametrize("there", ["", "kubernetes/kubelet.conf", "etcd/member/snap/db"])
async def test_enrolment_reports_whether_host_has_cluster_data(
    coordinator: Running, fake: FakeCoordinator, calls: list[tuple[str, bool]], tmp_path: Path, there: str
) -> None:
    if there:
        (tmp_path / there).parent.mkdir(parents=True)
        (tmp_path / there).touch()
    fake.states = [operation("succeeded")]
    await join(options(coordinator), 30, "text")
    assert fake.requests("Enrol")[0].bare is (there == "")


async def test_joining_a_new_cluster_discards_a_leftover_spec_and_its_term(
    coordinator: Running, fake: FakeCoordinator, calls: list[tuple[str, bool]], capsys: pytest.CaptureFixture[str]
) -> None:
    paths.SPEC.write_text('{"term": 7}')
    fake.states = [operation("succeeded")]
    await join(options(coordinator), 30, "text")
    assert not paths.SPEC.exists()


async def test_repeated_join_enrols_once(
    coordinator: Running, fake: FakeCoordinator, calls: list[tuple[str, bool]], capsys: pytest.CaptureFixture[str]
) -> None:
    fake.states = [operation("succeeded")]
    await join(options(coordinator), 30, "text")
    await join(options(coordinator), 30, "text")
    assert len(fake.requests("Enrol")) == 1
    assert calls == [(enrolment.AGENT, True), (enrolment.AGENT, False)]
    assert "w1 is already a member" in capsys.readouterr().out


async def test_join_switches_to_coordinator_restored_on_another_host(
    coordinator: Running, fake: FakeCoordinator, calls: list[tuple[str, bool]]
) -> None:
    fake.states = [operation("succeeded")]
    await join(options(coordinator), 30, "text")
    paths.AGENT_CONFIG.write_text(yaml.safe_dump({"coordinator": [f"192.0.2.9:{coordinator.port}"]}))
    await join(options(coordinator), 30, "text")
    assert yaml.safe_load(paths.AGENT_CONFIG.read_text()) == {"coordinator": [f"127.0.0.1:{coordinator.port}"]}
    assert len(fake.requests("Enrol")) == 1


async def test_concurrent_joins_both_succeed_and_enrol_once(
    coordinator: Running, fake: FakeCoordinator, calls: list[tuple[str, bool]]
) -> None:
    fake.states = [operation("succeeded")]
    await asyncio.gather(*(join(options(coordinator), 30, "text") for _ in range(2)))
    assert len(fake.requests("Enrol")) == 1


async def test_failed_join_resumes_without_new_enrolment(
    coordinator: Running, fake: FakeCoordinator, calls: list[tuple[str, bool]]
) -> None:
    fake.states = [operation("failed", error="disk full")]
    with pytest.raises(KubefortError, match="disk full"):
        await join(options(coordinator), 30, "text")
    with pytest.raises(KubefortError, match="disk full"):
        await join(options(coordinator, ("Mem",)), 30, "text")
    assert len(fake.requests("Enrol")) == 1
    watched = [(each.resume, list(each.ignored_checks)) for each in fake.requests("WatchOwnOperation")]
    assert watched == [(False, []), (False, []), (True, ["Mem"])]


async def test_retried_enrolment_reuses_its_key(
    coordinator: Running, fake: FakeCoordinator, calls: list[tuple[str, bool]]
) -> None:
    fake.failures["Enrol"] = Refused("busy")
    for _ in range(2):
        with pytest.raises(Refused, match="busy"):
            await join(options(coordinator), 30, "text")
    first, second = (load_pem_x509_csr(each.csr.encode()) for each in fake.requests("Enrol"))
    assert first.public_key() == second.public_key()


async def test_host_unknown_to_coordinator_enrols_again(
    coordinator: Running, fake: FakeCoordinator, calls: list[tuple[str, bool]]
) -> None:
    fake.states = [operation("succeeded")]
    await join(options(coordinator), 30, "text")
    fake.failures["WatchOwnOperation"] = Refused("w1 not found", "join it again")
    with pytest.raises(Refused):
        await join(options(coordinator), 30, "text")
    assert len(fake.requests("Enrol")) == 2


async def test_host_with_expired_certificate_is_readmitted_with_new_key(
    coordinator: Running, fake: FakeCoordinator, calls: list[tuple[str, bool]], capsys: pytest.CaptureFixture[str]
) -> None:
    expired = fake.ca.expired("w1")
    expired.save(paths.IDENTITY)
    paths.AGENT_CONFIG.write_text(f"coordinator: [127.0.0.1:{coordinator.port}]\n")
    fake.node = True
    await join(options(coordinator), 30, "text")
    output = capsys.readouterr().out
    assert "certificate expired at 20" in output
    assert "w1 was readmitted" in output
    now = Identity.load(paths.IDENTITY)
    assert now.lifetime_remaining > 0
    assert now.key != expired.key
    assert fake.requests("WatchOwnOperation") == []
    assert calls == [(enrolment.AGENT, True)]


async def test_join_fails_on_member_of_another_cluster(
    coordinator: Running, fake: FakeCoordinator, calls: list[tuple[str, bool]]
) -> None:
    CertificateAuthority().identity("w1").save(paths.IDENTITY)
    paths.AGENT_CONFIG.write_text("coordinator: [10.9.9.9:7444]\n")
    with pytest.raises(Refused, match="member of another cluster"):
        await join(options(coordinator), 30, "text")
    assert (calls, fake.asked) == ([], [])


async def test_join_enrols_again_with_coordinator_restored_from_before_a_fleet_ca_rotation(
    coordinator: Running, fake: FakeCoordinator, calls: list[tuple[str, bool]]
) -> None:
    await ensure_enrolled(options(coordinator), "w1", Lines())
    unknown = CertificateAuthority().identity("w1")
    Identity(unknown.key, unknown.certificate, Identity.load(paths.IDENTITY).ca + unknown.ca).save(paths.IDENTITY)
    member, _ = await ensure_enrolled(options(coordinator), "w1", Lines())
    assert not member.earlier
    assert Identity.load(paths.IDENTITY).key != unknown.key


STOP = this_host.stop_service


async def test_token_is_not_sent_if_agent_is_not_installed(
    coordinator: Running,
    fake: FakeCoordinator,
    calls: list[tuple[str, bool]],
    binaries: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    fake_binary(binaries, "systemctl", "exit 5")
    monkeypatch.setattr(this_host, "stop_service", STOP)
    with pytest.raises(InvalidInput, match="kubefort-agent"):
        await join(options(coordinator), 30, "text")
    assert fake.requests("Enrol") == []


async def test_token_is_not_sent_if_ca_cert_hash_differs(
    coordinator: Running, fake: FakeCoordinator, calls: list[tuple[str, bool]]
) -> None:
    wrong = JoinOptions(JoinTarget("127.0.0.1", coordinator.enrolment_port, TOKEN, CA_CERT_HASH), "", ())
    with pytest.raises(Refused, match="CA certificate hash"):
        await join(wrong, 30, "text")
    assert fake.asked == []
    assert not paths.IDENTITY.exists()


async def test_rejected_token_leaves_host_unchanged(
    coordinator: Running, fake: FakeCoordinator, calls: list[tuple[str, bool]]
) -> None:
    fake.failures["Enrol"] = Refused("this token expired at T", "make a new one")
    with pytest.raises(Refused, match="expired at T"):
        await join(options(coordinator), 30, "text")
    assert calls == []
    assert enrolment.enrolled() is None
    assert not paths.AGENT_CONFIG.exists()


async def test_dry_run_changes_nothing(
    coordinator: Running, fake: FakeCoordinator, calls: list[tuple[str, bool]], capsys: pytest.CaptureFixture[str]
) -> None:
    await joining.dry_join(options(coordinator), "text")
    assert "with token abcdef\n" in capsys.readouterr().out
    assert (fake.asked, calls) == ([], [])
    assert not paths.IDENTITY.exists()
