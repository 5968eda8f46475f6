"""What a cluster.yaml removes, and what stays although the file lacks it. Pure. See kubefort.config.complete."""

from collections.abc import Collection, Iterator, Mapping, Sequence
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
from kubefort.model.settings.cluster import Cluster, HostFile, Taint
from kubefort.model.text import format_names
from msgspec.structs import fields, replace

from kubefort_coordinator.core.desired.load_balancers import kind_of

_EDITED_LISTS = ("gateCommand", "addresses", "images", "manifests", "valuesFiles")
"""Lists in which a replaced item is the same thing with a new value, so that only a shorter list removes something."""
_MAX_LISTED_NAMES = 20


def with_kept_hosts(running: ClusterFile, file: ClusterFile) -> tuple[ClusterFile, list[str]]:
    """Put back the hosts and the host settings that a complete file omits, but that an omission does not remove.

    Return the resulting file, and lines that say what was kept and why. Omitted hosts go after the listed ones.
    """
    unlisted_hosts = {host.name: host for host in running.hosts}
    hosts = []
    kept_lines: list[str] = []
    for entry in file.hosts:
        # Hosts that the file lists leave `unlisted_hosts`. A new host is compared with itself, so nothing is kept for
        # it.
        current = unlisted_hosts.pop(entry.name, entry)

        field_reasons = complete.KEPT_KUBELET_FIELDS
        kept_fields = _omitted_values(field_reasons, current.kubelet, entry.kubelet)
        kept_lines += [f"hosts.{entry.name}.kubelet.{key}: {field_reasons[key]}" for key in kept_fields]

        flag_reasons = complete.KEPT_FLAGS["kubelet"]
        kept_flags = _omitted_values(flag_reasons, current.kubelet_extra_args, entry.kubelet_extra_args)
        kept_lines += [f"hosts.{entry.name}.kubeletExtraArgs.{key}: {flag_reasons[key]}" for key in kept_flags]

        hosts.append(
            replace(
                entry,
                address=entry.address or current.address,
                kubelet=entry.kubelet | kept_fields,
                kubelet_extra_args=entry.kubelet_extra_args | kept_flags,
            )
        )
    if unlisted_hosts:
        names = format_names(list(unlisted_hosts), _MAX_LISTED_NAMES)
        kept_lines.append(f"hosts {names}, with their own settings: only `kfctl node remove` removes a host")
    return replace(file, hosts=(*hosts, *unlisted_hosts.values())), kept_lines


def _omitted_values(keys: Collection[str], current: Mapping[str, Any], new: Mapping[str, Any]) -> dict[str, Any]:
    """Return the current values of those `keys` that `new` lacks."""
    return {key: current[key] for key in keys if key in current and key not in new}


def with_run_modes(file: ClusterFile) -> ClusterFile:
    """Return a complete file in which each host names all of its run modes, so that an omitted override ends."""
    hosts = []
    for host in file.hosts:
        default_modes = {name: file.component(name).run_mode for name in components_of(host.role)}
        hosts.append(replace(host, run_modes=default_modes | host.run_modes))
    return replace(file, hosts=tuple(hosts))


def with_kept_sans(
    cluster: Cluster, endpoint_sans: Collection[str], file: ClusterFile, written: WrittenSettings
) -> tuple[ClusterFile, list[str]]:
    """Put back the names that stay in `certSans` although the file omits them.

    A name that has ever been an address of the API (`endpoint_sans`) stays. Return the resulting file, and a line that
    lists the kept names, except for the addresses that the API still uses.
    """
    if not file.complete and "certSans" not in written:
        return replace(file, cert_sans=cluster.cert_sans), []
    current_addresses = _api_addresses(cluster)
    file_addresses = _api_addresses(file)
    api_addresses = set(endpoint_sans) | current_addresses | file_addresses
    kept = [name for name in cluster.cert_sans if name not in file.cert_sans and name in api_addresses]

    # Without an endpoint in the file, and without a virtual IP before or after, the API keeps its address.
    file_decides_addresses = file.complete and bool(file.endpoint or file.vip or cluster.vip)
    addresses_in_use = file_addresses if file_decides_addresses else current_addresses
    kept_but_unused = [name for name in kept if name not in addresses_in_use]
    kept_lines = []
    if kept_but_unused:
        names = format_names(kept_but_unused, _MAX_LISTED_NAMES)
        kept_lines.append(f"certSans {names}: clients may still use these addresses of the API")
    return replace(file, cert_sans=(*file.cert_sans, *kept)), kept_lines


def _api_addresses(settings: Cluster) -> set[str]:
    """Return the host name or address of the endpoint, and the virtual IP, as far as they are set."""
    addresses = set()
    if settings.endpoint:
        address, _ = split_endpoint(settings.endpoint)
        addresses.add(address)
    if settings.vip:
        addresses.add(settings.vip.address)
    return addresses


def kept_run_modes(cluster: Cluster, file: ClusterFile) -> list[str]:
    """Return a line for each unused load balancer whose run mode stays, although a complete file gives it another."""
    return [
        f"components.{name}.runMode: it changes only while {name} is the load balancer"
        for name in BALANCERS
        if name != kind_of(file.load_balancer) and file.component(name).run_mode != cluster.component(name).run_mode
    ]


def removals(running: ClusterFile, file: ClusterFile, written: WrittenSettings, secrets: Collection[str]) -> list[str]:
    """Return a line for each thing that a file takes away. `file` has all settings, and `written` is its JSON data.

    That is an entry of a map or a list, a whole object, or a value that is emptied, or reset by an omission.
    `secrets` are the values that `kfctl config view` replaces with references.
    """
    # The run mode of an unused load balancer stays as it is (see `kept_run_modes`), so omitting it removes nothing.
    unused_balancers = set(BALANCERS) - {kind_of(file.load_balancer)}
    components = {}
    for name, current in running.components.items():
        components[name] = file.component(name)
        if name in unused_balancers:
            components[name] = replace(components[name], run_mode=current.run_mode)
    new = replace(file, kubernetes_version=running.kubernetes_version, components=components)

    lines = []
    for path, removed_value in _removed_parts("", running, new, written):
        if _contains_secret(removed_value, secrets):
            lines.append(f"{path}, with the stored content that its references stand for")
        else:
            lines.append(path)
    return lines


def _contains_secret(value: object, secrets: Collection[str]) -> bool:
    """Return whether a value contains a reference to a stored file, or one of `secrets`."""
    encoded = document.encode(value)
    if host_files.references(encoded.decode()):
        return True
    return any(document.encode(secret) in encoded for secret in secrets)


def _removed_parts(path: str, old: Any, new: Any, written: Any) -> Iterator[tuple[str, object]]:
    """Yield the path and the value of each part of `old` that `new` lacks.

    `written` is the raw data that the file has at `path`, or None if the file omits it.
    """
    if old == new:
        return
    written_map = written if isinstance(written, dict) else {}
    if isinstance(old, msgspec.Struct) and isinstance(new, msgspec.Struct):
        for field in fields(old):
            key = field.encode_name
            field_path = f"{path}.{key}" if path else key
            yield from _removed_parts(
                field_path, getattr(old, field.name), getattr(new, field.name), written_map.get(key)
            )
    elif isinstance(old, dict) and isinstance(new, dict):
        for key, value in old.items():
            if key in new:
                yield from _removed_parts(f"{path}.{key}", value, new[key], written_map.get(key))
            else:
                yield f"{path}.{key}", value
    elif isinstance(old, (tuple, list)) and new is not None:
        written_items = written if isinstance(written, (tuple, list)) else ()
        # A repeated flag can become a single one.
        new_items = new if isinstance(new, (tuple, list)) else (new,)
        yield from _removed_items(path, old, new_items, written_items)
    elif old not in (None, "") and (written in (None, "") or isinstance(old, dict)):
        # A new value that the file states is a change, not a removal, unless it takes the place of a whole map.
        yield path, old


def _removed_items(
    path: str, old: Sequence[Any], new: Sequence[Any], written: Sequence[Any]
) -> Iterator[tuple[str, object]]:
    """Yield the path and the value of what the list `new` lacks of `old`. Objects are matched by their names."""
    changed_items = [item for item in old if item not in new]
    if not changed_items:
        return
    if not all(_has_name(item) for item in (*old, *new)):
        is_edited = path.rpartition(".")[2] in _EDITED_LISTS and len(new) >= len(old)
        if not is_edited:
            yield f"{path} ({len(changed_items)} of {len(old)})", changed_items
        return

    new_index_by_name = {_item_name(item): index for index, item in enumerate(new)}
    for item in changed_items:
        item_path = f"{path}.{_item_name(item)}"
        index = new_index_by_name.get(_item_name(item))
        if index is None or (isinstance(item, Addon) and not _is_same_installation(item, new[index])):
            yield item_path, item
        else:
            written_item = written[index] if index < len(written) else None
            yield from _removed_parts(item_path, item, new[index], written_item)


def _has_name(item: object) -> bool:
    """Return whether an item of a list is an object of Kubefort's, or one with a name, such as a container."""
    return isinstance(item, msgspec.Struct) or (isinstance(item, dict) and "name" in item)


def _item_name(item: Any) -> str:
    """Return what identifies an object in its list."""
    if isinstance(item, dict):
        return str(item["name"])
    if isinstance(item, Taint):
        return f"{item.key}:{item.effect}"
    if isinstance(item, HostFile):
        return item.path
    if isinstance(item, BgpPeer):
        return item.address
    return str(item.name)


def _is_same_installation(old: Addon, new: Addon) -> bool:
    """Return whether an add-on stays in its namespace, and does not switch between a chart and manifests."""
    is_same_kind = (old.chart is None) == (new.chart is None)
    return old.namespace == new.namespace and is_same_kind
