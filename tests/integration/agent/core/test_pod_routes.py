"""The agent's pod routes in a separate network namespace, with the real kernel."""

import subprocess
import sys
import textwrap
from pathlib import Path

from tests.support.paths import REPOSITORY

PREPARE = """
import asyncio, subprocess, sys
from pathlib import Path
from kubefort.errors import InvalidInput
from kubefort.model.settings.cluster import Cluster
from kubefort.model.network.routes import RouteUpdate, difference, digest_of, encode_update
from kubefort.model.hosts.spec import Node
from kubefort_agent.core.components.network import pod_routes
from kubefort_agent.system import Host
from kubefort_agent.system.network import neighbors
from kubefort_agent.system.network.routes import Routes
from kubefort_agent.core.reconcile.ledger import LedgerEntry
from kubefort_agent.core.resources.undo import RemoveRoute
from tests.support.agent.reconciler import Life, Wanted, stage

neighbors.WAIT_S = neighbors.FIRST_WAIT_S = 0  # no other host exists

def sh(text):
    return subprocess.run(text.split(), check=True, capture_output=True, text=True).stdout

for line in ("ip link add e0 type veth peer name e1", "ip address add 172.16.0.1/16 dev e0",
             "ip -6 address add 2001:db8::1/64 dev e0 nodad", "ip link set e0 up", "ip link set e1 up"):
    sh(line)

def table(hosts):
    found = {f"10.{n >> 8}.{n & 255}.0/24": f"172.16.{n // 250}.{n % 250 + 1}" for n in range(hosts)}
    return found | {f"fd00:0:1:{n + 1:x}::/64": f"2001:db8::{n + 1:x}" for n in range(hosts)}

def kernel():
    lines = (sh("ip route show proto 75") + sh("ip -6 route show proto 75")).splitlines()
    return {line.split()[0]: line.split()[2] for line in lines}

OWN = ("10.0.0.0/24", "fd00:0:1:1::/64")
SPEC = stage(
    stage="node",
    cluster=Cluster("v1.36.2", pod_subnets=("10.0.0.0/11", "fd00:0:1::/48")),
    node=Node("n1", "172.16.0.1", "worker", OWN, second_address="2001:db8::1"),
)

def others(routes):
    return {cidr: via for cidr, via in routes.items() if cidr not in OWN}

def start():
    return Life(Host(Path(sys.argv[1])), Wanted(pod_routes(SPEC)))

async def send(life, new, old=None):
    update = RouteUpdate(1, digest_of(new), digest_of(old) if old else "", difference(old or {}, new))
    return await life.reconciler.routes.accept(encode_update(update))
"""


def inside(root: Path, body: str) -> None:
    """Run the body of a coroutine in a namespace with device e0 at 172.16.0.1/16 and 2001:db8::1/64."""
    (root / "var/lib/kubefort").mkdir(parents=True)
    text = f"{PREPARE}\nasync def main():\n{textwrap.indent(textwrap.dedent(body), '    ')}\nasyncio.run(main())"
    command = ["unshare", "-n", sys.executable, "-c", text, str(root)]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=300, cwd=REPOSITORY, check=False)
    assert ran.returncode == 0, ran.stderr


def test_routes_to_5000_hosts_follow_differences_and_return_after_a_reboot(tmp_path: Path) -> None:
    inside(
        tmp_path,
        """
        life, old = start(), table(5000)
        assert await send(life, old) and await life.cycle(SPEC)
        assert kernel() == others(old)
        assert len(life.ledger) == 2 and [event.reason for event in life.report.events] == ["ChangeApplied"]

        new = table(5001) | {"10.0.7.0/24": "172.16.99.7"}  # a join, and a reused CIDR
        del new["10.0.9.0/24"], new["fd00:0:1:a::/64"]
        calls, read, change = [], Routes.read, Routes.change
        Routes.read = lambda self: calls.append("read") or read(self)
        Routes.change = lambda self, routes: calls.append(len(routes)) or change(self, routes)
        assert await send(life, new, old) and await life.cycle()
        assert calls == [5] and len(life.report.events) == 1
        assert kernel() == others(new)

        sh("ip route flush proto 75"), sh("ip -6 route flush proto 75")
        assert await (life := start()).cycle()
        assert kernel() == others(new) and [len(event.diff) for event in life.report.events] == [11]
        """,
    )


def test_drift_is_repaired_and_only_own_routes_are_removed(tmp_path: Path) -> None:
    inside(
        tmp_path,
        """
        life, routes = start(), table(4)
        sh("ip route add 10.9.0.0/24 via 172.16.0.9")
        assert await send(life, routes) and await life.cycle(SPEC)
        sh("ip route del 10.0.1.0/24"), sh("ip route replace 10.0.2.0/24 via 172.16.0.99")
        sh("ip route add 10.0.8.0/24 via 172.16.0.8 proto 75"), sh("ip -6 route del fd00:0:1:2::/64")
        assert len(await pod_routes(SPEC).diff(life.host)) == 4
        assert await start().cycle()
        assert kernel() == others(routes)
        for step in life.ledger.get("pod-routes").undo:
            await step.run(life.host)
        assert kernel() == {} and "10.9.0.0/24" in sh("ip route")
        """,
    )


def test_bad_route_or_update_leaves_the_other_routes(tmp_path: Path) -> None:
    inside(
        tmp_path,
        """
        life, old = start(), table(2)
        assert await send(life, old) and await life.cycle(SPEC)
        new = table(3) | {"10.0.5.0/24": "203.0.113.5", "192.168.0.0/24": "172.16.0.2"}
        assert not await send(life, new, old) and not await life.cycle()
        assert kernel() == others(table(3))
        assert "10.0.5.0/24 via 203.0.113.5" in life.report.status().pending[0].message
        for bad, base in ((table(9), table(8)), ({"0.0.0.0/0": "172.16.0.2"}, None), ({"10.0.1.0/24": "::1"}, None)):
            try:
                await send(life, bad, base)
            except InvalidInput:
                continue
            raise AssertionError(bad)
        assert start().reconciler.routes.table.routes == new
        """,
    )


def test_path_mtu_of_a_pod_is_not_taken_for_a_route(tmp_path: Path) -> None:
    inside(
        tmp_path,
        """
        import socket, struct
        life = start()
        assert await send(life, table(2)) and await life.cycle(SPEC)
        sh("ip link set lo up")
        own, pod = (socket.inet_pton(socket.AF_INET6, each) for each in ("2001:db8::1", "fd00:0:1:2::5"))
        echo = struct.pack("!IHBB", 6 << 28, 8, 58, 64) + own + pod + bytes((128, 0, 0, 0, 0, 0, 0, 0))
        with socket.socket(socket.AF_INET6, socket.SOCK_RAW, 58) as raw:  # ICMPv6: Packet Too Big
            raw.sendto(struct.pack("!BBHI", 2, 0, 0, 1300) + echo, ("2001:db8::1", 0))
        assert "mtu 1300" in sh("ip -6 route get fd00:0:1:2::5")
        assert await pod_routes(SPEC).diff(life.host) == ()
        """,
    )


def test_routes_that_arrive_during_a_pause_are_added_when_it_ends(tmp_path: Path) -> None:
    inside(
        tmp_path,
        """
        from msgspec.structs import replace
        life = start()
        assert await send(life, table(2)) and await life.cycle(SPEC)
        await life.cycle(replace(SPEC, generation=2, paused_until=4e9))
        assert await send(life, table(3), table(2))
        await life.cycle()
        assert kernel() == others(table(2))
        assert await life.cycle(replace(SPEC, generation=3))
        assert kernel() == others(table(3)) and "DriftRepaired" not in life.events()
        """,
    )
