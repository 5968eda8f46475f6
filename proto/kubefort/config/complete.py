"""What an omission means in a cluster.yaml with `complete: true`: the default, unless that would do lasting harm. Pure.

An omission never changes an immutable setting or a version, and never removes data or a key. Each function takes the
file as JSON data that matches the schema, and the settings of the running cluster.
"""

import copy
from collections.abc import Mapping
from pathlib import PurePosixPath
from typing import Any, NamedTuple

import msgspec

from kubefort.model.document import Object
from kubefort.model.settings import defaults
from kubefort.model.settings.cluster import KEEPS_KEYS, SETTINGS, Cluster, ComponentSettings, HostEntry, flag_values
from kubefort.system.paths import ETCD_DATA


class KeptSetting(NamedTuple):
    """A setting that stays although the file omits it."""

    path: str
    reason: str


_LOCATES_DATA = "it says where data is stored"
_NAMES_KEYS = "it names keys that are in use"
_HOW_TO_EMPTY = "to remove all, write []"
KEPT_FLAGS = {
    "kube-apiserver": {
        "encryption-provider-config": "Secrets cannot be read without its keys",
        **dict.fromkeys(("service-account-key-file", "service-account-signing-key-file"), _NAMES_KEYS),
        "service-account-issuer": "the tokens that are in use name it",
        **dict.fromkeys(("etcd-prefix", "etcd-servers", "etcd-servers-overrides"), _LOCATES_DATA),
    },
    "etcd": {"quota-backend-bytes": "the database may be larger than the default"},
    "kubelet": {"cgroup-driver": "it cannot change"},
}
"""Component → flag → why it stays."""
KEPT_KUBELET_FIELDS = {"cgroupDriver": "it cannot change"}
_HOW_TO_REMOVE = "to remove it, write null"


def with_kept(
    data: Object, current: Cluster, default: Cluster, defaults_version: int
) -> tuple[Object, list[KeptSetting]]:
    """Return a copy of the file with the current values of the settings that it may not omit, and those settings.

    `defaults_version` is the cluster's; see kubefort.model.settings.defaults.
    """
    filled = copy.deepcopy(data)
    kept = _keep_settings(filled, current, default, defaults_version)
    kept += keep_what_data_needs(filled, current)
    return filled, kept


def keep_what_data_needs(data: Object, current: Cluster) -> list[KeptSetting]:
    """Write into `data` the flags that protect data, and their volumes and files. Return what it had omitted."""
    kept = _keep_flags(data, current)
    etcd_volumes = data.get("components", {}).get("etcd", {}).get("extraVolumes")
    if etcd_volumes != []:  # only that names the volume of etcd's data for removal
        reason = f"{_LOCATES_DATA}; {_HOW_TO_EMPTY}"
        kept += _keep_access(data, current, "etcd", PurePosixPath(ETCD_DATA), reason)
    return kept


def all_keys(data: Mapping[str, Any], current: Cluster) -> Object:
    """Return the keys that the file sets if every omitted setting counts as written. The values mean nothing."""
    component_names = (*current.components, *(data.get("components") or ()))
    keys = _keys_of(Cluster)
    keys["components"] = dict.fromkeys(component_names, _keys_of(ComponentSettings))
    keys["hosts"] = [_keys_of(HostEntry) for _ in data.get("hosts") or ()]
    return keys


def _keys_of(kind: type[msgspec.Struct]) -> Object:
    return dict.fromkeys(kind.__struct_encode_fields__)


def _set_if_omitted(data: Object, path: str, value: object) -> bool:
    """Set the value at a path such as `a.b`, unless the file has one. Return whether it was omitted."""
    *parents, key = path.split(".")
    section = data
    for parent in parents:
        section = section.setdefault(parent, {})
    if key in section:
        return False
    section[key] = msgspec.to_builtins(value)
    return True


def _value_at(cluster: Cluster, path: str) -> object:
    """Return the setting at a cluster.yaml path such as `etcdSnapshots.retention`."""
    value: object = cluster
    for key in path.split("."):
        assert isinstance(value, msgspec.Struct)
        field_index = value.__struct_encode_fields__.index(key)
        value = getattr(value, value.__struct_fields__[field_index])
    return value


def _protected_settings(current: Cluster, default: Cluster, defaults_version: int) -> dict[str, str]:
    """Return path → reason for each setting that an omission must not reset to its default."""
    fields = msgspec.structs.fields(Cluster)
    reasons = {field.encode_name: "it cannot change" for field in fields if SETTINGS[field.name].change == "never"}
    for field in fields:
        if reason := SETTINGS[field.name].kept:
            reasons[field.encode_name] = f"{reason}; {_HOW_TO_EMPTY}"
    reasons["etcdSnapshots.recipients"] = f"{KEEPS_KEYS}; {_HOW_TO_EMPTY}"
    reasons["etcdSnapshots.s3"] = f"the backups outside the cluster would end; {_HOW_TO_REMOVE}"
    reasons["patches.check"] = "`kfctl init` may have chosen it; to change it, name it"
    for site in ("binariesUrl", "registry", "githubUrl"):
        reasons[f"patches.{site}"] = "`kfctl init` may have chosen it; to change it, name it"
    if current.etcd_snapshots.retention > default.etcd_snapshots.retention:
        reasons["etcdSnapshots.retention"] = "the default would delete snapshots"
    if current.container_runtime.source == "bundle":
        reasons["containerRuntime.source"] = "the hosts' own containerd may be older"
    for path, version in defaults.NEWER_SETTINGS.items():
        if version > defaults_version:
            reasons[path] = "its default is newer than the cluster; to change it, name it"
    return reasons


def _keep_settings(data: Object, current: Cluster, default: Cluster, defaults_version: int) -> list[KeptSetting]:
    """Write the current values of the protected settings that `data` omits into it, and return those settings."""
    kept: list[KeptSetting] = []
    if not data.get("kubernetesVersion"):
        # The version is not filled in, so that the file does not continue an unfinished upgrade either.
        kept.append(KeptSetting("kubernetesVersion", "an omission changes no version"))

    for path, reason in _protected_settings(current, default, defaults_version).items():
        value = _value_at(current, path)
        if value == _value_at(default, path):
            continue
        was_omitted = _set_if_omitted(data, path, value)
        if was_omitted:
            kept.append(KeptSetting(path, reason))

    for field, reason in KEPT_KUBELET_FIELDS.items():
        if field not in current.kubelet:
            continue
        was_omitted = _set_if_omitted(data, f"kubelet.{field}", current.kubelet[field])
        if was_omitted:
            kept.append(KeptSetting(f"kubelet.{field}", reason))
    return kept


def _keep_flags(data: Object, current: Cluster) -> list[KeptSetting]:
    """Write the cluster's flags of KEPT_FLAGS, and what they need, into `data`. Return what it had omitted."""
    kept: list[KeptSetting] = []
    for component, reasons in KEPT_FLAGS.items():
        for flag, value in current.component(component).extra_args.items():
            if flag in reasons and value is not None:
                kept += _keep_flag(data, current, component, flag)
    return kept


def _keep_flag(data: Object, current: Cluster, component: str, flag: str) -> list[KeptSetting]:
    """Add a flag of the running cluster to `data` (the file) if it is omitted, and the volumes and files it needs.

    Return the settings that were added, each with its reason.
    """
    kept: list[KeptSetting] = []
    running = current.component(component)
    path = f"components.{component}.extraArgs.{flag}"
    was_omitted = _set_if_omitted(data, path, running.extra_args[flag])
    if was_omitted:
        kept.append(KeptSetting(path, f"{KEPT_FLAGS[component][flag]}; {_HOW_TO_REMOVE}"))

    # `_set_if_omitted` has made sure that `data` has this component and the flag.
    written = data["components"][component]
    omits_flag_or_volumes = was_omitted or "extraVolumes" not in written
    if flag == "encryption-provider-config" and omits_flag_or_volumes:
        # Any of the volumes may hold the socket of a KMS plugin.
        for volume in running.extra_volumes:
            kept += _keep_access(data, current, component, PurePosixPath(volume.mount_path), f"--{flag} may need it")

    # A value that stays may be the path of a file.
    new_values = flag_values(written["extraArgs"][flag])
    for value in flag_values(running.extra_args[flag]):
        if value in new_values:
            kept += _keep_access(data, current, component, PurePosixPath(value), f"--{flag} needs it")
    return kept


def _keep_access(data: Object, current: Cluster, component: str, path: PurePosixPath, reason: str) -> list[KeptSetting]:
    """Keep a component's access to `path`: add the running cluster's volumes and `files` for it that `data` omits.

    `path` is as the component sees it in its container. Return the settings that were added, each with `reason`.
    """
    kept: list[KeptSetting] = []
    paths_on_host = {path}
    volumes_path = f"components.{component}.extraVolumes"
    for volume in current.component(component).extra_volumes:
        if not path.is_relative_to(volume.mount_path):
            continue
        paths_on_host.add(volume.host_path / path.relative_to(volume.mount_path))
        _set_if_omitted(data, volumes_path, [])
        written_volumes = data["components"][component]["extraVolumes"]
        has_replacement = any(
            written["name"] == volume.name or path.is_relative_to(written["mountPath"]) for written in written_volumes
        )
        if not has_replacement:
            written_volumes.append(msgspec.to_builtins(volume))
            kept.append(KeptSetting(f"{volumes_path}.{volume.name}", reason))

    for file in current.files:
        if PurePosixPath(file.path) not in paths_on_host:
            continue
        # `data` has "files" here, because _keep_settings has filled it in if it was omitted.
        if all(written["path"] != file.path for written in data["files"]):
            data["files"] = [*data["files"], msgspec.to_builtins(file)]
            kept.append(KeptSetting(f"files.{file.path}", reason))
    return kept
