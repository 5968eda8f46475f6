"""`kfctl doctor` names each of this host's damaged files that nothing may rebuild, and no other."""

import contextlib
from collections.abc import Callable
from pathlib import Path

import pytest
from kfctl.local import damaged_files
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.settings.cluster import Cluster
from kubefort.pki.identity import new_key
from kubefort.system import files, paths
from kubefort_coordinator.core.state.store.sqlite import SqliteStore

from tests.support.damage import DAMAGES

SPEC = NodeSpec(1, Cluster("v1.34.3"), Node("cp1", "192.0.2.1", "control-plane"), "node")
KEYS = ("identity/tls.key", "coordinator/pki/fleet-ca.key", "coordinator/pki/cluster/etcd/ca.key")


@pytest.fixture
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in ("COORDINATOR", "DATABASE", "REPLICA", "IDENTITY", "LEDGER", "EDITS"):
        monkeypatch.setattr(paths, name, tmp_path / getattr(paths, name).relative_to(paths.STATE))
    monkeypatch.setattr(paths, "OPERATOR_CONFIG", tmp_path / "kfctl.json")
    for name in (*KEYS, "coordinator/pki/server.key"):
        files.write(tmp_path / name, new_key())
    files.write(tmp_path / "coordinator/secrets/vip-key-1", bytes(range(32)))
    files.write(paths.OPERATOR_CONFIG, '{"address": "a"}')
    files.write_twice(paths.LEDGER, b'[{"key": "a"}]', 0o600)
    with contextlib.closing(SqliteStore(paths.DATABASE)) as store:
        store.put("cluster", "cluster", b"{}")
    return tmp_path


def reported() -> str:
    return "\n".join(each.message for each in damaged_files.problems(SPEC, "cp1"))


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("name", [*KEYS, "coordinator/secrets/vip-key-1", "coordinator/kubefort.db", "kfctl.json"])
def test_damaged_file_is_named(state: Path, name: str, damage: Callable[[Path], None]) -> None:
    assert not reported()
    damage(state / name)
    assert reported().endswith(f": {state / name}")


@pytest.mark.parametrize("damage", DAMAGES)
def test_what_heals_is_not_reported(state: Path, damage: Callable[[Path], None]) -> None:
    damage(state / "coordinator/pki/server.key")
    damage(paths.LEDGER)
    assert not reported()
    damage(files.copy_of(paths.LEDGER))
    assert str(paths.LEDGER) in reported()
