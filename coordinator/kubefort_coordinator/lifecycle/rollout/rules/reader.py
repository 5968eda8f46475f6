"""Read a View from the API. Each function raises the client's errors, unless it says otherwise."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from kubefort.errors import KubefortError
from kubefort.model.document import Object
from kubefort.model.hosts.connectivity import NAMESPACE
from kubefort.system.retry import within

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.large import IS_OUTLINE
from kubefort_coordinator.core.util.fan_out import fan_out, in_turns
from kubefort_coordinator.lifecycle.rollout.rules.view import (
    DisruptionBudget,
    OwnerState,
    PodView,
    View,
    parse_budget,
    parse_node,
    parse_owner,
    parse_pod,
)
from kubefort_coordinator.lifecycle.workloads import eviction as drain
from kubefort_coordinator.lifecycle.workloads import owners
from kubefort_coordinator.lifecycle.workloads.owners import PodOwner

READ_OWNERS_S = 20.0
"""The time for reading owners one by one. A tenant's aggregated API may never answer."""
MANY_OWNERS = 50
"""With more Deployments or StatefulSets than this to read, one list is cheaper than a request for each."""


async def read_pods(api: KubernetesClient) -> View:
    """Return the pods of the cluster, except for the control plane's and the connectivity check's."""
    pods: list[PodView] = []
    first_of_owner: dict[PodOwner, PodView] = {}
    async for page in api.pages("Pod"):
        for pod_object in page:
            if drain.is_finished(pod_object) or _is_checked_elsewhere(pod_object):
                continue
            pod = parse_pod(pod_object)
            sibling = first_of_owner.setdefault(pod.owner, pod)
            if sibling.constraints == pod.constraints:  # one copy saves most of the memory of a large cluster
                pod = replace(pod, constraints=sibling.constraints)
            pods.append(pod)
        await asyncio.sleep(0)
    return View(pods)


def _is_checked_elsewhere(pod: Object) -> bool:
    namespace = pod["metadata"]["namespace"]
    return namespace == NAMESPACE or (namespace == "kube-system" and drain.is_static(pod))


async def with_placement(api: KubernetesClient, view: View) -> View:
    """Add what decides where pods can move: nodes, budgets, volumes, and the state of the workloads."""
    nodes = [parse_node(node) async for page in api.pages("Node") for node in page]
    budgets: list[DisruptionBudget] = []
    async for page in api.pages("PodDisruptionBudget", "", "policy/v1"):
        for budget_object in page:
            if budget := parse_budget(budget_object):
                budgets.append(budget)
    volumes = {}
    if any(pod.claims for pod in view.pods):
        volumes = await _read_volumes(api)
    view = await with_owners(api, view, [pod.workload for pod in view.pods if pod.is_replica])
    return replace(view, nodes=nodes, budgets=budgets, volumes=volumes)


async def _read_volumes(api: KubernetesClient) -> dict[tuple[str, str], Sequence[Object]]:
    """Return (namespace, claim) -> the nodeSelectorTerms of its PersistentVolume, for those with a node affinity."""
    volumes = {}
    async for page in api.pages("PersistentVolume"):
        for volume in page:
            claim = volume["spec"].get("claimRef")
            required = (volume["spec"].get("nodeAffinity") or {}).get("required")
            is_released = (volume.get("status") or {}).get("phase") == "Released"  # a new claim may have its name
            if claim and required and not is_released:
                volumes[claim.get("namespace", ""), claim.get("name", "")] = required.get("nodeSelectorTerms") or ()
    return volumes


async def with_owners(api: KubernetesClient, view: View, needed: Iterable[PodOwner]) -> View:
    """Add the state of these owners. One that cannot be read goes into `unread`."""
    missing = [owner for owner in dict.fromkeys(needed) if owner not in view.owners]
    # A state of None means that the owner is gone. One list request replaces many single reads of the same kind.
    states: dict[PodOwner, OwnerState | None] = {}
    for kind in ("Deployment", "StatefulSet"):
        of_kind = {owner for owner in missing if owner.has_replicas and owner.kind == kind}
        if len(of_kind) > MANY_OWNERS:
            states |= await _list_owners(api, kind, of_kind)
    by_key = {"/".join(owner): owner for owner in missing if owner not in states}

    async def read(key: str) -> None:
        owner = by_key[key]
        controller = await owners.read_owner(api, owner)
        states[owner] = None if controller is None else parse_owner(owner, controller)

    # Each key begins with the namespace. Taking those in turn keeps one tenant from using up the time.
    answers = await fan_out(in_turns(by_key, str), read, timeout=None, at_once=drain.AT_ONCE, total=READ_OWNERS_S)
    unanswered = [*answers.failures, *answers.not_asked]
    unread = {by_key[key]: _describe_failure(answers.failures.get(key)) for key in unanswered}
    return replace(view, owners={**view.owners, **states}, unread={**view.unread, **unread})


async def _list_owners(api: KubernetesClient, kind: str, needed: set[PodOwner]) -> Mapping[PodOwner, OwnerState | None]:
    """Return the states of the `needed` owners from one list; None for one that is gone or is being deleted.

    An owner that is too large to be listed in full is left out, so that the caller reads it alone.
    """
    states: dict[PodOwner, OwnerState | None] = dict.fromkeys(needed)
    async for page in api.pages(kind, "", "apps/v1"):
        for controller in page:
            metadata = controller["metadata"]
            owner = PodOwner(metadata["namespace"], "apps/v1", kind, metadata["name"])
            if IS_OUTLINE in controller:  # its hash must not depend on how it was read
                states.pop(owner, None)
            elif owner in needed and "deletionTimestamp" not in metadata:
                states[owner] = parse_owner(owner, controller)
    return states


def _describe_failure(error: Exception | None) -> str:
    return error.message if isinstance(error, KubefortError) else "no answer in time"


async def read_pods_on(api: KubernetesClient, node: str) -> View:
    """Return the pods on a node that a drain can evict."""
    return View([parse_pod(pod) for pod in await drain.pods_of(api, node)])


async def with_replicas(api: KubernetesClient, view: View) -> View:
    """Add the state and the other pods of each workload that has a pod in the view.

    A workload that cannot be read goes into `unread`, so that it holds only its own last ready pod.
    """
    # A budget can hold a pod that is not ready, and then the other pods show whether waiting helps.
    replicas = [pod for pod in view.pods if pod.is_replica and not pod.is_terminating]
    by_key = {"/".join(pod.workload): pod.workload for pod in replicas}
    pods = {pod.uid: pod for pod in view.pods}
    states: dict[PodOwner, OwnerState | None] = {}
    unread: dict[PodOwner, str] = {}

    async def read(key: str) -> None:
        workload = by_key[key]
        controller = None
        try:
            controller = await within(READ_OWNERS_S / 2, owners.read_owner(api, workload))
        except (KubefortError, TimeoutError) as error:  # its other pods may show that this is not the last one
            unread[workload] = _describe_failure(error)
        state = None if controller is None else parse_owner(workload, controller)
        states[workload] = state
        wants_at_most_one_pod = state is not None and state.wanted is not None and state.wanted < 2
        if wants_at_most_one_pod:
            return  # the rule of the last ready pod does not apply, so its other pods do not matter
        async for page in api.pages("Pod", workload.namespace, labels=_label_selector(workload, controller)):
            for pod_object in page:
                if owners.workload_of(pod_object) == workload and not drain.is_finished(pod_object):
                    pod = parse_pod(pod_object)
                    pods[pod.uid] = pod

    answers = await fan_out(in_turns(by_key, str), read, timeout=READ_OWNERS_S, at_once=drain.AT_ONCE)
    unread |= {by_key[key]: _describe_failure(error) for key, error in answers.failures.items()}
    return View(list(pods.values()), states, unread)


def _label_selector(workload: PodOwner, controller: Object | None) -> str:
    """Return a selector that matches at least the pods of a workload. For a custom kind, that is every pod."""
    if controller is None or not workload.has_replicas:
        return ""
    labels = (controller["spec"].get("selector") or {}).get("matchLabels") or {}
    return ",".join(f"{key}={value}" for key, value in labels.items())
