"""Three control-plane hosts without an IPv4 address, with the CNI plugins of the bundle. Run in order."""

import pytest

from tests.lab import Lab, bundle, network
from tests.lab.artifacts import CURRENT
from tests.lab.shell import run
from tests.support.cluster import blackout, checks
from tests.support.cluster.errors import fails
from tests.support.cluster.operator import BUNDLE, Operator

pytestmark = pytest.mark.timeout(900)

PREFIX = "fd00:77::"
GATEWAY = f"{PREFIX}1"
UNIT = """[Unit]
DefaultDependencies=no
Before=sysinit.target
[Service]
Type=oneshot
ExecStart=sysctl net.ipv6.conf.all.disable_ipv6=0
ExecStart=ip -4 address flush dev eth0
ExecStart=ip address add {address}/64 dev eth0
ExecStart=ip route add default via {gateway}
[Install]
WantedBy=sysinit.target
"""
"""Replaces the address that Docker assigns at each boot. As on a real host, the new one is tentative at first."""


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 0)
    bridge = network.bridge_name(operator.first.address)
    run("sysctl", f"net.ipv6.conf.{bridge}.disable_ipv6=0")
    run("ip", "address", "add", f"{GATEWAY}/64", "dev", bridge)
    operator.vip = f"{PREFIX}250"
    for number, host in enumerate(operator.hosts, 11):
        host.address = f"{PREFIX}{number}"
        host.write("/etc/systemd/system/ipv6-only.service", UNIT.format(address=host.address, gateway=GATEWAY))
        host.write("/etc/hosts", f"127.0.0.1 localhost\n::1 localhost\n{host.address} {host.name}\n")
        host.write("/etc/resolv.conf", f"nameserver {GATEWAY}\n")
        host.run("systemctl", "enable", "--now", "ipv6-only.service")
        host.run("dpkg", "--purge", "containernetworking-plugins")
        host.run("sync", "--file-system", "/etc")
    operator.install()
    return operator


def has_only_ipv6(operator: Operator) -> None:
    assert not any(host.run("ip", "-4", "-oneline", "address", "show", "scope", "global") for host in operator.hosts)
    assert all(address.startswith("fd00:60:") for _, address in checks.echo_pods(operator).values())
    assert operator.get("service", checks.ECHO)["spec"]["clusterIP"].startswith("fd00:61:")


def test_init_refuses_the_default_subnets(operator: Operator) -> None:
    operator.first.put(bundle.ensure(CURRENT), BUNDLE)
    fails(operator.first, *operator.init_command(), says=(r"\[Address\]", "10.96.0.0/12"))


def test_init_and_join_build_a_cluster(operator: Operator) -> None:
    print(operator.init("--pod-network-cidr=fd00:60::/48", "--service-cidr=fd00:61::/112"))
    for host in operator.hosts[1:]:
        operator.join(host)
    operator.wait_for_coordinators()
    checks.deploy_echo(operator)
    checks.cluster_works(operator)
    has_only_ipv6(operator)
    checks.nothing_to_change(operator)
    operator.retry("kfctl doctor finds no error", lambda: operator.kfctl("doctor"), 60)


def test_the_virtual_ip_moves_if_its_holder_loses_power(operator: Operator, lab: Lab) -> None:
    holder = lab.host(checks.one_holder(operator))
    holder.cut_power()
    checks.one_holder(operator)
    write = (f"--server=https://[{operator.vip}]:6443", "--request-timeout=5s", "label", "service", checks.ECHO, "a=b")
    operator.retry("a write through the virtual IP", lambda: operator.kubectl(*write, "--overwrite"), 60)
    lab.restore_power(holder, wait=True)
    checks.api_servers_ready(operator, 180)
    checks.etcd_healthy(operator)


def test_the_cluster_survives_a_power_cut_of_all_hosts(operator: Operator) -> None:
    blackout.survive(operator)
    has_only_ipv6(operator)
    operator.retry("kfctl status finds no error", lambda: operator.kfctl("status"), 120)
