"""Recover with a backup after losing the coordinator's host."""

from pathlib import Path

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator
from tests.support.cluster.restores import back_up, connected, prepare_restore

pytestmark = pytest.mark.timeout(3000)

ENCRYPTION_CONFIG = "/var/lib/kubefort/secrets/encryption-config"


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 1)
    operator.settings["store"] = "sqlite"
    operator.build_from_file()
    checks.deploy_echo(operator)
    checks.cluster_works(operator)
    return operator


def test_coordinator_is_restored_on_another_control_plane_host(operator: Operator, lab: Lab, tmp_path: Path) -> None:
    lost, successor = operator.control_planes[:2]
    backup = back_up(lost, tmp_path)
    operator.kubectl("create", "secret", "generic", "kept", "--from-literal=key=value")
    lost.run("kfctl", "certs", "rotate", "encryption-key", timeout=1200)
    config = successor.run("cat", ENCRYPTION_CONFIG)
    lab.cut_power(lost)
    restore = prepare_restore(operator, successor, backup, lost)
    code, output = successor.run_coded(*restore[:-1], "--yes", check=False, timeout=120)
    assert (code, f"--lost {lost.name}" in output) == (1, True), output
    print(successor.run(*restore, "--yes", timeout=600))
    others = {host.name for host in operator.hosts if host is not lost}
    operator.retry("every agent finds the coordinator", lambda: connected(successor) == others, 300)
    successor.run("kfctl", "node", "remove", lost.name, "--no-drain", "--force", "--yes", timeout=300)
    operator.control_planes.remove(lost)
    assert successor.run("cat", ENCRYPTION_CONFIG) == config, "the backup lacks the key that the hosts use"
    assert "key2-" in successor.run("cat", "/var/lib/kubefort/coordinator/secrets/version-2/encryption-config")
    assert "kept" in {each["metadata"]["name"] for each in operator.get("secrets")["items"]}
    checks.nothing_to_change(operator)
    checks.cluster_works(operator)
