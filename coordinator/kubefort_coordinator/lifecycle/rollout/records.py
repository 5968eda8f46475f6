"""What a rollout stores until its operation has succeeded or has left the journal."""

from itertools import count

from kubefort.model.document import Document
from kubefort.model.hosts.connectivity import Step
from kubefort.model.operations.phases import GATE
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import HealthBaseline, OperationRecord
from kubefort_coordinator.core.state.records.table import Table
from kubefort_coordinator.lifecycle.rollout.progress import Batch, Progress


class RolloutRecord(Document, frozen=True):
    """The state of the rollouts of one operation.

    Attributes:
        operation: The ID of that operation.
        progress: By stage (see `plan.sections`). It lacks `done`: each such batch is a DoneBatch, so that a batch
            rewrites no list of all hosts.
        starts_with_one_host: The batches have yet to be set to grow from one host, after the start or an error.
        soaked_s: For how many seconds the cluster has stayed healthy at the current gate, in whole minutes.
        tolerated_problems: What was already wrong with the cluster when a rollout that may be a repair started.
        passed_steps: The steps of the connectivity check that passed on hosts of the active batch before they changed.
    """

    operation: str
    progress: dict[str, Progress] = {}
    starts_with_one_host: bool = True
    soaked_s: float = 0.0
    tolerated_problems: HealthBaseline | None = None
    passed_steps: dict[str, tuple[Step, ...]] = {}


class DoneBatch(Document, frozen=True):
    """One batch of Progress.done. Its `key` is OPERATION/STAGE/POSITION."""

    key: str
    hosts: Batch


ROLLOUTS = Table("rollout", RolloutRecord, key=lambda record: record.operation)
DONE_BATCHES = Table("done-batch", DoneBatch, key=lambda record: record.key)


def of(records: Records, operation: str) -> RolloutRecord:
    """Return the record of an operation, or an empty one."""
    return ROLLOUTS.get(records, operation) or RolloutRecord(operation)


def update(records: Records, operation: str, **changes: object) -> None:
    ROLLOUTS.put(records, replace(of(records, operation), **changes))


def running_operation(coordinator: Coordinator) -> OperationRecord | None:
    """Return the running operation that has gates. Two rollouts never run at the same time."""
    for operation in coordinator.records.running():
        if any(phase.name == GATE for phase in operation.state.phases):
            return operation
    return None


def running(coordinator: Coordinator) -> RolloutRecord:
    """Return the record of the running rollout, or an empty one."""
    operation = running_operation(coordinator)
    return of(coordinator.records, operation.state.id if operation else "")


def update_running(coordinator: Coordinator, **changes: object) -> None:
    if operation := running_operation(coordinator):
        update(coordinator.records, operation.state.id, **changes)


def load_progress(records: Records, operation: str, stage: str) -> Progress | None:
    """Return the progress of a rollout, or None if it has not begun."""
    progress = of(records, operation).progress.get(stage)
    if progress is None:
        return None
    done = []
    for position in count():
        batch = DONE_BATCHES.get(records, f"{operation}/{stage}/{position}")
        if batch is None:
            break
        done.append(batch.hosts)
    return replace(progress, done=tuple(done))


def save_progress(records: Records, operation: str, stage: str, *, old: Progress, new: Progress) -> None:
    """Write what differs from the stored progress `old`."""
    with records.transaction():
        for position, hosts in enumerate(new.done):
            if position >= len(old.done) or hosts != old.done[position]:
                DONE_BATCHES.put(records, DoneBatch(f"{operation}/{stage}/{position}", hosts))
        for position in range(len(new.done), len(old.done)):
            DONE_BATCHES.delete(records, f"{operation}/{stage}/{position}")
        update(records, operation, progress=of(records, operation).progress | {stage: replace(new, done=())})


def forget_progress(records: Records, operation: str) -> None:
    """Make all hosts of an operation pending."""
    with records.transaction():
        _delete_done_batches(records, operation)
        update(records, operation, progress={}, starts_with_one_host=True)


def delete(records: Records, operation: str) -> None:
    with records.transaction():
        if ROLLOUTS.delete(records, operation):
            _delete_done_batches(records, operation)


def _delete_done_batches(records: Records, operation: str) -> None:
    for batch in DONE_BATCHES.all(records):
        if batch.key.startswith(f"{operation}/"):
            DONE_BATCHES.delete(records, batch.key)


def prune(records: Records) -> None:
    """Delete the records of the operations that have left the journal."""
    for record in ROLLOUTS.all(records):
        if records.operation(record.operation) is None:
            delete(records, record.operation)
