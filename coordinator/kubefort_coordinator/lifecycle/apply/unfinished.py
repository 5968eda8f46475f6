"""What a plan says and does about the operations that have not finished."""

from kubefort.config.loader import ClusterFile, WrittenSettings
from kubefort.model.operations.operation import ConfigureArguments
from kubefort.model.operations.phases import only_waits
from kubefort.model.settings.cluster import Cluster
from msgspec.structs import fields

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.lifecycle.apply.differences import Changes
from kubefort_coordinator.lifecycle.rollout import records as rollout_records

_CONCURRENT_KINDS = ("power-settings",)
"""These run concurrently with a waiting rollout, so a file that needs one first leaves that rollout alone."""


def withdrawn(changes: Changes, coordinator: Coordinator, request: str) -> list[OperationRecord]:
    """Return the operations of earlier files that applying a file with these changes aborts.

    That is a change that only waits, or that has broken a host, and a stopped one that no new operation replaces.
    An upgrade stays, because only `kfctl upgrade rollback` takes it back. `request` identifies the new request.
    """
    kinds = [kind for kind, _ in changes.operations]
    operations = coordinator.records.operations()
    earlier = []
    for record in operations:
        state = record.state
        if record.request.partition(":")[0] != "apply" or state.kind.startswith("upgrade"):
            continue
        if state.status == "running":
            is_concurrent = bool(kinds) and kinds[0] in _CONCURRENT_KINDS
            if record.request != request and not is_concurrent and _is_held_up(record, coordinator):
                earlier.append(record)
        elif state.status in ("paused", "failed") and state.kind == "configure" and "configure" not in kinds:
            if not journal.superseded_by(record, operations):
                earlier.append(record)
    return earlier


def _is_held_up(record: OperationRecord, coordinator: Coordinator) -> bool:
    if only_waits(record.state, coordinator.clock()):
        return True
    passed_steps = rollout_records.of(coordinator.records, record.state.id).passed_steps
    for host in coordinator.hosts.members():
        status = coordinator.sessions.status_of(host.name)
        is_unhealthy = status is not None and any(condition.failed for condition in status.conditions)
        pods = coordinator.connectivity.by_node.get(host.name)
        has_broken_pods = pods is not None and pods.broken(passed_steps.get(host.name, ())) is not None
        # Abandoning a control-plane host in the middle of a restart is safe: the next rollout begins with it.
        if host.attempt is not None and (host.attempt.failure or is_unhealthy or has_broken_pods):
            return True
    return False


def is_about(record: OperationRecord, file: ClusterFile, written: WrittenSettings) -> bool:
    """Return whether a file says anything about the settings that an operation changes."""
    if file.complete or record.state.kind != "configure":
        return file.complete
    arguments = journal.arguments_of(record, ConfigureArguments)
    changed = {field.encode_name for field in fields(Cluster) if field.name in arguments.fields}
    if arguments.components or arguments.run_modes:
        changed.add("components")
    if arguments.nodes or arguments.kubelets or arguments.host_pools:
        changed.add("hosts")
    if arguments.node_pools is not None:
        changed.add("nodePools")
    return not changed.isdisjoint(written)


def describe(record: OperationRecord) -> str:
    """Return the operation's title and ID, and the windows that it waits for."""
    gate = record.arguments.get("gate")
    windows = gate.get("windows") if isinstance(gate, dict) else None
    text = f"{record.state.title} ({record.state.id})"
    if windows and record.state.status == "running":
        return f"{text}, which changes hosts only in the window {' or '.join(windows)}"
    return text


def warnings(coordinator: Coordinator, withdrawn: list[OperationRecord]) -> list[str]:
    """Name the running operations that change hosts, and that the request does not withdraw."""
    lines = []
    for record in coordinator.records.running():
        if record not in withdrawn and (record.request or record.arguments.get("hosts")):
            lines.append(f"the plan does not include the rest of a running operation: {describe(record)}")
    return lines
