"""Change the addresses of hosts: find a new one, check it, and write it to the records.

    record changes ─▶ the specs follow ─▶ etcd and the API learn the address ─▶ the previous address is forgotten

Certificates, flags, routes, VRRP peers and load balancer backends are rendered from the record, so `move` changes them
all. What is stored inside the cluster is changed by `phases`. Until that is done and the host has dropped its old
address, the record has `previous_addresses`.

An operator's command, a new address at boot and the move of a whole cluster differ only in who decides, and when.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain

from kubefort.config import validation
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.addresses import canonical, host_port, is_host_address, network_of, parse_address, split_endpoint
from kubefort.model.settings.cluster import ACROSS_SUBNETS_HINT, CONTROL_PLANE, Cluster, HostEntry
from kubefort.model.settings.removed_flags import in_version
from msgspec.structs import replace

from kubefort_coordinator.core.checks.etcd_members import peer_url
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import second_address
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings, HostRecord


def is_lost(coordinator: Coordinator, host: HostRecord) -> bool:
    """Return whether a host reports that it no longer has its address."""
    facts = coordinator.sessions.facts_of(host.name)
    return facts is not None and host.address not in facts.addresses


def gained(coordinator: Coordinator, host: HostRecord) -> list[str]:
    """Return the addresses that could replace the host's. One that it had next to its address has another purpose."""
    facts = coordinator.sessions.facts_of(host.name)
    cluster = coordinator.records.require_cluster().cluster
    new = (each for each in (facts.addresses if facts else ()) if each not in host.facts.addresses)
    return [each for each in new if (":" in each) == (":" in host.address) and is_host_address(cluster, each)]


def connects_locally(coordinator: Coordinator, name: str) -> bool:
    """Return whether a host's agent is connected through the loopback interface, and so is on the same host."""
    source = parse_address(coordinator.sessions.session(name).source)
    return source is not None and source.is_loopback


def evident(coordinator: Coordinator, host: HostRecord) -> str:
    """Return the address that has evidently replaced the host's, or "".

    It is the host's only new address on the cluster's network: the subnet of its old address, or of a control-plane
    host that kept its own. The agent's connection comes from it, so the host does not merely claim it.
    """
    facts = coordinator.sessions.facts_of(host.name)
    if facts is None or host.address in facts.addresses:
        return ""
    planes = (plane for plane in coordinator.hosts.control_planes() if coordinator.sessions.facts_of(plane.name))
    anchors = (host.address, *(plane.address for plane in planes if not is_lost(coordinator, plane)))
    anchor_subnets = [network_of(anchor, facts.networks) for anchor in anchors]
    subnets = {subnet for subnet in anchor_subnets if subnet is not None}
    found = [each for each in gained(coordinator, host) if network_of(each, subnets)]
    is_proven = coordinator.sessions.session(host.name).source in found or connects_locally(coordinator, host.name)
    return found[0] if len(found) == 1 and is_proven else ""


def at(coordinator: Coordinator, host: HostRecord, address: str) -> HostRecord:
    """Return the host's record with another address. Raises InvalidInput or Refused unless the host can use it."""
    cluster = coordinator.records.require_cluster().cluster
    facts = coordinator.sessions.facts_of(host.name)
    if parse_address(address) is None or "%" in address:
        raise InvalidInput(f'"{address}" is not an IP address', "pass an address without a prefix length")
    if facts is None:
        raise Refused(
            f"cannot change the address of {host.name}: its agent is not connected",
            f"run `kfctl doctor`; if the coordinator's address has changed, run `kfctl address reconnect "
            f"{coordinator.records.settings().address}` on {host.name}",
        )
    address = canonical(address)
    second = second_address(cluster, host)
    own = [each for each in facts.addresses if is_host_address(cluster, each) or each == host.address]
    if address not in own:
        why = "belongs to the virtual IP, a pod or a Service" if address in facts.addresses else "is not assigned to it"
        raise Refused(
            f"cannot change the address of {host.name}: {address} {why} (it has {', '.join(own) or 'no other'})",
            f"add the new address to a network interface of {host.name} first, or choose one that it has",
        )
    if (":" in address) != (":" in host.address):
        if second == "":
            raise InvalidInput(f"cannot change the IP family of {host.name} from that of {host.address}")
        address, second = host.address, address
    own.sort(key=lambda each: (each != address, each != second))  # the order selects the second address
    moved = replace(
        host, address=address, left_behind=False, facts=replace(host.facts, address=address, addresses=tuple(own))
    )
    if (address, second_address(cluster, moved)) == (host.address, second_address(cluster, host)):
        return replace(host, left_behind=False)
    if address != host.address and (host.role == CONTROL_PLANE or host.address in own):
        previous = dict.fromkeys(each for each in (*host.previous_addresses, host.address) if each != address)
        moved = replace(moved, previous_addresses=tuple(previous))
    return moved


def with_endpoint(cluster: Cluster, old: str, new: str) -> Cluster:
    """Return the settings with `new` as the endpoint's address if that is `old`."""
    address, port = split_endpoint(cluster.endpoint)
    return replace(cluster, endpoint=host_port(new, port)) if canonical(address) == canonical(old) else cluster


def settings_after(coordinator: Coordinator, moved: Sequence[HostRecord]) -> Cluster:
    """Return the cluster's settings after hosts have moved. An endpoint that is the address of one follows it."""
    cluster = coordinator.records.require_cluster().cluster
    planes = (host for host in moved if host.role == CONTROL_PLANE)
    changed = (with_endpoint(cluster, coordinator.records.require_host(h.name).address, h.address) for h in planes)
    return next((each for each in changed if each != cluster), cluster)


def check(coordinator: Coordinator, moved: Sequence[HostRecord], cluster: Cluster, skipped: Sequence[str] = ()) -> None:
    """Raise Refused unless the cluster works with these records of `at`, and with the settings `cluster`."""
    before = {host.name: host for host in coordinator.records.hosts()}
    after = before | {host.name: host for host in moved}
    current = coordinator.records.require_cluster().cluster
    names = list(before)
    if cluster == current:  # the other workers cannot cause a new error, and there may be thousands
        names = list({host.name: None for host in (*coordinator.records.control_plane_hosts(), *moved)})
    known = set(_errors(current, [before[name] for name in names]))
    invalid = (error for error in _errors(cluster, [after[name] for name in names]) if error not in known)
    problems = chain(
        invalid,
        _conflicts(coordinator, moved, cluster, after),
        split_control_plane(coordinator, moved, cluster, skipped),
        _unreachable(coordinator, moved, cluster),
    )
    if problem := next(problems, ""):
        raise Refused(f"cannot change the addresses: {problem}", "fix the cause and re-run the command")


def _errors(cluster: Cluster, hosts: Sequence[HostRecord]) -> list[str]:
    found = validation.validate(in_version(cluster), [HostEntry(host.name, host.role, host.address) for host in hosts])
    # `_conflicts` names the hosts that share an address. Here they would be only numbers.
    return [str(each) for each in found if each.severity == "error" and not each.path.startswith("hosts[")]


def _conflicts(
    coordinator: Coordinator, moved: Sequence[HostRecord], cluster: Cluster, after: dict[str, HostRecord]
) -> Iterator[str]:
    """Yield the addresses that belong to another host or to the API. They would end up in certificates and routes."""
    record = coordinator.records.require_cluster()
    owners = dict[str, set[str]]()
    claims = [(each.address, each.name) for each in record.awaited if each.name not in after]
    claims += [(vip.address, "the virtual IP") for vip in record.other_vips]
    for host in after.values():
        claims += [(each or "", host.name) for each in (host.address, second_address(cluster, host))]
        claims += [(each, host.name) for each in host.previous_addresses]
    for address, name in claims:
        owners.setdefault(canonical(address), set()).add(name)
    endpoint = canonical(split_endpoint(cluster.endpoint)[0])
    for host in moved:
        old = coordinator.records.require_host(host.name)
        second = second_address(cluster, host)
        if second is None:
            yield f"{host.name} has no address of the second IP family, which a dual-stack cluster requires"
        for address in filter(None, (host.address, second)):
            if others := sorted(owners[canonical(address)] - {host.name}):
                yield f"{address} of {host.name} is or was until just now the address of {others[0]}"
        if host.address != old.address and host.role != CONTROL_PLANE and host.address == endpoint:
            yield f"{host.address} of {host.name} is the API endpoint"
        flags = coordinator.publisher.spec(host.name).cluster.component("kubelet")
        if host.address != old.address and old.address in flags.flag("node-ip").split(","):
            yield f"the kubelet flag node-ip of {host.name} is {old.address}; remove it with `kfctl apply` first"


def _unreachable(coordinator: Coordinator, moved: Sequence[HostRecord], cluster: Cluster) -> Iterator[str]:
    """Yield the new addresses of working hosts on a subnet for which nothing shows that the other hosts reach it.

    Another host on the subnet shows it, and so does an agent that connects from there.
    """
    for host in moved if cluster.pod_network == "routed" else ():
        old = coordinator.records.require_host(host.name)
        facts = coordinator.sessions.facts_of(host.name)
        # A host that is on none of its own subnets has lost its address, or has it on lo or behind a gateway.
        if facts is None or is_lost(coordinator, old) or not network_of(old.address, facts.networks):
            continue
        subnet = network_of(host.address, facts.networks) or host.address
        others = (
            coordinator.sessions.facts_of(member.name)
            for member in coordinator.hosts.members()
            if member.name != host.name
        )
        source = coordinator.sessions.session(host.name).source
        known = chain((old.address, source), (address for each in others if each for address in each.addresses))
        if not any(parse_address(each) and network_of(each, [subnet]) for each in known):
            yield (
                f"no other host is on the subnet of {host.address}, and the agent on {host.name} does not connect from "
                "there; route to the other hosts through that subnet, and restart kubefort-agent"
            )


def split_control_plane(
    coordinator: Coordinator, moved: Sequence[HostRecord], cluster: Cluster, skipped: Sequence[str]
) -> Iterator[str]:
    """Yield the addresses that take a control-plane host off the subnet on which the others hold the virtual IP."""
    new = {host.name: host.address for host in moved if host.role == CONTROL_PLANE}
    for witness in coordinator.hosts.control_planes() if cluster.vip and cluster.vip.mode == "layer2" else ():
        facts = coordinator.sessions.facts_of(witness.name)
        is_away = witness.left_behind or witness.name in skipped or is_lost(coordinator, witness)
        if facts is None or (is_away and witness.name not in new):
            continue
        for name, address in new.items() if network_of(new.get(witness.name, witness.address), facts.networks) else ():
            if name != witness.name and not network_of(address, facts.networks):
                what = f"{address} is on no subnet of {witness.name}"
                yield f"{what}, which a layer 2 virtual IP requires: {ACROSS_SUBNETS_HINT}"


def is_routable(coordinator: Coordinator, host: HostRecord) -> bool:
    """Return whether a host is connected, and still has the address at which the other hosts reach its pods."""
    facts = coordinator.sessions.facts_of(host.name)
    return facts is not None and host.address in facts.addresses


def require_vip_nearby(coordinator: Coordinator, host: HostRecord) -> None:
    """Raise Refused if a control-plane host has left its subnet, and the virtual IP is on none of its new ones."""
    vip = coordinator.records.require_cluster().cluster.vip
    facts = coordinator.sessions.facts_of(host.name)
    if vip is None or vip.mode == "bgp" or facts is None or not facts.networks or host.role != CONTROL_PLANE:
        return
    if is_lost(coordinator, host) and not any(network_of(each, facts.networks) for each in (vip.address, host.address)):
        raise Refused(
            f"the virtual IP {vip.address} is on no subnet of {host.name} (it has {', '.join(facts.networks)})",
            "run `kfctl address relocate --vip ADDRESS` with an unused address of the new network",
        )


def _runs_coordinator(coordinator: Coordinator, host: HostRecord) -> bool:
    """Return whether a host with the coordinator's address is its host. A worker can enrol with any address."""
    is_local = (
        connects_locally(coordinator, host.name) or coordinator.sessions.session(host.name).source == host.address
    )
    return host.role == CONTROL_PLANE or is_local


def move(coordinator: Coordinator, moved: Sequence[HostRecord], cluster: Cluster) -> None:
    """Write the records of `at` and the settings, after `check`. The coordinator's address follows its host."""
    records = coordinator.records
    urls = {host.name: peer_url(host) for host in moved}
    new = {host.name: host.address for host in moved}
    with coordinator.publisher.transaction():
        own = records.settings().address
        for host in moved:
            old = records.require_host(host.name)
            if host.address != old.address:
                message = f"the address of {host.name} changed from {old.address} to {host.address}"
                coordinator.events.record(host.name, "AddressChanged", message)
                if old.address == own and _runs_coordinator(coordinator, old):
                    records.put_settings(CoordinatorSettings(host.address, moved=True))
                if host.etcd is not None:  # it restarts anyway; other members keep their flags, which etcd ignores
                    members = tuple((name, urls.get(name, url)) for name, url in host.etcd.initial_cluster)
                    first = "" if host.etcd.restore else host.etcd.first_url or peer_url(old)
                    host = replace(host, etcd=replace(host.etcd, initial_cluster=members, first_url=first))
            records.put_host(host)
        entries = records.require_cluster().expected
        expected = tuple(
            replace(entry, address=entry.address and new.get(entry.name, entry.address)) for entry in entries
        )
        coordinator.publisher.update_cluster(cluster=cluster, expected=expected)
