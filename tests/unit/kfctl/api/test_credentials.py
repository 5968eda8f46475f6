"""Listing and revoking operators, and automatic renewal of the operator certificate."""

import datetime
import json

import pytest
from kfctl.api import credentials

from tests.support.kfctl import calls
from tests.support.kfctl.cli import fake_binary
from tests.support.kfctl.identities import aged


def age_certificate(cluster, days_left):
    admin = credentials.read(cluster.admin_config)
    old = aged(admin.identity, cluster.coordinator.pki.fleet_ca, days_left=days_left)
    credentials.save(cluster.admin_config, credentials.admitted(admin.address, old))


@pytest.fixture
def config(cluster):
    """Return the admin's kfctl.json, with a certificate that has 100 of 400 days left."""
    age_certificate(cluster, days_left=100)
    return cluster.admin_config


def test_expiring_certificate_is_renewed_once_with_same_key(cluster, config):
    before, renewals = credentials.load(config), calls.record(cluster, "RenewIdentity")
    assert before.identity.lifetime_remaining < 1 / 3
    assert cluster.kfctl("nodes").exit_code == 0
    after = credentials.load(config)
    assert after.identity.expires - before.identity.expires > datetime.timedelta(days=260)
    assert (after.identity.key, after.identity.common_name) == (before.identity.key, "admin")
    assert config.stat().st_mode & 0o777 == 0o600
    assert cluster.kfctl("nodes").exit_code == 0
    assert len(renewals) == 1


def test_failed_renewal_is_a_warning(cluster, config):
    before = config.read_bytes()
    calls.refuse(cluster, "RenewIdentity", "not today")
    result = cluster.kfctl("nodes")
    assert result.exit_code == 0
    assert result.stderr.startswith("warning: ")
    assert "not today" in result.stderr
    assert config.read_bytes() == before


def test_unwritable_configuration_is_a_warning(cluster, config, monkeypatch):
    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(credentials, "save", full)
    result = cluster.kfctl("nodes")
    assert result.exit_code == 0
    assert f"{config}: No space left on device" in result.stderr


def test_expired_certificate_error_suggests_init(cluster, binaries):
    fake_binary(binaries, "systemctl", "")
    age_certificate(cluster, days_left=-1)
    requests = calls.record(cluster)
    result = cluster.kfctl("nodes")
    assert result.exit_code == 1
    assert "expired" in result.output
    assert "`kfctl init`" in result.output
    doctor = cluster.kfctl("doctor -o json")
    assert [finding["reason"] for finding in json.loads(doctor.stdout)] == ["OperatorCertificateExpired"]
    assert requests == []


def test_node_revoke_requires_confirmation(cluster):
    assert cluster.kfctl("node revoke w1", input="n\n").exit_code == 1
    assert cluster.coordinator.records.host("w1").key_hashes
    assert cluster.json("node revoke w1 --yes") == {"status": "revoked", "host": "w1"}
    assert not cluster.coordinator.records.host("w1").key_hashes


def test_operator_list_marks_the_caller(cluster):
    cluster.add_operator("alice", "viewer")
    assert [line.split() for line in cluster.kfctl("operator list").stdout.splitlines()] == [
        ["OPERATOR", "ROLE", "KEYS", "CREATED", "BY"],
        ["admin*", "admin", "1", "-"],
        ["alice", "viewer", "1", "admin"],
    ]
    first = cluster.json("operator list")[0]
    assert first == {"name": "admin", "role": "admin", "keys": 1, "createdBy": "", "caller": True}


def test_operator_revoke_requires_confirmation(cluster):
    alice = cluster.add_operator("alice", "admin")
    assert cluster.kfctl("operator revoke alice", input="n\n").exit_code == 1
    token = cluster.json("token create", config=alice)["token"][:6]
    revoked = cluster.json("operator revoke alice --yes")
    assert revoked == {"status": "revoked", "operator": "alice", "deletedTokens": [token]}
    assert cluster.kfctl("nodes", config=alice).exit_code == 1
