"""What an add-on is to install: its stored files, with the placeholders replaced."""

from __future__ import annotations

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
from kubefort.kubeadm.addresses import node_api, split_endpoint
from kubefort.model import document
from kubefort.model.document import Object
from kubefort.model.settings import addons
from kubefort.model.settings.addons import Addon
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.named_addons import NamedAddon
from kubefort.model.text import abridged, one_line

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.features.addons.records import ADDON_TABLE, AddonRecord


def record_of(coordinator: Coordinator, addon: Addon) -> AddonRecord:
    """Return the add-on's record, or an empty one if it has installed nothing yet."""
    empty = AddonRecord(addon.name, addon.namespace if addon.chart else "")
    return ADDON_TABLE.get(coordinator.records, empty.key) or empty


def may_wait(coordinator: Coordinator, addon: Addon) -> bool:
    """Return whether an operation goes on if it cannot download the add-on: one by name that replaces nothing."""
    records = ADDON_TABLE.all(coordinator.records)
    return isinstance(addon, NamedAddon) and not any(record.name == addon.name and record.objects for record in records)


def using_endpoint(coordinator: Coordinator) -> list[Addon]:
    """Return the add-ons that were installed with the API endpoint in them."""
    listed = coordinator.records.require_cluster().cluster.all_addons
    names = {addons.API_HOST, addons.API_PORT}
    return [each for each in listed if names & set(record_of(coordinator, each).variables)]


def removed(coordinator: Coordinator, wanted: Iterable[Addon]) -> list[AddonRecord]:
    """Return the records of the add-ons other than `wanted`, in the order in which to remove them."""
    keys = {record_of(coordinator, each).key for each in wanted}
    return sorted(
        (each for each in ADDON_TABLE.all(coordinator.records) if each.key not in keys), key=lambda r: -r.position
    )


def digest(addon: Addon) -> str:
    """Return a digest of all that decides which objects the add-on has."""
    named = (addon.artifact_name, addon.arguments) if isinstance(addon, NamedAddon) else ()
    content = (addon.manifests, addon.chart, addon.namespace, addon.values_files, *named)
    return hashlib.sha256(document.encode(content)).hexdigest()[:16]


def is_applied(cluster: Cluster, addon: Addon, record: AddonRecord) -> bool:
    """Return whether this content was installed completely, and with the current values of its placeholders."""
    return record.applied == digest(addon) and record.variables.items() <= variables(cluster).items()


def variables(cluster: Cluster) -> dict[str, str]:
    """Return placeholder → value. The API address is the one that kube-proxy uses, which needs no Service."""
    host, port = split_endpoint(node_api(cluster, cluster.endpoint).removeprefix("https://"))
    return {addons.API_HOST: host, addons.API_PORT: str(port), addons.POD_SUBNET: cluster.pod_subnets[0]}


def stored(coordinator: Coordinator, source: str) -> bytes:
    return coordinator.pki.stored_file(source)


def used_variables(coordinator: Coordinator, addon: Addon) -> dict[str, str]:
    """Return the part of `variables` that the add-on's manifests and values use."""
    known = variables(coordinator.records.require_cluster().cluster)
    return {name: value for text in _texts(coordinator, addon) for name, value in known.items() if name in text}


def texts(coordinator: Coordinator, addon: Addon) -> Iterator[str]:
    """Yield each values file of a chart, or each object of manifests as JSON."""
    known = variables(coordinator.records.require_cluster().cluster)
    return (addons.substitute(text, known) for text in _texts(coordinator, addon))


def values(coordinator: Coordinator, addon: Addon) -> list[str]:
    """Return the values files of a chart, each of which overrides those before it."""
    return [document.encode(addon.base_values).decode(), *texts(coordinator, addon)]


def objects(coordinator: Coordinator, addon: Addon, *, skipped: bool = False) -> Iterator[Object]:
    """Yield the objects of the manifests one at a time, because CRDs can be large.

    The output of `helm template` includes the chart's delete and rollback hooks, which would run if they were applied.
    They are left out; with `skipped`, they are the only objects.
    """
    for text in texts(coordinator, addon):
        events = hook_events(found := document.decode(text, Object, f"add-on {addon.name}"))
        if skipped == (bool(events) and all(event.endswith(("-delete", "-rollback")) for event in events)):
            yield found


def hook_events(found: Object) -> list[str]:
    """Return the events at which Helm creates an object, such as "pre-install"; none if it is not a hook."""
    marks = found["metadata"].get("annotations")
    events = str(marks.get("helm.sh/hook") or "") if isinstance(marks, dict) else ""
    return [each.strip().lower() for each in events.split(",") if each.strip()]


def _texts(coordinator: Coordinator, addon: Addon) -> Iterator[str]:
    yield from (stored(coordinator, source).decode() for source in addon.values_files)
    name, downloaded = record_of(coordinator, addon).chart
    for source in addon.manifests or ([downloaded] if name and name == addon.artifact_name and not addon.chart else []):
        with gzip.open(io.BytesIO(stored(coordinator, source))) as lines:
            yield from map(bytes.decode, lines)


def without_secrets(coordinator: Coordinator, addon: Addon, message: str) -> str:
    """Return an error of helm or the API server without the values and the data of Secrets that it quotes."""
    from kubefort.config import kubectl_yaml

    private: list[Any] = []
    if addon.chart is None:
        secrets = (each for each in objects(coordinator, addon) if each["kind"] == "Secret")
        private = [(each.get("data"), each.get("stringData")) for each in secrets]
    for text in texts(coordinator, addon) if addon.chart else ():
        with contextlib.suppress(ValueError):
            private += kubectl_yaml.documents(text)
    for secret in sorted(set(_strings(msgspec.to_builtins(private))) - {addon.name, addon.namespace}, key=len)[::-1]:
        message = re.sub(rf"(?<![A-Za-z]){re.escape(secret)}(?![A-Za-z])", "(hidden)", message)
    return one_line(abridged(message, 2000), 4000)


def _strings(data: Any) -> Iterator[str]:
    if isinstance(data, (dict, list, tuple)):
        for each in data.values() if isinstance(data, dict) else data:
            yield from _strings(each)
    elif isinstance(data, (str, int)):
        text = str(data)
        yield from (line for line in map(str.strip, text.splitlines()) if len(line) >= 6)
        if len(text) >= 6:  # as a quoted string, and as the data of a Secret
            yield from (json.dumps(text, ensure_ascii=False)[1:-1], base64.b64encode(text.encode()).decode())
