"""One coordinator upgrades Kubefort from the last release, and rolls back broken packages. The tests run in order.

The journey `self-upgrade` has three coordinators.
"""

from pathlib import Path

import pytest
from kubefort import __version__
from kubefort.migrations import last_release

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks, releases, self_upgrade
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.operator import Operator
from tests.support.cluster.self_upgrade import installed

pytestmark = pytest.mark.timeout(1800)

BAD = f"{__version__}+bad"


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    packages = releases.last_release_packages()
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 1)
    operator.packages = packages
    operator.build_from_file()
    self_upgrade.copy_packages(operator.first)
    return operator


def test_coordinator_that_does_not_start_is_rolled_back(operator: Operator, tmp_path: Path) -> None:
    releases.release(tmp_path, BAD, releases.FAILS_AT_ONCE)
    operator.first.put(tmp_path, "/root/bad")
    refusal = operator.first.run("kfctl", "self-upgrade", BAD, "--packages=/root/bad", check=False)
    assert f"no packages for Kubefort {last_release.VERSION}" in refusal
    command = (*self_upgrade.command(BAD, "/root/bad"), "--rollback-timeout=10s")
    code, output = operator.first.run_coded(*command, check=False, timeout=400)
    assert (code, "cp1 rolled back" in output, "did not confirm" in output) == (1, True, True), output
    assert installed(*operator.hosts) == {last_release.VERSION}
    checks.nothing_to_change(operator)


def test_coordinator_that_has_migrated_its_state_is_rolled_back(operator: Operator) -> None:
    self_upgrade.fail_late_and_confirm_state(operator, operator.first, "--rollback-timeout=45s")
    checks.nothing_to_change(operator)
    operator.retry("kfctl status finds no error", lambda: operator.first.run("kfctl", "status"), 120)


def test_self_upgrade_survives_power_cut(operator: Operator, lab: Lab) -> None:
    first, worker = operator.hosts
    list_processes = ("pgrep", "-x", "etcd|kubelet|kube-apiserver")
    before = first.run(*list_processes)
    with BackgroundCommand(first, *self_upgrade.command()) as upgrade:
        operator.retry("dpkg is running on w1", lambda: worker.run("pgrep", "-x", "dpkg"), 400)
        assert installed(first) == {__version__}
        lab.cut_power(worker)
        lab.restore_power(worker)
        upgrade.succeed()
    assert installed(worker) == {__version__}
    assert first.run(*list_processes) == before
    checks.nothing_to_change(operator)
    for host in operator.hosts:
        assert "self-upgrade" not in host.run("ls", "/var/lib/kubefort", "/etc/systemd/system")
