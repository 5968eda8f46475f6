"""The redirect of old etcd peer addresses in a separate network namespace, with the real kernel."""

import subprocess
import sys

import pytest

SCRIPT = """
import asyncio, socket, subprocess, sys
from kubefort_agent.system import Host
from kubefort_agent.core.resources.peer_redirect import PeerRedirect

def sh(text):
    return subprocess.run(text.split(), check=True, capture_output=True, text=True).stdout

other, own, new, old, length = sys.argv[1:]
for line in ("link add e0 type veth peer name e1", "link set lo up", "link set e0 up", "link set e1 up"):
    sh(f"ip {line}")
for each in (other, own, new):
    sh(f"ip address add {each}/{length} dev e0" + " nodad" * (":" in own))
server = socket.create_server((new, 2380), family=socket.AF_INET6 if ":" in own else socket.AF_INET)
state = lambda: (sh("nft list ruleset"), sh("ip -4 route"), sh("ip -6 route show proto 76"))

async def main():
    host, resource, before = Host(), PeerRedirect(own, ((old, new),)), state()
    assert await resource.diff(host)
    await resource.apply(host)
    await resource.apply(host)
    assert not await resource.diff(host)
    assert await PeerRedirect(own, ((old, other),)).diff(host)
    with socket.create_connection((old, 2380), 30):
        assert server.accept()[1][0] == own
    for undo in await resource.undo(host):
        await undo.run(host)
    assert state() == before

asyncio.run(main())
"""


@pytest.mark.parametrize(
    "addresses", ["10.1.0.9 10.1.0.1 10.1.0.2 10.0.0.2 24", "fd01::9 fd01::1 fd01::2 fd00::2 64"], ids=["IPv4", "IPv6"]
)
def test_old_address_without_a_route_leads_to_the_new_one_from_the_hosts_own(addresses: str) -> None:
    command = ("unshare", "--net", sys.executable, "-c", SCRIPT, *addresses.split())
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
