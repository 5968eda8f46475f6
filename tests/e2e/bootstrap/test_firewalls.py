"""A control plane with firewalld and NetworkManager, and a worker with ufw and systemd-networkd. Tests run in order."""

import socket
from collections.abc import Iterator

import pytest

from tests.lab import Host, Lab, debian, each
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(1200)

INSTALL = "DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends /root/debs/*.deb"
FIREWALLD = f"""
mkdir -p /etc/NetworkManager/conf.d
printf '[main]\\ndns=none\\nno-auto-default=*\\n' >/etc/NetworkManager/conf.d/lab.conf
{INSTALL}
systemctl enable --now firewalld NetworkManager
firewall-cmd --permanent --zone=trusted --add-source=198.51.100.0/24
firewall-cmd --reload
firewall-cmd --add-port=8099/tcp
"""
UFW = f"""
{INSTALL}
FILE=/etc/systemd/network/eth0.network
printf '[Match]\\nName=eth0\\n[Network]\\nAddress=%s/24\\nGateway=%s.1\\n' $0 ${{0%.*}} >$FILE
systemctl unmask systemd-networkd
systemctl enable --now systemd-networkd ufw
systemctl disable systemd-networkd-wait-online
ufw --force enable
ufw route allow to 10.244.0.0/16 comment mine
"""
FILES = (
    "find /etc/firewalld /etc/ufw /etc/NetworkManager /etc/systemd/network* -type f -exec sha256sum {} + 2>/dev/null"
    " | sort"
)


def sh(host: Host, script: str) -> str:
    return host.run("sh", "-ec", script, host.address, timeout=300)


def prepare(host: Host) -> None:
    packages, script = (("firewalld", "network-manager"), FIREWALLD) if host.name == "cp1" else (("ufw",), UFW)
    host.put(debian.with_dependencies(host.suite, packages, host.read("/var/lib/dpkg/status")), "/root/debs")
    sh(host, script)


def is_open(address: str, port: int) -> bool:
    """Return whether a connection from outside the cluster succeeds."""
    try:
        socket.create_connection((address, port), 2).close()
    except OSError:
        return False
    return True


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Iterator[Operator]:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 1)
    operator.settings["networkPolicies"] = "unmanaged"
    with operator.steps.step("install the firewalls"):
        each(prepare, operator.hosts)
    yield operator
    print(f"\n{operator.steps.table()}")


@pytest.fixture(scope="module")
def before(operator: Operator) -> list[str]:
    return [sh(host, FILES) for host in operator.hosts]


def test_pods_and_node_ports_work_and_other_ports_stay_closed(operator: Operator, before: list[str]) -> None:
    operator.build_from_file()
    checks.deploy_echo(operator)
    checks.pod_network_works(operator)
    operator.kubectl("expose", "service", checks.ECHO, "--name=outside", "--type=NodePort", "--target-port=8080")
    port = operator.get("service", "outside")["spec"]["ports"][0]["nodePort"]
    for host in operator.hosts:
        operator.retry("the NodePort", lambda host=host: all(is_open(host.address, port) for _ in range(8)), 30)
        host.run("systemd-run", "socat", "TCP-LISTEN:8098,fork", "/dev/null")
        operator.retry("the listener", lambda host=host: host.run("ss", "-Hltn", "sport = 8098"), 10)
        assert not is_open(host.address, 8098)
    assert is_open(operator.vip, 6443)
    operator.first.run("firewall-cmd", "--query-port=8099/tcp")
    print(sh(operator.first, "nmcli -f GENERAL.DEVICE,GENERAL.STATE,GENERAL.REASON device show"))
    print(sh(operator.workers[0], "networkctl; ufw status"))
    assert "unmanaged" in operator.first.run("nmcli", "-g", "GENERAL.STATE", "device", "show", "cni0")


def test_routes_and_rules_survive_the_services_of_the_host(operator: Operator) -> None:
    first, worker = operator.hosts
    sh(first, "nft flush ruleset; firewall-cmd --reload; systemctl restart NetworkManager")
    sh(worker, "networkctl reconfigure eth0; systemctl restart systemd-networkd; ufw reload")
    operator.retry("source NAT", lambda: "MASQUERADE" in sh(first, "iptables -t nat -S KUBEFORT-POSTROUTING"), 10)
    sh(worker, "ip link set eth0 down; sleep 2; ip link set eth0 up")
    operator.retry("the route", lambda: first.address in sh(worker, "ip route show proto 75"), 10)
    checks.pod_network_works(operator)
    assert checks.one_holder(operator) == first.name


def test_unenforced_network_policy_is_reported(operator: Operator) -> None:
    policy = b"{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny}, spec: {podSelector: {}}}"
    operator.kubectl("apply", "-f", "-", stdin=b"---\n" + policy)
    code, output = operator.first.run_coded("kfctl", "status", "-o", "json", check=False)
    operator.kubectl("delete", "networkpolicy", "deny")
    assert (code, "NetworkPolicyNotEnforced" in output) == (1, True), output


def test_ports_are_open_after_a_reboot_without_the_agent(operator: Operator) -> None:
    each(lambda host: host.run("systemctl", "disable", "kubefort-agent"), operator.hosts)
    each(lambda host: host.reboot(), operator.hosts)
    assert "Status: active" in sh(operator.workers[0], "ufw status")
    operator.first.run("firewall-cmd", "--state")
    operator.retry("the kubelets", lambda: all(is_open(host.address, 10250) for host in operator.hosts), 90)
    each(lambda host: host.run("systemctl", "enable", "--now", "kubefort-agent"), operator.hosts)
    checks.pod_network_works(operator)


def test_reset_leaves_the_configuration_as_it_was(operator: Operator, before: list[str]) -> None:
    for host in reversed(operator.hosts):
        operator.kfctl("node", "remove", host.name, "--no-drain", "--yes")
    assert [sh(host, FILES) for host in operator.hosts] == before
    assert "kubefort" not in sh(operator.first, "firewall-cmd --get-policies")
    assert not is_open(operator.first.address, 7444)
