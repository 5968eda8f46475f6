"""What an omission means in a cluster.yaml with `complete: true`: the default, unless that would do lasting harm. Pure.

An omission never changes an immutable setting or a version, and never removes data or a key. Each function takes the
file as JSON data that matches the schema, and the settings of the running cluster.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping
from pathlib import PurePosixPath
from typing import Any

import msgspec

from kubefort.model.document import Object
from kubefort.model.settings.cluster import KEEPS_KEYS, SETTINGS, Cluster, ComponentSettings, HostEntry, flag_values
from kubefort.system.paths import ETCD_DATA

Kept = Iterator[tuple[str, str]]
"""The path of each setting that stays although the file omits it, and why."""

_DATA = "it says where data is stored"
_KEYS = "it names keys that are in use"
_ALL = "to remove all, write []"
KEPT_FLAGS = {
    "kube-apiserver": {
        "encryption-provider-config": "Secrets cannot be read without its keys",
        **dict.fromkeys(("service-account-key-file", "service-account-signing-key-file"), _KEYS),
        "service-account-issuer": "the tokens that are in use name it",
        **dict.fromkeys(("etcd-prefix", "etcd-servers", "etcd-servers-overrides"), _DATA),
    },
    "etcd": {"quota-backend-bytes": "the database may be larger than the default"},
    "kubelet": {"cgroup-driver": "it cannot change"},
}
"""Component → flag → why it stays."""
KEPT_KUBELET_FIELDS = {"cgroupDriver": "it cannot change"}
_USE_A_FRAGMENT = "to remove it, apply a file without `complete`"


def with_kept(data: Object, current: Cluster, default: Cluster) -> tuple[Object, list[tuple[str, str]]]:
    """Return the file with the current values of what it may not omit, and their paths with the reasons."""
    filled = copy.deepcopy(data)
    return filled, [*_keep_settings(filled, current, default), *_keep_flags(filled, current)]


def everything(data: Mapping[str, Any], current: Cluster) -> Object:
    """Return the keys that the file sets if every omitted setting counts as written. The values mean nothing."""
    components = dict.fromkeys((*current.components, *(data.get("components") or ())), _keys(ComponentSettings))
    return _keys(Cluster) | {"components": components, "hosts": [_keys(HostEntry) for _ in data.get("hosts") or ()]}


def _keys(kind: type[msgspec.Struct]) -> Object:
    return dict.fromkeys(kind.__struct_encode_fields__)


def _fill(data: Object, path: str, value: object) -> bool:
    """Set the value at a path such as `a.b`, unless the file has one. Return whether it had none."""
    *parents, key = path.split(".")
    for parent in parents:
        data = data.setdefault(parent, {})
    if key in data:
        return False
    data[key] = msgspec.to_builtins(value)
    return True


def _value(settings: object, path: str) -> object:
    for key in path.split("."):
        assert isinstance(settings, msgspec.Struct)
        settings = getattr(settings, settings.__struct_fields__[settings.__struct_encode_fields__.index(key)])
    return settings


def _keep_settings(data: Object, current: Cluster, default: Cluster) -> Kept:
    if not data.get("kubernetesVersion"):  # it stays empty, so that it does not continue an upgrade either
        yield "kubernetesVersion", "an omission changes no version"
    fields = msgspec.structs.fields(Cluster)
    reasons = {field.encode_name: "it cannot change" for field in fields if SETTINGS[field.name].change == "never"}
    reasons |= {field.encode_name: f"{why}; {_ALL}" for field in fields if (why := SETTINGS[field.name].kept)}
    reasons["etcdSnapshots.recipients"] = f"{KEEPS_KEYS}; {_ALL}"
    if current.etcd_snapshots.retention > default.etcd_snapshots.retention:
        reasons["etcdSnapshots.retention"] = "the default would delete snapshots"
    if current.container_runtime.source == "bundle":
        reasons["containerRuntime.source"] = "the hosts' own containerd may be older"
    for path, why in reasons.items():
        if _value(current, path) != _value(default, path) and _fill(data, path, _value(current, path)):
            yield path, why
    for name, why in KEPT_KUBELET_FIELDS.items():
        if name in current.kubelet and _fill(data, f"kubelet.{name}", current.kubelet[name]):
            yield f"kubelet.{name}", why


def _keep_flags(data: Object, current: Cluster) -> Kept:
    for component, flags in KEPT_FLAGS.items():
        for flag, value in current.component(component).extra_args.items():
            if flag not in flags or value is None:
                continue
            path = f"components.{component}.extraArgs.{flag}"
            if is_omitted := _fill(data, path, value):
                yield path, f"{flags[flag]}; {_USE_A_FRAGMENT}"
            if flag == "encryption-provider-config" and (
                is_omitted or "extraVolumes" not in data["components"][component]
            ):
                for volume in current.component(component).extra_volumes:  # any of them may have a KMS plugin's socket
                    yield from _keep_path(
                        data, current, component, PurePosixPath(volume.mount_path), f"--{flag} may need it"
                    )
            given = data["components"][component]["extraArgs"][flag]
            for used in (each for each in flag_values(value) if each in flag_values(given)):
                yield from _keep_path(data, current, component, PurePosixPath(used), f"--{flag} needs it")
    yield from _keep_path(data, current, "etcd", PurePosixPath(ETCD_DATA), f"{_DATA}; {_USE_A_FRAGMENT}")


def _keep_path(data: Object, current: Cluster, component: str, path: PurePosixPath, why: str) -> Kept:
    """Keep the volumes and the entry of `files` that give a component what it finds at `path`."""
    on_host = {path}
    for volume in (each for each in current.component(component).extra_volumes if path.is_relative_to(each.mount_path)):
        on_host.add(volume.host_path / path.relative_to(volume.mount_path))
        _fill(data, f"components.{component}.extraVolumes", [])
        given = data["components"][component]["extraVolumes"]
        if not any(each["name"] == volume.name or path.is_relative_to(each["mountPath"]) for each in given):
            given.append(msgspec.to_builtins(volume))
            yield f"components.{component}.extraVolumes.{volume.name}", why
    for file in (each for each in current.files if PurePosixPath(each.path) in on_host):
        if all(each["path"] != file.path for each in data["files"]):
            data["files"] = [*data["files"], msgspec.to_builtins(file)]
            yield f"files.{file.path}", why
