"""The rules by which the scheduler admits a pod to a node (k8s.io/component-helpers/scheduling/corev1). No I/O."""

from collections.abc import Iterable, Mapping

from kubefort.model.document import Object


def tolerates(pod: Object, taint: Object) -> bool:
    """Return whether the spec of a pod tolerates a taint."""
    return any(_covers(toleration, taint) for toleration in pod.get("tolerations") or ())


def _covers(toleration: Object, taint: Object) -> bool:
    # An empty key or effect matches every key or effect.
    if toleration.get("key") not in (None, "", taint["key"]):
        return False
    if toleration.get("effect") not in (None, "", taint["effect"]):
        return False
    if toleration.get("operator") == "Exists":
        return True
    return bool(toleration.get("value", "") == taint.get("value", ""))


def selects(selector: Object, labels: Mapping[str, str], node_name: str = "") -> bool:
    """Return whether a label selector, or a term of a node selector, matches."""
    required_labels = selector.get("matchLabels") or {}
    has_required_labels = required_labels.items() <= labels.items()
    if not has_required_labels:
        return False
    if not all(_meets(requirement, labels) for requirement in selector.get("matchExpressions") or ()):
        return False
    fields = {"metadata.name": node_name}
    return all(_meets(requirement, fields) for requirement in selector.get("matchFields") or ())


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
    required = affinity.get("requiredDuringSchedulingIgnoredDuringExecution") or {}
    terms = required.get("nodeSelectorTerms")
    if not selects({"matchLabels": pod.get("nodeSelector")}, labels):
        return False
    if terms and not matches_any(terms, labels, node_name):
        return False
    return all(taint["effect"] == "PreferNoSchedule" or tolerates(pod, taint) for taint in taints)
