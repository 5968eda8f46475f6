"""`kfctl init` stops before any change if the new cluster could not enforce network policies."""

import json
import os
from pathlib import Path

import pytest
from click.testing import CliRunner
from kfctl.actions.setup import init, init_policies
from kfctl.local import coordinator_setup, disks, this_host
from kfctl.main import cli
from kubefort.errors import Refused
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.system import paths

IMAGE = {"kind": "image", "name": "kube-network-policies", "file": "a.tar", "sha256": "0" * 64, "size": 1, "ref": "a:1"}
NO_MODULE = Check("NetworkPolicies", "error", "no nft_queue", "set networkPolicies: ignored")
OTHER_ERROR = Check("Port-6443", "error", "in use")


@pytest.mark.parametrize(
    ("artifacts", "check", "flags", "is_refused"),
    [
        ([IMAGE], OTHER_ERROR, [], False),
        ([IMAGE], NO_MODULE, [], True),
        ([], OTHER_ERROR, ["--dry-run"], True),
        ([], OTHER_ERROR, [], True),
        ([], NO_MODULE, ["--network-policies=ignored"], False),
    ],
)
def test_init_with_a_bundle(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    artifacts: list[object],
    check: Check,
    flags: list[str],
    is_refused: bool,
) -> None:
    changes = []

    async def set_up(*_: object) -> None:
        changes.append("coordinator")
        raise Refused("the test ends here")

    async def preflight(spec: NodeSpec) -> list[Check]:
        assert spec.cluster.network_policies == "enforced"
        return [check]

    async def address(*_: object) -> str:
        return "10.0.0.1"

    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(paths, "RUN", tmp_path)
    monkeypatch.setattr(init_policies, "enrolled", lambda: None)
    monkeypatch.setattr(disks, "require_data", lambda: None)
    monkeypatch.setattr(this_host, "hostname", lambda: "cp1")
    monkeypatch.setattr(init, "own_address", address)
    monkeypatch.setattr(init, "run_agent_preflight", preflight)
    monkeypatch.setattr(coordinator_setup, "coordinator", set_up)
    manifest = {"kubernetesVersion": "v1.36.2", "etcdVersion": "3.6.13", "artifacts": artifacts}
    (tmp_path / "manifest.json").write_text(json.dumps(manifest))
    result = CliRunner().invoke(cli, ["init", f"--bundle={tmp_path}", *flags])
    assert result.exit_code == 1
    assert (not changes, "networkPolicies: ignored" in result.output) == (is_refused, is_refused), result.output
