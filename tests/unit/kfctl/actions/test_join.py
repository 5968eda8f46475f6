from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
import yaml
from cryptography.x509 import load_pem_x509_csr
from kfctl.actions import join as joining
from kfctl.actions.join import JoinOptions, join
from kfctl.local import enrolment, this_host
from kfctl.local.enrolment import JoinTarget
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model import document
from kubefort.model.status import Facts
from kubefort.pki import identity
from kubefort.pki.identity import Identity
from kubefort.system import paths

from tests.support.kfctl.cli import program
from tests.support.kfctl.fake_coordinator import CertificateAuthority, FakeCoordinator, Running, operation

PIN = "sha256:" + "0" * 64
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
def test_addresses_of_the_coordinator(address: str, expected: str) -> None:
    assert JoinTarget.parse(address, TOKEN, PIN).address == expected


@pytest.mark.parametrize(
    ("address", "token", "pin", "said"),
    [
        ("10.0.0.1:", TOKEN, PIN, "is not an address"),
        ("a:b", TOKEN, PIN, "is not an address"),
        ("10.0.0.1", "abcdef", PIN, "the token does not have the form"),
        ("10.0.0.1", TOKEN.upper(), PIN, "the token does not have the form"),
        ("10.0.0.1", TOKEN, "sha256:12", "the pin does not have the form"),
    ],
)
def test_what_no_join_command_has_is_refused(address: str, token: str, pin: str, said: str) -> None:
    with pytest.raises(InvalidInput, match=said) as caught:
        JoinTarget.parse(address, token, pin)
    assert "kfctl token create" in caught.value.hint


@pytest.fixture
def calls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, bool]]:
    """This host: a folder for its state, and its services as a list of what was started."""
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
    pin = identity.certificate_hash(coordinator.fake.ca.pem)
    return JoinOptions(JoinTarget("127.0.0.1", coordinator.enrolment_port, TOKEN, pin), "", ignored)


async def test_join_enrols_starts_the_agent_and_waits_for_the_end(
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
    assert "w1 is a member of the cluster and Ready." in capsys.readouterr().out


@pytest.mark.parametrize("there", ["", "kubernetes/kubelet.conf", "etcd/member/snap/db"])
async def test_the_coordinator_hears_whether_the_host_has_something_of_a_cluster(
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


async def test_the_same_join_twice_enrols_once(
    coordinator: Running, fake: FakeCoordinator, calls: list[tuple[str, bool]], capsys: pytest.CaptureFixture[str]
) -> None:
    fake.states = [operation("succeeded")]
    await join(options(coordinator), 30, "text")
    await join(options(coordinator), 30, "text")
    assert len(fake.requests("Enrol")) == 1
    assert calls == [(enrolment.AGENT, True), (enrolment.AGENT, False)]
    assert "w1 is a member of the cluster already." in capsys.readouterr().out


async def test_a_join_elsewhere_follows_the_coordinator_that_was_restored_there(
    coordinator: Running, fake: FakeCoordinator, calls: list[tuple[str, bool]]
) -> None:
    fake.states = [operation("succeeded")]
    await join(options(coordinator), 30, "text")
    paths.AGENT_CONFIG.write_text(yaml.safe_dump({"coordinator": [f"192.0.2.9:{coordinator.port}"]}))
    await join(options(coordinator), 30, "text")
    assert yaml.safe_load(paths.AGENT_CONFIG.read_text()) == {"coordinator": [f"127.0.0.1:{coordinator.port}"]}
    assert len(fake.requests("Enrol")) == 1


async def test_two_joins_at_once_on_one_host_both_end_well_and_enrol_once(
    coordinator: Running, fake: FakeCoordinator, calls: list[tuple[str, bool]]
) -> None:
    fake.states = [operation("succeeded")]
    await asyncio.gather(*(join(options(coordinator), 30, "text") for _ in range(2)))
    assert len(fake.requests("Enrol")) == 1


async def test_a_failed_join_is_taken_up_again_without_a_token(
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


async def test_an_enrolment_whose_answer_was_lost_uses_its_key_again(
    coordinator: Running, fake: FakeCoordinator, calls: list[tuple[str, bool]]
) -> None:
    fake.failures["Enrol"] = Refused("busy")
    for _ in range(2):
        with pytest.raises(Refused, match="busy"):
            await join(options(coordinator), 30, "text")
    first, second = (load_pem_x509_csr(each.csr.encode()) for each in fake.requests("Enrol"))
    assert first.public_key() == second.public_key()


async def test_a_host_that_the_coordinator_forgot_enrols_again(
    coordinator: Running, fake: FakeCoordinator, calls: list[tuple[str, bool]]
) -> None:
    fake.states = [operation("succeeded")]
    await join(options(coordinator), 30, "text")
    fake.failures["WatchOwnOperation"] = Refused("w1 is not known (any more)", "let it join again")
    with pytest.raises(Refused):
        await join(options(coordinator), 30, "text")
    assert len(fake.requests("Enrol")) == 2


async def test_a_host_whose_identity_ended_is_admitted_again_with_a_new_key(
    coordinator: Running, fake: FakeCoordinator, calls: list[tuple[str, bool]], capsys: pytest.CaptureFixture[str]
) -> None:
    ended = fake.ca.ended("w1")
    ended.save(paths.IDENTITY)
    paths.AGENT_CONFIG.write_text(f"coordinator: [127.0.0.1:{coordinator.port}]\n")
    fake.node = True
    await join(options(coordinator), 30, "text")
    said = capsys.readouterr().out
    assert "does not count any more: this host's identity ended at 20" in said
    assert "w1 is admitted again, with its place in the cluster." in said
    now = Identity.load(paths.IDENTITY)
    assert now.lifetime_remaining > 0
    assert now.key != ended.key
    assert fake.requests("WatchOwnOperation") == []
    assert calls == [(enrolment.AGENT, True)]


async def test_a_member_of_another_cluster_is_not_touched(
    coordinator: Running, fake: FakeCoordinator, calls: list[tuple[str, bool]]
) -> None:
    CertificateAuthority().identity("w1").save(paths.IDENTITY)
    paths.AGENT_CONFIG.write_text("coordinator: [10.9.9.9:7444]\n")
    with pytest.raises(Refused, match="member of another cluster"):
        await join(options(coordinator), 30, "text")
    assert (calls, fake.asked) == ([], [])


STOP = this_host.stop_service


async def test_without_an_agent_to_stop_no_token_is_sent(
    coordinator: Running,
    fake: FakeCoordinator,
    calls: list[tuple[str, bool]],
    programs: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    program(programs, "systemctl", "exit 5")
    monkeypatch.setattr(this_host, "stop_service", STOP)
    with pytest.raises(InvalidInput, match="kubefort-agent is not installed"):
        await join(options(coordinator), 30, "text")
    assert fake.requests("Enrol") == []


async def test_a_wrong_pin_sends_no_token(
    coordinator: Running, fake: FakeCoordinator, calls: list[tuple[str, bool]]
) -> None:
    wrong = JoinOptions(JoinTarget("127.0.0.1", coordinator.enrolment_port, TOKEN, PIN), "", ())
    with pytest.raises(Refused, match="not the coordinator you expect"):
        await join(wrong, 30, "text")
    assert fake.asked == []
    assert not paths.IDENTITY.exists()


async def test_a_refused_token_leaves_the_host_as_it_was(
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
    assert "would be enrolled with the token abcdef" in capsys.readouterr().out
    assert (fake.asked, calls) == ([], [])
    assert not paths.IDENTITY.exists()
