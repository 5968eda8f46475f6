"""Report a host that no longer has its address, with the one command that moves it and the hosts that it depends on."""

from collections.abc import Iterator

from kubefort import findings
from kubefort.kubeadm.addresses import is_host_address, network_of
from kubefort.model.hosts.status import Facts
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fix
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import HostOverview, Overview

from kubefort_coordinator.lifecycle.health.diagnosis.groups import EXAMPLES

_SET = ("address", "set")


def examine(host: HostOverview, overview: Overview) -> Iterator[Finding]:
    """Report that a host no longer has the address with which it has joined, and suggest the new one."""
    facts = _facts_if_lost(host)
    if facts is None:
        return
    todo = [_fix(host, overview)]
    has_left_subnet = not network_of(host.address, facts.networks)
    if has_left_subnet:
        todo.append(fixes.by_hand("if all hosts were moved to another network", "kfctl", *_SET, "--all"))
    addresses = ", ".join(_usable_addresses(facts, overview)) or "no other address"
    yield findings.ADDRESS_LOST.report(
        f"the host no longer has its address {host.address}",
        f"the host has {addresses}; assign the old one again, or switch to a new one",
        fixes=tuple(dict.fromkeys(todo)),
        hosts=(host.name,),
    )


def _facts_if_lost(host: HostOverview) -> Facts | None:
    """Return the facts of a connected host that reports only other addresses than its own, and otherwise None."""
    if not host.connected or host.status is None:
        return None
    facts = host.status.facts
    return facts if facts.addresses and host.address not in facts.addresses else None


def _usable_addresses(facts: Facts, overview: Overview) -> list[str]:
    cluster = overview.cluster
    return [address for address in facts.addresses if cluster is None or is_host_address(cluster, address)]


def _new_address(host: HostOverview, overview: Overview) -> str | None:
    """Return the only address that can have replaced the one that a host has lost, or None."""
    facts = _facts_if_lost(host)
    if facts is None:
        return None
    is_ipv6 = ":" in host.address
    candidates = [address for address in _usable_addresses(facts, overview) if (":" in address) == is_ipv6]
    # There is no `old_subnet` if the host has left that network. Otherwise, suggest only an address within it.
    if old_subnet := network_of(host.address, facts.networks):
        candidates = [address for address in candidates if network_of(address, [old_subnet])]
    return candidates[0] if len(candidates) == 1 else None


def _fix(host: HostOverview, overview: Overview) -> Fix:
    """Return the command that moves a host. It is complete only if the coordinator can be expected to accept it."""
    if _new_address(host, overview) is None:
        return fixes.by_hand("", "kfctl", *_SET, f"{host.name}=ADDRESS")
    lost_hosts = [known for known in overview.known_hosts if _facts_if_lost(known)]
    if len(lost_hosts) > EXAMPLES:  # they are reported together, and the overview may lack some
        return fixes.kfctl(*_SET, "--all")

    # These are safe in a command: the coordinator has checked that a host's addresses are IP addresses.
    assignments = []
    for linked in _linked_hosts(host, overview):
        address = _new_address(linked, overview)
        if address is None and _facts_if_lost(linked) is None:
            return fixes.by_hand(_advice_about_owner(linked))
        assignments.append(f"{linked.name}={address or 'ADDRESS'}")
    if any(assignment.endswith("=ADDRESS") for assignment in assignments):
        return fixes.by_hand("", "kfctl", *_SET, *assignments)
    return fixes.kfctl(*_SET, *assignments)


def _linked_hosts(first: HostOverview, overview: Overview) -> list[HostOverview]:
    """Return, sorted by name, the chain or ring of hosts around `first` in which each has the next one's address."""
    owners = {host.address: host for host in overview.known_hosts}
    takers = {_new_address(host, overview): host for host in overview.known_hosts}
    linked: dict[str, HostOverview] = {}
    to_visit = [first]
    while to_visit:
        host = to_visit.pop()
        if host.name in linked:
            continue
        linked[host.name] = host
        new_address = _new_address(host, overview)
        if new_address in owners:
            to_visit.append(owners[new_address])
        if host.address in takers:
            to_visit.append(takers[host.address])
    return [linked[name] for name in sorted(linked)]


def _advice_about_owner(owner: HostOverview) -> str:
    """Say what to do about an address that another host has taken, although its owner is not known to have lost it."""
    if owner.connected:
        return f"{owner.name} still has {owner.address}: give the other host with that address an unused one"
    return (
        f"{owner.address} belongs to {owner.name}, which is not connected: start {owner.name} and run `kfctl doctor` "
        "again, or give the other host with that address an unused one"
    )
