"""A rolling reboot of three control-plane hosts and two workers, one of them a virtual machine, fails no request."""

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import rolling_reboot, services
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(7200)


def test_rebooting_all_hosts_causes_no_downtime(lab: Lab) -> None:
    vm = lab.create("vm1", "trixie", wait=False, vm=True)
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 1)
    containers = operator.hosts[1:]
    operator.workers.append(vm)
    services.configure(operator, 4)
    with operator.steps.step("first boot of vm1"):
        vm.wait_boot()
    operator.install()
    operator.init()
    for host in (vm, *containers):  # the emulated host joins while the others take no CPU time
        operator.join(host)
    operator.wait_for_coordinators()
    rolling_reboot.without_downtime(operator, rolling_reboot.deploy(operator))
    print(operator.steps.table())
