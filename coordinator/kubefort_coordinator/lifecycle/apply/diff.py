"""Compare a cluster.yaml with the running cluster, and list the operations that remove the differences. Pure.

`file` and `written` are those of kubefort.config.loader.ResolvedFile. A setting that `written` lacks stays as it is.
Any other has its whole new value in `file`. A complete file sets every setting (see `omissions`).
"""

import json
from collections.abc import Iterator, Sequence
from hashlib import sha256
from typing import Any, NamedTuple

import msgspec
from kubefort.config.loader import ClusterFile, WrittenSettings
from kubefort.errors import InvalidInput
from kubefort.kubeadm.addresses import canonical, ip_version, split_endpoint
from kubefort.kubeadm.names import BALANCERS, components_of
from kubefort.model.operations.operation import (
    ConfigureArguments,
    ConvertArguments,
    LoadBalancerArguments,
    NodeChange,
    PowerSettingsArguments,
    ServicePoolArguments,
    SetAddressArguments,
    StoreArguments,
)
from kubefort.model.settings.cluster import (
    CONTROL_PLANE,
    SETTINGS,
    Cluster,
    ComponentSettings,
    HostEntry,
    HostFile,
    HostKubelet,
    NodePool,
    RunMode,
    Taint,
)
from kubefort.model.text import format_names
from kubefort.system import signatures

from kubefort_coordinator.core.desired.load_balancers import default_endpoint, endpoint_after
from kubefort_coordinator.core.desired.render import run_modes
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.address_changes.host_addresses import with_endpoint
from kubefort_coordinator.lifecycle.apply.differences import HIDDEN, Changes, format_value, has_credential

_DISPLAYED_DIGEST_LENGTH = 12


def changes(
    cluster: Cluster,
    members: Sequence[HostRecord],
    file: ClusterFile,
    written: WrittenSettings,
    *,
    is_admin: bool = True,
) -> Changes:
    """Return what `file` changes. `written` holds the settings that the file sets.

    Raises InvalidInput that lists every setting that cannot be changed.
    """
    errors = [
        *_immutable_errors(cluster, file, written),
        *_host_errors(members, file),
        *_pool_errors(cluster, file, written),
    ]
    if errors:
        raise InvalidInput("\n".join(errors), "revert these settings and re-run the command; nothing was changed")

    plan = Changes(is_admin=is_admin)
    _plan_power_settings(plan, cluster, members, file, written)
    # The later operations see the hosts, and the endpoint, at their new addresses.
    new_addresses = _plan_addresses(plan, members, file)
    cluster, members = _with_new_addresses(cluster, members, file, new_addresses)

    # `configure` sets up the BGP sessions. They are added before the pools that need them, and removed after them.
    needs_bgp_sessions = bool(file.service_load_balancer and file.service_load_balancer.ranges("bgp"))
    if not needs_bgp_sessions:
        _plan_service_pool(plan, cluster, file, written)
    default_run_modes = _plan_conversions(plan, cluster, members, file, written)
    _plan_configure(plan, cluster, members, file, written, default_run_modes=default_run_modes)
    if needs_bgp_sessions:
        _plan_service_pool(plan, cluster, file, written)

    _plan_load_balancer(plan, cluster, members, file, written)
    if "store" in written and cluster.store != file.store:
        plan.note("store", cluster.store, file.store)
        plan.operations.append(("store", StoreArguments(file.store)))
    return plan


def _immutable_errors(cluster: Cluster, file: ClusterFile, written: WrittenSettings) -> Iterator[str]:
    """Yield an error for each immutable setting that the file changes."""
    for setting in msgspec.structs.fields(Cluster):
        rules = SETTINGS[setting.name]
        old = getattr(cluster, setting.name)
        new = getattr(file, setting.name)
        if rules.change == "never" and setting.encode_name in written and old != new:
            hint = rules.hint.format(new)
            yield f"cannot change {setting.encode_name} from {format_value(old)} to {format_value(new)}: {hint}"


def _host_errors(members: Sequence[HostRecord], file: ClusterFile) -> Iterator[str]:
    """Yield an error for each host in the file that has not joined, or has joined with another role."""
    hosts = {host.name: host for host in members}
    for entry in file.hosts:
        host = hosts.get(entry.name)
        if host is None:
            command = f"run `kfctl token create --role {entry.role}` to get the join command"
            if entry.pool:
                command = f"run `kfctl token create --pool {entry.pool}` to get the join command"
            yield f"hosts: {entry.name} has not joined the cluster yet: {command}"
        elif host.role != entry.role:
            command = f"run `kfctl node remove {entry.name}` and rejoin"
            yield f"hosts: {entry.name} is a {host.role}: to change its role, {command}"


def _pool_errors(cluster: Cluster, file: ClusterFile, written: WrittenSettings) -> Iterator[str]:
    """Yield an error for each BGP pool that stays, but loses the last peer of one of its IP families."""
    service_load_balancer = cluster.service_load_balancer
    if "serviceLoadBalancer" in written:
        service_load_balancer = file.service_load_balancer
    if service_load_balancer is None or "bgp" not in written:
        return
    lost_ip_versions = _peer_ip_versions(cluster) - _peer_ip_versions(file)
    for pool in service_load_balancer.pools:
        if pool.mode != "bgp":
            continue
        pool_ip_versions = {ip_version(address) for address in pool.addresses}
        for version in sorted(pool_ip_versions & lost_ip_versions):
            yield f"bgp: the pool {pool.name} needs an IPv{version} peer: keep one, or remove the pool too"


def _peer_ip_versions(settings: Cluster) -> set[int]:
    """Return the IP versions, 4 or 6, of the BGP peers."""
    if settings.bgp is None:
        return set()
    return {ip_version(peer.address) for peer in settings.bgp.peers}


def _host_entries(file: ClusterFile, written: WrittenSettings) -> Iterator[tuple[HostEntry, WrittenSettings]]:
    """Return each host entry of the file, paired with the settings that the file sets in that entry."""
    return zip(file.hosts, written.get("hosts") or (), strict=True)


def _plan_power_settings(
    plan: Changes, cluster: Cluster, members: Sequence[HostRecord], file: ClusterFile, written: WrittenSettings
) -> None:
    """Add the operation that records BMCs and `fencing`. It is first, because the others can wait for a dead host."""
    current_bmcs = {host.name: host.bmc for host in members}
    new_bmcs = {}
    for entry, written_entry in _host_entries(file, written):
        if "bmc" in written_entry and entry.bmc != current_bmcs[entry.name]:
            new_bmcs[entry.name] = entry.bmc
    for name, bmc in new_bmcs.items():
        plan.note_nested(f"hosts.{name}.bmc", current_bmcs[name], bmc)

    new_fencing = None
    if "fencing" in written and file.fencing != cluster.fencing:
        new_fencing = file.fencing
        plan.note_nested("fencing", cluster.fencing, new_fencing)

    if new_bmcs or new_fencing is not None:
        plan.operations.append(("power-settings", PowerSettingsArguments(new_bmcs, new_fencing)))


def _plan_addresses(plan: Changes, members: Sequence[HostRecord], file: ClusterFile) -> dict[str, str]:
    """Add the set-address operation, and return the new addresses by host name."""
    current_addresses = {host.name: host.address for host in members}
    written_addresses = {entry.name: canonical(entry.address) for entry in file.hosts if entry.address}
    new_addresses = {}
    for name, address in written_addresses.items():
        if address != current_addresses[name]:
            plan.note(f"hosts.{name}.address", current_addresses[name], address)
            new_addresses[name] = address
    if new_addresses:
        plan.operations.append(("set-address", SetAddressArguments(new_addresses)))
    return new_addresses


def _with_new_addresses(
    cluster: Cluster, members: Sequence[HostRecord], file: ClusterFile, new_addresses: dict[str, str]
) -> tuple[Cluster, list[HostRecord]]:
    """Return the settings and the hosts as set-address leaves them.

    Raises InvalidInput if the file's endpoint is an address that a host gives up.
    """
    hosts = {host.name: host for host in members}
    endpoint_address = canonical(split_endpoint(cluster.endpoint)[0]) if cluster.endpoint else None
    for name, new_address in new_addresses.items():
        old_address = hosts[name].address
        if ip_version(new_address) != ip_version(old_address):
            continue  # an address of the other IP family replaces only the host's second address
        may_be_new_endpoint = old_address != endpoint_address and old_address in new_addresses.values()
        if file.endpoint and canonical(split_endpoint(file.endpoint)[0]) == old_address and not may_be_new_endpoint:
            raise InvalidInput(
                f"endpoint: {file.endpoint} is at the address that {name} gives up",
                f'write {new_address} in its place, or set `endpoint: ""`, and re-run the command; nothing was changed',
            )
        if old_address == endpoint_address:  # and not the one that the endpoint has just got, in an exchange
            cluster = with_endpoint(cluster, old_address, new_address)
        hosts[name] = msgspec.structs.replace(hosts[name], address=new_address)
    return cluster, list(hosts.values())


class _Conversion(NamedTuple):
    """The target of a convert operation. Components that have the same one share an operation."""

    to: RunMode
    hosts: tuple[str, ...]
    cluster_wide: bool


def _plan_conversions(
    plan: Changes, cluster: Cluster, members: Sequence[HostRecord], file: ClusterFile, written: WrittenSettings
) -> dict[str, RunMode]:
    """Add the convert operations for the control-plane components.

    Return, by component, the new default run modes that no conversion records, and that `configure` has to.
    """
    components_by_conversion: dict[_Conversion, list[str]] = {}
    default_run_modes: dict[str, RunMode] = {}
    for component in components_of(CONTROL_PLANE):
        written_default = _written_run_mode(file, written, component)
        current_modes = _current_run_modes(cluster, members, component)
        wanted_modes = _wanted_run_modes(file, component, current_modes, written_default)
        for host, mode in wanted_modes.items():
            plan.note(f"{component} on {host}", current_modes[host], mode)

        conversions = _conversions(current_modes, wanted_modes, written_default)
        for conversion in conversions:
            components_by_conversion.setdefault(conversion, []).append(component)

        if any(conversion.cluster_wide for conversion in conversions):
            continue  # that conversion also records the default
        current_default = cluster.component(component).run_mode
        if written_default is not None and written_default != current_default:
            plan.note(f"components.{component}.runMode (default for new hosts)", current_default, written_default)
            default_run_modes[component] = written_default

    for conversion, components in components_by_conversion.items():
        arguments = ConvertArguments(
            tuple(components), conversion.to, hosts=conversion.hosts, cluster_wide=conversion.cluster_wide
        )
        plan.operations.append(("convert", arguments))
    return default_run_modes


def _current_run_modes(cluster: Cluster, members: Sequence[HostRecord], component: str) -> dict[str, RunMode]:
    """Return the component's run mode on each host that runs it."""
    if component == "etcd" and cluster.external_etcd:
        return {}
    modes = {}
    for host in members:
        if mode := run_modes(cluster, host).get(component):
            modes[host.name] = mode
    return modes


def _wanted_run_modes(
    file: ClusterFile, component: str, current_modes: dict[str, RunMode], written_default: RunMode | None
) -> dict[str, RunMode]:
    """Return the component's run mode by host: that of the host's entry, or the file's default, or the current one."""
    overrides = {entry.name: entry.run_modes.get(component) for entry in file.hosts}
    return {host: overrides.get(host) or written_default or mode for host, mode in current_modes.items()}


def _conversions(
    current_modes: dict[str, RunMode], wanted_modes: dict[str, RunMode], written_default: RunMode | None
) -> list[_Conversion]:
    """Return the conversions of one component: a cluster-wide one if all hosts end up with the file's default."""
    if wanted_modes == current_modes:
        return []
    if written_default is not None and set(wanted_modes.values()) == {written_default}:
        return [_Conversion(written_default, tuple(wanted_modes), cluster_wide=True)]
    hosts_by_mode: dict[RunMode, list[str]] = {}
    for host, mode in wanted_modes.items():
        if mode != current_modes[host]:
            hosts_by_mode.setdefault(mode, []).append(host)
    return [_Conversion(mode, tuple(hosts), cluster_wide=False) for mode, hosts in hosts_by_mode.items()]


def _plan_configure(
    plan: Changes,
    cluster: Cluster,
    members: Sequence[HostRecord],
    file: ClusterFile,
    written: WrittenSettings,
    *,
    default_run_modes: dict[str, RunMode],
) -> None:
    """Add the configure operation, which changes every setting that has no operation of its own."""
    components = _compare_components(plan, cluster, members, file, written)

    added_sans = tuple(name for name in file.cert_sans if name not in cluster.cert_sans)
    plan.differences += [f"certSans: add {name}" for name in added_sans]
    removed_sans: tuple[str, ...] = ()
    if "certSans" in written:
        removed_sans = tuple(name for name in cluster.cert_sans if name not in file.cert_sans)
    plan.differences += [f"certSans: remove {name}" for name in removed_sans]

    nodes = _compare_labels_and_taints(plan, members, file, written)
    fields = _compare_cluster_fields(plan, cluster, members, file, written)
    kubelets = _compare_host_kubelets(plan, members, file, written)
    node_pools = _compare_node_pools(plan, cluster, members, file, written)
    host_pools = _compare_host_pools(plan, members, file, written)
    arguments = ConfigureArguments(
        components=components,
        run_modes=default_run_modes,
        cert_sans=added_sans,
        nodes=nodes,
        fields=fields,
        kubelets=kubelets,
        removed_sans=removed_sans,
        node_pools=node_pools,
        host_pools=host_pools,
        enrolled={host.name: host.enrolled for host in members if host.name in host_pools},
    )
    if arguments != ConfigureArguments():
        plan.operations.append(("configure", arguments))


def _compare_components(
    plan: Changes, cluster: Cluster, members: Sequence[HostRecord], file: ClusterFile, written: WrittenSettings
) -> dict[str, ComponentSettings]:
    """Note the differences, and return the settings of each component that changes or whose change was interrupted."""
    # A host's record has a component's settings only while a change of them rolls out.
    interrupted: list[str] = []
    for host in members:
        interrupted += sorted(host.settings)
    written_components = list(written.get("components") or {})

    components = {}
    for name in dict.fromkeys(written_components + interrupted):
        old = cluster.component(name)
        new = _new_component_settings(cluster, file, written, name)
        for setting in msgspec.structs.fields(ComponentSettings):
            path = f"components.{name}.{setting.encode_name}"
            plan.note_nested(path, getattr(old, setting.name), getattr(new, setting.name))
        if name in interrupted:
            plan.differences.append(f"components.{name}: finish an interrupted change")
        if old != new or name in interrupted:
            components[name] = new
    return components


def _compare_cluster_fields(
    plan: Changes, cluster: Cluster, members: Sequence[HostRecord], file: ClusterFile, written: WrittenSettings
) -> dict[str, object]:
    """Note the differences, and return as JSON data each Cluster field that changes or whose change was interrupted."""
    new_values = {}
    for setting in msgspec.structs.fields(Cluster):
        is_changed_by_configure = SETTINGS[setting.name].change in ("at-once", "rollout")
        if not is_changed_by_configure:
            continue
        old = getattr(cluster, setting.name)
        new = getattr(file, setting.name) if setting.encode_name in written else old
        _note_setting(plan, setting.encode_name, setting.name, old, new)
        # A host's record has a field only while a change of it rolls out.
        is_interrupted = any(setting.name in host.fields for host in members)
        if is_interrupted:
            plan.differences.append(f"{setting.encode_name}: finish an interrupted change")
        if old != new or is_interrupted:
            new_values[setting.name] = json.loads(msgspec.json.encode(new))
    return new_values


def _note_setting(plan: Changes, path: str, name: str, old: Any, new: Any) -> None:
    """Note the differences in the field `name` of the cluster or of a pool. Keys appear as their fingerprints."""
    if name == "files":
        _note_files(plan, path, old, new)
    elif name == "trusted_keys":
        plan.note(path, list(map(signatures.fingerprint, old)), list(map(signatures.fingerprint, new)))
    else:
        plan.note_nested(path, old, new)


def _note_files(plan: Changes, path: str, old: Sequence[HostFile], new: Sequence[HostFile]) -> None:
    """Note the differences of files by their path. A changed `content` appears as its digest, and as a diff."""
    old_by_path = {host_file.path: host_file for host_file in old}
    new_by_path = {host_file.path: host_file for host_file in new}
    for file_path in old_by_path | new_by_path:
        before = old_by_path.get(file_path)
        after = new_by_path.get(file_path)
        old_text = (before.content if before else None) or ""
        new_text = (after.content if after else None) or ""
        plan.note_nested(f"{path}.{file_path}", _without_content(before, old_text), _without_content(after, old_text))
        if old_text != new_text:
            plan.note_text(old_text, new_text)


def _without_content(host_file: HostFile | None, old_text: str) -> HostFile | None:
    """Return the entry with something short in place of its content, which differs if the content does."""
    if host_file is None or not host_file.content:
        return host_file
    if has_credential(host_file.content):  # a digest would confirm a guess
        return msgspec.structs.replace(host_file, content=HIDDEN if host_file.content == old_text else "(hidden, new)")
    digest = sha256(host_file.content.encode()).hexdigest()[:_DISPLAYED_DIGEST_LENGTH]
    return msgspec.structs.replace(host_file, content=f"sha256:{digest}")


def _compare_labels_and_taints(
    plan: Changes, members: Sequence[HostRecord], file: ClusterFile, written: WrittenSettings
) -> dict[str, NodeChange]:
    """Note the differences, and return the changes of labels and taints by host name."""
    hosts = {host.name: host for host in members}
    node_changes = {}
    for entry, written_entry in _host_entries(file, written):
        host = hosts[entry.name]
        labels = entry.labels if "labels" in written_entry else host.labels
        taints = entry.taints if "taints" in written_entry else host.taints
        plan.note_nested(f"hosts.{entry.name}.labels", host.labels, labels)
        plan.note(f"hosts.{entry.name}.taints", host.taints, taints)
        if labels != host.labels or taints != host.taints:
            node_changes[entry.name] = _node_change(host, labels, taints)
    return node_changes


def _compare_host_kubelets(
    plan: Changes, members: Sequence[HostRecord], file: ClusterFile, written: WrittenSettings
) -> dict[str, HostKubelet]:
    """Note the differences, and return the new kubelet settings of each host whose own settings change."""
    current_kubelets = {host.name: host.kubelet for host in members}
    new_kubelets = {}
    for entry, written_entry in _host_entries(file, written):
        old = current_kubelets[entry.name]
        new = HostKubelet(
            fields=entry.kubelet if "kubelet" in written_entry else old.fields,
            flags=entry.kubelet_extra_args if "kubeletExtraArgs" in written_entry else old.flags,
        )
        plan.note_nested(f"hosts.{entry.name}.kubelet", old.fields, new.fields)
        plan.note_nested(f"hosts.{entry.name}.kubeletExtraArgs", old.flags, new.flags)
        if old != new:
            new_kubelets[entry.name] = new
    return new_kubelets


def _compare_node_pools(
    plan: Changes, cluster: Cluster, members: Sequence[HostRecord], file: ClusterFile, written: WrittenSettings
) -> tuple[NodePool, ...] | None:
    """Note the differences, and return all pools if one changes or its change was interrupted. Otherwise None."""
    new_pools = file.node_pools if "nodePools" in written else cluster.node_pools
    old_by_name = {pool.name: pool for pool in cluster.node_pools}
    new_by_name = {pool.name: pool for pool in new_pools}
    for name in old_by_name | new_by_name:
        if name not in new_by_name:
            plan.differences.append(f"nodePools: remove {name}")
            continue
        if name not in old_by_name:
            plan.differences.append(f"nodePools: add {name}")
        _note_pool(plan, old_by_name.get(name, NodePool(name)), new_by_name[name])

    behind = [host.name for host in members if host.is_behind_pool(cluster)]
    if behind:
        plan.differences.append(f"nodePools: finish an interrupted change on {format_names(behind)}")
    if behind or old_by_name != new_by_name:
        return new_pools
    return None


def _note_pool(plan: Changes, old: NodePool, new: NodePool) -> None:
    for setting in msgspec.structs.fields(NodePool):
        path = f"nodePools.{new.name}.{setting.encode_name}"
        _note_setting(plan, path, setting.name, getattr(old, setting.name), getattr(new, setting.name))


def _compare_host_pools(
    plan: Changes, members: Sequence[HostRecord], file: ClusterFile, written: WrittenSettings
) -> dict[str, str]:
    """Note the differences, and return the name of the new pool, or "" for none, of each host that moves."""
    current_pools = {host.name: host.pool_name for host in members}
    moves = {}
    for entry, written_entry in _host_entries(file, written):
        if "pool" in written_entry and entry.pool != current_pools[entry.name]:
            plan.note(f"hosts.{entry.name}.pool", current_pools[entry.name], entry.pool)
            moves[entry.name] = entry.pool
    return moves


def _node_change(host: HostRecord, labels: dict[str, str], taints: tuple[Taint, ...]) -> NodeChange:
    """Return the change that gives the host exactly these labels and taints."""
    label_changes: dict[str, str | None] = {}
    for key in host.labels | labels:
        if labels.get(key) != host.labels.get(key):
            label_changes[key] = labels.get(key)  # None removes the label
    added_taints = tuple(taint for taint in taints if taint not in host.taints)
    wanted_taints = {(taint.key, taint.effect) for taint in taints}
    removed_taints = tuple(
        f"{taint.key}:{taint.effect}" for taint in host.taints if (taint.key, taint.effect) not in wanted_taints
    )
    return NodeChange(labels=label_changes, taints=added_taints, untaint=removed_taints)


def _plan_service_pool(plan: Changes, cluster: Cluster, file: ClusterFile, written: WrittenSettings) -> None:
    """Add the operation that changes the addresses for Services of type LoadBalancer."""
    old = cluster.service_load_balancer
    new = file.service_load_balancer
    if "serviceLoadBalancer" in written and old != new:
        plan.note_nested("serviceLoadBalancer", old, new)
        plan.operations.append(("service-pool", ServicePoolArguments(new)))


def _plan_load_balancer(
    plan: Changes, cluster: Cluster, members: Sequence[HostRecord], file: ClusterFile, written: WrittenSettings
) -> None:
    """Add the one operation that changes the load balancer, its run mode, the virtual IP and the endpoint."""
    lines_before = len(plan.differences)

    kind = file.load_balancer if "loadBalancer" in written else cluster.load_balancer
    vip = file.vip if "vip" in written else cluster.vip
    plan.note("loadBalancer", cluster.load_balancer, kind)
    plan.note_nested("vip", cluster.vip, vip)

    new_settings = msgspec.structs.replace(cluster, load_balancer=kind, vip=vip)
    endpoint = ""  # lets the operation derive it from the settings
    if "endpoint" in written:
        endpoint = file.endpoint or default_endpoint(new_settings, members)
    if endpoint:
        plan.note("endpoint", cluster.endpoint, endpoint)
    elif new_settings != cluster:
        plan.note("endpoint", cluster.endpoint, endpoint_after(cluster, new_settings, members))

    # HAProxy implements the kind "local". Kinds that are not in BALANCERS have no component whose run mode could
    # change.
    component = "haproxy" if kind == "local" else kind
    current_run_mode = cluster.component(component).run_mode
    run_mode = _written_run_mode(file, written, component) or current_run_mode
    if component in BALANCERS:
        plan.note(f"components.{component}.runMode", current_run_mode, run_mode)

    # A host's record names a load balancer only while the cluster switches to another.
    if any(host.balancer for host in members):
        plan.differences.append("endpoint: finish an interrupted change")

    has_differences = len(plan.differences) > lines_before
    if not has_differences:
        return
    arguments = LoadBalancerArguments(to=kind, previous=cluster.load_balancer, endpoint=endpoint, run_mode=run_mode)
    if vip != cluster.vip:
        arguments = msgspec.structs.replace(arguments, vip=vip, previous_vip=cluster.vip)
    plan.operations.append(("load-balancer", arguments))


def _new_component_settings(
    cluster: Cluster, file: ClusterFile, written: WrittenSettings, name: str
) -> ComponentSettings:
    """Return a component's settings with those from the file applied, except for the run mode."""
    written_settings = _written_component_settings(written, name)
    new_values = {
        setting.name: getattr(file.component(name), setting.name)
        for setting in msgspec.structs.fields(ComponentSettings)
        if setting.name != "run_mode" and setting.encode_name in written_settings
    }
    return msgspec.structs.replace(cluster.component(name), **new_values)


def _written_component_settings(written: WrittenSettings, component: str) -> WrittenSettings:
    components = written.get("components") or {}
    return components.get(component) or {}


def _written_run_mode(file: ClusterFile, written: WrittenSettings, component: str) -> RunMode | None:
    """Return the component's cluster-wide run mode in the file, or None if the file does not set it."""
    if "runMode" not in _written_component_settings(written, component):
        return None
    return file.component(component).run_mode
