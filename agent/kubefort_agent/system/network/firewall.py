"""Manage source NAT and forwarding for pods, in dedicated iptables chains."""

from __future__ import annotations

import ipaddress
import itertools
from collections.abc import Iterable

from kubefort.system.process import CommandFailed, run

NAT = "KUBEFORT-POSTROUTING"
FORWARD = "KUBEFORT-FORWARD"
MULTICAST = {"iptables": "224.0.0.0/4", "ip6tables": "ff00::/8"}
UNREACHABLE = {"iptables": "icmp-port-unreachable", "ip6tables": "icmp6-port-unreachable"}

_JUMPS = (("nat", "POSTROUTING", NAT), ("filter", "FORWARD", FORWARD))


def rules(pods: Iterable[str], services: Iterable[str]) -> dict[str, dict[str, list[str]]]:
    """Return {"iptables" or "ip6tables": {chain: rules}}, with the rules as `iptables -S` prints them."""
    found: dict[str, tuple[list[str], list[str]]] = {"iptables": ([], []), "ip6tables": ([], [])}
    for kind, subnets in enumerate((pods, services)):
        for network in map(ipaddress.ip_network, subnets):
            found["iptables" if network.version == 4 else "ip6tables"][kind].append(str(network))
    return {binary: _rules(binary, *subnets) for binary, subnets in found.items() if subnets[0]}


def _rules(binary: str, pods: list[str], services: list[str]) -> dict[str, list[str]]:
    nat = [f"-A {NAT} -s {s} -d {d} -j RETURN" for s in pods for d in (*pods, MULTICAST[binary])]
    nat += [f"-A {NAT} -s {s} -j MASQUERADE" for s in pods]
    # kube-proxy rewrites Service addresses before this chain. A packet that still has one arrived before kube-proxy's
    # rules existed. If it were accepted, conntrack would send the rest of the connection to the same dead end.
    forward = [f"-A {FORWARD} -d {s} -j REJECT --reject-with {UNREACHABLE[binary]}" for s in services]
    forward += [f"-A {FORWARD} -{side} {s} -j ACCEPT" for s in pods for side in ("s", "d")]
    return {NAT: nat, FORWARD: forward}


async def difference(pods: Iterable[str], services: Iterable[str]) -> tuple[str, ...]:
    lines: list[str] = []
    for binary, wanted in rules(pods, services).items():
        for table, parent, chain in _JUMPS:
            found = await _list(binary, table, chain)
            lines += [f"{binary} {table}: + {rule}" for rule in wanted[chain] if rule not in found]
            lines += [f"{binary} {table}: - {rule}" for rule in found if rule not in wanted[chain]]
            if f"-A {parent} -j {chain}" not in await _list(binary, table, parent):
                lines.append(f"{binary} {table}: + -A {parent} -j {chain}")
    return tuple(lines)


async def _list(binary: str, table: str, chain: str) -> list[str]:
    output = await run(binary, "-w", "-t", table, "-S", chain, check=False, timeout=30)
    return [line for line in output.stdout.splitlines() if line.startswith("-A")]


async def apply(pods: Iterable[str], services: Iterable[str]) -> None:
    """Replace each chain in one transaction, then add the jump to it."""
    for binary, wanted in rules(pods, services).items():
        for table, parent, chain in _JUMPS:
            text = "\n".join([f"*{table}", f":{chain} - [0:0]", *wanted[chain], "COMMIT", ""])
            await run(f"{binary}-restore", "-w", "--noflush", stdin=text.encode(), timeout=30)
            check = await run(binary, "-w", "-t", table, "-C", parent, "-j", chain, check=False)
            if check.code != 0:
                await run(binary, "-w", "-t", table, "-I", parent, "-j", chain)


async def remove() -> None:
    """Remove Kubefort's chains and the jumps to them."""
    for binary in MULTICAST:
        for table, parent, chain in _JUMPS:
            await remove_chain(binary, table, chain, (parent,))


async def remove_chain(binary: str, table: str, chain: str, parents: Iterable[str]) -> None:
    try:
        for parent in parents:
            while (await run(binary, "-w", "-t", table, "-D", parent, "-j", chain, check=False)).code == 0:
                pass
        await run(binary, "-w", "-t", table, "-F", chain, check=False)
        await run(binary, "-w", "-t", table, "-X", chain, check=False)
    except CommandFailed as error:
        if error.code != 127:
            raise


async def remove_kubernetes() -> None:
    """Remove the chains of kube-proxy, kubelet and the portmap plugin, and all jumps to them."""
    for binary in MULTICAST:
        try:
            saved = (await run(f"{binary}-save", timeout=30)).stdout
        except CommandFailed:
            continue
        kept = without_kubernetes(saved)
        if kept != saved:
            await run(f"{binary}-restore", "-w", stdin=kept.encode(), timeout=60)


_PREFIXES = ("KUBE-", "CNI-", "KUBEFORT-")


def without_kubernetes(saved: str) -> str:
    """Return iptables-save output without the Kubernetes and CNI chains and the jumps to them."""
    lines = []
    for line in saved.splitlines():
        words = line.split()
        if line.startswith(":") and words[0][1:].startswith(_PREFIXES):
            continue
        if line.startswith("-A"):
            targets = [
                words[1],
                *(after for before, after in itertools.pairwise(words) if before in ("-j", "-g")),
            ]
            if any(name.startswith(_PREFIXES) for name in targets):
                continue
        lines.append(line)
    return "\n".join(lines) + "\n"
