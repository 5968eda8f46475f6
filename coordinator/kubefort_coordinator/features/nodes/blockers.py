"""What blocks a drain: the list for a plan, and the check that no pod is evicted that cannot be recreated."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Hashable, Iterable, Iterator, Sequence
from contextlib import suppress

from kubefort.errors import KubefortError
from kubefort.model.document import Object
from kubefort.model.operations.operation import DrainSettings, Loss
from kubefort.model.text import first_lines, format_names, printable
from kubefort.system.retry import within
from msgspec.structs import replace

from kubefort_coordinator.core import hooks, rollout
from kubefort_coordinator.core.checks import pods_gate
from kubefort_coordinator.core.clients.kubernetes import drain, owners
from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.workloads import pod_ready
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Paused
from kubefort_coordinator.core.phases import writes
from kubefort_coordinator.core.phases.cordon import is_only_node
from kubefort_coordinator.core.rules import drain as rules
from kubefort_coordinator.core.rules import forecast, reader
from kubefort_coordinator.core.rules.view import parse_pod
from kubefort_coordinator.core.util.fan_out import fan_out, in_turns
from kubefort_coordinator.features.nodes import admission

FEW_HOSTS = 20
MAX_PODS = 10_000
PLAN_S = 20.0
"""For more than a few hosts, a plan reads the first pods of the whole cluster."""
SHOWN = 30
"""Of each kind of blocker."""
MAX_DOWNTIME = 200
"""The most workloads whose downtime a plan names. A confirmation covers no others."""


async def await_admission(coordinator: Coordinator, step: hooks.PlannedDrain) -> str:
    """Return what to wait for until the pods of the step's one host can be recreated, or "".

    Raises KubefortError after the drain's timeout, whatever `on_timeout` says: that is about pods that will not leave.
    """
    (name,), settings = step.hosts, step.settings
    wait = "" if settings.ignore_admission_errors else await _admission_blocker(coordinator, name, step)
    if coordinator.timers.elapsed("admission", name, active=bool(wait)) < settings.timeout_s or not wait:
        return wait
    coordinator.timers.reset("admission", name)
    instead = (
        "" if settings.scheduled else "; to lose these pods instead, re-run the command with --ignore-admission-errors"
    )
    instead += "\nto skip one workload, resume with --ignore-workloads NAMESPACE/NAME"
    error = Paused if step.maintenance else KubefortError
    raise error(
        f"cannot drain node {name}: timed out after {settings.timeout_s:.0f} s waiting for {wait}",
        f"run `kfctl doctor`, repair the webhook or change the policy or quota, and then resume{instead}",
    )


async def _admission_blocker(coordinator: Coordinator, name: str, step: hooks.PlannedDrain) -> str:
    api = coordinator.kubernetes()
    pods = _not_ignored(await api.list("Pod", fields=f"spec.nodeName={name}"), step.settings)
    cordon = coordinator.records.require_host(name).cordon
    if cordon is not None and cordon.start is not None:  # a pod that came later is not evicted
        pods = [pod for pod in pods if cordon.start.lists(drain.uid_of(pod))]
    # DaemonSet pods end with a reboot, or are replaced by an upgrade. They count only at the start: later, a webhook
    # may be down because the drain has evicted it, and need this node back.
    is_start = step.maintenance and cordon is None
    verdicts = await admission.check(api, admission.replaceable(pods if is_start else drain.evictable(pods)))
    found = [*((each, refusal.message) for each, refusal in verdicts.refused), *verdicts.unknown]
    if not found or not (await api.node_ready(name))[0]:  # its pods are lost already, and may include the webhook's
        return ""
    return f"the API server to admit a replacement for {_pods([each[0] for each, _ in found])} ({found[0][1]})"


async def for_plan(coordinator: Coordinator, step: hooks.PlannedDrain) -> list[str | Loss]:
    """Return the result of `find`, or that there is none."""
    try:
        return await find(coordinator, step, PLAN_S)
    except TimeoutError:
        return [_unchecked("cannot check what will block a drain: no answer in time", step.settings)]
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
    end = clock() + total_s
    is_drained = not (step.maintenance and await within(total_s, is_only_node(coordinator)))
    pods, is_complete = await _read_pods(api, step.hosts, (end - clock()) / 2)
    pods = in_turns(pods, drain.full_name)
    evicted = [pod for pod in drain.evictable(pods) if "deletionTimestamp" not in pod["metadata"]]
    recreated = pods if step.maintenance else evicted
    if settings.ignore_admission_errors:
        recreated = []

    verdicts, (refused, unknown), refused_cordons = await asyncio.gather(
        admission.check(api, admission.replaceable(_not_ignored(recreated, settings)), end - clock()),
        _try_evictions(api, evicted if is_drained else [], end - clock()),
        _skipped_cordons(coordinator, step),
    )
    predictions: list[str | Loss] = []
    if is_drained and pods:
        plan = forecast.PlannedDrains(
            rollout.host_groups(step.options, coordinator, step.hosts),
            settings,
            gate=step.options.gate if step.maintenance else None,
            ends_pods=step.ends_pods,
            refused_cordons=refused_cordons,
            refused_evictions={drain.uid_of(pod) for _, group in refused for pod in group},
            is_rollback=step.is_rollback,
        )
        # It has time of its own, so that a tenant's webhook that hangs cannot take the question out of the plan.
        predictions = await _forecast(coordinator, plan, step.kind, total_s)
    ended = evicted if is_drained or step.ends_pods else []
    lines: list[str | Loss] = []
    lines += first_lines(list(_irreplaceable(verdicts)), SHOWN)
    lines += first_lines(list(_refusals(ended, settings, is_drained=is_drained)), SHOWN)
    lines += first_lines([_refused_eviction(group, why, settings) for why, group in refused], SHOWN)
    if _asks(settings):
        lines += [Loss("emptydir", line) for line in first_lines(list(_scratch_data(ended)), SHOWN)]
    lines += predictions
    if unchecked := [*unknown, *(pod for group, _ in verdicts.unknown for pod in group)]:
        lines.append(f"not checked, because the dry run got no answer in time: {_pods(unchecked)}")
    if not is_complete:
        how = "to check a host, run `kfctl node drain HOST --dry-run`"
        lines.append(_unchecked(f"only {len(pods)} pods were checked; {how}", settings))
    return lines


def _not_ignored(pods: Iterable[Object], settings: DrainSettings) -> list[Object]:
    return [pod for pod in pods if not owners.workload_of(pod).matches(settings.ignored_workloads)]


def _irreplaceable(verdicts: admission.Verdicts) -> Iterator[str]:
    for why, pods in _by_reason((group, refusal.message) for group, refusal in verdicts.refused):
        yield f"{_drain_of(pods)} will stop: {_pods(pods)} cannot be recreated ({why})"


def _refused_eviction(pods: Sequence[Object], why: str, settings: DrainSettings) -> str:
    then = f"{forecast.AT_TIMEOUT[settings.on_timeout]} after {settings.timeout_s:.0f} s, unless that changes"
    return f"{_pods(pods)} cannot be evicted now ({why}), so {_drain_of(pods)} {then}"


async def _skipped_cordons(coordinator: Coordinator, step: hooks.PlannedDrain) -> set[str]:
    """Return the hosts that would be changed although their cordon is refused."""
    if step.settings.on_timeout == "stop":
        return set()
    result = await writes.try_cordons(coordinator, step.hosts)
    return {name for name in step.hosts if writes.target_of("Node", name) in result.refusals}


async def _forecast(
    coordinator: Coordinator, plan: forecast.PlannedDrains, kind: str | None, total_s: float
) -> list[str | Loss]:
    """Return what the rules predict for the drains, as far as the time allows. `kind` is as in hooks.Drain."""
    api = coordinator.kubernetes()
    predictions: list[forecast.Prediction] = []
    lines: list[str | Loss] = []
    try:
        async with asyncio.timeout(total_s):
            view = await reader.with_placement(api, await reader.read_pods(api))
            if kind is not None and plan.gate is not None:
                waits = await pods_gate.left_by_stopped_rollout(coordinator, view, kind, plan.gate)
                why = "a health gate will stop the rollout, because of the hosts that the last attempt has changed"
                lines += first_lines([f"{why}: it waits for {wait}" for wait in waits], SHOWN)
            batches = forecast.predict(view, plan, coordinator.clock())
            while (of_batch := await asyncio.to_thread(next, batches, None)) is not None:
                predictions += of_batch
    except TimeoutError:  # without the question, a drain that needs an answer stops
        lines.append("not every drain was checked for pods that cannot move, because that took too long")
    lines += first_lines([prediction.message for prediction in predictions if prediction.kind == "stop"], SHOWN)
    lines += first_lines([prediction.message for prediction in predictions if prediction.kind == "notice"], SHOWN)
    return lines + _downtime([prediction for prediction in predictions if prediction.kind == "downtime"], plan.settings)


def _downtime(predictions: Sequence[forecast.Prediction], settings: DrainSettings) -> list[str | Loss]:
    """Return a loss for each workload that will have no ready pod. For a schedule, which cannot agree, return stops."""
    if settings.scheduled:
        why = "will stop a drain: its last ready pod would go (allow that with rebootSchedule.ignoreWorkloads)"
        return list(first_lines([f"{prediction.message}, {why}" for prediction in predictions], SHOWN))
    named = in_turns(predictions, lambda prediction: prediction.workload.namespace)[:MAX_DOWNTIME]
    losses: list[str | Loss] = [
        Loss("downtime", prediction.message, str(prediction.workload), prediction.is_degraded) for prediction in named
    ]
    if len(predictions) > len(named):
        more = len(predictions) - len(named)
        losses.append(f"a drain will stop for the last ready pods of {more} more workloads; see --ignore-workloads")
    return losses


def _asks(settings: DrainSettings) -> bool:
    return not (settings.scheduled or settings.delete_emptydir_data)


def _unchecked(message: str, settings: DrainSettings) -> str | Loss:
    """Report pods that were not read. They may have data to lose, so kfctl asks as if they had."""
    return Loss("unchecked", message) if _asks(settings) else message


def _scratch_data(pods: Iterable[Object]) -> Iterator[str]:
    """Yield a line for each workload whose emptyDir data the confirmation covers."""
    for group in admission.grouped(pod for pod in pods if parse_pod(pod).empty_dir == "scratch").values():
        owner = admission.controller(group[0])
        of = printable(f" of {owner['kind']} {owner.get('name', '')}", 100) if owner else ""
        yield _pods(group) + of


async def _read_pods(api: KubernetesClient, hosts: Collection[str], seconds: float) -> tuple[list[Object], bool]:
    """Return the pods on these hosts, and whether those are all. Raises TimeoutError if there is none in time."""
    names = set(hosts)
    found = list[Object]()
    seen = 0
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            if len(names) <= FEW_HOSTS:
                for name in hosts:
                    found += await api.list("Pod", fields=f"spec.nodeName={name}")
                return found, True
            async for page in api.pages("Pod"):
                if seen >= MAX_PODS:
                    return found, False
                found += (pod for pod in page if pod["spec"].get("nodeName") in names)
                seen += len(page)
            return found, True
    if not found:
        raise TimeoutError
    return found, False


def _refusals(pods: Iterable[Object], settings: DrainSettings, *, is_drained: bool) -> Iterator[str]:
    """Yield a line for each workload whose pods or data would be lost, and for each flag that it needs."""
    settings = replace(settings, confirmed=not settings.scheduled)  # the plan's question asks for that
    refusals_of = rules.refusals_of if is_drained else rules.refusals_without_drain
    for group in admission.grouped(pods).values():
        refused = [pod for pod in group if refusals_of([parse_pod(pod)], settings)]
        if refused:
            also = f"; likewise {_pods(refused[1:])}" if len(refused) > 1 else ""
            for why in refusals_of([parse_pod(refused[0])], settings):
                yield f"{_drain_of(refused)} will stop: {why}{also}"
        elif is_drained and rules.finishes_alone(parse_pod(group[0])):
            yield _unfinished_pod(group, settings)


def _unfinished_pod(pods: Sequence[Object], settings: DrainSettings) -> str:
    what = f"{_pods(pods)}, which has no controller, to finish"
    wait = f"{_drain_of(pods)} waits up to {settings.timeout_s:.0f} s for {what}"
    if settings.delete_unmanaged_pods or settings.on_timeout != "stop":
        return wait
    return f"{wait}, and may stop then"


async def _try_evictions(
    api: KubernetesClient, pods: Iterable[Object], total_s: float
) -> tuple[list[tuple[str, list[Object]]], list[Object]]:
    """Return the pods whose eviction is refused, by reason, and those without an answer."""

    def alike(pod: Object) -> Hashable:  # to a budget, and to the selector of a webhook
        return admission.workload(pod), frozenset((pod["metadata"].get("labels") or {}).items()), pod_ready(pod)

    async def attempt(name: str) -> str:
        pod = groups[name][0]
        metadata = {key: pod["metadata"][key] for key in ("name", "namespace")}
        # Some webhooks look for the dry run in the request, and others in the Eviction.
        wanted = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": metadata}
        refusal = await api.dry_run(wanted | {"deleteOptions": {"dryRun": ["All"]}})
        return "" if refusal is None or await admission.is_inconclusive(api, refusal) else refusal.message

    groups = admission.grouped(pods, alike)
    answers = await fan_out(in_turns(groups, str), attempt, timeout=None, at_once=drain.AT_ONCE, total=total_s)
    refused = _by_reason((groups[name], why) for name, why in answers.results.items() if why)
    return refused, [pod for name in (*answers.failures, *answers.not_asked) for pod in groups[name]]


def _by_reason(found: Iterable[tuple[list[Object], str]]) -> list[tuple[str, list[Object]]]:
    """Merge the groups of pods that were refused in the same words, so that one webhook takes one line."""
    merged: dict[str, list[Object]] = {}
    for pods, why in found:
        merged.setdefault(why, []).extend(pods)
    return list(merged.items())


def _pods(pods: Sequence[Object]) -> str:
    names = list(dict.fromkeys(map(drain.full_name, pods)))
    return f"pod{'s' * (len(names) > 1)} {format_names(names)}"


def _drain_of(pods: Iterable[Object]) -> str:
    return f"the drain of {format_names(sorted({pod['spec']['nodeName'] for pod in pods}))}"
