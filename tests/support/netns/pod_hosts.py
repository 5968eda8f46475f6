"""Hosts with one pod each, on subnets behind a router, whose pod network is set up by the agent's own resources."""

import asyncio
import contextlib
import itertools
import os
import socket
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.network.routes import RouteTable, digest_of
from kubefort.model.network.tunnel import DEVICE, TunnelUse
from kubefort.model.settings.cluster import Cluster
from kubefort_agent.core.components.network import pod_routes
from kubefort_agent.core.resources.route import PodRoutes
from kubefort_agent.system import Host
from kubefort_agent.system.network import firewall

from tests.support.netns.hosts import sh
from tests.support.netns.switch import inside

Socket = socket.socket
SUBNETS = ("10.0.0.0/11", "fd00:0:1::/48")
_NETWORKS = itertools.count()


class Namespace:
    def __init__(self, name: str, stack: contextlib.ExitStack) -> None:
        self.name, self._stack = name, stack
        sh("ip", "netns", "add", name)
        stack.callback(sh, "ip", "netns", "delete", name)
        self.sh("sysctl -w net.ipv6.conf.default.accept_dad=0 net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1")
        self.sh("sysctl -w net.ipv4.conf.all.rp_filter=1; ip link set lo up")

    def sh(self, script: str) -> str:
        return sh("ip", "netns", "exec", self.name, "sh", "-ec", script)

    def run[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Run a coroutine in the namespace, and return its result or raise its exception."""

        async def caught() -> Any:
            return (await asyncio.gather(work(), return_exceptions=True))[0]

        result = inside(self.name, lambda: asyncio.run(caught()))
        if isinstance(result, BaseException):
            raise result
        return result  # type: ignore[no-any-return]

    def socket(self, towards: str, kind: int = socket.SOCK_STREAM) -> Socket:
        """Return a socket in the IP family of `towards`."""
        made = inside(self.name, lambda: socket.socket(socket.AF_INET6 if ":" in towards else socket.AF_INET, kind))
        return self.closing(made)

    def closing(self, made: Socket) -> Socket:
        """Give a socket a timeout, and close it with the namespace."""
        made.settimeout(20)
        return self._stack.enter_context(made)


class PodHost(Namespace):
    """Host `number` has 172.16.RACK.NUMBER and 2001:db8:RACK::NUMBER. Its pod has the addresses `pods`."""

    def __init__(self, network: Network, rack: int, number: int) -> None:
        super().__init__(f"{network.prefix}h{number}", network.stack)
        self.network, self.host = network, Host(network.directory / self.name)
        self.use: TunnelUse = ""
        self.host.path("/var/lib/kubefort").mkdir(parents=True)
        self.addresses = v4, v6 = f"172.16.{rack}.{number}", f"2001:db8:{rack}::{number}"
        self.cidrs = f"10.0.{number}.0/24", f"fd00:0:1:{number}::/64"
        self.gateways = bridge4, bridge6 = f"10.0.{number}.1", f"fd00:0:1:{number}::1"
        self.pods = pod4, pod6 = f"10.0.{number}.2", f"fd00:0:1:{number}::2"
        self.pod = Namespace(f"{network.prefix}p{number}", network.stack)
        network.router.sh(
            f"ip link add h{number} up master rack{rack} type veth peer name eth0 netns {self.name}",
        )
        self.configure = f"""ip link set eth0 up
            ip address replace {v4}/24 dev eth0; ip address replace {v6}/64 dev eth0
            ip route replace default via 172.16.{rack}.254; ip route replace default via 2001:db8:{rack}::fe"""
        self.sh(f"""{self.configure}
            ip link add cni0 up type bridge
            ip link add pod up master cni0 type veth peer name eth0 netns {self.pod.name}
            ip address add {bridge4}/24 dev cni0; ip address add {bridge6}/64 dev cni0""")
        self.pod.sh(f"""ip link set eth0 up; ip address add {pod4}/24 dev eth0; ip address add {pod6}/64 dev eth0
            ip route add default via {bridge4}; ip route add default via {bridge6}""")
        self.run(lambda: firewall.apply(SUBNETS, ()))

    @property
    def resource(self) -> PodRoutes:
        first, second = self.addresses[:: -1 if self.network.over_ipv6 else 1]
        node = Node(self.name, first, "worker", self.cidrs, second_address=second)
        found = pod_routes(NodeSpec(1, self.network.cluster, node, "node", tunnel=self.use))
        assert found is not None
        return found

    def diff(self) -> tuple[str, ...]:
        return self.run(lambda: self.resource.diff(self.host))

    def apply(self) -> None:
        self.run(lambda: self.resource.apply(self.host))
        assert self.diff() == ()

    def receive(self, routes: dict[str, str]) -> None:
        """Take a new route table, as the route follower does."""
        old = self.host.route_file.routes
        self.host.route_file.replace(RouteTable(1, digest_of(routes), routes))
        self.run(lambda: self.resource.follow(self.host, dict(old.items() ^ routes.items())))

    def routes(self) -> dict[str, str]:
        """Return pod CIDR → device."""
        lines = self.sh("ip route show proto 75; ip -6 route show proto 75").splitlines()
        return {line.split()[0]: line.split()[4] for line in lines}


class Network:
    """A router with the racks 1 and 2. It knows no pod address, and checks the source of IPv4 packets."""

    def __init__(self, directory: Path, stack: contextlib.ExitStack) -> None:
        self.directory, self.stack, self.prefix = directory, stack, f"kt{os.getpid()}-{next(_NETWORKS)}"
        self.cluster, self.over_ipv6 = Cluster("v1.36.2", pod_subnets=SUBNETS), False
        self.hosts: list[PodHost] = []
        self.router = Namespace(f"{self.prefix}r", stack)
        self.router.sh("sysctl -e -w net.bridge.bridge-nf-call-iptables=0 net.bridge.bridge-nf-call-ip6tables=0")
        for rack in (1, 2):
            self.router.sh(f"""ip link add rack{rack} up address 02:00:00:00:00:0{rack} type bridge
                ip address add 172.16.{rack}.254/24 dev rack{rack}
                ip address add 2001:db8:{rack}::fe/64 dev rack{rack}""")

    @property
    def table(self) -> dict[str, str]:
        return {cidr: via for host in self.hosts for cidr, via in zip(host.cidrs, host.addresses, strict=True)}

    def join(self, *racks: int) -> list[PodHost]:
        """Add a host to each rack, give all hosts the new table, and return the new hosts."""
        for rack in racks:
            self.hosts.append(PodHost(self, rack, len(self.hosts) + 1))
        self.publish()
        return self.hosts[-len(racks) :]

    def publish(self) -> None:
        for host in self.hosts:
            host.receive(self.table)


def connect(client: Namespace, server: Namespace, address: str, source: str = "") -> tuple[socket.socket, ...]:
    listener, near = server.socket(address), client.socket(address)
    listener.bind((address, 0))
    listener.listen()
    if source:
        near.bind((source, 0))
    near.connect(listener.getsockname())
    return near, server.closing(listener.accept()[0])


def exchange(*ends: socket.socket) -> str:
    """Send 200 kB each way, and return the client's address as the server sees it."""
    data = bytes(200_000)
    with ThreadPoolExecutor() as pool:
        for sender, receiver in (ends, ends[::-1]):
            pool.submit(sender.sendall, data)
            with receiver.makefile("rb") as stream:
                assert stream.read(len(data)) == data
    return str(ends[1].getpeername()[0])


def assert_pods_connect(first: PodHost, second: PodHost) -> None:
    for source, address in zip(first.pods, second.pods, strict=True):
        assert exchange(*connect(first.pod, second.pod, address)) == source


def has_tunnel(host: PodHost) -> bool:
    device, table = DEVICE in host.sh("ip link"), "kubefort-tunnel" in host.sh("nft list tables")
    assert device == table
    return device


@contextlib.contextmanager
def network(directory: Path) -> Iterator[Network]:
    with contextlib.ExitStack() as stack:
        yield Network(directory, stack)
