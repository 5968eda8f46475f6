"""Fixtures for the tests of `kfctl apply`."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.lifecycle.apply import planner
from kubefort_coordinator.registry import with_features


@pytest.fixture
def coordinator(tmp_path: Path) -> Iterator[Coordinator]:
    (tmp_path / "state").mkdir()
    found = with_features(Coordinator(tmp_path / "state"))
    found.pki.ensure_fleet_ca()
    found.pki.ensure_cluster_keys("ECDSA-P256")
    yield found
    found.close()


@pytest.fixture
def unchecked(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the checks of the operations, which need bundles and agents."""
    monkeypatch.setattr(planner, "_check_operations", lambda *_: None)
