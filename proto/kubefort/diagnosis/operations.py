"""Judge the operations: those that have stopped or keep waiting, and what they have left unfinished."""

from __future__ import annotations

from collections.abc import Iterator

from kubefort.diagnosis import hosts
from kubefort.model.operations.operation import OperationState
from kubefort.model.operations.phases import GATE
from kubefort.model.operations.reboot import suspends_schedule
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fix
from kubefort.model.reports.health import Problem, Reason
from kubefort.model.reports.overview import Overview
from kubefort.model.text import duration

MAX_FAILED = 5

LONG_WAIT_S = 300.0
"""A phase that has waited this long is reported, unless the wait is planned."""

_RESTORES = ("etcd-restore", "restore")
_REBOOT = ("node", "reboot", "--all", "--if-required")


def problems(overview: Overview) -> Iterator[Problem]:
    """Report the operations that do not get on."""
    yield from _failed(overview)
    yield from _paused(overview)
    yield from _waiting(overview)
    yield from _blocked(overview)


def _failed(overview: Overview) -> Iterator[Problem]:
    failed = overview.failed
    if len(failed) > MAX_FAILED:
        what = f"{len(failed) - MAX_FAILED} earlier operations failed"
        listed = fixes.inspect("kfctl", "operation", "list")
        yield Problem(Reason.OPERATION_FAILED, what, fixes=(listed,))
    for each in sorted(failed, key=lambda o: o.created)[-MAX_FAILED:]:
        todo = _ways_on(each, overview)
        yield Problem(Reason.OPERATION_FAILED, f"{each.title} failed", _why(each), todo, subject=each.kind)


def _paused(overview: Overview) -> Iterator[Problem]:
    for each in overview.operations:
        if each.status == "paused" and not each.superseded_by:
            what = f"{each.title} ({each.id}) has been paused for {duration(max(0.0, overview.time - each.ended))}"
            why = _why(each) or "an operator paused it"
            todo = _ways_on(each, overview)
            yield Problem(Reason.OPERATION_PAUSED, what, why, severity="warning", fixes=todo)


def _why(stopped: OperationState) -> str:
    where = next((phase.title for phase in stopped.phases if phase.status == "failed"), "")
    return f"{where}: {stopped.error.removeprefix(f'{where}: ')}" if where else stopped.error


def _ways_on(stopped: OperationState, overview: Overview) -> tuple[Fix, ...]:
    """Return the fixes for a failed or paused operation."""
    abort = fixes.kfctl("operation", "abort", stopped.id, when="to leave things as they are")
    hint = fixes.hinted("\n".join(line for line in stopped.hint.splitlines() if stopped.id not in line))
    if stopped.destructive:
        return (abort, *hint, *_resume(stopped))
    if stopped.kind == "upgrade" and overview.upgrading_to:
        finish, *other = _end_upgrade(overview)
        return (*hint, *(_resume(stopped) or (finish,)), *other, *_without_pods(stopped, finish), abort)
    again = fixes.by_hand("run the command that started it again; this operation can no longer be resumed")
    return (*hint, *_resume(stopped), abort) if stopped.resumable else (abort, again)


def _without_pods(stopped: OperationState, finish: Fix) -> tuple[Fix, ...]:
    """Return how to pass a gate that waits for pods which cannot return, for example because their hosts are gone."""
    if not any((phase.name, phase.status) == (GATE, "failed") for phase in stopped.phases):
        return ()
    return (fixes.run(*finish.arguments, "--ignore-gates=pods", when="if it waits for pods that cannot run any more"),)


def _resume(stopped: OperationState) -> tuple[Fix, ...]:
    when = "if it is still needed" if stopped.destructive else "after you have fixed the cause" * bool(stopped.error)
    resume = fixes.kfctl("operation", "resume", stopped.id, when=when, destructive=stopped.destructive)
    return (resume,) if stopped.resumable else ()


def _end_upgrade(overview: Overview) -> tuple[Fix, ...]:
    """Return the two ends of an unfinished upgrade, the one that it was heading for first."""
    forward = fixes.kfctl("upgrade", "apply", overview.upgrading_to, when="to finish the upgrade")
    back = fixes.kfctl("upgrade", "rollback", when=f"to return every host to {overview.previous_version}")
    return (back, forward) if overview.rolling_back else (forward, back)


def _waiting(overview: Overview) -> Iterator[Problem]:
    for each in overview.running:
        phase = next((phase for phase in each.phases if phase.waiting_for), None)
        if phase is None or not each.waiting_since or overview.time - each.waiting_since < LONG_WAIT_S:
            continue
        todo = [fixes.wait("it continues by itself once the cause is fixed")]
        if each.kind not in _RESTORES:  # an abort would leave etcd stopped
            todo.append(fixes.kfctl("operation", "abort", each.id, when="to stop waiting; you can resume it later"))
        yield Problem(
            Reason.OPERATION_WAITING,
            f"{each.title} ({each.id}) has been waiting for {duration(overview.time - each.waiting_since)}",
            f"{phase.title}: waiting for {phase.waiting_for}",
            severity="warning",
            fixes=tuple(todo),
        )


def _blocked(overview: Overview) -> Iterator[Problem]:
    """Report queued operations that wait for one that has stopped."""
    stopped = {
        operation.id: operation
        for operation in overview.operations
        if operation.status in ("failed", "paused", "aborted")
    }
    for each in overview.operations:
        if each.status == "queued" and (before := stopped.get(each.after)):
            yield Problem(
                Reason.OPERATION_BLOCKED,
                f"{each.title} ({each.id}) is queued and cannot start",
                f"it waits for {before.id}, whose status is {before.status}",
                severity="warning",
                fixes=(*_resume(before), fixes.kfctl("operation", "abort", each.id, when="to cancel it")),
            )


def _is_open(operation: OperationState) -> bool:
    """Return whether an operation is going to run, or has a finding of its own."""
    return operation.status not in ("succeeded", "aborted") and not operation.superseded_by


def unfinished(overview: Overview) -> Iterator[Problem]:
    """Report an upgrade that no operation is going to finish: one that was aborted, or that skipped hosts."""
    if overview.cluster is None or any(
        operation.kind == "upgrade" and _is_open(operation) for operation in overview.operations
    ):
        return
    version = overview.cluster.kubernetes_version
    counts = overview.summary.kubernetes_versions
    if overview.upgrading_to:
        what = f"the {'rollback of the ' * overview.rolling_back}upgrade to {overview.upgrading_to} is not finished"
        why = "until it is, hosts are not rebooted, keys are not rotated, and no other upgrade can start"
        yield Problem(Reason.UPGRADE_UNFINISHED, what, why, severity="warning", fixes=_end_upgrade(overview))
    elif behind := sum(count for each, count in counts.items() if each not in ("", version)):
        what = f"{behind} host(s) were not upgraded to {version}"
        why = "an upgrade has skipped them"
        finish = fixes.kfctl("upgrade", "apply", version, when="when they are reachable")
        yield Problem(Reason.UPGRADE_UNFINISHED, what, why, severity="warning", fixes=(finish,))


def reboots(overview: Overview) -> Iterator[Problem]:
    """Report a suspended schedule, and the hosts that require a reboot which no schedule is going to give them."""
    scheduled = overview.cluster is not None and bool(overview.cluster.reboot_schedule.windows)
    last = suspends_schedule(overview.operations)
    again = fixes.kfctl(*_REBOOT)
    if last and scheduled:
        why = f"{last.title} ({last.id}) has the status {last.status}" + (f": {last.error}" if last.error else "")
        todo = (*_resume(last), again) if _is_open(last) else (again,)
        yield Problem(Reason.REBOOT_STOPPED, "the reboot schedule is suspended", why, severity="warning", fixes=todo)
    names = next((group.hosts for group in hosts.groups(overview) if group.reason == Reason.REBOOT_REQUIRED), ())
    if names and not scheduled and not overview.running:
        causes = {host.name: host.status.reboot_required for host in overview.known_hosts if host.status}
        why = "; ".join(f"{name}: {', '.join(causes[name] or ())}" for name in names[:3] if name in causes)
        what = f"{len(names)} host(s) require a reboot"
        yield Problem(Reason.REBOOT_REQUIRED, what, why, hosts=names, severity="warning", fixes=(again,))
