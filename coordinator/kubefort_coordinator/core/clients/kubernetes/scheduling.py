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


def selects(selector: Object, labels: Mapping[str, str]) -> bool:
    """Return whether a label selector, or a node selector's term, matches. Gt, Lt and fields never do."""
    if not (selector.get("matchLabels") or {}).items() <= labels.items():
        return False
    for each in selector.get("matchExpressions") or ():
        is_in, exists = labels.get(each["key"]) in (each.get("values") or ()), each["key"] in labels
        if not {"In": is_in, "NotIn": not is_in, "Exists": exists, "DoesNotExist": not exists}.get(each["operator"]):
            return False
    return not selector.get("matchFields")


def admits(pod: Object, labels: Mapping[str, str], taints: Iterable[Object]) -> bool:
    """Return whether the spec of a pod allows a node with these labels and taints. Resources are not considered."""
    affinity = (pod.get("affinity") or {}).get("nodeAffinity") or {}
    terms = (affinity.get("requiredDuringSchedulingIgnoredDuringExecution") or {}).get("nodeSelectorTerms") or [{}]
    return (
        selects({"matchLabels": pod.get("nodeSelector")}, labels)
        and any(selects(term, labels) for term in terms)
        and all(each["effect"] == "PreferNoSchedule" or tolerates(pod, each) for each in taints)
    )
