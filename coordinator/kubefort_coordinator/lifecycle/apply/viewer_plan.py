"""The plan for a role other than admin, as for a pull request. It stores nothing, and runs and downloads nothing.

It compares the file with a copy of the settings that has references in place of all secrets. So no answer depends on a
secret, and none can confirm a guess.
"""

from typing import Any

import msgspec
from kubefort.config import addon_files, loader
from kubefort.config.loader import ClusterFile
from kubefort.model import document
from kubefort.model.operations.operation import Plan
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.host_files import is_stored
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.addons import operations as addons
from kubefort_coordinator.lifecycle.apply import diff, node_drift, resolution, unfinished, version, view
from kubefort_coordinator.lifecycle.apply.differences import Changes
from kubefort_coordinator.lifecycle.apply.resolution import Resolution, Source

_ADMISSION = "whether the hosts and the binaries accept the changes, their steps, and what those lose"
_PRIVATE_AND_IMMUTABLE = ("certificateAuthorities", "externalEtcd")
"""The error for a change of these would quote them."""
_NAMES_OF_ITEMS = ("name", "path", "address")


def plan(content: bytes, name: str, coordinator: Coordinator) -> Plan:
    """Return the differences between a file and the cluster, without operations. Raises InvalidInput or Refused."""
    real = coordinator.records.require_bootstrapped_cluster().cluster
    running = view.for_viewer(coordinator)
    cluster = replace(running.cluster(), endpoint=real.endpoint)
    explicit = loader.explicit_settings(content, name)
    unchecked: list[str] = []

    def without_secrets(file: ClusterFile) -> ClusterFile:
        data = _as_json(file)
        for key in _PRIVATE_AND_IMMUTABLE:
            data.pop(key, None)
        data = _as_running(data, _as_json(running), "", unchecked)
        private = {"certificate_authorities": running.certificate_authorities, "external_etcd": running.external_etcd}
        unchecked.extend(key for key in _PRIVATE_AND_IMMUTABLE if explicit.get(key))
        return replace(msgspec.convert(data, ClusterFile), **private)

    resolved = resolution.resolve(Source(content, name, without_secrets), cluster, running, coordinator)
    changes = diff.changes(cluster, _members(running, coordinator), resolved.file, resolved.written, is_admin=False)
    unchecked += node_drift.add_repairs(changes, coordinator)
    _compare_addons(changes, resolved, running, real, coordinator)

    target = version.target(resolved.file.kubernetes_version, coordinator)
    differences = [version.describe(cluster, target)] if target else []
    # A file with changes may be the very one that is being applied. Only an admin's request can be recognized.
    may_withdraw = _sets_anything(explicit) and not changes.values
    withdrawn = unfinished.withdrawn(changes, coordinator, request="") if may_withdraw else []
    differences += [f"withdraw {unfinished.describe(record)}" for record in withdrawn]
    differences += changes.differences
    if differences:
        unchecked.append(_ADMISSION)
    return Plan(
        differences=tuple(differences),
        warnings=(*resolved.warnings, *unfinished.warnings(coordinator, withdrawn)),
        removals=tuple(resolved.removals),
        kept=tuple(resolved.kept),
        changes=(*version.difference(cluster, target), *changes.values),
        unchecked=tuple(unchecked),
        unknown=view.unknown_hosts(coordinator),
    )


def _sets_anything(explicit: loader.WrittenSettings) -> bool:
    """Return whether the file has more than its header. `kfctl plan` sends only that, to ask for drift."""
    return bool(explicit.keys() - {"apiVersion", "kind"})


def _as_json(file: ClusterFile) -> document.Object:
    return document.decode(document.encode(file), document.Object, "the settings")


def _members(running: ClusterFile, coordinator: Coordinator) -> list[HostRecord]:
    """Return the hosts' records with the settings of `running`, which have no secrets."""
    real = coordinator.records.require_cluster().cluster
    entries = {entry.name: entry for entry in running.hosts}
    members = []
    for host in coordinator.hosts.members():
        has_current_pool = host.pool == real.node_pool(host.pool_name)
        pool = running.node_pool(host.pool_name) if has_current_pool else host.pool
        members.append(replace(host, kubelet=entries[host.name].own_kubelet, bmc=entries[host.name].bmc, pool=pool))
    return members


def _as_running(new: Any, old: Any, path: str, unchecked: list[str]) -> Any:
    """Return JSON data in which a value that takes the place of a reference is that reference again.

    Such a value is a secret or a local file, so nothing says whether it has changed. Its path goes into `unchecked`.
    """
    if isinstance(new, dict) and isinstance(old, dict):
        if new.get("values") and old.get("valuesFiles"):  # an add-on's inline values are stored as its last file
            unchecked.append(f"{path}.values")
            new = {**new, "values": {}, "valuesFiles": old["valuesFiles"]}
        return {key: _as_running(new[key], old.get(key), f"{path}.{key}".lstrip("."), unchecked) for key in new}
    if isinstance(new, list) and isinstance(old, list):
        return [_item_as_running(new, index, old, path, unchecked) for index in range(len(new))]
    if isinstance(old, str) and is_stored(old) and isinstance(new, str) and new and not is_stored(new):
        unchecked.append(path)
        return old
    return new


def _item_as_running(new: list[Any], index: int, old: list[Any], path: str, unchecked: list[str]) -> Any:
    """Like `_as_running`, for one item of a list. Objects are matched by their names, and other items by position."""
    item = new[index]
    name_key = next((key for key in _NAMES_OF_ITEMS if isinstance(item, dict) and key in item), None)
    if name_key is None:
        return _as_running(item, old[index] if index < len(old) else None, f"{path}[{index}]", unchecked)
    for old_item in old:
        if isinstance(old_item, dict) and old_item.get(name_key) == item[name_key]:
            return _as_running(item, old_item, f"{path}.{item[name_key]}", unchecked)
    return item


def _compare_addons(
    changes: Changes, resolved: Resolution, running: ClusterFile, real: Cluster, coordinator: Coordinator
) -> None:
    if "addons" not in resolved.written:
        return
    # An add-on that equals its copy without secrets stands for the real one.
    unchanged = dict(zip(map(document.encode, running.addons), real.addons, strict=True))
    wanted = addon_files.with_stored(resolved.file, {}).addons
    new = replace(real, addons=tuple(unchanged.get(document.encode(addon), addon) for addon in wanted))
    lines, _ = addons.changes(coordinator, new)
    changes.differences += lines
