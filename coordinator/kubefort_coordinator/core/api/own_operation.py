"""What a host may do with, and learn about, the operation that changes it."""

import msgspec
from kubefort.errors import Refused
from kubefort.model.operations.operation import OperationState

from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import OperationRecord

MAX_RESUMES = 20
"""How often a host may resume its own failed join. After that, only an operator can."""


def resume_join(records: Records, runner: Runner, record: OperationRecord, ignored_checks: tuple[str, ...]) -> None:
    """Resume a join that failed, at its host's request. Does nothing for any other operation.

    Raises Refused if the join was aborted or paused, or has failed too often: then an operator decides.
    """
    state = record.state
    if state.kind != "join" or state.status not in ("failed", "aborted", "paused"):
        return
    hint = f"on a control-plane host, {journal.resume_hint(state.id)}"
    if state.status != "failed":
        raise Refused(f"cannot resume {state.id} from this host: it was {state.status}", hint)
    if record.host_resumes >= MAX_RESUMES:
        raise Refused(f"cannot resume {state.id} from this host: it failed {MAX_RESUMES} times", hint)
    with records.transaction():
        records.put_operation(msgspec.structs.replace(record, host_resumes=record.host_resumes + 1))
        runner.resume(state.id, ignored_checks)


def visible(state: OperationState) -> OperationState:
    """Return what a host may see of an operation: the progress of one that adds it, and only the status of others."""
    if state.kind in ("bootstrap", "adopt", "join"):
        return msgspec.structs.replace(state, requested_by="")
    return OperationState(state.id, state.kind, state.kind, state.status, ())
