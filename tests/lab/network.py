"""Manage the lab's network on the machine: subnets, host cables (veth pairs) and partitions."""

import ipaddress
import json
from collections.abc import Iterable

from tests.lab.shell import LabError, run, run_coded


def network_name(lab: str, rack: int = 0) -> str:
    """Return the name of a rack's Docker network. Here and below, rack 0 is the lab's flat network."""
    return f"kubefort-lab-{lab}-rack{rack}" if rack else f"kubefort-lab-{lab}"


def bridge_name(subnet: str) -> str:
    """Return the bridge's interface name, such as kflab-10-77-3. The kernel allows at most 15 characters."""
    return "kflab-" + "-".join(subnet.split(".")[:3])


def free_subnet() -> str:
    """Return the first 10.77.N.0/24 that does not overlap a route of this machine."""
    return _first_free(f"10.77.{number}.0/24" for number in range(256))


def free_prefix() -> str:
    """Return "10.N" for the first 10.N.0.0/16 after 10.77.0.0/16 that does not overlap a route of this machine."""
    return _first_free(f"10.{number}.0.0/16" for number in range(78, 96)).removesuffix(".0.0/16")


def _first_free(candidates: Iterable[str]) -> str:
    taken = [ipaddress.ip_network(route["dst"], strict=False) for route in _routes() if route["dst"] != "default"]
    for subnet in map(ipaddress.ip_network, candidates):
        if not any(subnet.overlaps(network) for network in taken if network.version == 4):
            return str(subnet)
    raise LabError("no free subnet from 10.77.0.0 to 10.95.255.255")


def _routes() -> list[dict[str, str]]:
    return list(json.loads(run("ip", "-j", "-4", "route", "show", "table", "main") or "[]"))


def create(lab: str, subnet: str, rack: int = 0) -> None:
    """Create a Docker network. In a rack, the gateway's address is left to the rack's router."""
    bridge_options = [f"name={bridge_name(subnet)}"]
    if rack:
        bridge_options += ["inhibit_ipv4=true", "enable_ip_masquerade=false"]
    options = [f"--opt=com.docker.network.bridge.{option}" for option in bridge_options]
    run("docker", "network", "create", "--driver=bridge", f"--subnet={subnet}", *options, network_name(lab, rack))
    set_isolated(lab, isolated=True)


def remove(lab: str, rack: int = 0) -> None:
    run_coded("docker", "network", "rm", network_name(lab, rack), check=False)
    if not rack:
        set_isolated(lab, isolated=False)


def set_isolated(lab: str, *, isolated: bool) -> None:
    """Reject or forward the hosts' packets that would leave this machine by a default route.

    A packet for a Service address takes that way until kube-proxy runs, and the machine's own network may answer it.
    """
    rules = []
    if isolated:
        uplinks = {route["dev"] for route in _routes() if route["dst"] == "default" and "dev" in route}
        rules = [f'iifname "kflab-*" oifname "{uplink}" reject with icmpx no-route' for uplink in uplinks]
    _set_forward_rules("inet", lab, rules)


def cable(pid: int) -> str:
    """Return the name of the machine's end of the veth pair of the host whose init is `pid`."""
    output = run("nsenter", "--target", str(pid), "--net", "ip", "-j", "link", "show", "dev", "eth0")
    eth0 = json.loads(output)[0]
    peer_index = eth0["link_index"]
    for link in json.loads(run("ip", "-j", "link", "show", "type", "veth")):
        if link["ifindex"] == peer_index:
            return str(link["ifname"])
    raise LabError(f"cannot find the veth peer (interface {peer_index}) of the host with init process {pid}")


def set_cable(veth: str, *, plugged: bool) -> None:
    """Turn the carrier on or off. The host keeps its interface and addresses, as with a real cable."""
    run("ip", "link", "set", veth, "up" if plugged else "down")


def set_partitions(lab: str, pairs: Iterable[tuple[str, str]]) -> None:
    """Drop all frames between these pairs of cables in both directions, replacing earlier partitions."""
    rules = []
    for a, b in pairs:
        rules.append(f"iifname {a} oifname {b} drop")
        rules.append(f"iifname {b} oifname {a} drop")
    _set_forward_rules("bridge", lab, rules)


def _set_forward_rules(family: str, lab: str, rules: list[str]) -> None:
    """Replace the lab's nftables table of a family in one transaction. Without rules, delete the table."""
    table = f"{family} kubefort_lab_{lab.replace('-', '_')}"
    # Deleting a missing table is an error, so declare it first.
    lines = [f"table {table}", f"delete table {table}"]
    if rules:
        lines += [f"table {table} {{", "chain forward {", "type filter hook forward priority 0;", *rules, "}", "}"]
    script = "\n".join(lines) + "\n"
    run("nft", "-f", "-", stdin=script.encode())
