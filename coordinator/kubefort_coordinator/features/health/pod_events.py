"""Read what the kubelets and the controllers have reported about pods: evictions, and pods that did not start."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from datetime import datetime
from urllib.parse import urlencode

from kubefort.model import fixes
from kubefort.model.connectivity import NAMESPACE
from kubefort.model.document import Object
from kubefort.model.health import Problem, Reason
from kubefort.model.text import duration, one_line

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.util.text import argument, format_names

EVICTED_S, SHOWN = 3600.0, 5
_FREQUENT = ("BackOff", "Unhealthy", "FailedScheduling", "FailedMount", "DNSConfigForming")
_NOT_STARTED = ("FailedCreate", "FailedCreatePodContainer", "FailedCreatePodSandBox", "NetworkNotReady", "Failed")


async def read(api: KubernetesClient) -> list[Object]:
    """Return at most 500 warning Events, without those of the connectivity check. Raises the client's errors."""
    fields = ("type=Warning", f"metadata.namespace!={NAMESPACE}", *(f"reason!={each}" for each in _FREQUENT))
    page = await api.request("GET", f"/api/v1/events?{urlencode({'limit': 500, 'fieldSelector': ','.join(fields)})}")
    return [*(page.get("items") or ())]


def _node(event: Object) -> str:
    return str((event.get("source") or {}).get("host") or "")


def _age(event: Object, now: float) -> float:
    with contextlib.suppress(ValueError):
        return now - datetime.fromisoformat(event.get("lastTimestamp") or "").timestamp()
    return float("inf")


def not_started(events: Sequence[Object], now: float, within_s: float) -> dict[str, str]:
    """Return the UID of each recent Event about a pod that did not start, with its node or ""."""
    recent = (each for each in events if each.get("reason") in _NOT_STARTED and _age(each, now) < within_s)
    return {each["metadata"]["uid"]: _node(each) for each in recent}


def evictions(events: Sequence[Object], now: float) -> Iterator[Problem]:
    """Yield a warning for each of the first nodes whose kubelet has evicted pods within EVICTED_S."""
    by_node: dict[str, list[Object]] = {}
    for each in sorted(events, key=lambda each: _age(each, now)):
        if each.get("reason") == "Evicted" and _age(each, now) < EVICTED_S:
            by_node.setdefault(argument(_node(each)), []).append(each)
    for node, own in [*by_node.items()][:SHOWN]:
        pods = [*{f"{each['metadata']['namespace']}/{each['involvedObject'].get('name')}": None for each in own}]
        yield Problem(
            Reason.PODS_EVICTED,
            one_line(f"the kubelet has evicted {len(pods)} pod(s) within the last hour: {format_names(pods)}", 400),
            one_line(f"{duration(_age(own[0], now))} ago: {own[0].get('message', '')}", 400),
            (
                fixes.inspect(
                    "kubectl", "describe", "node", node, shows="free what ran short, or set requests and limits"
                ),
            ),
            (node,),
            "warning",
        )
