"""The agent checks every artifact in a spec itself, and a replica's copy of a bundle includes its signature."""

from pathlib import Path
from typing import Any

import pytest
from kubefort.errors import Refused
from kubefort.model.hosts.spec import (
    Artifact,
    EtcdMembership,
    EtcdRestore,
    RestoreCheck,
    SelfUpgradeSpec,
    SmokeTestSpec,
    Upgrade,
)
from kubefort.system import files
from kubefort_agent.core.reconcile.spec_file import SpecFile
from kubefort_agent.core.resources.coordinator import BundleCopy
from kubefort_agent.system import Host
from msgspec.structs import replace

from tests.support.agent.specs import WORKER

GOOD = Artifact("image", "pause", "0" * 64, 1, "registry.example:5000/k8s/pause:3.10", "1.7.24~ds1")
HOSTILE: list[dict[str, Any]] = [
    {"name": "../../../etc/cron.d/x"},
    {"name": "/etc/cron.d/x", "kind": "file"},
    {"sha256": "../../etc/shadow"},
    {"size": -1},
    {"ref": "--privileged"},
    {"ref": "pause:1\nExecStartPre=/bin/sh"},
    {"version": "1\n"},
]


def places(artifact: Artifact) -> list[dict[str, Any]]:
    return [
        {"artifacts": (artifact,)},
        {"snapshots": (artifact,)},
        {"bundles": {"v1.36.2": (artifact,)}},
        {"upgrade": Upgrade("v1.36.3", (artifact,), "node")},
        {"smoke_test": SmokeTestSpec("1", (artifact,))},
        {"self_upgrade": SelfUpgradeSpec(1, "0.2.0~rc1", (artifact,), (), 60)},
        {"self_upgrade": SelfUpgradeSpec(1, "0.2.0~rc1", (), (artifact,), 60)},
        {"etcd": EtcdMembership((), "new", restore=EtcdRestore(artifact))},
        {"restore_check": RestoreCheck("t", artifact)},
    ]


def test_hostile_artifact_is_refused_everywhere_in_a_spec(tmp_path: Path) -> None:
    specs = SpecFile(tmp_path / "spec.json")
    for changes in (
        *(place for fields in HOSTILE for place in places(replace(GOOD, **fields))),
        {"self_upgrade": SelfUpgradeSpec(1, "1\nExecStartPre=/bin/sh", (), (), 60)},
        {"containerd": "-oAPT::Update::Pre-Invoke=x"},
    ):
        with pytest.raises(Refused):
            specs.accept(replace(WORKER, **changes), "n1")
    assert specs.spec is None
    assert all(specs.accept(replace(WORKER, **each), "n1") for each in (*places(GOOD), {"containerd": "1:1.7.27-1"}))


async def test_replica_fetches_a_new_signature(tmp_path: Path) -> None:
    host, names = Host(tmp_path), ("manifest.json.sig", "manifest.json")
    directory = host.path(BundleCopy("v1.36.2", ()).directory)
    for name in names:
        files.write(directory / name, name)
    copy = BundleCopy("v1.36.2", tuple(Artifact("file", name, files.sha256(directory / name), 1) for name in names))
    assert not await copy.diff(host)
    files.write(directory / names[0], "by an earlier key")
    assert await copy.diff(host)
