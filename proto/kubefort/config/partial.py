"""What a cluster.yaml without `complete: true` means for a running cluster: an omission removes nothing. Pure.

Objects and maps merge at any depth. Any other value, including `null` and a list, replaces the old one. Only `hosts` is
a list that merges, by name.
"""

from collections.abc import Sequence
from typing import Any

from kubefort.config import complete
from kubefort.model import document
from kubefort.model.document import Object
from kubefort.model.settings.cluster import Cluster, HostEntry


def merged(data: Object, current: Cluster, hosts: Sequence[HostEntry]) -> Object:
    """Return the settings that the file has, each with the parts that it omits. `data` need not be valid."""
    result: Object = _merge(_as_json(current), data)
    result = {key: result[key] for key in data}
    if isinstance(data.get("components"), dict):
        result["components"] = {name: result["components"][name] for name in data["components"]}

    listed_hosts = data.get("hosts", [])
    if isinstance(listed_hosts, list):
        unlisted = {host.name: host for host in hosts}
        entries = [_merge_host(entry, unlisted) for entry in listed_hosts]
        if "components" in data:
            # A component's run mode applies to every host whose entry has no other.
            entries += [_as_json(host) for host in unlisted.values() if host.run_modes]
        if entries:
            result["hosts"] = entries
    return result


def with_kept(data: Object, current: Cluster) -> tuple[Object, list[complete.KeptSetting]]:
    """Return a valid merged file with the volumes and files that its lists drop, but that data needs, and those."""
    everything = _merge(_as_json(current), data)
    kept = complete.keep_what_data_needs(everything, current)
    result = {key: everything[key] for key in data}
    if "components" in data:
        result["components"] = {name: everything["components"][name] for name in data["components"]}
    return result, kept


def _merge_host(entry: Any, unlisted: dict[str, HostEntry]) -> Any:
    """Return an entry of `hosts` with what it omits, and take its host out of `unlisted`."""
    name = entry.get("name") if isinstance(entry, dict) else None
    if not isinstance(name, str) or name not in unlisted:
        return entry
    return _merge(_as_json(unlisted.pop(name)), entry)


def _merge(old: Any, new: Any) -> Any:
    if not isinstance(old, dict) or not isinstance(new, dict):
        return new
    return old | {key: _merge(old.get(key), value) for key, value in new.items()}


def _as_json(settings: Cluster | HostEntry) -> Object:
    return document.decode(document.encode(settings), Object, "the settings")
