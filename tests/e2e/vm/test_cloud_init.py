"""A virtual machine without Kubefort boots with a NoCloud volume while the coordinator is stopped, and joins."""

import pytest

from tests.lab import Lab, artifacts, vm
from tests.support.cluster import unattended
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(3600)


def test_first_boot_installs_waits_through_a_power_cut_and_joins_once(lab: Lab) -> None:
    operator = Operator.with_hosts(lab, "trixie", artifacts.CURRENT, 1, 0, with_vip=False)
    operator.install()
    unattended.serve_packages(operator)
    operator.init()
    data = unattended.user_data(operator, "--uses=3", "--label=pool=batch")
    token = unattended.token_of(data)
    operator.first.run("systemctl", "stop", unattended.COORDINATOR)
    vm.write_seed(operator.first.directory, "vm1", unattended.seed(data, "vm1"))
    with operator.steps.step("first boot, until kfctl join waits"):
        host = lab.create("vm1", "trixie+cloud-init", wait=False, vm=True)
        unattended.wait_until_waiting(operator, host, token)
    with operator.steps.step("power cut, until kfctl join waits again"):
        host.cut_power()
        host.start()
        unattended.wait_until_waiting(operator, host, token)
    with operator.steps.step("start of the coordinator, until the node is Ready"):
        operator.first.run("systemctl", "start", unattended.COORDINATOR)
        unattended.check_joined(operator, host, "vm1", token)
    with operator.steps.step("boot after the join"):
        unattended.check_second_boot(operator, host, token)
    print(f"\n{operator.steps.table()}")
