"""Find the owner's edits of kube-proxy and CoreDNS that Kubefort would overwrite when it next applies them."""

import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from kubefort.errors import Refused
from kubefort.kubeadm.adopted import ADDONS_CHECK
from kubefort.model.document import Object
from kubefort.model.hosts.spec import Artifact
from kubefort.model.operations.operation import AdoptArguments

from kubefort_coordinator.lifecycle.addons.own_objects import differences
from kubefort_coordinator.lifecycle.objects.install import with_owners_fields
from kubefort_coordinator.lifecycle.objects.manifests import addon_objects

_NOT_COMPARED = ("metadata", "image", "clusterIP")
"""Labels and annotations merge, images have their own check, and the address stays."""
_DEFAULT_PROBE_PERIOD_S = 10
_FORMER_GRANTS = {("get", "", "nodes")}
"""What kubeadm granted CoreDNS before 1.26. The grant stays if kubeadm's upgrades skipped the add-on."""


def require_kept(arguments: AdoptArguments, artifacts: Sequence[Artifact]) -> None:
    """Raise Refused if an edit would be lost, unless the operator ignores that."""
    ignored_checks = {name.lower() for name in arguments.ignored_checks}
    if not arguments.addons or "all" in ignored_checks or ADDONS_CHECK.lower() in ignored_checks:
        return
    wanted_objects = {_kind_and_name(wanted): wanted for wanted in addon_objects(arguments.cluster, artifacts)}
    lost: list[str] = []
    for live in arguments.addons:
        name = _kind_and_name(live)
        # Kubefort does not apply such an object, so its edits stay.
        if name not in wanted_objects:
            continue
        if paths := list(overwritten(wanted_objects[name], live)):
            lost.append(f"{name} was edited, and the next upgrade would reset {', '.join(paths)}")
    if lost:
        raise Refused(
            "\n".join(lost),
            "nothing was changed; to maintain the add-on yourself, set `dns: none` or `kubeProxy: {mode: none}` in the "
            f"file for --config; to give up the edits, add --ignore-preflight-errors={ADDONS_CHECK}",
        )


def _kind_and_name(object_: Object) -> str:
    return f"{object_['kind']} {object_['metadata']['name']}"


def overwritten(wanted: Object, live: Object) -> Iterator[str]:
    """Yield the fields of `live` that a server-side apply of `wanted` would change, except Kubefort's own additions."""
    if "rules" in wanted:
        # An apply replaces the rules of a role as a whole.
        lost_grants = _grants(live) - _grants(wanted) - _FORMER_GRANTS
        if lost_grants:
            yield "rules"
        return
    wanted_spec = _index_lists_by_name(with_owners_fields(wanted, live)["spec"])
    live_spec = _index_lists_by_name(live["spec"])
    _remove_kubefort_additions(_pod_spec(wanted_spec), _pod_spec(live_spec))
    yield from differences(wanted_spec, live_spec, _NOT_COMPARED, "spec")


def _pod_spec(spec: Object) -> Object:
    """Return the pod spec in the spec of a workload, or {} for another kind of object."""
    pod_spec: Object = spec.get("template", {}).get("spec", {})
    return pod_spec


def _remove_kubefort_additions(wanted_pod: Object, live_pod: Object) -> None:
    """Remove from `wanted_pod` the fields in which Kubefort differs from kubeadm without undoing an owner's edit."""
    # The owner's affinity stays, and that of kube-proxy only gains a requirement.
    wanted_pod.pop("affinity", None)
    for name, container in wanted_pod.get("containers", {}).items():
        live_probe = live_pod["containers"].get(name, {}).get("readinessProbe") or {}
        has_default_period = live_probe.get("periodSeconds", _DEFAULT_PROBE_PERIOD_S) == _DEFAULT_PROBE_PERIOD_S
        if has_default_period:
            container.get("readinessProbe", {}).pop("periodSeconds", None)


def _grants(role: Object) -> set[tuple[str, ...]]:
    """Return (verb, API group, resource or URL) for everything that a role allows."""
    grants: set[tuple[str, ...]] = set()
    for rule in role["rules"]:
        api_groups = rule.get("apiGroups") or [""]
        targets = rule.get("resources") or rule.get("nonResourceURLs") or ()
        grants.update(itertools.product(rule["verbs"], api_groups, targets))
    return grants


def _index_lists_by_name(value: Any) -> Any:
    """Return a deep copy in which each list of named items, such as containers, is a map from the name to the item.

    An apply merges such lists by name, so their order and any further items make no difference.
    """
    if isinstance(value, Mapping):
        return {key: _index_lists_by_name(item) for key, item in value.items()}
    if not isinstance(value, list):
        return value
    if value and all(isinstance(item, Mapping) and "name" in item for item in value):
        # In reverse, so that the first of two items with the same name wins.
        return {item["name"]: _index_lists_by_name(item) for item in reversed(value)}
    return [_index_lists_by_name(item) for item in value]
