"""The firewall resource against stand-ins for firewall-cmd and ufw. tests/e2e/bootstrap uses the real ones."""

import msgspec
import pytest
from kubefort.firewall import firewalld, firewalls, rules, ufw
from kubefort.kubeadm import ports
from kubefort.model.document import encode
from kubefort.model.hosts.spec import Balancer, NodeSpec
from kubefort.model.settings.cluster import ComponentSettings
from kubefort.system import files, paths
from kubefort.system.process import CommandFailed
from kubefort_agent.core.components.network_managers import network_managers
from kubefort_agent.core.resources.firewall import Firewall
from kubefort_agent.core.resources.undo import ClosePorts
from kubefort_agent.system import Host

from tests.support.agent.binaries import Failure, FakeBinaries, Reply
from tests.support.agent.specs import MASTER, VIP, WORKER, make_cluster, make_spec

RULES = rules.for_host(make_spec(make_cluster(vip=VIP)))
ZONE = """\
public (default, active)
  target: default
  interfaces: eth0
  services: {services}
  ports: {ports}
  masquerade: {masquerade}
  forward-ports:
  rich rules:
{rich}
"""
BAN = 'rule family="ipv4" source address="203.0.113.9" reject'
RUNTIME = ZONE.format(services="", ports="80/tcp 81/tcp", masquerade="yes", rich=f"\t{BAN}")
PERMANENT = ZONE.format(services="ssh", ports="80/tcp", masquerade="no", rich="")


def start(host: Host, unit: str) -> None:
    files.link(host.path(f"/run/systemd/units/invocation:{unit}.service"), "0123")


def opened(spec: NodeSpec) -> list[str]:
    return [f"{port.numbers}/{port.protocol}" for port in ports.reachable(spec)]


def test_ports_follow_the_role_and_the_settings() -> None:
    node = ["7447/udp", "10250/tcp", "10256/tcp", "30000-32767/tcp", "30000-32767/udp"]
    assert opened(msgspec.structs.replace(WORKER, balancer=Balancer("haproxy", 6443, (), "127.0.0.1"))) == node
    assert opened(MASTER) == ["7443/tcp", "7444/tcp", "7446/tcp", "6443/tcp", "2379/tcp", "2380/tcp", *node]
    cluster = make_cluster(vip=VIP, load_balancer="nginx", load_balancer_port=9443, external_etcd=("https://e:2379",))
    assert opened(make_spec(cluster)) == [
        "7443/tcp",
        "7444/tcp",
        "7446/tcp",
        "6443/tcp",
        "9443/tcp",
        "/vrrp",
        "7445/udp",
        *node,
    ]


@pytest.mark.parametrize(
    ("flag", "expected"),
    [("80-9000", (80, 9000)), ("20000+10", (20000, 20010)), ("31000", (31000, 31000)), ("9-1", (30000, 32767))],
)
def test_node_ports_follow_the_flag(flag: str, expected: tuple[int, int]) -> None:
    settings = {"kube-apiserver": ComponentSettings(extra_args={"service-node-port-range": flag})}
    assert ports.node_ports(make_cluster(components=settings)) == expected


async def test_host_without_a_firewall_is_left_alone(host: Host) -> None:
    assert [await each.diff(host) for each in (Firewall(RULES), *network_managers())] == [()] * 4
    await ClosePorts().run(host)
    assert not host.path("/etc/firewalld").exists()


async def test_drop_ins_are_written_for_the_service_that_runs(host: Host) -> None:
    start(host, "systemd-networkd")
    assert [bool(await each.diff(host)) for each in network_managers()] == [False, True, True]


async def test_runtime_rules_of_the_owner_survive_an_interrupted_reload(host: Host, binaries: FakeBinaries) -> None:
    def firewall_cmd(argv: list[str]) -> Reply:
        reloads = [call[0] for call in binaries.calls("firewall-cmd")].count("--reload")
        if argv[0] == "--reload" and reloads == 1:
            return Failure()
        if argv[0] == "--list-all-zones":
            return PERMANENT if reloads else RUNTIME
        return ""

    binaries.add("firewall-cmd", firewall_cmd)
    start(host, "firewalld")
    with pytest.raises(CommandFailed):
        await Firewall(RULES).apply(host)
    assert await Firewall(RULES).diff(host)
    await Firewall(RULES).apply(host)
    assert await Firewall(RULES).diff(host) == ()
    changes = ("remove-service=ssh", "add-masquerade", "add-port=81/tcp", f"add-rich-rule={BAN}")
    sent = [call for call in binaries.calls("firewall-cmd") if call[0].startswith("--zone")]
    assert sent == [["--zone=public", f"--{change}"] for change in changes]


@pytest.mark.parametrize(("alone", "kept"), [(True, []), (False, ["kubefort-coord.xml"])])
async def test_reset_keeps_the_ports_of_a_coordinator_that_serves_other_hosts(
    host: Host, alone: bool, kept: list[str]
) -> None:
    directory, spec = host.path(firewalld.POLICIES), make_spec()
    directory.mkdir(parents=True)
    files.write(host.path(paths.DATABASE), "")
    files.write(host.path(paths.SPEC), encode(msgspec.structs.replace(spec, peers=()) if alone else spec))
    for each in (RULES, rules.for_coordinator(spec.node.address)):
        await firewalls.apply(each, host.root)
    await ClosePorts().run(host)
    assert [path.name for path in directory.iterdir()] == kept


def test_pod_subnet_gets_a_zone_unless_the_owner_has_given_it_one() -> None:
    pods, source = ("10.244.0.0/16",), '<source address="10.244.0.0/16"/>'
    assert source in firewalld.zone(pods, f"<zone><rule>\n{source}<accept/></rule></zone>")
    assert firewalld.zone(pods, f"<zone>{source}</zone>") == ""


def test_ufw_rules_of_the_owner_are_neither_replaced_nor_deleted(host: Host, binaries: FakeBinaries) -> None:
    binaries.add("ufw")
    files.write(host.path(ufw.SETTINGS), "ENABLED=yes\n")
    files.write(
        host.path(ufw.STORED[0]),
        "### tuple ### route:deny any any 10.244.0.0/16 any 0.0.0.0/0 in\n"
        "### tuple ### route:allow any any 0.0.0.0/0 any 10.244.0.0/16 in comment=6d696e65\n"
        f"### tuple ### allow tcp 1 192.0.2.1 any 0.0.0.0/0 in comment={b'kubefort'.hex()}\n",
    )
    outdated = "ufw: - allow proto tcp from 0.0.0.0/0 to 192.0.2.1 port 1"
    pods = rules.RuleSet(rules.HOST, pods=("10.244.0.0/16",))
    assert ufw.difference(pods, host.root) == ("ufw: + allow from 10.244.0.0/16 to 0.0.0.0/0", outdated)
    assert ufw.difference(rules.RuleSet(rules.HOST), host.root) == (outdated,)


def test_ufw_without_vrrp_allows_the_other_routers() -> None:
    assert RULES.routers
    sources = [{rule.source for rule in ufw.wanted(RULES, knows_vrrp=knows)} for knows in (False, True)]
    assert sources[0] - sources[1] == set(RULES.routers)
