"""Remove kube-proxy's rules with the real iptables and nft, in a network namespace."""

import subprocess
import sys

import pytest

RULES = """\
*nat
:KUBE-SERVICES - [0:0]
:KUBE-SVC-NPX46M4PTMTKRN6Y - [0:0]
:KUBE-NODE-PORT - [0:0]
:KUBE-KUBELET-CANARY - [0:0]
:KUBE-ROUTER-X - [0:0]
-A PREROUTING -m comment --comment "kubernetes service portals" -j KUBE-SERVICES
-A PREROUTING -j KUBE-ROUTER-X
-A KUBE-SERVICES -d 10.96.0.1/32 -j KUBE-SVC-NPX46M4PTMTKRN6Y
-A KUBE-SERVICES -j KUBE-NODE-PORT
COMMIT
"""
REMOVE = """\
import asyncio, pathlib, sys
from kubefort_agent.system.network.proxy_rules import remove_except
asyncio.run(remove_except(sys.argv[1], pathlib.Path("/nonexistent")))
"""


@pytest.mark.parametrize(
    ("mode", "kept"),
    [
        ("iptables", {"KUBE-SERVICES", "KUBE-SVC-NPX46M4PTMTKRN6Y"}),
        ("ipvs", {"KUBE-SERVICES", "KUBE-NODE-PORT"}),
        ("nftables", {"kube-proxy"}),
        ("none", set()),
    ],
)
def test_only_the_rules_of_other_modes_are_removed(mode: str, kept: set[str]) -> None:
    script = 'iptables-restore; nft add table ip kube-proxy; "$@"; iptables-save; nft list tables'
    command = ["unshare", "--net", "sh", "-ec", script, "sh", sys.executable, "-c", REMOVE, mode]
    words = subprocess.run(command, input=RULES, capture_output=True, text=True, check=True).stdout.split()
    found = {word.lstrip(":") for word in words if "kube-" in word.lower()}
    assert found == {*kept, "KUBE-KUBELET-CANARY", "KUBE-ROUTER-X"}
