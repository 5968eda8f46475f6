"""Remove what kube-proxy leaves in the kernel in each of its modes (pkg/proxy/*/proxier.go, CleanupLeftovers)."""

import contextlib
import re
from pathlib import Path

from kubefort.system import file_status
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

# The parts of iptables-save's output: (table, its lines), a chain's name, and (chain, the rest of a rule, its target).
_TABLE = re.compile(r"^\*(\w+)\n(.*?)^COMMIT", re.MULTILINE | re.DOTALL)
_CHAIN = re.compile(r"^:(\S+)", re.MULTILINE)
_JUMP = re.compile(r"^-A (\S+)(.* -[jg] (\S+))$", re.MULTILINE)

_IPSETS = re.compile(r"KUBE-(6-)?(CLUSTER-IP|EXTERNAL-IP|LOAD-BALANCER|NODE-PORT|LOOP-BACK|HEALTH-CHECK|IPVS-IPS)\S*")


def removal(saved: str, mode: str) -> str:
    """Return the input of `iptables-restore --noflush` that removes the chains of all modes but `mode`, or "".

    `saved` is the output of iptables-save.
    """
    script = []
    for table, body in _TABLE.findall(saved):
        stale = dict.fromkeys(chain for chain in _CHAIN.findall(body) if _is_stale(table, chain, mode))
        if not stale:
            continue
        # A chain can be deleted only when it is empty and nothing jumps to it. Declaring it empties it.
        script.append(f"*{table}")
        script += [f":{chain} - [0:0]" for chain in stale]
        for chain, rule, target in _JUMP.findall(body):
            if target in stale and chain not in stale:
                script.append(f"-D {chain}{rule}")
        script += [f"-X {chain}" for chain in stale]
        script.append("COMMIT\n")
    return "\n".join(script)


def _is_stale(table: str, chain: str, mode: str) -> bool:
    """Return whether a chain is kube-proxy's, but not used in `mode`."""
    using_modes = {name for name, pattern in _CHAINS.items() if pattern.fullmatch(f"{table}/{chain}")}
    return bool(using_modes) and mode not in using_modes


async def remove_except(mode: str, root: Path) -> None:
    """Remove the rules of all modes but `mode`. Safe while kube-proxy runs in `mode`. Raises KubefortError."""
    for binary in ("iptables", "ip6tables"):
        if script := removal(await _try_run(f"{binary}-save"), mode):
            await run(f"{binary}-restore", "-w", "--noflush", stdin=script.encode(), timeout=60)
    await remove_tables_and_ipvs(mode, root)


async def remove_tables_and_ipvs(mode: str, root: Path) -> None:
    """Do the part of `remove_except` that does not use iptables."""
    if mode != "nftables":
        tables = await _try_run("nft", "list", "tables")
        for family in re.findall(r"^table\s(ip6?)\skube-proxy$", tables, re.MULTILINE):
            await run("nft", "delete", "table", family, "kube-proxy", timeout=60)
    if mode != "ipvs" and file_status.exists(root / "sys/class/net" / IPVS_DEVICE):
        await _try_run("ipvsadm", "--clear")
        ipsets = await _try_run("ipset", "list", "-name")
        for name in ipsets.split():
            if _IPSETS.fullmatch(name):
                await _try_run("ipset", "destroy", name)
        await Routes().remove_link(IPVS_DEVICE)


async def _try_run(*command: str) -> str:
    """Return a command's output, or "" if it fails: the tool is not installed, or the kernel lacks its subsystem."""
    with contextlib.suppress(CommandFailed):
        return (await run(*command, timeout=30)).stdout
    return ""
