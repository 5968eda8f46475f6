"""Listing and revoking operators, and automatic renewal of the operator certificate."""

import json
from pathlib import Path

import pytest
from kfctl.api import credentials
from kubefort.errors import Refused
from kubefort.model.reports.overview import Overview
from kubefort.model.settings.cluster import Cluster

from tests.support.kfctl.cli import Kfctl
from tests.support.kfctl.fake_coordinator import FakeCoordinator, Running


@pytest.fixture
def config(coordinator: Running, kfctl: Kfctl, tmp_path: Path) -> Path:
    """Write kfctl.json with a certificate that has 100 of 400 days left. Later certificates are valid for a year."""
    path, ca = tmp_path / "kfctl.json", coordinator.fake.ca
    coordinator.fake.overview = Overview("9.9.9", 1000.0, Cluster("v1.36.2"))
    ca.days_used, ca.days_left = 300, 100
    credentials.save(path, credentials.admitted(f"127.0.0.1:{coordinator.port}", ca.identity("admin@test")))
    ca.days_used, ca.days_left = 0, 365
    return path


def test_expiring_certificate_is_renewed_once_with_same_key(config: Path, kfctl: Kfctl, fake: FakeCoordinator) -> None:
    before = credentials.load(config)
    assert before.identity.lifetime_remaining < 1 / 3
    assert kfctl("nodes").exit_code == 0
    after = credentials.load(config)
    assert after.identity.lifetime_remaining > 0.9
    assert (after.identity.key, after.identity.common_name) == (before.identity.key, "admin@test")
    assert config.stat().st_mode & 0o777 == 0o600
    assert kfctl("nodes").exit_code == 0
    assert len(fake.requests("RenewIdentity")) == 1


def test_failed_renewal_is_a_warning(config: Path, kfctl: Kfctl, fake: FakeCoordinator) -> None:
    before = config.read_bytes()
    fake.failures["RenewIdentity"] = Refused("not today")
    result = kfctl("nodes")
    assert result.exit_code == 0
    assert result.stderr.startswith("warning: ")
    assert "not today" in result.stderr
    assert config.read_bytes() == before


def test_unwritable_configuration_is_a_warning(
    config: Path, kfctl: Kfctl, fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(credentials, "save", full)
    result = kfctl("nodes")
    assert result.exit_code == 0
    assert f"{config}: No space left on device" in result.stderr


def test_expired_certificate_error_suggests_init(
    coordinator: Running, kfctl: Kfctl, fake: FakeCoordinator, tmp_path: Path
) -> None:
    who = credentials.admitted(f"127.0.0.1:{coordinator.port}", fake.ca.expired("admin@test"))
    credentials.save(tmp_path / "kfctl.json", who)
    result = kfctl("nodes")
    assert result.exit_code == 1
    assert "expired" in result.output
    assert "`kfctl init`" in result.output
    doctor = kfctl("doctor", "-o", "json")
    assert [finding["reason"] for finding in json.loads(doctor.stdout)] == ["OperatorCertificateExpired"]
    assert fake.asked == []


def test_node_revoke_requires_confirmation(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    assert kfctl("node", "revoke", "w1", input="n\n").exit_code == 1
    assert fake.requests("RevokeHost") == []
    assert json.loads(kfctl("node", "revoke", "w1", "--yes", "-o", "json").stdout) == {
        "status": "revoked",
        "host": "w1",
    }
    assert [each.name for each in fake.requests("RevokeHost")] == ["w1"]


def test_operator_list_marks_the_caller(kfctl: Kfctl) -> None:
    assert [line.split() for line in kfctl("operator", "list").stdout.splitlines()] == [
        ["OPERATOR", "ROLE", "KEYS", "CREATED", "BY"],
        ["root@cp1*", "admin", "2", "-"],
        ["admin@laptop", "viewer", "1", "root@cp1"],
    ]
    first = json.loads(kfctl("operator", "list", "-o", "json").stdout)[0]
    assert first == {"name": "root@cp1", "role": "admin", "keys": 2, "createdBy": "", "caller": True}


def test_operator_revoke_requires_confirmation(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    assert kfctl("operator", "revoke", "admin@laptop", input="n\n").exit_code == 1
    assert fake.requests("RevokeOperator") == []
    result = kfctl("operator", "revoke", "admin@laptop", "--yes", "-o", "json")
    assert json.loads(result.stdout) == {"status": "revoked", "operator": "admin@laptop", "deletedTokens": ["abcdef"]}
    assert [each.name for each in fake.requests("RevokeOperator")] == ["admin@laptop"]
