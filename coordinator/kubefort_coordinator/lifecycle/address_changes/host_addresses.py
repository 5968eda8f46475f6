"""Change the addresses of hosts: find a new one, check it, and write it to the records.

    record changes ─▶ the specs follow ─▶ etcd and the API learn the address ─▶ the previous address is forgotten

Certificates, flags, routes, VRRP peers and load balancer backends are rendered from the record, so `move` changes them
all. What is stored inside the cluster is changed by `phases`. Until that is done and the host has dropped its old
address, the record has `previous_addresses`.

An operator's command, a new address at boot and the move of a whole cluster differ only in who decides, and when.
"""

from collections.abc import Iterator, Sequence
from itertools import chain

from kubefort.config import validation
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.addresses import (
    canonical,
    host_port,
    ip_version,
    is_host_address,
    network_of,
    parse_address,
    split_endpoint,
)
from kubefort.model.settings.cluster import ACROSS_SUBNETS_HINT, CONTROL_PLANE, Cluster, HostEntry
from kubefort.model.settings.removed_flags import in_version
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import second_address
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings, HostRecord
from kubefort_coordinator.lifecycle.address_changes.peer_urls import has_taken_peer_address
from kubefort_coordinator.lifecycle.hosts.etcd_members import peer_url


def has_lost_address(coordinator: Coordinator, host: HostRecord) -> bool:
    """Return whether a host reports that it no longer has its address."""
    facts = coordinator.sessions.facts_of(host.name)
    return facts is not None and host.address not in facts.addresses


def gained_addresses(coordinator: Coordinator, host: HostRecord) -> list[str]:
    """Return the addresses that a host has newly reported, and that could replace its recorded address.

    An address that it already had next to the recorded one has another purpose, and does not count.
    """
    facts = coordinator.sessions.facts_of(host.name)
    cluster = coordinator.records.require_cluster().cluster
    if facts is None:
        return []
    new_addresses = [address for address in facts.addresses if address not in host.facts.addresses]
    return [
        address
        for address in new_addresses
        if ip_version(address) == ip_version(host.address) and is_host_address(cluster, address)
    ]


def connects_locally(coordinator: Coordinator, name: str) -> bool:
    """Return whether a host's agent is connected through the loopback interface, and so is on the same host."""
    source = parse_address(coordinator.sessions.session(name).source)
    return source is not None and source.is_loopback


def detect_new_address(coordinator: Coordinator, host: HostRecord) -> str | None:
    """Return the address that has clearly replaced the host's recorded one, or None.

    It is the host's only new address on the cluster's network: the subnet of its old address, or of a control-plane
    host that kept its own. The agent's connection comes from it, so the host does not merely claim it.
    """
    facts = coordinator.sessions.facts_of(host.name)
    if facts is None or host.address in facts.addresses:
        return None

    cluster_addresses = [host.address]
    for control_plane in coordinator.hosts.control_planes():
        if is_routable(coordinator, control_plane):
            cluster_addresses.append(control_plane.address)
    cluster_subnets = set()
    for address in cluster_addresses:
        if subnet := network_of(address, facts.networks):
            cluster_subnets.add(subnet)

    candidates = [address for address in gained_addresses(coordinator, host) if network_of(address, cluster_subnets)]
    if len(candidates) != 1:
        return None
    connects_from_it = coordinator.sessions.session(host.name).source == candidates[0]
    if connects_from_it or connects_locally(coordinator, host.name):
        return candidates[0]
    return None


def with_address(coordinator: Coordinator, host: HostRecord, address: str) -> HostRecord:
    """Return the host's record with another address. Raises InvalidInput or Refused unless the host can use it.

    In a dual-stack cluster, an address of the other IP family replaces the host's second address.
    """
    cluster = coordinator.records.require_cluster().cluster
    if parse_address(address) is None or "%" in address:
        raise InvalidInput(f'"{address}" is not an IP address', "pass an address without a prefix length")
    address = canonical(address)
    usable = _require_usable_addresses(coordinator, host, address)

    old_secondary = second_address(cluster, host)
    is_single_stack = old_secondary == ""  # None would be a dual-stack host that lacks its second address
    if ip_version(address) == ip_version(host.address):
        primary = address
        secondary = old_secondary
    elif is_single_stack:
        raise InvalidInput(f"cannot change the IP family of {host.name} from that of {host.address}")
    else:
        primary = host.address
        secondary = address

    # `second_address` takes the first address of the other family, so put the two chosen addresses first.
    usable.sort(key=lambda candidate: (candidate != primary, candidate != secondary))
    new_facts = replace(host.facts, address=primary, addresses=tuple(usable))
    moved = replace(host, address=primary, left_behind=False, facts=new_facts)
    if primary == host.address:  # at most the second address changes
        is_unchanged = second_address(cluster, moved) == old_secondary
        return replace(host, left_behind=False) if is_unchanged else moved

    # The old address is remembered while the host still has it, or while etcd may still know the host by it.
    still_has_old_address = host.address in usable
    if still_has_old_address or host.role == CONTROL_PLANE:
        old_addresses = dict.fromkeys((*host.previous_addresses, host.address))
        moved = replace(moved, previous_addresses=tuple(old for old in old_addresses if old != primary))
    return moved


def _require_usable_addresses(coordinator: Coordinator, host: HostRecord, wanted: str) -> list[str]:
    """Return the reported addresses that can be the host's address. Raises Refused unless `wanted` is among them."""
    cluster = coordinator.records.require_cluster().cluster
    facts = coordinator.sessions.facts_of(host.name)
    if facts is None:
        raise Refused(
            f"cannot change the address of {host.name}: its agent is not connected",
            f"run `kfctl doctor`; if the coordinator's address has changed, run `kfctl address reconnect "
            f"{coordinator.records.settings().address}` on {host.name}",
        )
    usable = [address for address in facts.addresses if is_host_address(cluster, address) or address == host.address]
    if wanted not in usable:
        reason = (
            "belongs to the virtual IP, a pod or a Service" if wanted in facts.addresses else "is not assigned to it"
        )
        raise Refused(
            f"cannot change the address of {host.name}: {wanted} {reason} (it has {', '.join(usable) or 'no other'})",
            f"add the new address to a network interface of {host.name} first, or choose one that it has",
        )
    return usable


def with_endpoint(cluster: Cluster, old: str, new: str) -> Cluster:
    """Return the settings with `new` as the endpoint's address if that is `old`."""
    address, port = split_endpoint(cluster.endpoint)
    return replace(cluster, endpoint=host_port(new, port)) if canonical(address) == canonical(old) else cluster


def settings_after(coordinator: Coordinator, moved: Sequence[HostRecord]) -> Cluster:
    """Return the cluster's settings after hosts have moved. An endpoint that is the address of one follows it."""
    cluster = coordinator.records.require_cluster().cluster
    for host in moved:
        if host.role != CONTROL_PLANE:
            continue
        old_address = coordinator.records.require_host(host.name).address
        new_settings = with_endpoint(cluster, old_address, host.address)
        if new_settings != cluster:
            return new_settings
    return cluster


def check(coordinator: Coordinator, moved: Sequence[HostRecord], cluster: Cluster, skipped: Sequence[str] = ()) -> None:
    """Raise Refused unless the cluster works with the new records `moved`, and with the new settings `cluster`.

    `skipped` names the hosts that a relocation leaves behind.
    """
    hosts_before = {host.name: host for host in coordinator.records.hosts()}
    hosts_after = hosts_before | {host.name: host for host in moved}
    current = coordinator.records.require_cluster().cluster
    names = list(hosts_before)
    if cluster == current:
        # The other workers cannot cause a new error, and there may be thousands.
        relevant_hosts = (*coordinator.records.control_plane_hosts(), *moved)
        names = list(dict.fromkeys(host.name for host in relevant_hosts))

    # Errors that the cluster already has do not prevent the change.
    errors_before = set(_validation_errors(current, [hosts_before[name] for name in names]))
    errors_after = _validation_errors(cluster, [hosts_after[name] for name in names])
    new_errors = [error for error in errors_after if error not in errors_before]
    problems = chain(
        new_errors,
        _address_conflicts(coordinator, moved, cluster, hosts_after),
        split_control_plane(coordinator, moved, cluster, skipped),
        _unreachable_subnets(coordinator, moved, cluster),
    )
    if problem := next(problems, None):
        raise Refused(f"cannot change the addresses: {problem}", "fix the cause and re-run the command")


def _validation_errors(cluster: Cluster, hosts: Sequence[HostRecord]) -> list[str]:
    entries = [HostEntry(host.name, host.role, host.address) for host in hosts]
    problems = validation.validate(in_version(cluster), entries)
    # `_address_conflicts` names the hosts that share an address. Here they would be only numbers.
    return [
        str(problem) for problem in problems if problem.severity == "error" and not problem.path.startswith("hosts[")
    ]


def _address_conflicts(
    coordinator: Coordinator, moved: Sequence[HostRecord], cluster: Cluster, hosts_after: dict[str, HostRecord]
) -> Iterator[str]:
    """Yield a problem for each address of a moved host that is missing, taken, or contradicts a kubelet flag.

    An address of another host or of the API would end up in certificates and routes.
    """
    owners = _owners_by_address(coordinator, cluster, hosts_after)
    endpoint_address = canonical(split_endpoint(cluster.endpoint)[0])
    for host in moved:
        old = coordinator.records.require_host(host.name)
        if second_address(cluster, host) is None:
            yield f"{host.name} has no address of the second IP family, which a dual-stack cluster requires"
        for address in _node_addresses(cluster, host):
            if other_owners := sorted(owners[canonical(address)] - {host.name}):
                yield f"{address} of {host.name} {_describe_owner(coordinator, other_owners[0], address)}"
        if host.address == old.address:
            continue
        if host.role != CONTROL_PLANE and host.address == endpoint_address:
            yield f"{host.address} of {host.name} is the API endpoint"
        kubelet = coordinator.publisher.spec(host.name).cluster.component("kubelet")
        if old.address in kubelet.flag("node-ip").split(","):
            yield f"the kubelet flag node-ip of {host.name} is {old.address}; remove it with `kfctl apply` first"


def _describe_owner(coordinator: Coordinator, owner: str, address: str) -> str:
    """Complete a sentence about an address that belongs to `owner`."""
    facts = coordinator.sessions.facts_of(owner)
    if facts is not None and address not in facts.addresses:
        return f"was the address of {owner}; move both hosts in one command, as `kfctl doctor` shows"
    return f"is the address of {owner}"


def _owners_by_address(coordinator: Coordinator, cluster: Cluster, hosts: dict[str, HostRecord]) -> dict[str, set[str]]:
    """Return who uses each address: hosts, including those that have yet to join, or "the virtual IP"."""
    record = coordinator.records.require_cluster()
    claims = [(entry.address, entry.name) for entry in record.awaited if entry.name not in hosts]
    claims += [(vip.address, "the virtual IP") for vip in record.other_vips]
    for host in hosts.values():
        addresses = (*_node_addresses(cluster, host), *_previous_addresses_in_use(coordinator, host))
        claims += [(address, host.name) for address in addresses]
    owners: dict[str, set[str]] = {}
    for address, owner in claims:
        owners.setdefault(canonical(address), set()).add(owner)
    return owners


def _previous_addresses_in_use(coordinator: Coordinator, host: HostRecord) -> list[str]:
    """Return the previous addresses that a host still has. One that is not connected may have all of them."""
    facts = coordinator.sessions.facts_of(host.name)
    return [address for address in host.previous_addresses if facts is None or address in facts.addresses]


def _node_addresses(cluster: Cluster, host: HostRecord) -> list[str]:
    """Return the host's address and, in a dual-stack cluster, its second address."""
    return [address for address in (host.address, second_address(cluster, host)) if address]


def _unreachable_subnets(coordinator: Coordinator, moved: Sequence[HostRecord], cluster: Cluster) -> Iterator[str]:
    """Yield a problem for each working host that moves to a subnet which the other hosts may be unable to reach.

    A subnet counts as reachable if the host's old address or another host is on it, or the agent connects from it.
    """
    if cluster.pod_network != "routed":
        return
    for host in moved:
        old = coordinator.records.require_host(host.name)
        facts = coordinator.sessions.facts_of(host.name)
        # A host that is on none of its own subnets has lost its address, or has it on lo or behind a gateway.
        if facts is None or has_lost_address(coordinator, old) or not network_of(old.address, facts.networks):
            continue
        new_subnet = network_of(host.address, facts.networks) or host.address
        agent_source = coordinator.sessions.session(host.name).source
        reachable = chain((old.address, agent_source), _addresses_of_other_hosts(coordinator, host.name))
        is_subnet_reachable = any(parse_address(address) and network_of(address, [new_subnet]) for address in reachable)
        if not is_subnet_reachable:
            yield (
                f"no other host is on the subnet of {host.address}, and the agent on {host.name} does not connect from "
                "there; route to the other hosts through that subnet, and restart kubefort-agent"
            )


def _addresses_of_other_hosts(coordinator: Coordinator, name: str) -> Iterator[str]:
    """Yield the addresses that the connected hosts report, except for the host `name`."""
    for member in coordinator.hosts.members():
        if member.name == name:
            continue
        if facts := coordinator.sessions.facts_of(member.name):
            yield from facts.addresses


def split_control_plane(
    coordinator: Coordinator, moved: Sequence[HostRecord], cluster: Cluster, skipped: Sequence[str]
) -> Iterator[str]:
    """Yield a problem for each moved control-plane host that another one, its peer, has on none of its subnets.

    A layer 2 virtual IP requires all of them to share a subnet. `skipped` names the hosts that are left behind.
    """
    if cluster.vip is None or cluster.vip.mode != "layer2":
        return
    new_addresses = {host.name: host.address for host in moved if host.role == CONTROL_PLANE}
    for peer in coordinator.hosts.control_planes():
        peer_facts = coordinator.sessions.facts_of(peer.name)
        is_away = peer.left_behind or peer.name in skipped or has_lost_address(coordinator, peer)
        stays_away = is_away and peer.name not in new_addresses  # a new address would bring it back
        if peer_facts is None or stays_away:
            continue
        peer_address = new_addresses.get(peer.name, peer.address)
        if not network_of(peer_address, peer_facts.networks):
            continue  # the peer's subnets do not even contain its own address, so they prove nothing
        for name, address in new_addresses.items():
            if name != peer.name and not network_of(address, peer_facts.networks):
                problem = f"{address} is on no subnet of {peer.name}"
                yield f"{problem}, which a layer 2 virtual IP requires: {ACROSS_SUBNETS_HINT}"


def is_routable(coordinator: Coordinator, host: HostRecord) -> bool:
    """Return whether a host is connected, and still has the address at which the other hosts reach its pods."""
    facts = coordinator.sessions.facts_of(host.name)
    return facts is not None and host.address in facts.addresses


def require_vip_nearby(coordinator: Coordinator, host: HostRecord) -> None:
    """Raise Refused if a control-plane host has left its subnet, and the virtual IP is on none of its new ones."""
    vip = coordinator.records.require_cluster().cluster.vip
    if vip is None or vip.mode == "bgp" or host.role != CONTROL_PLANE:
        return
    facts = coordinator.sessions.facts_of(host.name)
    if facts is None or not facts.networks:
        return
    has_left_subnet = has_lost_address(coordinator, host) and not network_of(host.address, facts.networks)
    if has_left_subnet and not network_of(vip.address, facts.networks):
        raise Refused(
            f"the virtual IP {vip.address} is on no subnet of {host.name} (it has {', '.join(facts.networks)})",
            "run `kfctl address set --all --vip ADDRESS` with an unused address of the new network",
        )


def _runs_coordinator(coordinator: Coordinator, host: HostRecord) -> bool:
    """Return whether a host whose record has the coordinator's address really runs the coordinator.

    A worker can enrol with any address, so its connection has to prove it.
    """
    if host.role == CONTROL_PLANE or connects_locally(coordinator, host.name):
        return True
    return coordinator.sessions.session(host.name).source == host.address


def move(coordinator: Coordinator, moved: Sequence[HostRecord], cluster: Cluster) -> None:
    """Write the new host records and settings, after `check`. The coordinator's address follows its host."""
    records = coordinator.records
    new_peer_urls = {host.name: peer_url(host) for host in moved}
    new_addresses = {host.name: host.address for host in moved}
    with coordinator.publisher.transaction():
        coordinator_address = records.settings().address
        for host in moved:
            old = records.require_host(host.name)
            if host.address == old.address:
                records.put_host(host)
                continue
            message = f"the address of {host.name} changed from {old.address} to {host.address}"
            coordinator.events.record(host.name, "AddressChanged", message)
            if old.address == coordinator_address and _runs_coordinator(coordinator, old):
                records.put_settings(CoordinatorSettings(host.address, moved=True))
            records.put_host(_with_peer_urls(host, old, new_peer_urls))

        control_planes = records.control_plane_hosts()
        for host in control_planes:
            if has_taken_peer_address(host, control_planes):
                records.put_host(replace(host, awaits_peer_url=True))

        # The cluster's list of expected hosts follows too, where an entry names an address.
        expected = []
        for entry in records.require_cluster().expected:
            if entry.address and entry.name in new_addresses:
                expected.append(replace(entry, address=new_addresses[entry.name]))
            else:
                expected.append(entry)
        coordinator.publisher.update_cluster(cluster=cluster, expected=tuple(expected))


def _with_peer_urls(host: HostRecord, old: HostRecord, new_peer_urls: dict[str, str]) -> HostRecord:
    """Return a moved host's record with the new peer URLs in its etcd flags. `old` is its record before the move.

    Its member restarts anyway. The members that do not move keep their flags, which etcd ignores.
    """
    if host.etcd is None:
        return host
    initial_cluster = tuple((name, new_peer_urls.get(name, url)) for name, url in host.etcd.initial_cluster)
    # Remember the URL from which the member's ID was derived, unless the member is being restored.
    first_url = ""
    if not host.etcd.restore:
        first_url = host.etcd.first_url or peer_url(old)
    return replace(host, etcd=replace(host.etcd, initial_cluster=initial_cluster, first_url=first_url))
