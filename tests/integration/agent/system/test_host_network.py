"""Routes and packet filter chains in a separate network namespace, with the real kernel."""

import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

PREPARE = """
import asyncio, os, pathlib, subprocess, sys, textwrap
from kubefort_agent.system import facts
from kubefort_agent.system.network import firewall, proxy_rules
from kubefort_agent.system.network.routes import AddressWatch, Routes

def sh(text):
    return subprocess.run(text.split(), check=True, capture_output=True, text=True).stdout

for line in ("ip link set lo up", "ip link add e0 type veth peer name e1", "ip address add 192.0.2.1/24 dev e0",
             "ip -6 address add 2001:db8::1/64 dev e0 nodad", "ip link set e0 up", "ip link set e1 up"):
    sh(line)
"""


def inside(script: str) -> str:
    """Run a script in a namespace with device e0 at 192.0.2.1/24 and return its output."""
    text = PREPARE + textwrap.dedent(script)
    ran = subprocess.run(["unshare", "-n", sys.executable, "-c", text], capture_output=True, text=True, timeout=100)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout.strip()


def test_device_is_removed_if_it_exists() -> None:
    output = inside(
        """
        async def main():
            routes = Routes()
            await routes.remove_link("e0")
            await routes.remove_link("e0")
            print("e0" in sh("ip link"))

        asyncio.run(main())
        """
    )
    assert output == "False"


def test_ipvs_device_is_removed_with_its_mode(tmp_path: Path) -> None:
    (tmp_path / "sys/class/net/kube-ipvs0").mkdir(parents=True)
    output = inside(
        f"""
        sh("ip link add kube-ipvs0 type veth")
        for mode in ("ipvs", "iptables"):
            asyncio.run(proxy_rules.remove_tables_and_ipvs(mode, pathlib.Path("{tmp_path}")))
            print("kube-ipvs0" in sh("ip link"))
        """
    )
    assert output.split() == ["True", "False"]


def test_addresses_include_labels_and_links_that_are_down_but_not_loopback_or_link_local() -> None:
    output = inside(
        """
        sh("ip address add 192.0.2.9/24 dev e0 label e0:1")
        sh("ip address add fe80::9/64 dev e0")
        sh("ip link add e2 type veth")
        sh("ip address add 198.51.100.1 peer 198.51.100.2 dev e2")
        sh("ip address add 192.0.2.1/32 dev lo")
        print(*sorted(facts.addresses()))
        """
    )
    assert output == "192.0.2.1 192.0.2.9 198.51.100.1 2001:db8::1"


@pytest.mark.parametrize("address", ["192.0.2.9/24", "2001:db8::9/64 nodad"])
def test_a_renewed_address_is_not_reported_as_a_change(address: str) -> None:
    output = inside(
        f"""
        async def main():
            sh("ip link set e1 down")  # link-local addresses would appear during the test
            sh("ip -6 address flush scope link")
            changes = []
            AddressWatch(lambda: changes.append(1))
            renew = "ip address replace {address} dev e0 valid_lft 60 preferred_lft 0"
            for command in (renew, renew, renew, "ip address del {address} dev e0", renew):
                sh(command)
                await asyncio.sleep(0.1)
                print(bool(changes), end=" ")
                changes.clear()

        asyncio.run(main())
        """
    )
    assert output == "True False False True True"


def test_chains_match_the_iptables_output_and_are_removed() -> None:
    output = inside(
        """
        async def main():
            services = ("10.96.0.0/12", "fd01::/108")
            for pods in (("10.244.0.0/16", "fd00::/64"), ("10.244.0.0/16", "10.250.0.0/16")):
                print(bool(await firewall.difference(pods, services)))
                for _ in range(2):
                    await firewall.apply(pods, services)
                print(await firewall.difference(pods, services))
            sh("iptables -t nat -N KUBE-X")
            sh("iptables -t nat -A PREROUTING -j KUBE-X")
            sh("iptables -t nat -A PREROUTING -p tcp -j ACCEPT")
            await firewall.remove_kubernetes()
            await firewall.remove()
            saved = sh("iptables-save") + sh("ip6tables-save")
            print("KUBE" in saved, "-A PREROUTING -p tcp -j ACCEPT" in saved)

        asyncio.run(main())
        """
    )
    assert output.splitlines() == ["True", "()", "True", "()", "False True"]


def test_service_connection_is_refused_before_kube_proxy_starts_and_succeeds_after() -> None:
    """Nothing responds behind e2, and a connection once routed there stays there, even if rules change later."""
    output = inside(
        """
        import socket, time
        for line in ("ip link add e2 type veth peer name e3", "ip link set e2 up", "ip link set e3 up",
                     "ip address add 198.51.100.1/24 dev e2", "ip route add default via 198.51.100.9",
                     "ip neighbour add 198.51.100.9 lladdr 02:00:00:00:00:09 dev e2"):
            sh(line)
        open("/proc/sys/net/ipv4/ip_forward", "w").write("1")
        pod = subprocess.Popen(["unshare", "-n", "cat"], stdin=subprocess.PIPE)
        while os.readlink(f"/proc/{pod.pid}/ns/net") == os.readlink("/proc/self/ns/net"):
            time.sleep(0.01)
        sh(f"ip link set e1 netns {pod.pid}")
        there = f"nsenter --net=/proc/{pod.pid}/ns/net "
        for line in ("ip address add 192.0.2.11/24 dev e1", "ip link set e1 up", "ip route add default via 192.0.2.1"):
            sh(there + line)
        ASK = '''
        import socket
        try:
            socket.create_connection(("10.96.0.1", 443), 60, ("192.0.2.11", 4000))
            print("served")
        except OSError as error:
            print(type(error).__name__)
        '''
        asking = [*there.split(), sys.executable, "-c", textwrap.dedent(ASK)]

        async def main():
            await firewall.apply(["192.0.2.0/24"], ["10.96.0.0/12"])
            print(subprocess.run(asking, capture_output=True, text=True).stdout.strip())
            listener = socket.create_server(("192.0.2.1", 6443))
            sh("iptables -t nat -A PREROUTING -d 10.96.0.1 -p tcp --dport 443 -j DNAT --to-destination 192.0.2.1:6443")
            print(subprocess.run(asking, capture_output=True, text=True).stdout.strip())

        asyncio.run(main())
        pod.stdin.close()
        pod.wait()
        """
    )
    assert output.splitlines() == ["ConnectionRefusedError", "served"]


def test_flushed_rules_and_the_routes_of_a_restored_link_are_noticed() -> None:
    output = inside(
        """
        from pathlib import Path
        from kubefort_agent.core.reconcile import drift_watch
        from kubefort_agent.core.resources.masquerade import Masquerade
        from kubefort_agent.core.resources.route import PodRoutes

        async def main():
            drift_watch.APART = 0
            sh("ip route add 10.244.1.0/24 via 192.0.2.11")
            sh("sysctl net.ipv6.conf.all.disable_ipv6=1")  # unlike IPv4 routes, IPv6 routes announce their deletion
            await firewall.apply(["10.244.0.0/16"], [])
            woken = asyncio.Event()
            watcher = drift_watch.DriftWatcher(Path("/"), woken.set)
            watcher.listen()
            resources = [Masquerade(("10.244.0.0/16",), ()), PodRoutes(("10.244.0.0/16",))]
            for commands in (["iptables -F"], ["nft flush ruleset"], ["ip link set e0 down", "ip link set e0 up"]):
                watcher.begin(resources), watcher.end([], in_sync=True), woken.clear()
                list(map(sh, commands))
                await asyncio.wait_for(woken.wait(), 30)
                print(*watcher.since)

        asyncio.run(main())
        """
    )
    assert output.splitlines() == ["masquerade", "masquerade", "pod-routes"]


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_held_packets_arrive_later_even_without_an_explicit_release(address: str) -> None:
    output = inside(
        f"""
        import select, socket
        from kubefort_agent.system.network import loopback_delay

        def pair(address):
            return socket.create_connection((address, 2379), 30), server.accept()[0]

        async def main():
            (client, served), (other, other_served) = pair("{address}"), pair("192.0.2.1")
            async with loopback_delay.held(2379):
                client.send(b"request"), served.send(b"answer"), other.send(b"other")
                print(client.recv(9), other_served.recv(9), select.select([served], [], [], 0)[0])
                print(served.recv(9))
            print(repr(sh("nft list tables")))

        server = socket.create_server(("::", 2379), family=socket.AF_INET6, dualstack_ipv6=True)
        asyncio.run(main())
        """
    )
    assert output.splitlines() == ["b'answer' b'other' []", "b'request'", "''"]
