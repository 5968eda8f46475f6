"""The rules by which the scheduler admits a pod to a node (k8s.io/component-helpers/scheduling/corev1). No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from kubefort.model.document import Object


def tolerates(pod: Object, taint: Object) -> bool:
    """Return whether the spec of a pod tolerates a taint."""
    return any(
        each.get("key") in (None, "", taint["key"])
        and each.get("effect") in (None, "", taint["effect"])
        and (each.get("operator") == "Exists" or each.get("value", "") == taint.get("value", ""))
        for each in pod.get("tolerations") or ()
    )


def selects(selector: Object, labels: Mapping[str, str], node_name: str = "") -> bool:
    """Return whether a label selector, or a term of a node selector, matches."""
    if not (selector.get("matchLabels") or {}).items() <= labels.items():
        return False
    fields = {"metadata.name": node_name}
    labels_match = all(_meets(requirement, labels) for requirement in selector.get("matchExpressions") or ())
    return labels_match and all(_meets(requirement, fields) for requirement in selector.get("matchFields") or ())


def _meets(requirement: Object, labels: Mapping[str, str]) -> bool:
    value = labels.get(requirement.get("key", ""))
    values = requirement.get("values") or ()
    match requirement.get("operator"):
        case "In":
            return value in values
        case "NotIn":
            return value not in values
        case "Exists":
            return value is not None
        case "DoesNotExist":
            return value is None
        case "Gt" if value is not None and values:
            return _is_less(values[0], value)
        case "Lt" if value is not None and values:
            return _is_less(value, values[0])
    return False


def _is_less(left: str, right: str) -> bool:
    try:
        return int(left) < int(right)
    except ValueError:
        return False


def matches_any(terms: Iterable[Object], labels: Mapping[str, str], node_name: str = "") -> bool:
    """Return whether a node matches one of the terms of a node selector."""
    return any(selects(term, labels, node_name) for term in terms)


def admits(pod: Object, labels: Mapping[str, str], taints: Iterable[Object], node_name: str = "") -> bool:
    """Return whether the spec of a pod allows a node with these labels and taints. Resources are not considered."""
    affinity = (pod.get("affinity") or {}).get("nodeAffinity") or {}
    terms = (affinity.get("requiredDuringSchedulingIgnoredDuringExecution") or {}).get("nodeSelectorTerms") or [{}]
    return (
        selects({"matchLabels": pod.get("nodeSelector")}, labels)
        and matches_any(terms, labels, node_name)
        and all(taint["effect"] == "PreferNoSchedule" or tolerates(pod, taint) for taint in taints)
    )
