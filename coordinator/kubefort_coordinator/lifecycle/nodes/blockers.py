"""What blocks a drain: the list for a plan, and the check that no pod is evicted that cannot be recreated."""

import asyncio
from collections.abc import Collection, Hashable, Iterable, Iterator, Sequence
from typing import NamedTuple

from kubefort.errors import KubefortError
from kubefort.model.document import Object
from kubefort.model.operations.operation import DrainSettings, Loss
from kubefort.model.text import first_lines, format_names, printable
from kubefort.system.retry import within
from msgspec.structs import replace

from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.clients.kubernetes.client import ApiRefusal, KubernetesClient
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Paused
from kubefort_coordinator.core.util.fan_out import fan_out, in_turns
from kubefort_coordinator.lifecycle import rollout
from kubefort_coordinator.lifecycle.nodes import admission
from kubefort_coordinator.lifecycle.objects import writes
from kubefort_coordinator.lifecycle.rollout import cordon, detach, pods_gate
from kubefort_coordinator.lifecycle.rollout.cordon import is_only_node
from kubefort_coordinator.lifecycle.rollout.cordon_record import CORDON
from kubefort_coordinator.lifecycle.rollout.rules import drain as rules
from kubefort_coordinator.lifecycle.rollout.rules import forecast, reader
from kubefort_coordinator.lifecycle.rollout.rules.view import parse_pod
from kubefort_coordinator.lifecycle.workloads import eviction as drain
from kubefort_coordinator.lifecycle.workloads import owners
from kubefort_coordinator.lifecycle.workloads.controllers import pod_ready

FEW_HOSTS = 20
"""For up to this many hosts, a plan lists the pods of each. For more, it lists those of the whole cluster."""
MAX_PODS = 10_000
"""Where that list of the whole cluster ends."""
PLAN_S = 20.0
"""The time that a plan has for reading the pods and for the dry runs, and again for the forecast."""
SHOWN = 30
"""The most lines for each kind of blocker."""
MAX_DOWNTIME = 200
"""The most workloads whose downtime a plan names. A confirmation covers no others."""


class _RefusedPods(NamedTuple):
    """Pods for which a dry run has failed, and the API server's message.

    `may_pass` is True for a refusal that may end without an operator.
    """

    pods: list[Object]
    reason: str
    may_pass: bool = False


class _EvictionDryRun(NamedTuple):
    refused: list[_RefusedPods]
    unanswered: list[Object]


class _PodListing(NamedTuple):
    """`is_complete` is False if the list was cut short, for lack of time or at MAX_PODS."""

    pods: list[Object]
    is_complete: bool


async def await_admission(coordinator: Coordinator, step: hooks.PlannedDrain) -> str | None:
    """Return what to wait for until the pods of the step's one host can be recreated, or None.

    Raises KubefortError after the drain's timeout, whatever `on_timeout` says: that is about pods that will not leave.
    """
    (name,) = step.hosts
    settings = step.settings
    wait = None
    if not settings.ignore_admission_errors:
        wait = await _admission_blocker(coordinator, name, step)
    waited_s = coordinator.timers.elapsed("admission", name, active=bool(wait))
    if not wait or waited_s < settings.timeout_s:
        return wait

    coordinator.timers.reset("admission", name)
    hint = "run `kfctl doctor`, repair the webhook or change the policy or quota, and then resume"
    if not settings.scheduled:
        hint += "; to lose these pods instead, re-run the command with --ignore-admission-errors"
    hint += "\nto skip one workload, resume with --ignore-workloads NAMESPACE/NAME"
    error_type = Paused if step.maintenance else KubefortError
    raise error_type(f"cannot drain node {name}: timed out after {settings.timeout_s:.0f} s waiting for {wait}", hint)


async def _admission_blocker(coordinator: Coordinator, name: str, step: hooks.PlannedDrain) -> str | None:
    """Return what to wait for if a dry run cannot confirm that all pods of a node can be recreated, or None."""
    api = coordinator.kubernetes()
    pods = _not_ignored(await api.list("Pod", fields=f"spec.nodeName={name}"), step.settings)
    cordon = CORDON.of(coordinator.records.require_host(name))
    if cordon is not None and cordon.start is not None:  # a pod that came later is not evicted
        pods = [pod for pod in pods if cordon.start.lists(drain.uid_of(pod))]
    # DaemonSet pods end with a reboot, or are replaced by an upgrade. They count only at the start: later, a webhook
    # may be down because the drain has evicted it, and need this node back.
    includes_daemon_sets = step.maintenance and cordon is None
    if not includes_daemon_sets:
        pods = drain.evictable(pods)

    verdicts = await admission.check(api, admission.replaceable(pods))
    failures = [_RefusedPods(workload.pods, workload.refusal.message) for workload in verdicts.refused]
    failures += [_RefusedPods(workload.pods, workload.reason) for workload in verdicts.unknown]
    if not failures:
        return None
    is_node_ready, _ = await api.node_ready(name)
    if not is_node_ready:
        return None  # its pods are lost already, and may include the webhook's
    first_pods = [failure.pods[0] for failure in failures]
    return f"the API server to admit a replacement for {_name_pods(first_pods)} ({failures[0].reason})"


async def for_plan(coordinator: Coordinator, step: hooks.PlannedDrain) -> list[str | Loss]:
    """Return the result of `find`, or that there is none."""
    try:
        return await find(coordinator, step, PLAN_S)
    except TimeoutError:
        return [_report_unchecked("cannot check what will block a drain: no answer in time", step.settings)]
    except KubefortError as error:  # no question, because this may be the rollback that repairs the API
        return [f"cannot check what will block a drain: {error.message}"]


async def find(coordinator: Coordinator, step: hooks.PlannedDrain, total_s: float) -> list[str | Loss]:
    """Return a line for each thing that would block the drains now, and one for what was left out for lack of time.

    What the operator's confirmation covers is a Loss, and does not block. A reboot schedule has no confirmation.
    Raises the client's errors or TimeoutError if the pods cannot be read.
    """
    if not step.hosts:
        return []
    api = coordinator.kubernetes()
    settings = pods_gate.with_ignored_workloads(step.settings, step.options.gate)
    clock = asyncio.get_running_loop().time
    deadline = clock() + total_s
    # `step.maintenance` means that a rollout drains the hosts, and not `kfctl node drain`.
    will_drain = True
    if step.maintenance:  # a rollout does not drain a cluster's only node
        will_drain = not await within(total_s, is_only_node(coordinator))

    listing_s = (deadline - clock()) / 2  # the other half of the time is for the dry runs
    listing = await _read_pods(api, step.hosts, listing_s)
    pods = in_turns(listing.pods, drain.full_name)
    evictable = [pod for pod in drain.evictable(pods) if "deletionTimestamp" not in pod["metadata"]]
    pods_to_recreate: list[Object] = []
    if not settings.ignore_admission_errors:
        # DaemonSet pods are not evicted, but in a rollout they end with the reboot or are replaced by the upgrade.
        pods_to_recreate = _not_ignored(pods if step.maintenance else evictable, settings)
    # Only a reboot and a removal wait for the volumes.
    detaching_hosts = step.hosts if step.ends_pods else ()
    verdicts, evictions, refused_cordons, orphaned_volumes = await asyncio.gather(
        admission.check(api, admission.replaceable(pods_to_recreate), deadline - clock()),
        _try_evictions(api, evictable if will_drain else [], deadline - clock()),
        _skipped_cordons(coordinator, step),
        detach.plan_warnings(coordinator, detaching_hosts, settings, deadline - clock()),
    )

    predictions: list[str | Loss] = []
    if will_drain and pods:
        plan = _planned_drains(coordinator, step, settings, evictions, refused_cordons)
        # It has time of its own, so that a tenant's webhook that hangs cannot take the question out of the plan.
        predictions = await _forecast(coordinator, plan, step.kind, total_s)

    pods_that_end = evictable if will_drain or step.ends_pods else []
    lines: list[str | Loss] = []
    lines += first_lines(list(_irreplaceable_lines(verdicts)), SHOWN)
    lines += first_lines(list(_refusal_lines(pods_that_end, settings, is_drained=will_drain)), SHOWN)
    lines += first_lines([_refused_eviction_line(refused, settings) for refused in evictions.refused], SHOWN)
    lines += first_lines(orphaned_volumes, SHOWN)
    if _asks_about_data(settings):
        lines += [Loss("emptydir", line) for line in first_lines(list(_scratch_data_lines(pods_that_end)), SHOWN)]
    lines += predictions
    lines += _unchecked_lines(listing, verdicts, evictions, settings)
    return lines


def _planned_drains(
    coordinator: Coordinator,
    step: hooks.PlannedDrain,
    settings: DrainSettings,
    evictions: _EvictionDryRun,
    refused_cordons: set[str],
) -> forecast.PlannedDrains:
    """Describe the drains for the forecast, with what the dry runs have found."""
    refused_uids: set[str] = set()
    for refused in evictions.refused:
        refused_uids.update(drain.uid_of(pod) for pod in refused.pods)
    return forecast.PlannedDrains(
        rollout.host_groups(step.options, coordinator, step.hosts),
        settings,
        gate=step.options.gate if step.maintenance else None,
        ends_pods=step.ends_pods,
        refused_cordons=refused_cordons,
        refused_evictions=refused_uids,
        is_rollback=step.is_rollback,
    )


def _unchecked_lines(
    listing: _PodListing, verdicts: admission.Verdicts, evictions: _EvictionDryRun, settings: DrainSettings
) -> Iterator[str | Loss]:
    """Yield a line for the pods whose dry run got no answer, and one if not all pods were read."""
    unanswered = list(evictions.unanswered)
    for workload in verdicts.unknown:
        unanswered += workload.pods
    if unanswered:
        yield f"not checked, because the dry run got no answer in time: {_name_pods(unanswered)}"
    if not listing.is_complete:
        hint = "to check a host, run `kfctl node drain HOST --dry-run`"
        yield _report_unchecked(f"only {len(listing.pods)} pods were checked; {hint}", settings)


def _not_ignored(pods: Iterable[Object], settings: DrainSettings) -> list[Object]:
    return [pod for pod in pods if not owners.workload_of(pod).matches(settings.ignored_workloads)]


def _irreplaceable_lines(verdicts: admission.Verdicts) -> Iterator[str]:
    refusals = [_RefusedPods(workload.pods, workload.refusal.message) for workload in verdicts.refused]
    for refused in _merge_by_reason(refusals):
        yield f"{_drain_of(refused.pods)} will stop: {_name_pods(refused.pods)} cannot be recreated ({refused.reason})"


def _refused_eviction_line(refused: _RefusedPods, settings: DrainSettings) -> str:
    pods = refused.pods
    at_timeout = forecast.AT_TIMEOUT[settings.on_timeout]
    if refused.may_pass:
        outcome = f"may wait up to {settings.timeout_s:.0f} s, and {at_timeout.replace('will', 'may')} then"
    else:
        outcome = f"{at_timeout} after {settings.timeout_s:.0f} s, unless that changes"
    return f"{_name_pods(pods)} cannot be evicted now ({refused.reason}), so {_drain_of(pods)} {outcome}"


async def _skipped_cordons(coordinator: Coordinator, step: hooks.PlannedDrain) -> set[str]:
    """Return the hosts that would be changed although their cordon is refused."""
    if step.settings.on_timeout == "stop":
        return set()
    result = await writes.try_cordons(coordinator, step.hosts)
    return {name for name in step.hosts if writes.target_of("Node", name) in result.refusals}


async def _forecast(
    coordinator: Coordinator, plan: forecast.PlannedDrains, kind: str | None, total_s: float
) -> list[str | Loss]:
    """Return what the rules predict for the drains, as far as the time allows.

    `kind` is that of the operation, if it can continue a rollout that has stopped.
    """
    api = coordinator.kubernetes()
    predictions: list[forecast.Prediction] = []
    lines: list[str | Loss] = []
    try:
        async with asyncio.timeout(total_s):
            view = await reader.with_placement(api, await reader.read_pods(api))
            if kind is not None and plan.gate is not None:
                view = forecast.uncordoned(view, cordon.temporary_cordons(coordinator))
                soon = await asyncio.to_thread(forecast.with_pods_started, view, plan.gate, coordinator.clock())
                waits = await pods_gate.left_by_stopped_rollout(coordinator, soon, kind, plan.gate)
                effect = "a health gate may stop the rollout, because of the hosts that the last attempt has changed"
                lines += first_lines([f"{effect}: it waits for {wait}" for wait in waits], SHOWN)
            batches = forecast.predict(view, plan, coordinator.clock())
            # One batch at a time, because the timeout cannot interrupt a thread.
            while (batch_predictions := await asyncio.to_thread(next, batches, None)) is not None:
                predictions += batch_predictions
    except TimeoutError:  # without the question, a drain that needs an answer stops
        lines.append("not every drain was checked for pods that cannot move, because that took too long")
    stops = [prediction.message for prediction in predictions if prediction.kind == "stop"]
    notices = [prediction.message for prediction in predictions if prediction.kind == "notice"]
    downtimes = [prediction for prediction in predictions if prediction.kind == "downtime"]
    lines += first_lines(stops, SHOWN)
    lines += first_lines(notices, SHOWN)
    lines += _downtime_lines(downtimes, plan.settings)
    return lines


def _downtime_lines(predictions: Sequence[forecast.Prediction], settings: DrainSettings) -> list[str | Loss]:
    """Return a loss for each workload that will have no ready pod. For a schedule, which cannot agree, return stops."""
    if settings.scheduled:
        effect = "will stop a drain: its last ready pod would go (allow that with rebootSchedule.ignoreWorkloads)"
        return list(first_lines([f"{prediction.message}, {effect}" for prediction in predictions], SHOWN))
    named = in_turns(predictions, lambda prediction: prediction.workload.namespace)[:MAX_DOWNTIME]
    losses: list[str | Loss] = [
        Loss("downtime", prediction.message, str(prediction.workload), prediction.is_degraded) for prediction in named
    ]
    if len(predictions) > len(named):
        more = len(predictions) - len(named)
        losses.append(f"a drain will stop for the last ready pods of {more} more workloads; see --ignore-workloads")
    return losses


def _asks_about_data(settings: DrainSettings) -> bool:
    """Return whether kfctl asks the operator before emptyDir data is lost."""
    return not (settings.scheduled or settings.delete_emptydir_data)


def _report_unchecked(message: str, settings: DrainSettings) -> str | Loss:
    """Report pods that were not read. They may have data to lose, so kfctl asks as if they had."""
    return Loss("unchecked", message) if _asks_about_data(settings) else message


def _scratch_data_lines(pods: Iterable[Object]) -> Iterator[str]:
    """Yield a line for each workload whose emptyDir data the confirmation covers."""
    with_scratch_data = [pod for pod in pods if parse_pod(pod).empty_dir == "scratch"]
    for group in admission.grouped(with_scratch_data).values():
        line = _name_pods(group)
        if owner := admission.controller(group[0]):
            line += printable(f" of {owner['kind']} {owner.get('name', '')}", 100)
        yield line


async def _read_pods(api: KubernetesClient, hosts: Collection[str], seconds: float) -> _PodListing:
    """List the pods on these hosts for at most `seconds`. Raises TimeoutError if none has been read by then."""
    names = set(hosts)
    pods: list[Object] = []
    try:
        async with asyncio.timeout(seconds):
            if len(names) <= FEW_HOSTS:
                for name in hosts:
                    pods += await api.list("Pod", fields=f"spec.nodeName={name}")
                return _PodListing(pods, is_complete=True)

            scanned = 0
            async for page in api.pages("Pod"):
                if scanned >= MAX_PODS:
                    return _PodListing(pods, is_complete=False)
                pods += [pod for pod in page if pod["spec"].get("nodeName") in names]
                scanned += len(page)
            return _PodListing(pods, is_complete=True)
    except TimeoutError:
        if not pods:
            raise
        return _PodListing(pods, is_complete=False)


def _refusal_lines(pods: Iterable[Object], settings: DrainSettings, *, is_drained: bool) -> Iterator[str]:
    """Yield a line for each workload whose pods or data would be lost, and for each flag that it needs.

    Also yield one for a pod without a controller that the drain waits for. `is_drained` is False on a cluster's
    only node, whose pods end without a drain.
    """
    # Judge as if the operator had confirmed, because the plan asks for that. A scheduled reboot has no operator.
    settings = replace(settings, confirmed=not settings.scheduled)
    refusals_of = rules.refusals_of if is_drained else rules.refusals_without_drain
    for group in admission.grouped(pods).values():
        refused = [pod for pod in group if refusals_of([parse_pod(pod)], settings)]
        if refused:
            other_pods = f"; likewise {_name_pods(refused[1:])}" if len(refused) > 1 else ""
            for refusal in refusals_of([parse_pod(refused[0])], settings):
                yield f"{_drain_of(refused)} will stop: {refusal}{other_pods}"
        elif is_drained and rules.finishes_alone(parse_pod(group[0])):
            yield _unfinished_pod(group, settings)


def _unfinished_pod(pods: Sequence[Object], settings: DrainSettings) -> str:
    waiting_for = f"{_name_pods(pods)}, which has no controller, to finish"
    wait = f"{_drain_of(pods)} waits up to {settings.timeout_s:.0f} s for {waiting_for}"
    if settings.delete_unmanaged_pods or settings.on_timeout != "stop":
        return wait
    return f"{wait}, and may stop then"


async def _try_evictions(api: KubernetesClient, pods: Iterable[Object], total_s: float) -> _EvictionDryRun:
    """Evict one pod of each group of similar pods as a dry run, for at most `total_s` seconds."""
    groups = admission.grouped(pods, _eviction_traits)

    async def try_first_pod(name: str) -> ApiRefusal | None:
        return await _try_eviction(api, groups[name][0])

    answers = await fan_out(in_turns(groups, str), try_first_pod, timeout=None, at_once=drain.AT_ONCE, total=total_s)
    refused = []
    for name, refusal in answers.results.items():
        if refusal is not None:
            refused.append(_RefusedPods(groups[name], refusal.message, may_pass=_may_be_migration(refusal)))
    unanswered: list[Object] = []
    for name in (*answers.failures, *answers.not_asked):
        unanswered += groups[name]
    return _EvictionDryRun(_merge_by_reason(refused), unanswered)


def _eviction_traits(pod: Object) -> Hashable:
    """Return what makes pods alike to a budget, and to the selector of a webhook."""
    labels = pod["metadata"].get("labels") or {}
    return admission.workload(pod), frozenset(labels.items()), pod_ready(pod)


async def _try_eviction(api: KubernetesClient, pod: Object) -> ApiRefusal | None:
    """Return why the API server would refuse to evict a pod, or None."""
    eviction = {
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"name": pod["metadata"]["name"], "namespace": pod["metadata"]["namespace"]},
        # Some webhooks look for the dry run in the request, and others in the Eviction.
        "deleteOptions": {"dryRun": ["All"]},
    }
    refusal = await api.dry_run(eviction)
    if refusal is None or await admission.is_inconclusive(api, refusal):
        return None
    return refusal


def _may_be_migration(refusal: ApiRefusal) -> bool:
    """Return whether a webhook may have denied an eviction to move the pod itself, as KubeVirt and Strimzi do.

    Such a webhook chooses its own code. The other refusals can be told by their form: a budget names itself as the
    cause, a webhook that is down gives an InternalError, and a policy gives Invalid by default.
    """
    causes = refusal.details.get("causes") or ()
    if any(cause.get("reason") == "DisruptionBudget" for cause in causes):
        return False
    return refusal.reason not in ("InternalError", "Invalid")


def _merge_by_reason(refusals: Iterable[_RefusedPods]) -> list[_RefusedPods]:
    """Merge the groups of pods that were refused in the same words, so that one webhook takes one line."""
    by_reason: dict[str, _RefusedPods] = {}
    for refused in refusals:
        merged = by_reason.setdefault(refused.reason, refused._replace(pods=[]))
        merged.pods.extend(refused.pods)
    return list(by_reason.values())


def _name_pods(pods: Sequence[Object]) -> str:
    names = list(dict.fromkeys(drain.full_name(pod) for pod in pods))
    noun = "pods" if len(names) > 1 else "pod"
    return f"{noun} {format_names(names)}"


def _drain_of(pods: Iterable[Object]) -> str:
    return f"the drain of {format_names(sorted({pod['spec']['nodeName'] for pod in pods}))}"
