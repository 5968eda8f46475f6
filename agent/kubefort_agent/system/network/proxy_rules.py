"""Remove what kube-proxy leaves in the kernel in each of its modes (pkg/proxy/*/proxier.go, CleanupLeftovers)."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path

from kubefort.system.process import CommandFailed, run

from kubefort_agent.system.network.routes import Routes

IPVS_DEVICE = "kube-ipvs0"

_SHARED = r"nat/KUBE-(SERVICES|POSTROUTING)|filter/KUBE-(FORWARD|PROXY-FIREWALL)"
_CHAINS = {
    "iptables": re.compile(
        rf"{_SHARED}|nat/KUBE-(SVC|SVL|SEP|EXT|FW|XLB)-\w+|filter/KUBE-(EXTERNAL-)?SERVICES"
        r"|\w+/KUBE-(NODEPORTS|PROXY-CANARY)"
    ),
    "ipvs": re.compile(rf"{_SHARED}|\w+/KUBE-(NODE-PORT|LOAD-BALANCER|SOURCE-RANGES-FIREWALL|IPVS-(OUT-)?FILTER)"),
}
"""Mode → its chains, as TABLE/CHAIN. The kubelet and network plugins have other chains that start with KUBE-."""

_IPSETS = re.compile(r"KUBE-(6-)?(CLUSTER-IP|EXTERNAL-IP|LOAD-BALANCER|NODE-PORT|LOOP-BACK|HEALTH-CHECK|IPVS-IPS)\S*")


def removal(saved: str, mode: str) -> str:
    """Return the input of `iptables-restore --noflush` that removes the chains of all modes but `mode`, or "".

    `saved` is the output of iptables-save.
    """

    def is_stale(table: str, chain: str) -> bool:
        users = {name for name, pattern in _CHAINS.items() if pattern.fullmatch(f"{table}/{chain}")}
        return bool(users) and mode not in users

    script = []
    for table, body in re.findall(r"^\*(\w+)\n(.*?)^COMMIT", saved, re.MULTILINE | re.DOTALL):
        stale = dict.fromkeys(each for each in re.findall(r"^:(\S+)", body, re.MULTILINE) if is_stale(table, each))
        rules = re.findall(r"^-A (\S+)(.* -[jg] (\S+))$", body, re.MULTILINE)
        jumps = [f"-D {chain}{rule}" for chain, rule, target in rules if target in stale and chain not in stale]
        if stale:
            flushed = (f":{each} - [0:0]" for each in stale)
            deleted = (f"-X {each}" for each in stale)
            script += [f"*{table}", *flushed, *jumps, *deleted, "COMMIT", ""]
    return "\n".join(script)


async def remove_except(mode: str, root: Path) -> None:
    """Remove the rules of all modes but `mode`. Safe while kube-proxy runs in `mode`. Raises KubefortError."""
    for binary in ("iptables", "ip6tables"):
        if script := removal(await _output(f"{binary}-save"), mode):
            await run(f"{binary}-restore", "-w", "--noflush", stdin=script.encode(), timeout=60)
    await remove_tables_and_ipvs(mode, root)


async def remove_tables_and_ipvs(mode: str, root: Path) -> None:
    """Do the part of `remove_except` that does not use iptables."""
    if mode != "nftables":
        for family in re.findall(r"^table\s(ip6?)\skube-proxy$", await _output("nft", "list", "tables"), re.MULTILINE):
            await run("nft", "delete", "table", family, "kube-proxy", timeout=60)
    if mode != "ipvs" and (root / "sys/class/net" / IPVS_DEVICE).exists():
        await _output("ipvsadm", "--clear")
        for name in filter(_IPSETS.fullmatch, (await _output("ipset", "list", "-name")).split()):
            await _output("ipset", "destroy", name)
        await Routes().remove_link(IPVS_DEVICE)


async def _output(*command: str) -> str:
    """Return "" if the tool is not installed, or the kernel lacks its subsystem."""
    with contextlib.suppress(CommandFailed):
        return (await run(*command, timeout=30)).stdout
    return ""
