"""The rotate operation: replace CAs, the service account key or the encryption-at-rest key without downtime.

There are three steps, each a rollout: accept the new keys, use them, and drop the old keys. A phase changes nothing if
no rotation is in progress, which happens if the rotation ended before its journal was updated.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar

import msgspec
from kubefort import findings
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.operations.operation import RotateArguments
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.settings.keys import SECRETS, STEPS, KeyStep, restarted_for
from kubefort.model.text import format_names

from kubefort_coordinator.core import clocks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.key_versions import has_reached_step
from kubefort_coordinator.core.desired.render import reaches
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import (
    Admission,
    Lifecycle,
    OperationType,
    Preview,
    Replanning,
    Resumption,
)
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase
from kubefort_coordinator.core.state.records.changes import HostChanges
from kubefort_coordinator.core.state.records.documents import HostRecord, Rotation
from kubefort_coordinator.lifecycle import rollout
from kubefort_coordinator.lifecycle.certificates.old_keys import DropOldCAs, ReencryptSecrets
from kubefort_coordinator.lifecycle.certificates.rotate_workloads import (
    AwaitTokens,
    PublishCABundle,
    RenewTokens,
    RestartPods,
)
from kubefort_coordinator.lifecycle.hosts import host_health
from kubefort_coordinator.lifecycle.objects.phases import ApplyObjects
from kubefort_coordinator.lifecycle.rollout.change import ChangeHosts
from kubefort_coordinator.lifecycle.rollout.restart import now
from kubefort_coordinator.lifecycle.rollout.shift_traffic import downtime_warning

STEP_TITLES: dict[KeyStep, str] = {
    "accept": "Trust the new keys",
    "use": "Switch to the new keys",
    "drop": "Stop trusting the old keys",
}


def resolve(arguments: RotateArguments, coordinator: Coordinator) -> RotateArguments:
    """Choose the hosts and their order. Only the `kubernetes` CA involves the workers."""
    includes_workers = "kubernetes" in arguments.keys
    hosts = (host for host in coordinator.hosts.members() if includes_workers or host.role == CONTROL_PLANE)
    return rollout.resolve(arguments, coordinator, [host.name for host in hosts])


def phases(arguments: RotateArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    rotation = coordinator.records.require_cluster().rotation or Rotation(arguments.keys)
    # Earlier operations have finished the steps up to and including `begun`.
    first_index = STEPS.index(rotation.begun) + 1
    last_index = STEPS.index(arguments.until)
    all_phases: list[Phase] = []
    for step in STEPS[first_index : last_index + 1]:
        all_phases += _phases_of_step(step, arguments, rotation, coordinator)
    return tuple(all_phases)


def _phases_of_step(
    step: KeyStep, arguments: RotateArguments, rotation: Rotation, coordinator: Coordinator
) -> list[Phase]:
    """Return the phases that roll one step out to the hosts, and then update workloads and API objects."""
    includes_workers = "kubernetes" in rotation.keys
    hosts = coordinator.hosts.members() if includes_workers else coordinator.hosts.control_planes()
    step_phases: list[Phase] = []
    if step == "drop" and "service-account" in rotation.keys:
        step_phases.append(AwaitTokens(seconds=arguments.token_refresh_s))
    step_phases += rollout.phases(
        arguments,
        coordinator,
        lambda batch: [ApplyKeyStep(hosts=batch, step=step)],
        order=rollout.batches(arguments, coordinator, (host.name for host in hosts)),
        done=lambda name: has_reached_step(coordinator.records.require_host(name), step),
        stage=step,
        after=_phases_after_rollout(step, arguments, rotation),
    )
    step_phases.append(CompleteRotation() if step == "drop" else FinishKeyStep(step=step))
    return step_phases


def _phases_after_rollout(step: KeyStep, arguments: RotateArguments, rotation: Rotation) -> list[Phase]:
    """Return the phases that record the step, and update workloads and API objects, once every host has applied it."""
    after: list[Phase] = [RecordKeyStep(step=step)]
    if "kubernetes" in rotation.keys:
        after += [ApplyObjects(), PublishCABundle()]
    if step == "accept":
        if "kubernetes" in rotation.keys and arguments.pods == "restart":
            after.append(RestartPods(max_unavailable=arguments.max_unavailable))
    elif step == "use":
        if "encryption" in rotation.keys:
            after.append(ReencryptSecrets())
        if "service-account" in rotation.keys:
            after.append(RenewTokens())
    elif "kubernetes" in rotation.keys or "front-proxy" in rotation.keys:  # the step is "drop"
        after.append(DropOldCAs())
    return after


def check(arguments: RotateArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput or Refused if these keys cannot be rotated now, or have passed the step."""
    _check_cluster(arguments, coordinator)
    _check_step(arguments, coordinator.records.require_cluster().rotation)


def _check_cluster(arguments: RotateArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput or Refused if these keys cannot be rotated now."""
    record = coordinator.records.require_bootstrapped_cluster()
    coordinator.terms.require_current_keys()
    clocks.require_undisputed(coordinator, "rotate keys")
    if not arguments.keys or len(set(arguments.keys)) != len(arguments.keys):
        raise InvalidInput("specify at least one key, and each key only once", f"choose from {', '.join(SECRETS)}")
    external_cas: set[str] = set(record.cluster.external_cas)
    if record.cluster.external_etcd:
        external_cas.add("etcd")
    if requested_external := sorted(external_cas.intersection(arguments.keys)):
        raise Refused(f"cannot rotate an external CA: {', '.join(requested_external)}", "select other CAs with --ca")
    if "encryption" in arguments.keys and not record.cluster.encryption_at_rest:
        raise Refused(
            "cannot rotate the encryption key: Secrets are not encrypted at rest in this cluster",
            "check `encryptionAtRest` in cluster.yaml",
        )
    if record.upgrade is not None and not record.upgrade.done:
        raise Refused(f"the upgrade to {record.upgrade.new} is not finished", "run `kfctl upgrade status`")
    # A new worker decides itself how long its join takes, so it follows the rotation without being waited for.
    awaited_hosts = (host for host in coordinator.records.hosts() if host.role == CONTROL_PLANE or host.adopted)
    joining = [host.name for host in awaited_hosts if reaches(host, "prepared") and not host.joined]
    if joining:
        raise Refused(
            f"{', '.join(joining)} has not finished joining",
            "wait for the join, or remove the host with `kfctl node remove`",
        )
    if arguments.skipped and "kubernetes" in arguments.keys:
        raise Refused(
            f"cannot skip {format_names(arguments.skipped)} in this rotation, because every host needs the new CA",
            "bring the host back online, or remove it with `kfctl node remove`",
        )
    rollout.check(arguments, coordinator)


def _check_step(arguments: RotateArguments, rotation: Rotation | None) -> None:
    """Raise Refused if other keys are being rotated, or if the rotation has already finished the requested step."""
    if rotation is None:
        return
    if set(rotation.keys) != set(arguments.keys):
        raise Refused(f"the rotation of {', '.join(rotation.keys)} is not finished", "finish that rotation first")
    if STEPS.index(arguments.until) <= STEPS.index(rotation.finished):
        raise Refused(
            f"every host has already completed the {rotation.finished} step",
            "continue with --until use or --until drop",
        )


def begin(arguments: RotateArguments, coordinator: Coordinator) -> None:
    """Create the new keys and record the rotation, or continue the rotation that is in progress."""
    record = coordinator.records.require_cluster()
    if record.rotation is not None:
        skip_finished_steps(coordinator)
        return
    for key in arguments.keys:
        coordinator.pki.ensure_key(key, record.key_versions.get(key, 1) + 1, record.cluster.key_algorithm)
    coordinator.publisher.update_cluster(rotation=Rotation(arguments.keys))


def skip_finished_steps(coordinator: Coordinator) -> None:
    """Make `phases` omit the finished steps. They would wait for a CA bundle that a later step has replaced."""
    if rotation := coordinator.records.require_cluster().rotation:
        coordinator.publisher.update_cluster(rotation=msgspec.structs.replace(rotation, begun=rotation.finished))


def report_unfinished(coordinator: Coordinator) -> Iterator[Finding]:
    """Report a rotation that no operation is going to finish, with the command for exactly its keys."""
    record = coordinator.records.cluster()
    if record is None or record.rotation is None:
        return
    operations = coordinator.records.operations()
    rotations = [operation.state for operation in operations if operation.state.kind == OPERATION_TYPE.name]
    if rotations and rotations[-1].status not in ("succeeded", "aborted"):
        return  # that operation is still running, or can be resumed

    keys = record.rotation.keys
    finish = fixes.kfctl("certs", "rotate", *_command_arguments(keys))
    next_steps = [finish]
    if "kubernetes" in keys:
        when = "if a workload cannot become ready; pods that you do not restart yourself lose access to the API"
        next_steps.append(fixes.run(*finish.arguments, "--no-restart-workloads", when=when))
    message = f"the rotation of {', '.join(keys)} is not finished"
    effect = "until it is, no other key can be rotated"
    yield findings.KEY_ROTATION_UNFINISHED.report(message, effect, fixes=tuple(next_steps))


def _command_arguments(keys: tuple[str, ...]) -> list[str]:
    """Return the arguments of `kfctl certs rotate` that select these keys."""
    if keys[0] == "service-account":
        return ["sa-key"]
    if keys[0] == "encryption":
        return ["encryption-key"]
    return ["ca", *(f"--ca={name}" for name in keys)]


def warnings(arguments: RotateArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Return the warnings to show before the operator confirms."""
    lines = downtime_warning(coordinator)
    if "kubernetes" in arguments.keys:
        lines.append(
            "distributed kubeconfig files stop working; to avoid a gap, issue new ones with `kfctl kubeconfig` "
            "after --until accept, and again after --until use"
        )
    default_token_refresh_s = RotateArguments(keys=()).token_refresh_s
    if "service-account" in arguments.keys and arguments.token_refresh_s < default_token_refresh_s:
        lines.append("pods with a token signed by the old key lose API access from `drop` until it is refreshed")
    return tuple(lines)


@dataclass(frozen=True)
class ApplyKeyStep(ChangeHosts):
    """Apply a step, and wait until the components use the keys and are healthy. A worker restarts only its kubelet."""

    step: KeyStep = "accept"
    name: ClassVar[str] = "apply-key-step"
    deadline: ClassVar[float] = 900.0
    reverts: ClassVar[bool] = False

    @property
    def title(self) -> str:
        return f"{STEP_TITLES[self.step]} on {format_names(self.hosts)}"

    def changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        return _step_changes(coordinator, host, self.step)

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str | None:
        rotation = coordinator.records.require_cluster().rotation
        if host.role != CONTROL_PLANE:
            component = "kubelet"
        elif rotation and "etcd" in rotation.keys:
            component = "etcd"
        else:
            component = "kube-apiserver"
        return await host_health.stop_blocker(coordinator, host.name, component)

    async def health_blocker(self, coordinator: Coordinator, name: str) -> str | None:
        return await host_health.keys_blocker(coordinator, name)


def _step_changes(coordinator: Coordinator, host: HostRecord, step: KeyStep) -> HostChanges:
    """Return what moves a host to the step, and restarts the components that read the keys only at startup."""
    rotation = coordinator.records.require_cluster().rotation
    if rotation is None or has_reached_step(host, step):
        return {}
    running = run_modes(coordinator.publisher.spec(host.name))
    to_restart = [component for component in restarted_for(rotation.keys) if component in running]
    return {"key_step": step, "restarts": {**host.restarts, **dict.fromkeys(to_restart, now(coordinator))}}


@dataclass(frozen=True)
class RecordKeyStep(Phase):
    """Record that every host has applied the step. It now also applies to the coordinator and to hosts that join."""

    step: KeyStep = "accept"
    name: ClassVar[str] = "record-key-step"

    @property
    def title(self) -> str:
        return f"Record that all hosts have applied the {self.step} step"

    async def run(self, coordinator: Coordinator) -> Outcome:
        rotation = coordinator.records.require_cluster().rotation
        if rotation is not None and STEPS.index(rotation.done) < STEPS.index(self.step):
            changed = msgspec.structs.replace(rotation, done=self.step, done_at=coordinator.clock())
            with coordinator.publisher.transaction():
                coordinator.publisher.update_cluster(rotation=changed)
                for host in coordinator.records.hosts():  # includes hosts that have not finished joining
                    if reaches(host, "node"):
                        coordinator.publisher.update_host(host.name, **_step_changes(coordinator, host, self.step))
                    # A host that is not a node yet has nothing to restart, and gets only the step.
                    coordinator.publisher.update_host(host.name, key_step=self.step)
        return DONE


@dataclass(frozen=True)
class FinishKeyStep(Phase):
    """Allow a later operation to start the next step. This prevents dropping a key that a Secret still needs."""

    step: KeyStep = "accept"
    name: ClassVar[str] = "finish-key-step"

    @property
    def title(self) -> str:
        return f"Finish the {self.step} step"

    async def run(self, coordinator: Coordinator) -> Outcome:
        rotation = coordinator.records.require_cluster().rotation
        if rotation is not None and rotation.done == self.step:
            coordinator.publisher.update_cluster(rotation=msgspec.structs.replace(rotation, finished=self.step))
        return DONE


@dataclass(frozen=True)
class CompleteRotation(Phase):
    """Make the new key versions current. The old keys stay on the coordinator's disk, but are no longer trusted."""

    name: ClassVar[str] = "complete-rotation"
    title: ClassVar[str] = "Complete the key rotation"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.require_cluster()
        if record.rotation is not None:
            newer = {key: record.key_versions.get(key, 1) + 1 for key in record.rotation.keys}
            with coordinator.publisher.transaction():
                for host in coordinator.records.hosts():
                    coordinator.publisher.update_host(host.name, key_step="")
                coordinator.publisher.update_cluster(key_versions={**record.key_versions, **newer}, rotation=None)
            coordinator.events.record("", "KeysRotated", f"rotated keys: {', '.join(record.rotation.keys)}")
        return DONE


OPERATION_TYPE: OperationType[RotateArguments] = rollout.operation_type(
    OperationType(
        name="rotate",
        arguments=RotateArguments,
        title=lambda arguments: f"Rotate keys: {', '.join(arguments.keys)}",
        phases=phases,
        needs=concurrency.ROLLING,
        admission=Admission(resolve=resolve, check=check),
        preview=Preview(warnings=warnings),
        lifecycle=Lifecycle(on_begin=begin, on_end=rollout.ended),
        resumption=Resumption(revalidate=_check_cluster),
        replanning=Replanning(replan=rollout.without_removed, on_start_over=skip_finished_steps),
    )
)
