"""Bring a cluster back with `kfctl restore`."""

from __future__ import annotations

import json
import tempfile
from pathlib import Path

from tests.support.cluster import checks, restores
from tests.support.cluster.operator import Operator

SNAPSHOT = "before"


def _secrets(operator: Operator) -> set[str]:
    """Return the names of the Secrets. The API server decrypts each one that it lists."""
    return {each["metadata"]["name"] for each in operator.get("secrets")["items"]}


def _add_secret(operator: Operator, name: str) -> None:
    operator.kubectl("create", "secret", "generic", name, "--from-literal=word=kept")


def a_snapshot_brings_back_a_lost_quorum(operator: Operator) -> None:
    """The restore refuses a healthy etcd, and lost hosts that the operator has not named. Those rejoin at boot."""

    def revision() -> int:
        return int(json.loads(operator.kubectl("get", "--raw=/api/v1/configmaps"))["metadata"]["resourceVersion"])

    def refusal() -> str:
        code, output = operator.first.run_coded("kfctl", *restore, check=False, timeout=120)
        assert code == 1, output
        return output

    restore = ("restore", f"--snapshot={SNAPSHOT}", "--yes")
    lost = operator.control_planes[1:]
    _add_secret(operator, "in-the-snapshot")
    saved = _secrets(operator)
    operator.kfctl("etcd", "snapshot", "save", SNAPSHOT, timeout=300)
    assert "still has quorum" in refusal()
    _add_secret(operator, "after-the-snapshot")
    last = revision()

    operator.lab.cut_power(*lost)
    operator.retry(
        "doctor names the lost quorum",
        lambda: "EtcdQuorumLost" in operator.first.run("kfctl", "doctor", "-ojson", check=False, timeout=120),
        180,
    )
    names = ",".join(host.name for host in lost)
    assert f"--lost {names}" in refusal()
    operator.kfctl(*restore, f"--lost={names}", timeout=900)
    assert _secrets(operator) == saved
    assert revision() > last

    operator.lab.restore_power(*lost)
    checks.cluster_works(operator, 900)
    assert _secrets(operator) == saved


def a_backup_brings_back_the_cluster_on_a_new_host(operator: Operator) -> None:
    _add_secret(operator, "in-the-backup")
    saved = _secrets(operator)
    lost = operator.hosts
    with tempfile.TemporaryDirectory() as directory:
        new = operator.lab.create("new1", operator.suite)
        backup, flags = restores.back_up_to_a_key(operator.first, Path(directory), new)
        _add_secret(operator, "after-the-backup")
        operator.lab.remove(*lost)
        restore = restores.prepare_new_host(operator, new, backup, *lost)
    operator.control_planes[:] = [new]
    foreign = f"--ca-cert-hash=sha256:{'0' * 64}"
    code, output = new.run_coded(*restore, *flags, foreign, "--yes", check=False, timeout=120)
    assert (code, flags[-1].partition("=")[2] in output) == (1, True), output
    print(new.run(*restore, *flags, "--yes", timeout=600))
    restores.confirm_operators(new)
    assert _secrets(operator) == saved
