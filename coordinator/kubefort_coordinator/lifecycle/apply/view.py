"""Describe the running cluster as a cluster.yaml that changes nothing, and read its references back.

Files are references already (see kubefort.model.settings.host_files). A secret that is part of the settings, such as
the value of an environment variable, gets a reference of the same form: a keyed digest, so that a guess cannot be
tested. It is valid for as long as the cluster has that value.
"""

import hmac
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec
from kubefort.config.loader import DEFAULTS, ClusterFile
from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.document import Document, Object
from kubefort.model.settings import host_files
from kubefort.model.settings.cluster import SETTINGS, Cluster, ComponentSettings, HostEntry, HostKubelet
from kubefort.model.settings.removed_flags import in_version, kubelet_only, pool_in_version
from kubefort.redaction.settings import is_secret
from msgspec.structs import fields, replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.load_balancers import default_endpoint
from kubefort_coordinator.core.desired.render import run_modes
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.apply.differences import has_credential

KeyPath = tuple[str, ...]
_PUBLIC_SETTINGS = {field.encode_name for field in fields(Cluster) if SETTINGS[field.name].public}
_REFERENCE_DIGEST_LENGTH = 32


class _RedactedFile(NamedTuple):
    """A cluster.yaml as JSON data with references in place of its secrets, and those secrets."""

    data: Object
    secrets_by_reference: dict[str, str]


def of_cluster(coordinator: Coordinator) -> Object:
    """Return an admin's export as JSON data: what differs from the defaults, without secrets. Raises Refused."""
    return _redacted_file(coordinator, shows_content=True).data


def for_viewer(coordinator: Coordinator) -> ClusterFile:
    """Return the running cluster with references in place of its secrets, and of the content of all files."""
    return msgspec.convert(_redacted_file(coordinator).data, ClusterFile)


def with_secrets(file: ClusterFile, coordinator: Coordinator) -> ClusterFile:
    """Return the file with the secrets in place of their references. Raises InvalidInput for an unknown reference."""
    data = msgspec.to_builtins(file)
    if not host_files.references(msgspec.json.encode(data).decode()):
        return file
    values_by_reference = _redacted_file(coordinator).secrets_by_reference
    # A reference to a file that the coordinator stores is valid too, and stays as it is.
    stored_files = coordinator.pki.stored_files()
    for source in _file_sources(file):
        if host_files.secret_name(source) in stored_files:
            values_by_reference[source] = source

    def resolve_reference(keys: KeyPath, text: str) -> str:
        if host_files.is_stored(text) and text not in values_by_reference:
            raise InvalidInput(
                f"{'.'.join(keys)}: unknown reference {text}: it was replaced since, or belongs to another cluster",
                "write the file's path or the value in its place, or take the reference from `kfctl config view`",
            )
        return values_by_reference.get(text, text)

    return msgspec.convert(_map_strings(data, resolve_reference), ClusterFile)


def _file_sources(file: ClusterFile) -> list[str]:
    """Return the paths of, or the references to, the files that a cluster.yaml names for hosts, add-ons and BMCs."""
    sources = list(host_files.sources(file))
    for addon in file.addons:
        sources += addon.files
    sources += host_files.bmc_sources(host.bmc for host in file.hosts)
    return sources


def secret_values(coordinator: Coordinator) -> list[str]:
    """Return the values that `of_cluster` replaces with references."""
    secrets = []

    def collect(keys: KeyPath, text: str) -> str:
        if _is_redacted(keys, text, shows_content=True):
            secrets.append(text)
        return text

    _map_strings(_running_data(coordinator), collect)
    return secrets


def unknown_hosts(coordinator: Coordinator) -> tuple[str, ...]:
    """Return the hosts of which nothing shows that they have their settings."""
    members = coordinator.hosts.members()
    return tuple(host.name for host in members if coordinator.sessions.status_of(host.name) is None)


def as_file(cluster: Cluster, members: list[HostRecord]) -> ClusterFile:
    """Return the complete cluster.yaml of these records, with its secrets."""
    return msgspec.convert(_as_data(cluster, members), ClusterFile)


def in_effect(cluster: Cluster, members: list[HostRecord]) -> tuple[Cluster, list[HostRecord]]:
    """Return the records without the flags and feature gates that an upgrade has dropped, and keeps for a rollback."""
    hosts = []
    for member in members:
        host = member
        if host.kubelet != HostKubelet():
            host = replace(host, kubelet=_kubelet_in_version(host.kubelet, cluster.kubernetes_version))
        if host.pool is not None:
            host = replace(host, pool=pool_in_version(host.pool, cluster.kubernetes_version))
        hosts.append(host)
    return in_version(cluster), hosts


def _kubelet_in_version(kubelet: HostKubelet, version: str) -> HostKubelet:
    """Return a host's kubelet settings without the flags and feature gates that `version` has removed."""
    wrapper = in_version(kubelet_only(kubelet, version))
    return HostKubelet(wrapper.kubelet, wrapper.component("kubelet").extra_args)


def _redacted_file(coordinator: Coordinator, *, shows_content: bool = False) -> _RedactedFile:
    """Return the cluster.yaml of the running cluster, in which each secret is replaced with a reference."""
    data = _running_data(coordinator)
    secrets_by_reference: dict[str, str] = {}
    # Every coordinator and every backup has the first version of this key, also after a rotation.
    digest_key = hmac.digest(coordinator.pki.secret("pki/sa.key"), b"references in cluster.yaml", "sha256")

    def redact(keys: KeyPath, text: str) -> str:
        if not _is_redacted(keys, text, shows_content=shows_content):
            return text
        digest = hmac.digest(digest_key, text.encode(), "sha256").hex()
        reference = host_files.STORED + digest[:_REFERENCE_DIGEST_LENGTH]
        secrets_by_reference[reference] = text
        return reference

    return _RedactedFile(_map_strings(data, redact), secrets_by_reference)


def _running_data(coordinator: Coordinator) -> Object:
    cluster = coordinator.records.require_bootstrapped_cluster().cluster
    return _as_data(*in_effect(cluster, coordinator.hosts.members()))


def _is_redacted(keys: KeyPath, text: str, *, shows_content: bool) -> bool:
    if _is_public(keys) or host_files.is_stored(text) or not is_secret(keys, text):
        return False
    return not shows_content or keys[-2:] != ("files", "content") or has_credential(text)


def _is_public(keys: KeyPath) -> bool:
    """Return whether the setting at this path is never redacted. Of a host, only the kubelet's settings can be."""
    if keys[0] in _PUBLIC_SETTINGS:
        return True
    if keys[0] == "nodePools":
        return keys[1] in ("name", "labels", "taints")
    return keys[0] == "hosts" and not keys[1].startswith("kubelet")


def _as_data(cluster: Cluster, members: list[HostRecord]) -> Object:
    """Return the records as the JSON data of a complete cluster.yaml, without the settings that have their defaults."""
    endpoint = "" if _is_endpoint_derived(cluster, members) else cluster.endpoint
    customized_components = {
        name: component for name, component in sorted(cluster.components.items()) if component != ComponentSettings()
    }
    cluster = replace(cluster, endpoint=endpoint, components=customized_components)
    settings = {}
    for field in fields(Cluster):
        value = getattr(cluster, field.name)
        # An omission keeps the files, and an earlier export must be able to take back one that has broken a host.
        if value != getattr(DEFAULTS, field.name) or field.name == "files":
            settings[field.encode_name] = _without_defaults(value)
    sorted_members = sorted(members, key=lambda host: (host.role, host.name))
    hosts = [_host_entry(cluster, member) for member in sorted_members]
    header = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "complete": True}
    data: Object = msgspec.to_builtins({**header, **settings, "hosts": hosts})
    return data


def _is_endpoint_derived(cluster: Cluster, members: list[HostRecord]) -> bool:
    """Return whether the endpoint follows from other settings. If it were printed, it would contradict their change."""
    return cluster.load_balancer != "external" and cluster.endpoint == default_endpoint(cluster, members)


def _host_entry(cluster: Cluster, host: HostRecord) -> HostEntry:
    overridden_run_modes = {
        name: mode for name, mode in run_modes(cluster, host).items() if mode != cluster.component(name).run_mode
    }
    return HostEntry(
        name=host.name,
        role=host.role,
        address=host.address,
        labels=host.labels,
        taints=host.taints,
        run_modes=overridden_run_modes,
        kubelet=host.kubelet.fields,
        kubelet_extra_args=host.kubelet.flags,
        bmc=host.bmc,
        pool=host.pool_name,
    )


def _without_defaults(value: object) -> object:
    """Return a document as JSON data without the fields that equal their defaults. Return any other value as it is."""
    if not isinstance(value, Document):
        return value
    return document.decode(document.encode_request(value), Object, "the settings")


def _map_strings(data: Any, change: Callable[[KeyPath, str], str], keys: KeyPath = ()) -> Any:
    """Return JSON data in which `change` has replaced each string. It also gets the keys that lead to the string."""
    if isinstance(data, dict):
        return {key: _map_strings(item, change, (*keys, key)) for key, item in data.items()}
    if isinstance(data, (list, tuple)):
        return [_map_strings(item, change, keys) for item in data]
    return change(keys, data) if isinstance(data, str) else data
