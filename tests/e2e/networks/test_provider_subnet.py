"""Two hosts in a provider's subnet, whose switch lets them reach only the gateway. The tests run in order."""

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import blackout, checks, networks
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(900)

UNIT = """[Unit]
DefaultDependencies=no
Before=sysinit.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sysctl net.ipv4.conf.all.accept_redirects=0 net.ipv4.conf.eth0.accept_redirects=0
ExecStart=ip route prepend {prefix}.0/24 via {prefix}.1
[Install]
WantedBy=sysinit.target
"""
"""The machine is the gateway. Unlike a provider's, it would redirect the hosts to each other."""


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 1, with_vip=False)
    lab.partition(operator.control_planes, operator.workers)
    ping = ("ping", "-c", "1", "-w", "2", operator.workers[0].address)
    assert operator.first.run_coded(*ping, check=False)[0], "the ports are not isolated"
    for host in operator.hosts:
        host.write("/etc/systemd/system/provider.service", UNIT.format(prefix=host.address.rpartition(".")[0]))
        host.run("systemctl", "enable", "--now", "provider.service")
        host.run("sync", "--file-system", "/etc")
    operator.first.run(*ping)
    return operator


def test_pods_and_a_service_work_across_hosts(operator: Operator) -> None:
    operator.build_from_file()
    checks.deploy_echo(operator)
    networks.tunnel_carries_pods(operator, mtu=1500)


def test_cluster_returns_after_a_power_cut(operator: Operator) -> None:
    blackout.survive(operator)
    networks.tunnel_carries_pods(operator, mtu=1500)
    print(operator.steps.table())
