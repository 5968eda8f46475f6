"""Judge the operations: those that have stopped or keep waiting, and what they have left unfinished."""

from collections.abc import Iterator

from kubefort import findings
from kubefort.model.operations.operation import OperationState
from kubefort.model.operations.phases import GATE
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fix, Fixes
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import Overview
from kubefort.model.text import QUOTATION, duration

MAX_FAILED = 5
"""This many failed operations get a finding each. Older ones are only counted."""

LONG_WAIT_S = 300.0
"""A phase that has waited this long is reported, unless the wait is planned."""

_RESTORES = ("etcd-restore", "restore")


def problems(overview: Overview) -> Iterator[Finding]:
    """Report the operations that make no progress."""
    yield from _failed(overview)
    yield from _paused(overview)
    yield from _waiting(overview)
    yield from _blocked(overview)


def _failed(overview: Overview) -> Iterator[Finding]:
    failed = sorted(overview.failed, key=lambda operation: operation.created)
    if len(failed) > MAX_FAILED:
        yield findings.OPERATION_FAILED.report(f"{len(failed) - MAX_FAILED} earlier operations failed")
    for operation in failed[-MAX_FAILED:]:
        yield findings.OPERATION_FAILED.report(
            f"{operation.title} failed",
            _describe_error(operation),
            fixes=_fixes_for_stopped(operation, overview),
            subject=operation.kind,
            operation=operation.id,
        )


def _paused(overview: Overview) -> Iterator[Finding]:
    for operation in overview.operations:
        if operation.status == "paused" and not operation.superseded_by:
            yield findings.OPERATION_PAUSED.report(
                f"{operation.title} ({operation.id}) has been paused for {duration(overview.time - operation.ended)}",
                _describe_error(operation) or "an operator paused it",
                fixes=_fixes_for_stopped(operation, overview),
                operation=operation.id if operation.error else "",
            )


def _describe_error(stopped: OperationState) -> str:
    """Return the operation's error, after the title of the phase that failed, if one did."""
    title = next((phase.title for phase in stopped.phases if phase.status == "failed"), None)
    if not title:
        return stopped.error
    prefix = f"{title}: "
    return prefix + stopped.error.removeprefix(prefix)


def _fixes_for_stopped(stopped: OperationState, overview: Overview) -> Fixes:
    """Return the fixes for a failed or paused operation, the recommended one first.

    A destructive operation is best aborted. An unfinished upgrade is best finished or reversed. Any other
    operation is best resumed, if that is still possible.
    """
    abort = fixes.kfctl("operation", "abort", stopped.id, when="to leave things as they are")
    resume_fixes = resume_fixes_of(stopped)
    # Each line is redacted by itself, so a quotation must not span several.
    hint = QUOTATION.sub(lambda quotation: " ".join(quotation[0].split()), stopped.hint)
    # Lines that name the operation say how to resume or abort it, and those are fixes of their own.
    hint_lines = [line for line in hint.splitlines() if stopped.id not in line]
    hinted_fixes = fixes.hinted("\n".join(hint_lines))

    if stopped.destructive:
        return (abort, *hinted_fixes, *resume_fixes)
    if stopped.kind == "upgrade" and overview.upgrading_to:
        finish, reverse = _finish_or_reverse_upgrade(overview)
        todo = list(hinted_fixes)
        # If the operation cannot be resumed, a new one finishes the upgrade.
        todo += resume_fixes or (finish,)
        todo.append(reverse)
        if any(phase.name == GATE and phase.status == "failed" for phase in stopped.phases):
            when = "if it waits for pods that cannot run any more"
            todo.append(fixes.run(*finish.arguments, "--ignore-gates=pods", when=when))
        return (*todo, abort)
    if stopped.resumable:
        return (*hinted_fixes, *resume_fixes, abort)
    return (abort, fixes.by_hand("run the command that started it again; this operation can no longer be resumed"))


def resume_fixes_of(stopped: OperationState) -> Fixes:
    """Return the command that resumes an operation, or () if it cannot be resumed."""
    if not stopped.resumable:
        return ()
    when = ""
    if stopped.destructive:
        when = "if it is still needed"
    elif stopped.error:
        when = "after you have fixed the cause"
    return (fixes.kfctl("operation", "resume", stopped.id, when=when, destructive=stopped.destructive),)


def _finish_or_reverse_upgrade(overview: Overview) -> tuple[Fix, Fix]:
    """Return the command that finishes an unfinished upgrade or rollback, and the one that goes the other way."""
    upgrade = fixes.kfctl("upgrade", "apply", overview.upgrading_to, when="to finish the upgrade")
    rollback = fixes.kfctl("upgrade", "rollback", when=f"to return every host to {overview.previous_version}")
    return (rollback, upgrade) if overview.rolling_back else (upgrade, rollback)


def _waiting(overview: Overview) -> Iterator[Finding]:
    for operation in overview.running:
        phase = next((phase for phase in operation.phases if phase.waiting_for), None)
        if phase is None or not operation.waiting_since:
            continue
        waited_s = overview.time - operation.waiting_since
        if waited_s < LONG_WAIT_S:
            continue
        todo = [fixes.wait("it continues by itself once the cause is fixed")]
        if operation.kind not in _RESTORES:  # an abort would leave etcd stopped
            when = "to stop waiting; you can resume it later"
            todo.append(fixes.kfctl("operation", "abort", operation.id, when=when))
        yield findings.OPERATION_WAITING.report(
            f"{operation.title} ({operation.id}) has been waiting for {duration(waited_s)}",
            f"{phase.title}: waiting for {phase.waiting_for}",
            fixes=tuple(todo),
            operation=operation.id,
        )


def _blocked(overview: Overview) -> Iterator[Finding]:
    """Report queued operations that wait for one that has stopped."""
    stopped_by_id = {
        operation.id: operation
        for operation in overview.operations
        if operation.status in ("failed", "paused", "aborted")
    }
    for operation in overview.operations:
        blocker = stopped_by_id.get(operation.after)
        if operation.status == "queued" and blocker is not None:
            yield findings.OPERATION_BLOCKED.report(
                f"{operation.title} ({operation.id}) is queued and cannot start",
                f"it waits for {blocker.id}, whose status is {blocker.status}",
                fixes=(*resume_fixes_of(blocker), fixes.kfctl("operation", "abort", operation.id, when="to cancel it")),
            )


def is_open(operation: OperationState) -> bool:
    """Return whether an operation is queued, running, paused or failed, and has not been replaced by another."""
    return operation.status not in ("succeeded", "aborted") and not operation.superseded_by


def unfinished(overview: Overview) -> Iterator[Finding]:
    """Report an upgrade that no operation is going to finish: one that was aborted, or that skipped hosts."""
    if overview.cluster is None:
        return
    if any(operation.kind == "upgrade" and is_open(operation) for operation in overview.operations):
        return  # it is going to run, or has a finding of its own
    if overview.upgrading_to:
        change = "the rollback of the upgrade" if overview.rolling_back else "the upgrade"
        yield findings.UPGRADE_UNFINISHED.report(
            f"{change} to {overview.upgrading_to} is not finished",
            "until it is, hosts are not rebooted, keys are not rotated, and no other upgrade can start",
            fixes=_finish_or_reverse_upgrade(overview),
        )
        return

    cluster_version = overview.cluster.kubernetes_version
    hosts_by_version = overview.summary.kubernetes_versions
    skipped = sum(count for version, count in hosts_by_version.items() if version and version != cluster_version)
    if skipped:
        yield findings.UPGRADE_UNFINISHED.report(
            f"{skipped} host(s) were not upgraded to {cluster_version}",
            "an upgrade has skipped them",
            fixes=(fixes.kfctl("upgrade", "apply", cluster_version, when="when they are reachable"),),
        )
