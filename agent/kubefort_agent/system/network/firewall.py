"""Manage source NAT and forwarding for pods, in dedicated iptables chains."""

import ipaddress
import itertools
from collections.abc import Iterable

from kubefort.system.process import CommandFailed, run

NAT = "KUBEFORT-POSTROUTING"
FORWARD = "KUBEFORT-FORWARD"
MULTICAST = {"iptables": "224.0.0.0/4", "ip6tables": "ff00::/8"}
UNREACHABLE = {"iptables": "icmp-port-unreachable", "ip6tables": "icmp6-port-unreachable"}

JUMPS = (("nat", "POSTROUTING", NAT), ("filter", "FORWARD", FORWARD))
"""For each of Kubefort's chains: its table, the built-in chain that jumps to it, and its name."""
_IP_VERSIONS = {"iptables": 4, "ip6tables": 6}
_KUBERNETES_PREFIXES = ("KUBE-", "CNI-", "KUBEFORT-")
_COMMAND_NOT_FOUND = 127


def rules(pods: Iterable[str], services: Iterable[str]) -> dict[str, dict[str, list[str]]]:
    """Return {"iptables" or "ip6tables": {chain: rules}}, with the rules as `iptables -S` prints them."""
    pod_networks = [ipaddress.ip_network(subnet) for subnet in pods]
    service_networks = [ipaddress.ip_network(subnet) for subnet in services]
    chains_by_binary = {}
    for binary, version in _IP_VERSIONS.items():
        pod_subnets = [str(network) for network in pod_networks if network.version == version]
        service_subnets = [str(network) for network in service_networks if network.version == version]
        if pod_subnets:
            chains_by_binary[binary] = _chains_of_family(binary, pod_subnets, service_subnets)
    return chains_by_binary


def _chains_of_family(binary: str, pods: list[str], services: list[str]) -> dict[str, list[str]]:
    # Masquerade what pods send, except to other pods and to multicast addresses.
    nat = []
    for source in pods:
        for destination in (*pods, MULTICAST[binary]):
            nat.append(f"-A {NAT} -s {source} -d {destination} -j RETURN")
    nat += [f"-A {NAT} -s {source} -j MASQUERADE" for source in pods]

    # kube-proxy rewrites Service addresses before this chain. A packet that still has one arrived before kube-proxy's
    # rules existed. If it were accepted, conntrack would send the rest of the connection to the same dead end.
    forward = [f"-A {FORWARD} -d {subnet} -j REJECT --reject-with {UNREACHABLE[binary]}" for subnet in services]
    for subnet in pods:
        forward.append(f"-A {FORWARD} -s {subnet} -j ACCEPT")
        forward.append(f"-A {FORWARD} -d {subnet} -j ACCEPT")
    return {NAT: nat, FORWARD: forward}


async def difference(pods: Iterable[str], services: Iterable[str]) -> tuple[str, ...]:
    """Return a diff line for each rule that is missing (+) or unexpected (-)."""
    lines: list[str] = []
    for binary, wanted in rules(pods, services).items():
        for table, parent, chain in JUMPS:
            present = await _list_rules(binary, table, chain)
            lines += [f"{binary} {table}: + {rule}" for rule in wanted[chain] if rule not in present]
            lines += [f"{binary} {table}: - {rule}" for rule in present if rule not in wanted[chain]]
            if f"-A {parent} -j {chain}" not in await _list_rules(binary, table, parent):
                lines.append(f"{binary} {table}: + -A {parent} -j {chain}")
    return tuple(lines)


async def _list_rules(binary: str, table: str, chain: str) -> list[str]:
    output = await run(binary, "-w", "-t", table, "-S", chain, check=False, timeout=30)
    return [line for line in output.stdout.splitlines() if line.startswith("-A")]


async def apply(pods: Iterable[str], services: Iterable[str]) -> None:
    """Replace each chain in one transaction, then add the jump to it."""
    for binary, wanted in rules(pods, services).items():
        for table, parent, chain in JUMPS:
            text = "\n".join([f"*{table}", f":{chain} - [0:0]", *wanted[chain], "COMMIT", ""])
            await run(f"{binary}-restore", "-w", "--noflush", stdin=text.encode(), timeout=30)
            check = await run(binary, "-w", "-t", table, "-C", parent, "-j", chain, check=False)
            if check.code != 0:
                await run(binary, "-w", "-t", table, "-I", parent, "-j", chain)


async def remove() -> None:
    """Remove Kubefort's chains and the jumps to them."""
    for binary in MULTICAST:
        for table, parent, chain in JUMPS:
            await remove_chain(binary, table, chain, (parent,))


async def remove_chain(binary: str, table: str, chain: str, parents: Iterable[str]) -> None:
    """Remove a chain and every jump to it from the `parents`. Do nothing if the binary is not installed."""
    try:
        for parent in parents:
            # Each call deletes one jump, and fails when none is left.
            while (await run(binary, "-w", "-t", table, "-D", parent, "-j", chain, check=False)).code == 0:
                pass
        await run(binary, "-w", "-t", table, "-F", chain, check=False)
        await run(binary, "-w", "-t", table, "-X", chain, check=False)
    except CommandFailed as error:
        if error.code != _COMMAND_NOT_FOUND:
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


def without_kubernetes(saved: str) -> str:
    """Return iptables-save output without the Kubernetes and CNI chains and the jumps to them."""
    lines = []
    for line in saved.splitlines():
        if not any(chain.startswith(_KUBERNETES_PREFIXES) for chain in _chains_named_in(line)):
            lines.append(line)
    return "\n".join(lines) + "\n"


def _chains_named_in(line: str) -> list[str]:
    """Return the chain that a line of iptables-save declares, or the chain of a rule and its targets."""
    words = line.split()
    if line.startswith(":"):
        return [words[0].removeprefix(":")]
    if line.startswith("-A"):
        targets = [value for option, value in itertools.pairwise(words) if option in ("-j", "-g")]
        return [words[1], *targets]
    return []
