"""The agent's part of the connectivity check, and the repair of the pods' bridge, with the real kernel."""

import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

pytestmark = pytest.mark.e2e

PREPARE = """
import asyncio, json, pathlib, subprocess, sys
from kubefort.model.settings.cluster import Cluster
from kubefort.model.hosts.connectivity import NAMESPACE, ConnectivityRequest, ConnectivityTarget
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.system import files
from kubefort_agent.system import Host
from kubefort_agent.features.health.connectivity import Connectivity
from kubefort_agent.core.reconcile.grace import GracePeriods
from kubefort_agent.core.resources.pod_attachments import PodBridge

def sh(script):
    subprocess.run(["sh", "-ec", script], check=True)

host, spec = Host(pathlib.Path(sys.argv[1])), NodeSpec(1, Cluster("v1.34.3"), Node("w1", "192.0.2.1", "worker"), "node")
sh(f"mount -t sysfs sysfs /sys; mount -t tmpfs tmpfs /run; cd {host.root}; ln -s /sys /proc /run .")
sh("sysctl -qw net.ipv4.ip_forward=1; ip link add cni0 up type bridge; ip address add 10.244.0.1/24 dev cni0")

def pod(name, address, namespace=NAMESPACE):
    sh(f"ip netns add {name}; ip link add v{name} up master cni0 type veth peer name eth0 netns {name}")
    sh(f"ip -n {name} address add {address}/24 dev eth0; ip -n {name} link set eth0 up")
    sh(f"ip -n {name} route add default via 10.244.0.1")
    devices = [{"name": "cni0", "mac": "02:00:00:00:00:01"}, {"name": f"v{name}"}, {"sandbox": f"/run/netns/{name}"}]
    result = {"interfaces": devices, "ips": [{"address": f"{address}/24", "gateway": "10.244.0.1"}]}
    names = [["K8S_POD_NAMESPACE", namespace], ["K8S_POD_NAME", name]]
    cached = {"networkName": "kubefort", "containerId": name, "cniArgs": names, "result": result}
    files.write(host.path(f"/var/lib/cni/results/kubefort-{name}-eth0"), json.dumps(cached))
    files.write(host.path(f"/run/containerd/io.containerd.runtime.v2.task/k8s.io/{name}/init.pid"), "0")

pod("a", "10.244.0.2")
pod("b", "10.244.0.3")
agent = Connectivity(host, GracePeriods())

async def connect(token="token"):
    await agent.answer(spec, ConnectivityRequest("b", "token"))
    target = ConnectivityTarget("pod", "10.244.0.3", node="w2")
    return await agent.answer(spec, ConnectivityRequest("a", token, "", (target,), 2.0, True))
"""


def inside(root: Path, body: str) -> list[str]:
    """Run the body of a coroutine on a host with the pods a and b, and return the lines that it prints."""
    text = f"{PREPARE}\nasync def main():\n{textwrap.indent(textwrap.dedent(body), '    ')}\nasyncio.run(main())"
    command = ["unshare", "--net", "--mount", sys.executable, "-c", text, str(root)]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout.splitlines()


def test_only_the_checks_own_pods_are_entered_and_only_its_token_is_answered(tmp_path: Path) -> None:
    body = """
        pod("shop", "10.244.0.4", "shop")
        print(bool((await agent.answer(spec, ConnectivityRequest("shop", "token"))).skipped))
        print(len((await connect()).failures), len((await connect("other")).failures))
    """
    assert inside(tmp_path, body) == ["True", "0 1"]


@pytest.mark.parametrize(
    "harm",
    [
        "iptables -A FORWARD -p tcp -m comment --comment 'no way' -j DROP",
        "iptables -P FORWARD DROP",
        "nft 'table inet site { chain c { type filter hook forward priority 0; meta length gt 900 drop; }; }'",
    ],
)
def test_a_packet_filter_is_named_and_its_removal_works(tmp_path: Path, harm: str) -> None:
    body = f"""
        sh("sysctl -qw net.bridge.bridge-nf-call-iptables=1")
        sh({harm!r})
        answer = await connect()
        print(len(answer.failures), answer.cause.name)
        sh(answer.cause.hint)
        print(len((await connect()).failures))
    """
    assert inside(tmp_path, body) == ["1 PacketFilter", "0"]


def test_rule_that_drops_other_packets_is_not_named(tmp_path: Path) -> None:
    body = """
        sh("iptables -A INPUT -j DROP; ip -n b link set eth0 down")
        sh("nft 'table ip site { chain c { type filter hook input priority -1; iif lo meta nftrace set 1; }; }'")
        subprocess.Popen("curl -sm 2 127.0.0.1".split())  # the owner traces this one
        with subprocess.Popen("ip netns exec a curl -sm 2 10.244.0.1".split()):  # as with a forged source
            answer = await connect()
        print(len(answer.failures), answer.cause)
    """
    assert inside(tmp_path, body) == ["1 None"]


def test_pod_that_holds_connections_does_not_lock_out_the_check(tmp_path: Path) -> None:
    body = """
        from kubefort.model.hosts.connectivity import POD_PORT
        await connect()
        held = [await asyncio.open_connection("10.244.0.3", POD_PORT) for _ in range(200)]
        print((await connect()).failures)
    """
    assert inside(tmp_path, body) == ["()"]


def test_lost_data_is_told_from_an_agent_that_does_not_read_it(tmp_path: Path) -> None:
    body = """
        import socket
        from kubefort_agent.system.pods import attachments
        request = ConnectivityRequest("a", "token", "", (ConnectivityTarget("pod", "10.244.0.3", 81, "w2"),), 3.0)
        for harm in ("true", "iptables -A FORWARD -m length --length 900:65535 -j DROP"):
            sh(f"sysctl -qw net.bridge.bridge-nf-call-iptables=1; {harm}")
            with attachments.open_socket(host.path("/run/netns/b"), socket.AF_INET, socket.SOCK_STREAM) as listener:
                listener.bind(("10.244.0.3", 81))
                asyncio.get_running_loop().call_later(0.3, listener.listen)  # the first attempt is refused
                (failure,) = (await agent.answer(spec, request)).failures
            print(failure.dropped, failure.message)
    """
    message = (
        "10.244.0.3:81: the connection opens, but 12000 bytes do not pass, as if an MTU on the path were too small"
    )
    assert inside(tmp_path, body) == [f"False {message}", f"True {message}"]


@pytest.mark.parametrize(
    "harm",
    ["ip route add blackhole 10.244.0.2/31", "ip rule add prohibit", "sysctl -qw net.ipv4.conf.cni0.forwarding=0"],
)
def test_a_fault_of_routing_is_named_and_its_removal_works(tmp_path: Path, harm: str) -> None:
    body = f"""
        sh({harm!r})
        sh((await connect()).cause.hint + " >/dev/null")
        print((await connect()).cause)
    """
    assert inside(tmp_path, body) == ["None"]


@pytest.mark.parametrize(
    "harm",
    [
        "ip address flush dev cni0",
        "ip route del 10.244.0.0/24",
        "ip link set cni0 down",
        "ip link del cni0",
        "ip link set va nomaster",
        "ip link set vb down",
    ],
)
def test_the_bridge_of_running_pods_is_repaired(tmp_path: Path, harm: str) -> None:
    body = f"""
        before = await PodBridge().diff(host)
        sh({harm!r})
        print(before, bool(await PodBridge().diff(host)))
        await PodBridge().apply(host)
        print(await PodBridge().diff(host), (await connect()).failures)
    """
    assert inside(tmp_path, body) == ["() True", "() ()"]


def test_running_pods_and_their_bridge_follow_the_mtu(tmp_path: Path) -> None:
    body = """
        from kubefort_agent.core.resources.pod_mtu import CniConfig, PodMtu
        print(await PodMtu().diff(host))
        for mtu in (1400, 9000):
            await CniConfig(("10.244.0.0/24",), "192.0.2.1", mtu).apply(host)
            before = len(await PodMtu().diff(host))
            await PodMtu().apply(host)
            sh(f"ip -n b link show eth0 | grep -q 'mtu {mtu} '; ip link show cni0 | grep -q 'mtu {mtu} '")
            print(before, await PodMtu().diff(host), (await connect()).failures)
    """
    assert inside(tmp_path, body) == ["()", "3 () ()", "3 () ()"]


@pytest.mark.parametrize("harm", ["", "ip -n a link add eth0 type vxlan id 1 dev own dstport 9"])
def test_a_pod_that_rearranges_its_devices_does_not_keep_the_mtu_from_converging(tmp_path: Path, harm: str) -> None:
    body = f"""
        from kubefort_agent.core.resources.pod_mtu import CniConfig, PodMtu
        sh("ip -n a link set eth0 down; ip -n a link set eth0 name own; {harm}")
        await CniConfig(("10.244.0.0/24",), "192.0.2.1", 1480).apply(host)
        await PodMtu().apply(host)
        sh("ip -n b link show eth0 | grep -q 'mtu 1480 '")
        print(await PodMtu().diff(host))
    """
    assert inside(tmp_path, body) == ["()"]


@pytest.mark.parametrize(("port", "cause"), [(10250, "PacketFilter"), (22, "None")])
def test_rule_that_blocks_the_kubelet_is_named(tmp_path: Path, port: int, cause: str) -> None:
    body = f"""
        sh("ip link set lo up; ip address add 192.0.2.1/32 dev lo; iptables -A INPUT -p tcp --dport {port} -j DROP")
        knock = "for n in 1 2 3 4 5 6; do curl -sm 0.5 192.0.2.1:10250; curl -sm 0.1 192.0.2.1:22; done"
        with subprocess.Popen(["ip", "netns", "exec", "a", "sh", "-c", knock]):
            answer = await agent.answer(spec, ConnectivityRequest(seconds=3.0, trace=("10.244.0.2", "fd00::1")))
        print(answer.cause and answer.cause.name)
    """
    assert inside(tmp_path, body) == [cause]
