"""Read from an object's managedFields what its owner has set, and whether an apply would change it. No I/O.

The API server records who wrote each field last, as a tree whose keys are "f:NAME" for a field, "k:KEY" for an item of
a list, and "." for the parent itself (https://kubernetes.io/docs/reference/using-api/server-side-apply/).
"""

import copy
import json
from typing import Any

from kubefort.model.document import Object

from kubefort_coordinator.core.clients.kubernetes.client import FIELD_MANAGER

_INSTALLERS = (FIELD_MANAGER, "kubeadm", "before-first-apply")
"""The managers that are not the owner. The API server gives the last one the fields whose author it does not know."""
_SECTIONS = ("metadata", "labels", "annotations", "spec", "template")
"""The maps that are kept field by field. Any other value is kept whole: a mixture of two probes would be invalid."""
_ITEM_LISTS = ("containers", "env", "ports", "volumeMounts", "volumes")
"""The lists that are kept item by item."""


def with_edits(wanted: Object, live: Object) -> Object:
    """Return a copy of `wanted` with the `live` value of each field that the owner has changed.

    Images and Kubefort's annotations stay as wanted, because they carry the version and the settings.
    A field that the owner has only added needs nothing: a server-side apply leaves it alone.
    """
    kept = copy.deepcopy(wanted)
    for entry in _managed_fields_of(live):
        if entry.get("manager") not in _INSTALLERS:
            _keep_fields(kept, live, entry.get("fieldsV1") or {})
    return kept


def _keep_fields(wanted: Object, live: Object, edited: Object) -> None:
    """Copy into `wanted` the `live` values of the fields that `edited`, a tree from managedFields, names."""
    for name in wanted:
        if name == "image" or name.startswith("kubefort.io/"):
            continue
        fields = edited.get(f"f:{name}")
        if fields is None or name not in live:
            continue
        if name in _SECTIONS:
            _keep_fields(wanted[name], live[name], fields)
        elif name in _ITEM_LISTS:
            _keep_items(wanted[name], live[name], fields, by_field=name == "containers")
        else:
            wanted[name] = copy.deepcopy(live[name])


def _keep_items(wanted: list[Object], live: list[Object], edited: Object, *, by_field: bool) -> None:
    """Copy into the list `wanted` the `live` items that `edited` names; with `by_field`, only their edited fields."""
    for key, fields in edited.items():
        live_item = _find_item(live, key)
        if live_item is None:
            continue
        for position, item in enumerate(wanted):
            if _identity(item) != _identity(live_item):
                continue
            if by_field:
                _keep_fields(item, live_item, fields)
            else:
                wanted[position] = copy.deepcopy(live_item)


def _identity(item: Object) -> object:
    """Return what must be unique in a list. A port's number is its key, but two ports cannot share a name either."""
    return item.get("mountPath") or item.get("name")


def is_applied(wanted: Object, live: Object) -> bool:
    """Return whether an apply of `wanted` would neither set nor remove a field of `live`. False if that is unknown."""
    if not _contains(live, wanted):
        return False
    entries = _managed_fields_of(live)
    if not entries:  # an object that is only a name, such as a ServiceAccount, has no field to manage
        return wanted.keys() == {"apiVersion", "kind", "metadata"}
    for entry in entries:
        is_last_apply = entry.get("manager") == FIELD_MANAGER and entry.get("operation") == "Apply"
        if is_last_apply and not _has_fields(wanted, entry.get("fieldsV1") or {}):
            return False
    return True


def _contains(live: Any, wanted: Any, field_name: str | None = None) -> bool:
    """Return whether `live` has the values of `wanted`. It may have more, unless an apply replaces the value whole.

    `field_name` is the key under which the two values are stored, if they are in a map.
    """
    if live is None:
        return wanted in (None, "", [], {})  # the API server omits empty values
    is_replaced_whole = field_name in ("selector", "nodeSelector")
    if isinstance(wanted, dict) and isinstance(live, dict) and not is_replaced_whole:
        return all(_contains(live.get(key), value, key) for key, value in wanted.items())
    if isinstance(wanted, list) and isinstance(live, list):
        if field_name in _ITEM_LISTS:
            return all(_has_item(live, item) for item in wanted)
        if len(live) != len(wanted):
            return False
        return all(_contains(live_item, wanted_item) for live_item, wanted_item in zip(live, wanted, strict=True))
    return bool(live == wanted)


def _has_item(live: list[Object], wanted: Object) -> bool:
    return any(_contains(item, wanted) for item in live)


def _has_fields(wanted: Any, fields: Object) -> bool:
    """Return whether `wanted` has each field of a tree from managedFields."""
    for key, children in fields.items():
        if key == ".":
            continue
        value = wanted.get(key.removeprefix("f:")) if isinstance(wanted, dict) else _find_item(wanted, key)
        if value is None or not _has_fields(value, children):
            return False
    return True


def _find_item(items: list[Object], key: str) -> Object | None:
    """Return the item that a key such as 'k:{"name":"coredns"}' names."""
    if not key.startswith("k:"):
        return None
    identity = json.loads(key.removeprefix("k:"))
    for item in items:
        if _contains(item, identity):
            return item
    return None


def _managed_fields_of(live: Object) -> list[Object]:
    return list(live.get("metadata", {}).get("managedFields") or ())
