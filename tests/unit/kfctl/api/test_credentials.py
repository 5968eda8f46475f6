"""Operators: listed, revoked, and certificates that renew themselves."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from kfctl.api import credentials
from kubefort.errors import Refused
from kubefort.model.cluster import Cluster
from kubefort.model.overview import Overview

from tests.support.kfctl.cli import Kfctl
from tests.support.kfctl.fake_coordinator import FakeCoordinator, Running


@pytest.fixture
def config(coordinator: Running, kfctl: Kfctl, tmp_path: Path) -> Path:
    """kfctl.json with a certificate that has 100 days of 400 left; the next ones are fresh."""
    path, ca = tmp_path / "kfctl.json", coordinator.fake.ca
    coordinator.fake.overview = Overview("9.9.9", 1000.0, Cluster("v1.36.2"))
    ca.days_used, ca.days_left = 300, 100
    credentials.save(path, credentials.admitted(f"127.0.0.1:{coordinator.port}", ca.identity("admin@test")))
    ca.days_used, ca.days_left = 0, 365
    return path


def test_a_certificate_near_its_end_is_renewed_once_and_keeps_its_key(
    config: Path, kfctl: Kfctl, fake: FakeCoordinator
) -> None:
    before = credentials.load(config)
    assert before.identity.lifetime_remaining < 1 / 3
    assert kfctl("nodes").exit_code == 0
    after = credentials.load(config)
    assert after.identity.lifetime_remaining > 0.9
    assert (after.identity.key, after.identity.common_name) == (before.identity.key, "admin@test")
    assert config.stat().st_mode & 0o777 == 0o600
    assert kfctl("nodes").exit_code == 0
    assert len(fake.requests("RenewIdentity")) == 1


def test_a_renewal_that_fails_is_a_warning(config: Path, kfctl: Kfctl, fake: FakeCoordinator) -> None:
    before = config.read_bytes()
    fake.failures["RenewIdentity"] = Refused("not today")
    result = kfctl("nodes")
    assert result.exit_code == 0
    assert "warning: the operator's certificate cannot be renewed: not today" in result.stderr
    assert config.read_bytes() == before


def test_a_configuration_that_cannot_be_written_is_a_warning(
    config: Path, kfctl: Kfctl, fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(credentials, "save", full)
    result = kfctl("nodes")
    assert result.exit_code == 0
    assert f"{config}: No space left on device" in result.stderr


def test_a_certificate_that_ended_says_where_a_new_one_is_made(
    coordinator: Running, kfctl: Kfctl, fake: FakeCoordinator, tmp_path: Path
) -> None:
    who = credentials.admitted(f"127.0.0.1:{coordinator.port}", fake.ca.ended("admin@test"))
    credentials.save(tmp_path / "kfctl.json", who)
    for command in ("nodes", "doctor"):
        result = kfctl(command)
        assert result.exit_code == 1
        assert "certificate in" in result.output
        assert "on the coordinator's host, as root, `kfctl init` makes a new one" in result.output
    assert fake.asked == []


def test_a_host_is_revoked_after_a_yes_only(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    assert kfctl("node", "revoke", "w1", input="n\n").exit_code == 1
    assert fake.requests("RevokeHost") == []
    assert json.loads(kfctl("node", "revoke", "w1", "--yes", "-o", "json").stdout) == {
        "status": "revoked",
        "host": "w1",
    }
    assert [each.name for each in fake.requests("RevokeHost")] == ["w1"]


def test_operators_are_listed_with_the_one_who_asks(kfctl: Kfctl) -> None:
    assert [line.split() for line in kfctl("operator", "list").stdout.splitlines()] == [
        ["OPERATOR", "KEYS"],
        ["root@cp1*", "2"],
        ["admin@laptop", "1"],
    ]
    first = json.loads(kfctl("operator", "list", "-o", "json").stdout)[0]
    assert first == {"name": "root@cp1", "keys": 2, "caller": True}


def test_an_operator_is_revoked_after_a_yes_only(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    assert kfctl("operator", "revoke", "admin@laptop", input="n\n").exit_code == 1
    assert fake.requests("RevokeOperator") == []
    result = kfctl("operator", "revoke", "admin@laptop", "--yes", "-o", "json")
    assert json.loads(result.stdout) == {"status": "revoked", "operator": "admin@laptop"}
    assert [each.name for each in fake.requests("RevokeOperator")] == ["admin@laptop"]
