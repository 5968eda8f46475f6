"""Find the owner's edits of kube-proxy and CoreDNS that Kubefort would overwrite when it next applies them."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from kubefort.errors import Refused
from kubefort.kubeadm.adopted import ADDONS_CHECK
from kubefort.model.document import Object
from kubefort.model.hosts.spec import Artifact
from kubefort.model.operations.operation import AdoptArguments

from kubefort_coordinator.core.clients.kubernetes.install import with_owners_fields
from kubefort_coordinator.core.clients.kubernetes.objects import addon_objects
from kubefort_coordinator.features.addons.own_objects import differences

_NOT_COMPARED = ("metadata", "image", "clusterIP")
"""Labels and annotations merge, images have their own check, and the address stays."""
_DEFAULT_PROBE_PERIOD_S = 10
_FORMER_GRANTS = {("get", "", "nodes")}
"""What kubeadm granted CoreDNS before 1.26. The grant stays if kubeadm's upgrades skipped the add-on."""


def require_kept(arguments: AdoptArguments, artifacts: Sequence[Artifact]) -> None:
    """Raise Refused if an edit would be lost, unless the operator ignores that."""
    if not arguments.addons or {"all", ADDONS_CHECK.lower()} & {name.lower() for name in arguments.ignored_checks}:
        return
    own = {(each["kind"], each["metadata"]["name"]): each for each in addon_objects(arguments.cluster, artifacts)}
    running: Sequence[Object] = arguments.addons
    lost = [
        f"{' '.join(key)} was edited, and the next upgrade would reset {', '.join(paths)}"
        for live in running
        if (key := (live["kind"], live["metadata"]["name"])) in own and (paths := list(overwritten(own[key], live)))
    ]
    if lost:
        raise Refused(
            "\n".join(lost),
            "nothing was changed; to maintain the add-on yourself, set `dns: none` or `kubeProxy: {mode: none}` in the "
            f"file for --config; to give up the edits, add --ignore-preflight-errors={ADDONS_CHECK}",
        )


def overwritten(wanted: Object, live: Object) -> Iterator[str]:
    """Yield the fields of `live` that a server-side apply of `wanted` would change, except Kubefort's own additions."""
    if "rules" in wanted:  # the list is replaced as a whole
        return iter(["rules"] if _grants(live) - _grants(wanted) - _FORMER_GRANTS else [])
    own, found = (_by_name(each["spec"]) for each in (with_owners_fields(wanted, live), live))
    pod, live_pod = (each.get("template", {}).get("spec", {}) for each in (own, found))
    pod.pop("affinity", None)  # the owner's stays, and kube-proxy's only gains a requirement
    for name, container in pod.get("containers", {}).items():
        probe = live_pod["containers"].get(name, {}).get("readinessProbe") or {}
        if probe.get("periodSeconds", _DEFAULT_PROBE_PERIOD_S) == _DEFAULT_PROBE_PERIOD_S:
            container.get("readinessProbe", {}).pop("periodSeconds", None)
    return differences(own, found, _NOT_COMPARED, "spec")


def _grants(role: Object) -> set[tuple[str, ...]]:
    """Return (verb, API group, resource or URL) for everything that a role allows."""
    return {
        grant
        for rule in role["rules"]
        for grant in itertools.product(
            rule["verbs"], rule.get("apiGroups") or [""], rule.get("resources") or rule.get("nonResourceURLs") or ()
        )
    }


def _by_name(value: Any) -> Any:
    """Return a copy in which each list of named items is a map. Such lists merge, so further items stay."""
    if isinstance(value, Mapping):
        return {key: _by_name(each) for key, each in value.items()}
    if isinstance(value, list) and value and all(isinstance(each, Mapping) and "name" in each for each in value):
        return {each["name"]: _by_name(each) for each in reversed(value)}
    return list(map(_by_name, value)) if isinstance(value, list) else value
