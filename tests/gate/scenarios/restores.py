"""Bring a cluster back with `kfctl restore`."""

import json
import tempfile
from pathlib import Path

from tests.support.cluster import checks, restores
from tests.support.cluster.operator import Operator

SNAPSHOT = "before"


def _secrets(operator: Operator) -> set[str]:
    """Return the names of the Secrets. The API server decrypts each one that it lists."""
    return {secret["metadata"]["name"] for secret in operator.get("secrets")["items"]}


def _add_secret(operator: Operator, name: str) -> None:
    operator.kubectl("create", "secret", "generic", name, "--from-literal=word=kept")


def a_snapshot_brings_back_a_lost_quorum(operator: Operator) -> None:
    """The restore refuses a healthy etcd, and lost hosts that the operator has not named. Those rejoin at boot."""

    restore = ("restore", f"--snapshot={SNAPSHOT}", "--yes")

    def revision() -> int:
        configmaps = json.loads(operator.kubectl("get", "--raw=/api/v1/configmaps"))
        return int(configmaps["metadata"]["resourceVersion"])

    def refusal() -> str:
        """Try the restore without --lost, assert that it is refused, and return the message."""
        code, output = operator.first.run_coded("kfctl", *restore, check=False, timeout=120)
        assert code == 1, output
        return output

    def doctor_names_lost_quorum() -> bool:
        report = operator.first.run("kfctl", "doctor", "-ojson", check=False, timeout=120)
        return "EtcdQuorumLost" in report

    lost = operator.control_planes[1:]
    _add_secret(operator, "in-the-snapshot")
    saved = _secrets(operator)
    operator.kfctl("etcd", "snapshot", "save", SNAPSHOT, timeout=300)
    assert "still has quorum" in refusal()
    _add_secret(operator, "after-the-snapshot")
    revision_before_restore = revision()

    operator.lab.cut_power(*lost)
    operator.retry("doctor names the lost quorum", doctor_names_lost_quorum, 180)
    lost_names = ",".join(host.name for host in lost)
    assert f"--lost {lost_names}" in refusal()
    operator.kfctl(*restore, f"--lost={lost_names}", timeout=900)
    assert _secrets(operator) == saved
    assert revision() > revision_before_restore

    operator.lab.restore_power(*lost)
    checks.cluster_works(operator, 900)
    assert _secrets(operator) == saved


def a_backup_brings_back_the_cluster_on_a_new_host(operator: Operator) -> None:
    _add_secret(operator, "in-the-backup")
    saved = _secrets(operator)
    lost = operator.hosts
    with tempfile.TemporaryDirectory() as directory:
        new_host = operator.lab.create("new1", operator.suite)
        backup, flags = restores.back_up_to_a_key(operator.first, Path(directory), new_host)
        _add_secret(operator, "after-the-backup")
        operator.lab.remove(*lost)
        restore = restores.prepare_new_host(operator, new_host, backup, *lost)
    operator.control_planes[:] = [new_host]
    # A restore with the hash of another CA is refused, and the message shows the hash of the backup's CA.
    wrong_hash_flag = f"--ca-cert-hash=sha256:{'0' * 64}"
    right_hash = flags[-1].partition("=")[2]
    code, output = new_host.run_coded(*restore, *flags, wrong_hash_flag, "--yes", check=False, timeout=120)
    assert code == 1, output
    assert right_hash in output, output
    print(new_host.run(*restore, *flags, "--yes", timeout=600))
    restores.confirm_operators(new_host)
    assert _secrets(operator) == saved
