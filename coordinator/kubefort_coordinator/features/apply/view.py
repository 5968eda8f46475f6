"""Describe the running cluster as a cluster.yaml that changes nothing, and read its references back.

Files are references already (see kubefort.model.settings.host_files). A secret that is part of the settings, such as
the value
of an environment variable, gets a reference of the same form: a keyed digest, so that a guess cannot be tested. It
is valid for as long as the cluster has that value.
"""

from __future__ import annotations

import hmac
from collections.abc import Callable
from typing import Any

import msgspec
from kubefort.config.loader import ClusterFile
from kubefort.errors import InvalidInput
from kubefort.model.document import Document, Object
from kubefort.model.settings import host_files
from kubefort.model.settings.cluster import SETTINGS, Cluster, ComponentSettings, HostEntry, HostKubelet
from kubefort.model.settings.removed_flags import in_version
from kubefort.redaction.settings import is_secret
from msgspec.structs import fields, replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.load_balancers import default_endpoint
from kubefort_coordinator.core.desired.render import run_modes
from kubefort_coordinator.core.state.records.documents import HostRecord

Keys = tuple[str, ...]
_PUBLIC = {field.encode_name for field in fields(Cluster) if SETTINGS[field.name].public}


def of_cluster(coordinator: Coordinator) -> Object:
    """Return the cluster.yaml of the running cluster as JSON data, without secrets. Raises Refused if there is none."""
    return _with_references(coordinator)[0]


def with_secrets(file: ClusterFile, coordinator: Coordinator) -> ClusterFile:
    """Return the file with the secrets in place of their references. Raises InvalidInput for an unknown reference."""
    data = msgspec.to_builtins(file)
    if not host_files.references(msgspec.json.encode(data).decode()):
        return file
    known = _with_references(coordinator)[1]
    stored = coordinator.pki.stored_files()
    files = (*host_files.sources(file), *(f for addon in file.addons for f in addon.files))
    files += tuple(host_files.bmc_sources(host.bmc for host in file.hosts))
    known |= {each: each for each in files if host_files.secret_name(each) in stored}

    def value(keys: Keys, text: str) -> str:
        if host_files.is_stored(text) and text not in known:
            raise InvalidInput(
                f"{'.'.join(keys)}: unknown reference {text}: it was replaced since, or belongs to another cluster",
                "write the file's path or the value in its place, or take the reference from `kfctl config view`",
            )
        return known.get(text, text)

    return msgspec.convert(_with_strings(data, value), ClusterFile)


def secret_values(coordinator: Coordinator) -> list[str]:
    """Return the values that `of_cluster` replaces with references."""
    return list(_with_references(coordinator)[1].values())


def as_file(cluster: Cluster, members: list[HostRecord]) -> ClusterFile:
    """Return the complete cluster.yaml of these records, with its secrets."""
    return msgspec.convert(_described(cluster, members), ClusterFile)


def in_effect(cluster: Cluster, members: list[HostRecord]) -> tuple[Cluster, list[HostRecord]]:
    """Return the records without the flags and feature gates that an upgrade has dropped, and keeps for a rollback."""

    def known(own: HostKubelet) -> HostKubelet:
        alone = Cluster("", kubelet=own.fields, components={"kubelet": ComponentSettings(extra_args=own.flags)})
        alone = in_version(alone, cluster.kubernetes_version)
        return HostKubelet(alone.kubelet, alone.component("kubelet").extra_args)

    hosts = [
        member if member.kubelet == HostKubelet() else replace(member, kubelet=known(member.kubelet))
        for member in members
    ]
    return in_version(cluster), hosts


def _with_references(coordinator: Coordinator) -> tuple[Object, dict[str, str]]:
    """Return the cluster.yaml, and reference → secret."""
    cluster = coordinator.records.require_bootstrapped_cluster().cluster
    data = _described(*in_effect(cluster, coordinator.hosts.members()))
    secrets = dict[str, str]()
    # Every coordinator and every backup has the first version of this key, also after a rotation.
    key = hmac.digest(coordinator.pki.secret("pki/sa.key"), b"references in cluster.yaml", "sha256")

    def reference(keys: Keys, text: str) -> str:
        public = keys[0] in _PUBLIC or (keys[0] == "hosts" and not keys[1].startswith("kubelet"))
        if public or host_files.is_stored(text) or not is_secret(keys, text):
            return text
        name = host_files.STORED + hmac.digest(key, text.encode(), "sha256").hex()[:32]
        secrets[name] = text
        return name

    return _with_strings(data, reference), secrets


def _described(cluster: Cluster, members: list[HostRecord]) -> Object:
    """Return every setting, also those at their defaults, so that a return to this file states each value."""
    cluster = replace(
        cluster,
        endpoint="" if _follows(cluster, members) else cluster.endpoint,
        components={name: each for name, each in sorted(cluster.components.items()) if each != ComponentSettings()},
    )
    settings = {name: _all_fields(each) for name, each in _all_fields(cluster).items()}
    hosts = [_entry(cluster, member) for member in sorted(members, key=lambda each: (each.role, each.name))]
    head = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "complete": True}
    data: Object = msgspec.to_builtins({**head, **settings, "hosts": hosts})
    return data


def _follows(cluster: Cluster, members: list[HostRecord]) -> bool:
    """Return whether the endpoint follows from other settings. If it were printed, it would contradict their change."""
    return cluster.load_balancer != "external" and cluster.endpoint == default_endpoint(cluster, members)


def _entry(cluster: Cluster, host: HostRecord) -> HostEntry:
    modes = {name: mode for name, mode in run_modes(cluster, host).items() if mode != cluster.component(name).run_mode}
    kubelet = host.kubelet.fields, host.kubelet.flags
    return HostEntry(host.name, host.role, host.address, host.labels, host.taints, modes, *kubelet, host.bmc)


def _all_fields(value: object) -> Any:
    if not isinstance(value, Document):
        return value
    return {field.encode_name: getattr(value, field.name) for field in fields(value)}


def _with_strings(data: Any, change: Callable[[Keys, str], str], keys: Keys = ()) -> Any:
    """Return JSON data in which `change` has replaced each string. It also gets the keys that lead to the string."""
    if isinstance(data, dict):
        return {key: _with_strings(each, change, (*keys, key)) for key, each in data.items()}
    if isinstance(data, (list, tuple)):
        return [_with_strings(each, change, keys) for each in data]
    return change(keys, data) if isinstance(data, str) else data
