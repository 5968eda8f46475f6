import asyncio
import os
import shutil

import pytest
from kfctl.actions.setup.join import join
from kfctl.local import this_host
from kfctl.local.enrolment import JoinTarget
from kubefort.errors import InvalidInput
from kubefort.model.hosts.status import Check
from kubefort.pki.identity import Identity
from kubefort.system import files, paths

from tests.explore import rpc
from tests.support.kfctl import calls
from tests.support.kfctl.cli import fake_binary
from tests.support.kfctl.identities import aged, of_another_cluster
from tests.support.kfctl.machine import Machine

CA_CERT_HASH = "sha256:" + "0" * 64
TOKEN = "abcdef.0123456789abcdef"
FLEET_ADDRESS = "192.0.2.254:7444"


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
def w3(cluster):
    return Machine(cluster, "w3")


def command(cluster, flags=""):
    """Return a new join command, without the word kfctl."""
    return cluster.json(f"token create {flags}")["joinCommand"].removeprefix("kfctl ")


def readmission(cluster, name):
    return cluster.json(f"node readmit {name}")["joinCommand"].removeprefix("kfctl ")


def member(cluster, name):
    """Return a node's machine, with the file by which kfctl knows that it has cluster data."""
    machine = Machine(cluster, name)
    files.write(machine.path(paths.KUBERNETES / "kubelet.conf"), "")
    return machine


def test_join_enrols_starts_agent_and_follows_operation(cluster, w3):
    files.write(w3.path(paths.AGENT_CONFIG), "logLevel: debug\n")
    result = w3.kfctl(f"{command(cluster)} --ignore-preflight-errors=NumCPU")
    assert (result.exit_code, "w3 joined" in result.stdout) == (0, True), result.output
    record = cluster.coordinator.records.host("w3")
    assert (record.joined, record.address, record.ignored_checks) == (True, w3.host.address, ("NumCPU",))
    assert (w3.identity.common_name, cluster.json("token list")) == ("w3", [])
    assert sorted(path.name for path in w3.path(paths.IDENTITY).iterdir()) == ["ca.crt", "tls.crt", "tls.key"]
    assert w3.agent_settings == {"logLevel": "debug", "coordinator": [FLEET_ADDRESS]}
    assert w3.services == ["restart the agent"]


async def test_the_facts_of_an_enrolment_describe_this_machine(monkeypatch):
    monkeypatch.setattr(this_host, "hostname", lambda: "w1")
    facts = await this_host.facts("127.0.0.1")
    assert (facts.hostname, facts.address, facts.architecture) == ("w1", "127.0.0.1", os.uname().machine)
    assert facts.memory > 0


@pytest.mark.parametrize("there", [None, paths.KUBERNETES / "kubelet.conf", paths.ETCD_DATA / "member/snap/db"])
def test_enrolment_reports_whether_host_has_cluster_data(cluster, there):
    w1 = Machine(cluster, "w1")
    shutil.rmtree(w1.path(paths.IDENTITY))
    if there:
        files.write(w1.path(there), "")
    assert w1.kfctl(readmission(cluster, "w1")).exit_code == 0
    assert calls.started(cluster) == ([] if there else ["join"])


def test_joining_a_new_cluster_discards_a_leftover_spec_and_its_term(cluster, w3):
    files.write(w3.path(paths.SPEC), '{"term": 7}')
    assert w3.kfctl(command(cluster)).exit_code == 0
    assert not w3.path(paths.SPEC).exists()


def test_repeated_join_enrols_once(cluster, w3):
    line, enrolments = command(cluster), calls.record(cluster, "Enrol")
    assert w3.kfctl(line).exit_code == 0
    assert "w3 is already a member" in w3.kfctl(line).stdout
    assert (len(enrolments), w3.services) == (1, ["restart the agent", "start the agent"])


def test_join_switches_to_coordinator_restored_on_another_host(cluster):
    w1, enrolments = member(cluster, "w1"), calls.record(cluster, "Enrol")
    w1.point_agent_at("192.0.2.9")
    assert w1.kfctl(command(cluster)).exit_code == 0
    assert (w1.agent_settings, enrolments) == ({"coordinator": [FLEET_ADDRESS]}, [])


def test_concurrent_joins_both_succeed_and_enrol_once(cluster, w3):
    async def twice(*arguments):
        await asyncio.gather(join(*arguments), join(*arguments))

    enrolments = calls.record(cluster, "Enrol")
    w3.replaced["kfctl.commands.join.join"] = twice
    result = w3.kfctl(command(cluster))
    assert (result.exit_code, result.stdout.count("w3 joined"), len(enrolments)) == (0, 2, 1)


def test_failed_join_resumes_without_new_enrolment(cluster, w3):
    line, requests = command(cluster), calls.record(cluster, "Enrol", "WatchOwnOperation")
    w3.host.preflight = (Check("Mem", "error", "too little memory"),)
    failed = w3.kfctl(line)
    assert (failed.exit_code, "too little memory" in failed.stderr) == (1, True)
    w3.host.preflight = ()
    assert w3.kfctl(f"{line} --ignore-preflight-errors=Mem").exit_code == 0
    assert (calls.started(cluster), cluster.operation().status) == (["join"], "succeeded")
    _, *watches = requests
    watched = [(request.resume, list(request.ignored_checks)) for request in watches]
    assert watched == [(False, []), (False, []), (True, ["Mem"])]


def test_retried_enrolment_reuses_its_key(cluster, w3):
    """The coordinator accepts a used token only with the same key."""

    def lose(_answer):
        raise rpc.failure("the answer was lost\n")

    line = command(cluster)
    cluster.simulation.tap.after["Enrol"] = lose
    assert (w3.kfctl(line).exit_code, cluster.json("token list")) == (4, [])
    del cluster.simulation.tap.after["Enrol"]
    assert w3.kfctl(line).exit_code == 0


def test_host_unknown_to_coordinator_enrols_again(cluster):
    w1 = member(cluster, "w1")
    revoked = w1.identity.key
    cluster.call("RevokeHost", name="w1")
    result = w1.kfctl(readmission(cluster, "w1"))
    assert (result.exit_code, "no longer valid" in result.stdout) == (0, True)
    assert w1.identity.key != revoked


def test_host_with_expired_certificate_is_readmitted_with_new_key(cluster):
    w1, watches = member(cluster, "w1"), calls.record(cluster, "WatchOwnOperation")
    expired = aged(w1.identity, cluster.coordinator.pki.fleet_ca, days_left=-1)
    expired.save(w1.path(paths.IDENTITY))
    output = w1.kfctl(readmission(cluster, "w1")).stdout
    assert "certificate expired at 20" in output
    assert "w1 was readmitted" in output
    assert w1.identity.lifetime_remaining > 0
    assert w1.identity.key != expired.key
    assert (watches, w1.services) == ([], ["restart the agent"])


def test_join_fails_on_member_of_another_cluster(cluster, w3):
    of_another_cluster("w3").save(w3.path(paths.IDENTITY))
    w3.point_agent_at("10.9.9.9")
    line, requests = command(cluster), calls.record(cluster)
    result = w3.kfctl(line)
    assert (result.exit_code, "member of another cluster" in result.stderr) == (1, True)
    assert (w3.services, requests) == ([], [])


def test_join_enrols_again_with_coordinator_restored_from_before_a_fleet_ca_rotation(cluster):
    def reject_handshake(_request):
        raise rpc.failure("Socket closed")

    w1, unknown = member(cluster, "w1"), of_another_cluster("w1")
    line = readmission(cluster, "w1")
    cluster.simulation.tap.before["WatchOwnOperation"] = reject_handshake
    assert w1.kfctl(line).exit_code == 4, "without a second CA, the coordinator is only unavailable"
    Identity(unknown.key, unknown.certificate, w1.identity.ca + unknown.ca).save(w1.path(paths.IDENTITY))
    assert "w1 was readmitted" in w1.kfctl(line).stdout
    assert w1.identity.key != unknown.key


def test_token_is_not_sent_if_agent_is_not_installed(cluster, w3, binaries):
    fake_binary(binaries, "systemctl", "exit 5")
    w3.replaced["kfctl.local.this_host.stop_service"] = this_host.stop_service
    enrolments = calls.record(cluster, "Enrol")
    result = w3.kfctl(command(cluster))
    assert (result.exit_code, "kubefort-agent.service is not installed" in result.stderr, enrolments) == (1, True, [])


def test_token_is_not_sent_if_ca_cert_hash_differs(cluster, w3):
    line = command(cluster).replace(cluster.coordinator.pki.ca_cert_hash, CA_CERT_HASH)
    requests = calls.record(cluster)
    result = w3.kfctl(line)
    assert (result.exit_code, "CA certificate hash" in result.stderr, requests) == (1, True, [])
    assert not w3.path(paths.IDENTITY).exists()


def test_rejected_token_leaves_host_unchanged(cluster, w3):
    line = command(cluster, "--ttl 1m")
    cluster.wait(61)
    result = w3.kfctl(line)
    assert (result.exit_code, "expired" in result.stderr, w3.services) == (1, True, [])
    assert not w3.path(paths.IDENTITY / "tls.crt").exists()
    assert not w3.path(paths.AGENT_CONFIG).exists()


def test_dry_run_changes_nothing(cluster, w3):
    line = command(cluster)
    (token,), requests = cluster.json("token list"), calls.record(cluster)
    assert f"with token {token['id']}\n" in w3.kfctl(f"{line} --dry-run").stdout
    assert (requests, w3.services) == ([], [])
    assert not w3.path(paths.IDENTITY).exists()
