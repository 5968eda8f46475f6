"""Kubefort's own writes to the Kubernetes API, which an admission policy or a webhook can refuse.

An operation lists its writes once, and the same requests are sent in three ways:

    in a plan               as dry runs; a warning names what refuses           plan_warnings, cordon_warnings
    before the first host   as dry runs; a refusal stops the operation          TryWrites
    in their phase          for real; a repair continues after a refusal        send

What a repair has left undone is in ClusterRecord.refused_writes, until the next `kfctl apply` writes it.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import ClassVar

from kubefort.errors import KubefortError, Refused
from kubefort.model.document import Object
from kubefort.model.operations.operation import DrainSettings
from kubefort.model.text import abridged, first_lines, format_names

from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.clients.kubernetes.client import ApiError, KubernetesClient, Unexplained, WebhookFailed
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import AT_ONCE, Done, Outcome, Phase, Wait, Withdrawn
from kubefort_coordinator.core.util.fan_out import fan_out
from kubefort_coordinator.lifecycle.objects.install import install

DRY_RUN_S = 20.0
"""The time for all dry runs of a plan or a phase. By default, the API server waits 10 s for a webhook."""
ADMISSION_S = 35.0
"""The timeout of a request. It is longer than any webhook's, so that the API server's error names one that hangs."""
RETRY_S = 1.0
SHOWN = 5
"""How many different refusals a message quotes."""
FINISH = "kfctl config view >current.yaml && kfctl apply -f current.yaml"
"""The command that retries the writes that a repair has left undone."""
MAX_MESSAGE_LENGTH = 600
_NON_ADMISSION_REASONS = ("NotFound", "Unauthorized")
"""The reasons of API errors that are not the verdict of a policy or a webhook."""
_FIX = "change or repair the policy or webhook, or edit the object so that it is admitted"


@dataclass(frozen=True)
class Write:
    """A change of one object. `send` reads the object, and sends a request only if that is needed.

    `target` is the object's kind and name, as `target_of` returns them.
    """

    target: str
    send: Callable[[KubernetesClient], Awaitable[object]]


def target_of(kind: str, name: str, namespace: str = "") -> str:
    """Return how messages and ClusterRecord.refused_writes name an object."""
    return f"{kind} {namespace}/{name}" if namespace else f"{kind} {name}"


def of_objects(objects: Iterable[Object]) -> list[Write]:
    """Return the writes that install these objects."""
    writes = []
    for manifest in objects:
        metadata = manifest["metadata"]
        target = target_of(manifest["kind"], metadata["name"], metadata.get("namespace", ""))
        writes.append(Write(target, partial(install, objects=[manifest])))
    return writes


def of_node(name: str, patch_for: Callable[[Object], Object]) -> Write:
    """Return the write that patches a Node, if it exists. `patch_for` gets the Node, and returns {} for no change."""

    async def patch_node(api: KubernetesClient) -> None:
        node = await api.get("Node", name)
        if node is None:
            return
        if patch := patch_for(node):
            await api.patch_node(name, patch)

    return Write(target_of("Node", name), patch_node)


def _cordon_patch(node: Object) -> Object:
    is_cordoned = (node.get("spec") or {}).get("unschedulable")
    return {} if is_cordoned else {"spec": {"unschedulable": True}}


async def _try_write(api: KubernetesClient, write: Write) -> str | None:
    """Send a write. Return why it was refused, or None if it was admitted. Raises the client's other errors."""
    try:
        await _send_with_one_retry(api, write)
    except Unexplained as error:
        # If the API server is ready, etcd works, so the error is from a webhook.
        is_ready, _ = await api.ready()
        if not is_ready:
            raise
        return error.message
    except WebhookFailed as error:
        return error.message
    except ApiError as error:
        if error.reason in _NON_ADMISSION_REASONS:
            raise
        return error.message
    return None


async def _send_with_one_retry(api: KubernetesClient, write: Write) -> None:
    try:
        await write.send(api)
    except Unexplained:  # from etcd, or from a webhook that denies with the code 500
        await asyncio.sleep(RETRY_S)
        await write.send(api)


def _describe_refusals(refusals: dict[str, str]) -> str:
    """Describe the refusals (target → message). Those that differ only in the object's name are quoted once."""
    targets_by_message: dict[str, list[str]] = {}
    for target, message in refusals.items():
        qualified_name = target.split()[-1]  # NAME or NAMESPACE/NAME
        _, _, name = qualified_name.rpartition("/")
        message_without_name = message.replace(f'"{name}"', "")
        targets_by_message.setdefault(message_without_name, []).append(target)
    lines = []
    for targets in targets_by_message.values():
        first_message = abridged(refusals[targets[0]], MAX_MESSAGE_LENGTH)
        lines.append(f"{format_names(targets)}: {first_message}")
    return "; ".join(first_lines(lines, SHOWN))


# Real writes


async def send(coordinator: Coordinator, writes: Iterable[Write], *, is_repair: bool) -> Done:
    """Send the writes in order. Raises Unavailable if the API server does not answer.

    A repair continues after a refusal, and the result warns of what was left undone. Otherwise a refusal raises
    Refused, except that a webhook that fails may return, and raises Unavailable.
    """
    api = coordinator.kubernetes()
    api.timeout = ADMISSION_S
    written = []
    refusals = {}
    for write in writes:
        if not is_repair:
            await _write_or_raise(api, write)
            written.append(write.target)
        elif refusal := await _try_write(api, write):
            refusals[write.target] = refusal
        else:
            written.append(write.target)
    _record_refused_writes(coordinator, written, refusals)
    if not refusals:
        return Done()
    return Done(f"no update of {_describe_refusals(refusals)}; to finish, {_FIX}, then run `{FINISH}`")


async def _write_or_raise(api: KubernetesClient, write: Write) -> None:
    try:
        await write.send(api)
    except ApiError as error:
        if error.reason in _NON_ADMISSION_REASONS:
            raise
        hint = f"{_FIX}, then run `kfctl operation resume`"
        raise Refused(f"cannot update {write.target}: {error.message}", hint) from error


def _record_refused_writes(coordinator: Coordinator, written: Sequence[str], refusals: dict[str, str]) -> None:
    """Update the cluster's list of the writes that are left undone, and record an event for new refusals."""
    before = set(coordinator.records.require_cluster().refused_writes)
    after = before.difference(written).union(refusals)
    if after == before:
        return
    with coordinator.publisher.transaction():
        coordinator.publisher.update_cluster(refused_writes=tuple(sorted(after)))
        if refusals:
            message = f"did not update {_describe_refusals(refusals)}; to try again, run `{FINISH}`"
            coordinator.events.record("", "WriteRefused", message, warning=True)


def was_refused(coordinator: Coordinator, kind: str, name: str, namespace: str = "") -> bool:
    """Return whether a repair has left this object as it was, so that there is no rollout of it to wait for."""
    return target_of(kind, name, namespace) in coordinator.records.require_cluster().refused_writes


# Dry runs


@dataclass(frozen=True)
class DryRun:
    """The verdicts on some writes.

    Attributes:
        refusals: Target → the API server's message, which names the policy or the webhook.
        unchecked: The targets for which there was no answer. Unknown is not broken, so they stop nothing.
    """

    refusals: dict[str, str]
    unchecked: list[str]

    def unchecked_warnings(self) -> list[str]:
        if not self.unchecked:
            return []
        return [f"not checked, because the dry run got no answer: the writes to {format_names(self.unchecked)}"]


async def dry_run(coordinator: Coordinator, writes: Sequence[Write]) -> DryRun:
    """Send the writes with dryRun=All, for at most DRY_RUN_S in total."""
    if not writes:
        return DryRun({}, [])
    api = coordinator.kubernetes().dry_running()
    by_number = {str(number): write for number, write in enumerate(writes)}  # two writes can have the same target

    async def try_numbered_write(number: str) -> str | None:
        return await _try_write(api, by_number[number])

    answers = await fan_out(by_number, try_numbered_write, timeout=None, at_once=AT_ONCE, total=DRY_RUN_S)
    refusals = {}
    unchecked = []
    for number, write in by_number.items():
        if number not in answers.results:
            unchecked.append(write.target)
        elif refusal := answers.results[number]:
            refusals[write.target] = refusal
    return DryRun(refusals, unchecked)


async def plan_warnings(coordinator: Coordinator, writes: Sequence[Write], *, is_repair: bool = False) -> list[str]:
    """Return what a plan says about these writes."""
    result = await dry_run(coordinator, writes)
    warnings = result.unchecked_warnings()
    if result.refusals and is_repair:
        warnings.append(f"the operation will continue without an update of {_describe_refusals(result.refusals)}")
    elif result.refusals:
        warnings.append(
            f"the operation will stop, because it cannot write {_describe_refusals(result.refusals)}; {_FIX}"
        )
    return warnings


async def try_cordons(coordinator: Coordinator, hosts: Iterable[str]) -> DryRun:
    """Send the cordon of each host as a dry run."""
    return await dry_run(coordinator, [of_node(name, _cordon_patch) for name in hosts])


async def cordon_warnings(coordinator: Coordinator, drain: hooks.PlannedDrain) -> list[str]:
    """Return what a plan says about the cordons of these drains."""
    if drain.maintenance and len(coordinator.hosts.members()) == 1:  # the only node is not cordoned
        return []
    result = await try_cordons(coordinator, drain.hosts)
    warnings = result.unchecked_warnings()
    if not result.refusals:
        return warnings
    refused = _describe_refusals(result.refusals)
    if drain.settings.on_timeout == "stop":
        warnings.append(f"the operation will stop, because it cannot cordon {refused}; {_cordon_hint(drain.settings)}")
    else:
        warnings.append(f"each drain will wait {drain.settings.timeout_s:.0f} s, because it cannot cordon {refused}")
    return warnings


def _cordon_hint(settings: DrainSettings) -> str:
    hint = "change or repair the policy or webhook"
    return hint if settings.scheduled else f"{hint}, or pass --on-drain-timeout=ignore"


@dataclass(frozen=True)
class TryWrites(Phase):
    """Stop an operation before its first change if the API server would refuse a write that comes later.

    Attributes:
        writes: Returns the writes of the later phases. A repair has none to try, because it continues without them.
        drained: Returns the hosts that the operation has yet to drain, in order.
        settings: The settings of those drains.
        withdraws: Whether a refusal undoes the operation's `begin`; see Withdrawn.
    """

    writes: Callable[[], Sequence[Write]] = field(default=tuple, compare=False, repr=False)
    drained: Callable[[], Sequence[str]] = field(default=tuple, compare=False, repr=False)
    settings: DrainSettings = field(default_factory=DrainSettings)
    withdraws: bool = False
    name: ClassVar[str] = "try-writes"
    title: ClassVar[str] = "Check that the API server admits the changes"

    async def run(self, coordinator: Coordinator) -> Outcome:
        changes, cordons = await asyncio.gather(
            dry_run(coordinator, self.writes()), dry_run(coordinator, self._later_cordons())
        )
        if changes.refusals:
            raise self._error(f"cannot write {_describe_refusals(changes.refusals)}", _FIX)
        if cordons.refusals and self.settings.scheduled:  # no operator is there to try again after a webhook's restart
            return Wait(f"the API server to admit the cordon of {_describe_refusals(cordons.refusals)}", 30.0)
        if cordons.refusals:
            raise self._error(f"cannot cordon {_describe_refusals(cordons.refusals)}", _cordon_hint(self.settings))
        return Done("\n".join(changes.unchecked_warnings() + cordons.unchecked_warnings()))

    def _later_cordons(self) -> list[Write]:
        """Return the cordons whose refusal would stop the operation halfway.

        The first host's is not among them: its drain waits for the cordon, before anything has changed.
        """
        if self.settings.on_timeout != "stop":
            return []
        later_hosts = self.drained()[1:]
        return [of_node(name, _cordon_patch) for name in later_hosts]

    def _error(self, message: str, fix: str) -> KubefortError:
        hint = f"this run has changed no host; {fix}, and re-run the command"
        return Withdrawn(message, hint) if self.withdraws else Refused(message, hint)
