"""Source NAT and forwarding for pods, in iptables chains of our own."""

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
    """Program → chain → its rules as `iptables -S` prints them, for subnets of either family."""
    found: dict[str, tuple[list[str], list[str]]] = {"iptables": ([], []), "ip6tables": ([], [])}
    for kind, subnets in enumerate((pods, services)):
        for network in map(ipaddress.ip_network, subnets):
            found["iptables" if network.version == 4 else "ip6tables"][kind].append(str(network))
    return {program: _rules(program, *subnets) for program, subnets in found.items() if subnets[0]}


def _rules(program: str, pods: list[str], services: list[str]) -> dict[str, list[str]]:
    nat = [f"-A {NAT} -s {s} -d {d} -j RETURN" for s in pods for d in (*pods, MULTICAST[program])]
    nat += [f"-A {NAT} -s {s} -j MASQUERADE" for s in pods]
    # kube-proxy gives a Service's packets another destination before they come here. One that still has its own came
    # before kube-proxy's rules: let through, it would make the kernel send all that follow the same way, to nobody.
    forward = [f"-A {FORWARD} -d {s} -j REJECT --reject-with {UNREACHABLE[program]}" for s in services]
    forward += [f"-A {FORWARD} -{side} {s} -j ACCEPT" for s in pods for side in ("s", "d")]
    return {NAT: nat, FORWARD: forward}


async def difference(pods: Iterable[str], services: Iterable[str]) -> tuple[str, ...]:
    lines: list[str] = []
    for program, wanted in rules(pods, services).items():
        for table, parent, chain in _JUMPS:
            found = await _list(program, table, chain)
            lines += [f"{program} {table}: + {rule}" for rule in wanted[chain] if rule not in found]
            lines += [f"{program} {table}: - {rule}" for rule in found if rule not in wanted[chain]]
            if f"-A {parent} -j {chain}" not in await _list(program, table, parent):
                lines.append(f"{program} {table}: + -A {parent} -j {chain}")
    return tuple(lines)


async def _list(program: str, table: str, chain: str) -> list[str]:
    output = await run(program, "-w", "-t", table, "-S", chain, check=False, timeout=30)
    return [line for line in output.stdout.splitlines() if line.startswith("-A")]


async def apply(pods: Iterable[str], services: Iterable[str]) -> None:
    """Each table's chain is replaced in one transaction, then jumped to."""
    for program, wanted in rules(pods, services).items():
        for table, parent, chain in _JUMPS:
            text = "\n".join([f"*{table}", f":{chain} - [0:0]", *wanted[chain], "COMMIT", ""])
            await run(f"{program}-restore", "-w", "--noflush", stdin=text.encode(), timeout=30)
            check = await run(program, "-w", "-t", table, "-C", parent, "-j", chain, check=False)
            if check.code != 0:
                await run(program, "-w", "-t", table, "-I", parent, "-j", chain)


async def remove() -> None:
    """Our chains and the jumps to them."""
    for program in MULTICAST:
        for table, parent, chain in _JUMPS:
            await remove_chain(program, table, chain, (parent,))


async def remove_chain(program: str, table: str, chain: str, parents: Iterable[str]) -> None:
    try:
        for parent in parents:
            while (await run(program, "-w", "-t", table, "-D", parent, "-j", chain, check=False)).code == 0:
                pass
        await run(program, "-w", "-t", table, "-F", chain, check=False)
        await run(program, "-w", "-t", table, "-X", chain, check=False)
    except CommandFailed as error:
        if error.code != 127:
            raise


async def remove_kubernetes() -> None:
    """The chains of kube-proxy, kubelet and the portmap plugin, and every rule that jumps to one."""
    for program in MULTICAST:
        try:
            saved = (await run(f"{program}-save", timeout=30)).stdout
        except CommandFailed:
            continue
        kept = without_kubernetes(saved)
        if kept != saved:
            await run(f"{program}-restore", "-w", stdin=kept.encode(), timeout=60)


_PREFIXES = ("KUBE-", "CNI-", "KUBEFORT-")


def without_kubernetes(saved: str) -> str:
    """iptables-save's text without chains of Kubernetes and CNI, and without rules that jump to one of them."""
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
