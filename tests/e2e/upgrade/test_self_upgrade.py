"""Kubefort upgrades itself from its first release, and rolls back broken packages. The tests run in order."""

from pathlib import Path

import pytest
from kubefort import __version__

from tests.lab import Host, Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.operator import Operator
from tests.support.cluster.releases import FIRST, first_release, release

pytestmark = pytest.mark.timeout(1800)

BAD, GOOD = f"{__version__}+bad", f"{__version__}+good"


@pytest.fixture(scope="module")
def operator(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Operator:
    former = first_release(tmp_path_factory.mktemp("former"))
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 1)
    operator.packages = former
    operator.build_from_file()
    operator.first.put(former, "/root/former")
    return operator


def installed(host: Host) -> set[str]:
    return {*host.run("dpkg-query", "--show", "--showformat=${db:Status-Abbrev}${Version}\n", "kubefort").splitlines()}


def test_coordinator_that_does_not_start_is_rolled_back(operator: Operator, tmp_path: Path) -> None:
    release(tmp_path, BAD, broken="kubefort-coordinator")
    operator.first.put(tmp_path, "/root/bad")
    command = ("kfctl", "self-upgrade", BAD, "--packages=/root/bad", "--rollback-timeout=10s")
    assert f"no packages for Kubefort {FIRST}" in operator.first.run(*command, check=False)
    code, output = operator.first.run_coded(*command, "--packages=/root/former", check=False, timeout=400)
    assert (code, "cp1 rolled back" in output, "did not confirm" in output) == (1, True, True), output
    assert [installed(host) for host in operator.hosts] == [{f"ii {FIRST}"}] * 2
    checks.nothing_to_change(operator)


def test_self_upgrade_survives_power_cut(operator: Operator, lab: Lab, tmp_path: Path) -> None:
    first, worker = operator.hosts
    release(tmp_path, GOOD)
    first.put(tmp_path, "/root/good")
    list_processes = ("pgrep", "-x", "etcd|kubelet|kube-apiserver")
    before = first.run(*list_processes)
    with BackgroundCommand(first, "kfctl", "self-upgrade", GOOD, "--packages=/root/good") as upgrade:
        operator.retry("dpkg is running on w1", lambda: worker.run("pgrep", "-x", "dpkg"), 400)
        assert installed(first) == {f"ii {GOOD}"}
        lab.cut_power(worker)
        lab.restore_power(worker)
        upgrade.succeed()
    assert installed(worker) == {f"ii {GOOD}"}
    assert first.run(*list_processes) == before
    checks.nothing_to_change(operator)
    for host in operator.hosts:
        assert "self-upgrade" not in host.run("ls", "/var/lib/kubefort", "/etc/systemd/system")
