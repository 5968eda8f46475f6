"""What an add-on is to install: its stored files, with the placeholders replaced."""

import base64
import contextlib
import gzip
import hashlib
import io
import json
import re
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec
from kubefort.config import kubectl_yaml
from kubefort.kubeadm.addresses import node_api, split_endpoint
from kubefort.model import document
from kubefort.model.document import Object
from kubefort.model.settings import addons
from kubefort.model.settings.addons import Addon
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.named_addons import NamedAddon
from kubefort.model.text import abridged, one_line

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.lifecycle.addons.records import ADDON_TABLE, AddonRecord

_MIN_SECRET_LENGTH = 6
"""Shorter values are not hidden in error messages."""
_ABRIDGED_ERROR_LENGTH = 2000
_MAX_ERROR_LENGTH = 4000


def record_of(coordinator: Coordinator, addon: Addon) -> AddonRecord:
    """Return the add-on's record, or an empty one if it has installed nothing yet."""
    release_namespace = addon.namespace if addon.chart else ""
    empty_record = AddonRecord(addon.name, release_namespace)
    return ADDON_TABLE.get(coordinator.records, empty_record.key) or empty_record


def download_is_optional(coordinator: Coordinator, addon: Addon) -> bool:
    """Return whether an operation continues without the add-on if it cannot be downloaded.

    That applies to an add-on that cluster.yaml lists only by name, until it has objects in the cluster.
    """
    records = ADDON_TABLE.all(coordinator.records)
    if not isinstance(addon, NamedAddon):
        return False
    has_objects = any(record.name == addon.name and record.objects for record in records)
    return not has_objects


def using_endpoint(coordinator: Coordinator) -> list[Addon]:
    """Return the add-ons that were installed with the API endpoint in them."""
    listed = coordinator.records.require_cluster().cluster.all_addons
    endpoint_placeholders = {addons.API_HOST, addons.API_PORT}
    return [addon for addon in listed if endpoint_placeholders & set(record_of(coordinator, addon).variables)]


def removed(coordinator: Coordinator, wanted: Iterable[Addon]) -> list[AddonRecord]:
    """Return the records of the add-ons other than `wanted`, in the order in which to remove them."""
    wanted_keys = {record_of(coordinator, addon).key for addon in wanted}
    unlisted = [record for record in ADDON_TABLE.all(coordinator.records) if record.key not in wanted_keys]
    return sorted(unlisted, key=lambda record: record.position, reverse=True)


def digest(addon: Addon) -> str:
    """Return a digest of all settings that decide which objects the add-on has."""
    settings: tuple[object, ...] = (addon.manifests, addon.chart, addon.namespace, addon.values_files)
    if isinstance(addon, NamedAddon):
        settings += (addon.artifact_name, addon.arguments)
    return hashlib.sha256(document.encode(settings)).hexdigest()[:16]


def is_applied(cluster: Cluster, addon: Addon, record: AddonRecord) -> bool:
    """Return whether this content was installed completely, and with the current values of its placeholders."""
    if record.applied != digest(addon):
        return False
    current_values = variables(cluster)
    return all(current_values.get(placeholder) == value for placeholder, value in record.variables.items())


def variables(cluster: Cluster) -> dict[str, str]:
    """Return placeholder → value. The API address is the one that kube-proxy uses, which needs no Service."""
    host, port = split_endpoint(node_api(cluster, cluster.endpoint).removeprefix("https://"))
    return {addons.API_HOST: host, addons.API_PORT: str(port), addons.POD_SUBNET: cluster.pod_subnets[0]}


def stored(coordinator: Coordinator, source: str) -> bytes:
    """Return a file that the coordinator has stored, such as a values file or a chart."""
    return coordinator.pki.stored_file(source)


def used_variables(coordinator: Coordinator, addon: Addon) -> dict[str, str]:
    """Return the part of `variables` that the add-on's manifests and values use."""
    all_variables = variables(coordinator.records.require_cluster().cluster)
    used: dict[str, str] = {}
    for text in _stored_texts(coordinator, addon):
        for placeholder, value in all_variables.items():
            if placeholder in text:
                used[placeholder] = value
    return used


def texts(coordinator: Coordinator, addon: Addon) -> Iterator[str]:
    """Yield each values file of a chart, or each object of manifests as JSON."""
    all_variables = variables(coordinator.records.require_cluster().cluster)
    return (addons.substitute(text, all_variables) for text in _stored_texts(coordinator, addon))


def values(coordinator: Coordinator, addon: Addon) -> list[str]:
    """Return the values files of a chart, each of which overrides those before it."""
    return [document.encode(addon.base_values).decode(), *texts(coordinator, addon)]


def objects(coordinator: Coordinator, addon: Addon) -> Iterator[Object]:
    """Yield the objects of the manifests, except `skipped_hooks`, one at a time because CRDs can be large."""
    for object_ in _manifest_objects(coordinator, addon):
        if not _is_delete_or_rollback_hook(object_):
            yield object_


def skipped_hooks(coordinator: Coordinator, addon: Addon) -> Iterator[Object]:
    """Yield the Helm hooks in the manifests that are not applied.

    The output of `helm template` includes the chart's delete and rollback hooks, which would run if they were applied.
    """
    for object_ in _manifest_objects(coordinator, addon):
        if _is_delete_or_rollback_hook(object_):
            yield object_


def _manifest_objects(coordinator: Coordinator, addon: Addon) -> Iterator[Object]:
    for text in texts(coordinator, addon):
        yield document.decode(text, Object, f"add-on {addon.name}")


def _is_delete_or_rollback_hook(object_: Object) -> bool:
    events = hook_events(object_)
    return bool(events) and all(event.endswith(("-delete", "-rollback")) for event in events)


def hook_events(object_: Object) -> list[str]:
    """Return the events at which Helm creates an object, such as "pre-install"; none if it is not a hook."""
    annotations = object_["metadata"].get("annotations")
    if not isinstance(annotations, dict):
        return []
    events = str(annotations.get("helm.sh/hook") or "").split(",")
    return [event.strip().lower() for event in events if event.strip()]


def _stored_texts(coordinator: Coordinator, addon: Addon) -> Iterator[str]:
    """Yield what `texts` does, but with the placeholders still in it."""
    for source in addon.values_files:
        yield stored(coordinator, source).decode()
    for source in _manifest_sources(coordinator, addon):
        # A stored manifest is compressed, and has one JSON object per line.
        with gzip.open(io.BytesIO(stored(coordinator, source))) as lines:
            for line in lines:
                yield line.decode()


def _manifest_sources(coordinator: Coordinator, addon: Addon) -> tuple[str, ...]:
    """Return the stored files with the add-on's manifests. A chart has none, nor has a pending download."""
    downloaded_name, downloaded_file = record_of(coordinator, addon).chart
    if addon.manifests:
        return addon.manifests
    is_downloaded = bool(downloaded_name) and downloaded_name == addon.artifact_name
    if is_downloaded and not addon.chart:
        return (downloaded_file,)
    return ()


def without_secrets(coordinator: Coordinator, addon: Addon, message: str) -> str:
    """Return an error of helm or the API server without the values and the data of Secrets that it quotes."""
    private_data = msgspec.to_builtins(_private_data(coordinator, addon))
    secrets = set(_quotable_strings(private_data)) - {addon.name, addon.namespace}
    # The longest go first, because one secret can contain another.
    for secret in sorted(secrets, key=len, reverse=True):
        as_whole_word = rf"(?<![A-Za-z]){re.escape(secret)}(?![A-Za-z])"
        message = re.sub(as_whole_word, "(hidden)", message)
    return one_line(abridged(message, _ABRIDGED_ERROR_LENGTH), _MAX_ERROR_LENGTH)


def _private_data(coordinator: Coordinator, addon: Addon) -> list[Any]:
    """Return all values of a chart, or the data of the Secrets in manifests."""
    private_data: list[Any] = []
    if addon.chart is None:
        for object_ in objects(coordinator, addon):
            if object_["kind"] == "Secret":
                private_data += [object_.get("data"), object_.get("stringData")]
    else:
        for values_file in texts(coordinator, addon):
            with contextlib.suppress(ValueError):
                private_data += kubectl_yaml.documents(values_file)
    return private_data


def _quotable_strings(data: Any) -> Iterator[str]:
    """Yield each string and integer in nested data, in every form in which an error message may quote it."""
    if isinstance(data, dict):
        for value in data.values():
            yield from _quotable_strings(value)
    elif isinstance(data, (list, tuple)):
        for item in data:
            yield from _quotable_strings(item)
    elif isinstance(data, (str, int)):
        text = str(data)
        for line in text.splitlines():
            if len(line.strip()) >= _MIN_SECRET_LENGTH:
                yield line.strip()
        if len(text) >= _MIN_SECRET_LENGTH:
            # As it appears between the quotes of a JSON string, and in the data of a Secret.
            yield json.dumps(text, ensure_ascii=False)[1:-1]
            yield base64.b64encode(text.encode()).decode()
