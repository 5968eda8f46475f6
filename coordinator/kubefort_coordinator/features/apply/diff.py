"""Compare a cluster.yaml with the running cluster, and list the operations that remove the differences. Pure.

A setting that is not `named` stays as it is. One that is replaces the current value as a whole. A complete file names
every setting (see `omissions`).
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any

import msgspec
from kubefort.config.loader import ClusterFile, WrittenSettings
from kubefort.errors import InvalidInput
from kubefort.kubeadm.addresses import canonical, split_endpoint
from kubefort.kubeadm.names import BALANCERS, components_of
from kubefort.model.document import Document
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
    HostKubelet,
    RunMode,
    Taint,
)
from kubefort.model.settings.host_files import is_stored
from kubefort.redaction.settings import is_secret
from kubefort.system import signatures

from kubefort_coordinator.core.desired.load_balancers import default_endpoint, endpoint_after
from kubefort_coordinator.core.desired.render import run_modes
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.address_changes.host_addresses import with_endpoint

HIDDEN = "(hidden)"


@dataclass
class Changes:
    """The `differences` as lines to display, and the `operations` as (kind, arguments) in execution order."""

    differences: list[str] = field(default_factory=list)
    operations: list[tuple[str, Document]] = field(default_factory=list)

    def note(self, path: str, old: object, new: object) -> bool:
        """Add a line to `differences` if the values differ, and return whether they do."""
        if old != new:
            self.differences.append(f"{path}: {_short(_masked(path, old))} -> {_short(_masked(path, new))}")
        return old != new

    def note_each(self, path: str, old: object, new: object) -> None:
        """Add a line for each value that differs, descending into what exists on both sides."""
        if isinstance(old, Document) and isinstance(new, Document):
            for each in msgspec.structs.fields(old):
                self.note_each(f"{path}.{each.encode_name}", getattr(old, each.name), getattr(new, each.name))
        elif isinstance(old, dict) and isinstance(new, dict):
            for key in {**old, **new}:
                if old.get(key) is None and new.get(key) is None:  # `null` removes a default, unlike an omission
                    self.note(f"{path}.{key}", *(None if key in each else "(not set)" for each in (old, new)))
                else:
                    self.note_each(f"{path}.{key}", old.get(key), new.get(key))
        else:
            self.note(path, msgspec.to_builtins(old), msgspec.to_builtins(new))


def changes(cluster: Cluster, members: Sequence[HostRecord], file: ClusterFile, named: WrittenSettings) -> Changes:
    """Return what `file` changes. `named` holds the settings that the file sets.

    Raises InvalidInput that lists every setting that cannot be changed.
    """
    errors = [
        *_immutable_errors(cluster, file, named),
        *_host_errors(members, file),
        *_pool_errors(cluster, file, named),
    ]
    if errors:
        raise InvalidInput("\n".join(errors), "revert these settings and re-run the command; nothing was changed")
    found = Changes()
    _power_settings(found, cluster, members, file, named)
    cluster, members = _addresses(found, cluster, members, file)
    # Sessions come before the BGP pools that need them, and go after them.
    needs_sessions = bool(file.service_load_balancer and file.service_load_balancer.ranges("bgp"))
    if not needs_sessions:
        _service_pool(found, cluster, file, named)
    modes = _run_modes(found, cluster, members, file, named)
    _configure(found, cluster, members, file, named, modes)
    if needs_sessions:
        _service_pool(found, cluster, file, named)
    _endpoint(found, cluster, members, file, named)
    if "store" in named and found.note("store", cluster.store, file.store):
        found.operations.append(("store", StoreArguments(file.store)))
    return found


def _immutable_errors(cluster: Cluster, file: ClusterFile, named: WrittenSettings) -> Iterator[str]:
    """Yield an error for each immutable setting that the file changes."""
    for each in msgspec.structs.fields(Cluster):
        setting = SETTINGS[each.name]
        old = getattr(cluster, each.name)
        new = getattr(file, each.name)
        if setting.change == "never" and each.encode_name in named and old != new:
            yield f"cannot change {each.encode_name} from {_short(old)} to {_short(new)}: {setting.hint.format(new)}"


def _host_errors(members: Sequence[HostRecord], file: ClusterFile) -> Iterator[str]:
    hosts = {host.name: host for host in members}
    for entry in file.hosts:
        host = hosts.get(entry.name)
        if host is None:
            command = f"run `kfctl token create --role {entry.role}` to get the join command"
            yield f"hosts: {entry.name} has not joined the cluster yet: {command}"
        elif host.role != entry.role:
            command = f"run `kfctl node remove {entry.name}` and rejoin"
            yield f"hosts: {entry.name} is a {host.role}: to change its role, {command}"


def _pool_errors(cluster: Cluster, file: ClusterFile, named: WrittenSettings) -> Iterator[str]:
    """Yield an error for each BGP pool that stays, but loses the last peer of one of its IP families."""
    old, new = ({":" in peer.address for peer in each.peers} if each else set() for each in (cluster.bgp, file.bgp))
    settings = (file if "serviceLoadBalancer" in named else cluster).service_load_balancer
    for pool in settings.pools if settings and "bgp" in named else ():
        for ipv6 in {":" in address for address in pool.addresses} & (old - new) if pool.mode == "bgp" else ():
            yield f"bgp: the pool {pool.name} needs an IPv{6 if ipv6 else 4} peer: keep one, or remove the pool too"


def _power_settings(
    found: Changes, cluster: Cluster, members: Sequence[HostRecord], file: ClusterFile, named: WrittenSettings
) -> None:
    """Add the operation that records BMCs and `fencing`. It is first, because the others can wait for a dead host."""
    current = {host.name: host.bmc for host in members}
    entries = zip(file.hosts, named.get("hosts") or (), strict=True)
    bmcs = {each.name: each.bmc for each, explicit in entries if "bmc" in explicit and each.bmc != current[each.name]}
    for name, bmc in bmcs.items():
        found.note_each(f"hosts.{name}.bmc", current[name], bmc)
    fencing = file.fencing if "fencing" in named else cluster.fencing
    found.note_each("fencing", cluster.fencing, fencing)
    if bmcs or fencing != cluster.fencing:
        arguments = PowerSettingsArguments(bmcs, fencing if fencing != cluster.fencing else None)
        found.operations.append(("power-settings", arguments))


def _addresses(
    found: Changes, cluster: Cluster, members: Sequence[HostRecord], file: ClusterFile
) -> tuple[Cluster, list[HostRecord]]:
    """Add the set-address operation. Return the settings and the hosts as the later operations will find them."""
    current = {host.name: host.address for host in members}
    given = {entry.name: canonical(entry.address) for entry in file.hosts if entry.address}
    changed = {name: new for name, new in given.items() if found.note(f"hosts.{name}.address", current[name], new)}
    if changed:
        found.operations.append(("set-address", SetAddressArguments(changed)))
    # An address of the other IP family replaces the host's second address.
    moved = {name: new for name, new in changed.items() if (":" in new) == (":" in current[name])}
    for name, new in moved.items():
        if file.endpoint and canonical(split_endpoint(file.endpoint)[0]) == current[name]:
            raise InvalidInput(
                f"endpoint: {file.endpoint} is at the address that {name} gives up",
                f'write {new} in its place, or set `endpoint: ""`, and re-run the command; nothing was changed',
            )
        cluster = with_endpoint(cluster, current[name], new)
    return cluster, [msgspec.structs.replace(host, address=moved.get(host.name, host.address)) for host in members]


def _run_modes(
    found: Changes, cluster: Cluster, members: Sequence[HostRecord], file: ClusterFile, named: WrittenSettings
) -> dict[str, RunMode]:
    """Add the convert operations. Return the cluster-wide run modes that remain to be recorded after them."""
    entries = {entry.name: entry for entry in file.hosts}
    wanted: dict[tuple[RunMode, tuple[str, ...], bool], list[str]] = {}
    remaining: dict[str, RunMode] = {}
    for name in components_of(CONTROL_PLANE):
        external = name == "etcd" and cluster.external_etcd
        now = {host.name: mode for host in members if not external and (mode := run_modes(cluster, host).get(name))}
        planes = [host for host in members if host.name in now]
        explicit = file.component(name).run_mode if "runMode" in _settings(named, name) else None
        modes = {host.name: _mode(entries.get(host.name), name) or explicit or now[host.name] for host in planes}
        converting = [host.name for host in planes if found.note(_path(host, name), now[host.name], modes[host.name])]
        if explicit is not None and set(modes.values()) == {explicit} and converting:
            wanted.setdefault((explicit, tuple(modes), True), []).append(name)
            continue
        for mode in dict.fromkeys(modes[host] for host in converting):
            hosts = tuple(host for host in converting if modes[host] == mode)
            wanted.setdefault((mode, hosts, False), []).append(name)
        if explicit is not None and found.note(
            f"components.{name}.runMode (default for new hosts)", cluster.component(name).run_mode, explicit
        ):
            remaining[name] = explicit
    found.operations += [
        ("convert", ConvertArguments(tuple(names), mode, hosts=hosts, cluster_wide=whole))
        for (mode, hosts, whole), names in wanted.items()
    ]
    return remaining


def _configure(
    found: Changes,
    cluster: Cluster,
    members: Sequence[HostRecord],
    file: ClusterFile,
    named: WrittenSettings,
    modes: dict[str, RunMode],
) -> None:
    components: dict[str, ComponentSettings] = {}
    unfinished = {name: None for host in members for name in sorted(host.settings)}
    for name in dict.fromkeys((*(named.get("components") or {}), *unfinished)):
        old = cluster.component(name)
        new = _component(cluster, file, named, name)
        differs = [
            found.note(f"components.{name}.{field.encode_name}", getattr(old, field.name), getattr(new, field.name))
            for field in msgspec.structs.fields(ComponentSettings)
            if field.name != "run_mode"
        ]
        if name in unfinished:
            found.differences.append(f"components.{name}: finish an interrupted change")
        if any(differs) or name in unfinished:
            components[name] = new
    names = tuple(name for name in file.cert_sans if name not in cluster.cert_sans)
    found.differences += [f"certSans: add {name}" for name in names]
    gone = tuple(name for name in cluster.cert_sans if file.complete and name not in file.cert_sans)
    found.differences += [f"certSans: remove {name}" for name in gone]
    nodes = dict(_nodes(found, members, file, named))
    fields = dict(_fields(found, cluster, members, file, named))
    kubelets = dict(_kubelets(found, members, file, named))
    arguments = ConfigureArguments(components, modes, names, nodes, fields=fields, kubelets=kubelets, removed_sans=gone)
    if arguments != ConfigureArguments():
        found.operations.append(("configure", arguments))


def _fields(
    found: Changes, cluster: Cluster, members: Sequence[HostRecord], file: ClusterFile, named: WrittenSettings
) -> Iterator[tuple[str, object]]:
    """Yield the name and new value of each field that changes, or whose last change was interrupted."""
    for each in msgspec.structs.fields(Cluster):
        if SETTINGS[each.name].change in ("at-once", "rollout"):
            old = getattr(cluster, each.name)
            new = getattr(file, each.name) if each.encode_name in named else old
            found.note_each(each.encode_name, _displayed(each.name, old), _displayed(each.name, new))
            unfinished = any(each.name in host.fields for host in members)
            if unfinished:
                found.differences.append(f"{each.encode_name}: finish an interrupted change")
            if old != new or unfinished:
                yield each.name, json.loads(msgspec.json.encode(new))


def _displayed(name: str, value: Any) -> object:
    """Return a setting with digests in place of keys and file contents, and with files as a mapping from their path."""
    if name == "trusted_keys":
        return [signatures.fingerprint(key) for key in value]
    if name == "files":
        return {
            each.path: msgspec.structs.replace(each, content=f"sha256:{sha256(each.content.encode()).hexdigest()[:12]}")
            if each.content
            else each
            for each in value
        }
    return value


def _nodes(
    found: Changes, members: Sequence[HostRecord], file: ClusterFile, named: WrittenSettings
) -> Iterator[tuple[str, NodeChange]]:
    """Yield the label and taint changes of each host."""
    hosts = {host.name: host for host in members}
    for entry, explicit in zip(file.hosts, named.get("hosts") or (), strict=True):
        host = hosts[entry.name]
        labels = entry.labels if "labels" in explicit else host.labels
        taints = entry.taints if "taints" in explicit else host.taints
        changed = found.note(f"hosts.{entry.name}.labels", host.labels, labels)
        if found.note(f"hosts.{entry.name}.taints", host.taints, taints) or changed:
            yield entry.name, _node_change(host, labels, taints)


def _kubelets(
    found: Changes, members: Sequence[HostRecord], file: ClusterFile, named: WrittenSettings
) -> Iterator[tuple[str, HostKubelet]]:
    """Yield the new kubelet settings of each host whose own settings change."""
    current = {host.name: host.kubelet for host in members}
    for entry, explicit in zip(file.hosts, named.get("hosts") or (), strict=True):
        old = current[entry.name]
        new = HostKubelet(
            entry.kubelet if "kubelet" in explicit else old.fields,
            entry.kubelet_extra_args if "kubeletExtraArgs" in explicit else old.flags,
        )
        found.note_each(f"hosts.{entry.name}.kubelet", old.fields, new.fields)
        found.note_each(f"hosts.{entry.name}.kubeletExtraArgs", old.flags, new.flags)
        if old != new:
            yield entry.name, new


def _node_change(host: HostRecord, labels: dict[str, str], taints: tuple[Taint, ...]) -> NodeChange:
    """Return the change that gives the host exactly these labels and taints."""
    wanted = {(taint.key, taint.effect) for taint in taints}
    return NodeChange(
        {key: labels.get(key) for key in {**host.labels, **labels} if labels.get(key) != host.labels.get(key)},
        tuple(taint for taint in taints if taint not in host.taints),
        tuple(f"{taint.key}:{taint.effect}" for taint in host.taints if (taint.key, taint.effect) not in wanted),
    )


def _service_pool(found: Changes, cluster: Cluster, file: ClusterFile, named: WrittenSettings) -> None:
    old = cluster.service_load_balancer
    new = file.service_load_balancer
    if "serviceLoadBalancer" in named and old != new:
        found.note_each("serviceLoadBalancer", old, new)
        found.operations.append(("service-pool", ServicePoolArguments(new)))


def _endpoint(
    found: Changes, cluster: Cluster, members: Sequence[HostRecord], file: ClusterFile, named: WrittenSettings
) -> None:
    """Add the one operation that changes the load balancer, the virtual IP and the endpoint."""
    kind = file.load_balancer if "loadBalancer" in named else cluster.load_balancer
    balancer = "haproxy" if kind == "local" else kind
    mode = file.component(balancer).run_mode if "runMode" in _settings(named, balancer) else None
    mode = mode or cluster.component(balancer).run_mode
    new = msgspec.structs.replace(cluster, load_balancer=kind, vip=file.vip if "vip" in named else cluster.vip)
    endpoint = (file.endpoint or default_endpoint(new, members)) if "endpoint" in named else ""
    changed = found.note("loadBalancer", cluster.load_balancer, kind) or cluster.vip != new.vip
    found.note_each("vip", cluster.vip, new.vip)
    if endpoint or changed:
        changed |= found.note("endpoint", cluster.endpoint, endpoint or endpoint_after(cluster, new, members))
    if balancer in BALANCERS:
        changed |= found.note(f"components.{balancer}.runMode", cluster.component(balancer).run_mode, mode)
    if unfinished := any(host.balancer for host in members):
        found.differences.append("endpoint: finish an interrupted change")
    if changed or unfinished:
        vips = (new.vip, cluster.vip) if cluster.vip != new.vip else (None, None)
        arguments = LoadBalancerArguments(kind, cluster.load_balancer, endpoint, mode, *vips)
        found.operations.append(("load-balancer", arguments))


def _component(cluster: Cluster, file: ClusterFile, named: WrittenSettings, name: str) -> ComponentSettings:
    """Return a component's settings with those from the file applied, except for the run mode."""
    explicit = _settings(named, name)
    changed = {
        field.name: getattr(file.component(name), field.name)
        for field in msgspec.structs.fields(ComponentSettings)
        if field.name != "run_mode" and field.encode_name in explicit
    }
    return msgspec.structs.replace(cluster.component(name), **changed)


def _settings(named: WrittenSettings, component: str) -> WrittenSettings:
    return (named.get("components") or {}).get(component) or {}


def _mode(entry: HostEntry | None, component: str) -> RunMode | None:
    return entry.run_modes.get(component) if entry else None


def _path(host: HostRecord, component: str) -> str:
    return f"{component} on {host.name}"


def _masked(path: str, value: object) -> object:
    """Hide the values that may be secrets. A plan ends up in the logs of pipelines."""
    if isinstance(value, dict):
        return {key: _masked(f"{path}.{key}", each) for key, each in value.items()}
    if isinstance(value, (list, tuple)):
        return [_masked(path, each) for each in value]
    is_shown = not isinstance(value, str) or is_stored(value) or path.startswith(("files.", "trustedKeys"))  # digests
    return value if is_shown or not is_secret(tuple(path.split(".")), str(value)) else HIDDEN


def _short(value: object) -> str:
    return value if isinstance(value, str) and value else json.dumps(msgspec.to_builtins(value))
