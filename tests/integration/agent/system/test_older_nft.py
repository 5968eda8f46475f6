"""kube-proxy's image has nft 1.0.6, which crashes if any table has certain sets from nft 1.1.2 (kubernetes#136786)."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.lab import debian

WRITE = """\
import asyncio, ipaddress, subprocess, sys
from types import SimpleNamespace as Config
from kubefort_agent.system.network import loopback_delay, redirect, tunnel_filter
from kubefort_agent.vip import drain, rerouted
from kubefort_agent.vip.services import rules

own, peer, vip = (sys.argv[1] + last for last in "123")
packed = {each: ipaddress.ip_address(each).packed for each in (own, peer, vip)}
asyncio.run(redirect.apply(own, ((vip, peer),), 2380, "lo"))
asyncio.run(tunnel_filter.apply(packed[own], [packed[peer]], ["10.244.0.0/16"], snat=True))
for script in (
    loopback_delay._ruleset((2379,)),
    drain.ruleset(Config(addresses=[vip], extra_addresses=[], drain_s=5, vrrp_interface=""), "lo", packed[peer]),
    rerouted.ruleset(Config(addresses=[vip], source=own, peers=[peer], health=Config(url="https://localhost:6443"))),
    rules.ruleset([Config(address=vip, interface="lo")], {packed[vip]: packed[peer]}, {vip: (peer,)}, own),
):
    subprocess.run(["nft", "-f", "-"], input=script, text=True, check=True)
"""


def nft(suite: str, directory: Path) -> Path:
    """Write a script that runs the nft of a Debian suite."""
    libraries = {"libc6": "libc.so.6", "libnftables1": "libnftables.so.1", "libnftnl11": "libnftnl.so.11"}
    found = [next(debian.unpacked(suite, package).rglob(name)).parent for package, name in libraries.items()]
    loader, binary = next(found[0].glob("ld-linux*")), debian.unpacked(suite, "nftables") / "usr/sbin/nft"
    directory.mkdir()
    script = directory / "nft"
    script.write_text(f'#!/bin/sh\nexec {loader} --library-path {":".join(map(str, found))} {binary} "$@"\n')
    script.chmod(0o755)
    return script


@pytest.mark.parametrize("prefix", ["10.0.0.", "fd00::"])
def test_the_older_nft_lists_every_table_that_the_newer_one_wrote(prefix: str, tmp_path: Path) -> None:
    old, new = nft("bookworm", tmp_path / "old"), nft("trixie", tmp_path / "new")
    script = f'ip link set lo up; "$@"; {old} list ruleset'
    command = ["unshare", "--net", "sh", "-ec", script, "sh", sys.executable, "-c", WRITE, prefix]
    environment = os.environ | {"PATH": f"{new.parent}:{os.environ['PATH']}"}
    listed = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout
    assert sum(line.startswith("table ") for line in listed.splitlines()) == 6
