"""With three coordinators, a rolling reboot includes the leader's host. kfctl on another host keeps following."""

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster.load import Load
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(1200)

BOOT_ID = "/proc/sys/kernel/random/boot_id"


def test_the_leader_and_the_virtual_ip_holder_reboot_without_a_failed_request(lab: Lab) -> None:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 0)
    operator.settings["store"] = "etcd"
    operator.build_from_file()
    operator.retry("kfctl works on every host", lambda: all(host.run("kfctl", "nodes") for host in operator.hosts), 60)
    (leader,) = (host for host in operator.hosts if host.run("ss", "-Hltn", "sport = :7444").strip())
    (holder,) = (host for host in operator.hosts if host.run("ip", "address", "show", "to", operator.vip).strip())
    shell = next(host for host in operator.hosts if host not in (leader, holder))
    names = sorted({leader.name, holder.name})
    before = {host.name: host.read(BOOT_ID) for host in operator.hosts}
    with Load(operator) as load:
        print(shell.run("kfctl", "node", "reboot", *names, "--yes", "--timeout=9m", timeout=600))
        load.settle()
    print(load.summary())
    assert sorted(host.name for host in operator.hosts if host.read(BOOT_ID) != before[host.name]) == names
    assert not load.failed, load.reasons()
    assert (load.lost(), load.missed()) == ([], 0)
