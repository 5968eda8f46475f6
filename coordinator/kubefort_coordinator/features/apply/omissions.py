"""What a cluster.yaml removes, and what stays although the file lacks it. Pure. See kubefort.config.complete."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Any

import msgspec
from kubefort.config import complete
from kubefort.config.loader import ClusterFile, WrittenSettings
from kubefort.kubeadm.addresses import split_endpoint
from kubefort.kubeadm.names import BALANCERS, components_of
from kubefort.model import document
from kubefort.model.network.bgp import BgpPeer
from kubefort.model.settings import host_files
from kubefort.model.settings.addons import Addon
from kubefort.model.settings.cluster import Cluster, HostEntry, HostFile, Taint
from kubefort.model.text import format_names
from msgspec.structs import fields, replace

from kubefort_coordinator.core.desired.load_balancers import kind_of

_KEY_LISTS = ("certSans", "trustedKeys", "etcdSnapshots.recipients")


def with_kept_hosts(running: ClusterFile, file: ClusterFile) -> tuple[ClusterFile, list[str]]:
    """Return a complete file with what it may not omit of the hosts, and a line for each such thing.

    The hosts that it does not list follow the others, as they are now.
    """
    current = {host.name: host for host in running.hosts}
    hosts = []
    kept = list[str]()
    for entry in file.hosts:
        old = current.pop(entry.name, entry)
        own = {}
        for name, key, reasons in (
            ("kubelet", "kubelet", complete.KEPT_KUBELET_FIELDS),
            ("kubelet_extra_args", "kubeletExtraArgs", complete.KEPT_FLAGS["kubelet"]),
        ):
            before, after = getattr(old, name), getattr(entry, name)
            lost = {reason: before[reason] for reason in reasons if reason in before and reason not in after}
            own[name] = after | lost
            kept += (f"hosts.{entry.name}.{key}.{each}: {reasons[each]}" for each in lost)
        hosts.append(replace(entry, address=entry.address or old.address, **own))
    if current:
        names = format_names(list(current), 20)
        kept.append(f"hosts {names}, with their own settings: only `kfctl node remove` removes a host")
    return replace(file, hosts=(*hosts, *current.values())), kept


def with_run_modes(file: ClusterFile) -> ClusterFile:
    """Return a complete file in which each host names all of its run modes, so that an omitted override ends."""

    def entry(host: HostEntry) -> HostEntry:
        modes = {name: file.component(name).run_mode for name in components_of(host.role)}
        return replace(host, run_modes=modes | host.run_modes)

    return replace(file, hosts=tuple(map(entry, file.hosts)))


def with_kept_names(
    cluster: Cluster, endpoint_sans: Collection[str], file: ClusterFile, named: WrittenSettings
) -> tuple[ClusterFile, list[str]]:
    """Return the file with the names that stay in `certSans` although it lacks them, and a line for them.

    A complete file removes a name unless that is or was an address of the API. Those that remain in use get no line.
    """
    now = _api_addresses(cluster)
    given = _api_addresses(file)
    names = [san for san in cluster.cert_sans if san not in file.cert_sans]
    if file.complete:
        names = [name for name in names if name in {*endpoint_sans, *now, *given}]
    in_use = given if file.complete and (file.endpoint or file.vip or cluster.vip) else now
    former = [name for name in names if name not in in_use] if file.complete or "certSans" in named else []
    why = "clients may still use these addresses of the API" if file.complete else "only a complete file removes a name"
    lines = [f"certSans {format_names(former, 20)}: {why}"] if former else []
    return replace(file, cert_sans=(*file.cert_sans, *names)), lines


def _api_addresses(settings: Cluster) -> set[str]:
    endpoint = split_endpoint(settings.endpoint)[0] if settings.endpoint else ""
    return {endpoint, settings.vip.address if settings.vip else ""}


def kept_run_modes(cluster: Cluster, file: ClusterFile) -> list[str]:
    """Return a line for each load balancer that a complete file does not use, and gives another run mode."""
    return [
        f"components.{name}.runMode: it changes only while {name} is the load balancer"
        for name in BALANCERS
        if name != kind_of(file.load_balancer) and file.component(name).run_mode != cluster.component(name).run_mode
    ]


def removals(running: ClusterFile, file: ClusterFile, written: WrittenSettings, secrets: Collection[str]) -> list[str]:
    """Return a line for each thing that a complete file takes away. `written` is the file as JSON data.

    That is an entry of a map or a list, a whole object, or a value that returns to its default by omission.
    `secrets` are the values that `kfctl config view` replaces with references.
    """
    idle = set(BALANCERS) - {kind_of(file.load_balancer)}  # their run modes stay as they are
    components = {
        name: replace(file.component(name), run_mode=each.run_mode) if name in idle else file.component(name)
        for name, each in running.components.items()
    }
    new = replace(file, kubernetes_version=running.kubernetes_version)
    lines = []
    for path, old in _lost("", running, replace(new, components=components), written):
        text = document.encode(old)
        has_secret = host_files.references(text.decode()) or any(document.encode(secret) in text for secret in secrets)
        lines.append(path + (", with the stored content that its references stand for" if has_secret else ""))
    return lines


def _lost(path: str, old: Any, new: Any, written: Any) -> Iterator[tuple[str, object]]:
    """Yield the path and the value of each part of `old` that `new` lacks. `written` is what the file has there."""
    if old == new:
        return
    given = written if isinstance(written, dict) else {}
    if isinstance(old, msgspec.Struct) and isinstance(new, msgspec.Struct):
        for each in fields(old):
            here = f"{path}.{each.encode_name}".removeprefix(".")
            yield from _lost(here, getattr(old, each.name), getattr(new, each.name), given.get(each.encode_name))
    elif isinstance(old, dict) and isinstance(new, dict):
        for key, value in old.items():
            here = f"{path}.{key}"
            yield from _lost(here, value, new[key], given.get(key)) if key in new else [(here, value)]
    elif isinstance(old, (tuple, list)) and isinstance(new, (tuple, list)):
        yield from _lost_items(path, old, new, written if isinstance(written, (tuple, list)) else ())
    elif written is None and old not in (None, ""):
        yield path, old


def _lost_items(
    path: str, old: Sequence[Any], new: Sequence[Any], written: Sequence[Any]
) -> Iterator[tuple[str, object]]:
    if old and isinstance(old[0], msgspec.Struct):
        positions = {_name(each): number for number, each in enumerate(new)}
        for each in (each for each in old if each not in new):
            here = f"{path}.{_name(each)}"
            at = positions.get(_name(each))
            if at is None or (isinstance(each, Addon) and _place(each) != _place(new[at])):
                yield here, each
            else:
                yield from _lost(here, each, new[at], written[at] if at < len(written) else None)
    elif (gone := [each for each in old if each not in new]) and (len(new) < len(old) or path in _KEY_LISTS):
        yield f"{path} ({len(gone)} of {len(old)})", gone


def _name(item: Any) -> str:
    if isinstance(item, Taint):
        return f"{item.key}:{item.effect}"
    if isinstance(item, HostFile):
        return item.path
    return item.address if isinstance(item, BgpPeer) else str(item.name)


def _place(addon: Addon) -> tuple[str, bool]:
    """Return what, besides its name, makes an add-on the same installation."""
    return addon.namespace, addon.chart is None
