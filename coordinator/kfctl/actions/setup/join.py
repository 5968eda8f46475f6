"""The steps of `kfctl join`."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, replace

from kubefort.errors import Refused, Unavailable
from kubefort.model.operations.operation import OperationState
from kubefort.model.reports.health import PLUGIN_PHASE
from kubefort.pki import fleet_ca, identity
from kubefort.system.retry import backoff

from kfctl.cli.options import Output
from kfctl.local import disks, enrolment, kubectl, this_host
from kfctl.local.enrolment import (
    EnrolledHost,
    JoinTarget,
    can_verify,
    enrol,
    enrolled,
    own_operation,
    start_agent,
    watch_own_operation,
)
from kfctl.output.formatting import duration, print_result
from kfctl.output.progress import Reporter, follow, raise_unless_succeeded, reporter

_JOINING_KINDS = ("bootstrap", "adopt", "join")
NOTE_INTERVAL_S = 60.0
ELECTION_WAIT_S = 30.0


@dataclass(frozen=True)
class JoinOptions:
    """The arguments of `kfctl join`.

    Attributes:
        target: The coordinator to try first.
        address: The advertise address of this host, or None to detect it.
        ignored: The preflight checks whose errors are only warnings.
        wait_s: How long to wait for a coordinator that does not answer.
        fallback_targets: Further coordinators, in case `target` is no longer the leader.
    """

    target: JoinTarget
    address: str | None
    ignored: tuple[str, ...]
    wait_s: float = 0.0
    fallback_targets: tuple[JoinTarget, ...] = ()


class NoLeader(Unavailable):
    """None of several coordinators answers, as during an election."""


async def at_leader[T](options: JoinOptions, attempt: Callable[[JoinOptions], Awaitable[T]]) -> T:
    """Call `attempt` with one coordinator after another until one answers, because only the leader listens.

    Raises Unavailable with all causes if none answers.
    """
    errors: list[Unavailable] = []
    named_targets = (options.target, *options.fallback_targets)
    try:
        return await attempt(replace(options, fallback_targets=()))
    except Unavailable as error:
        errors.append(error)
    for target in await _other_coordinators(options):
        try:
            return await attempt(replace(options, target=target, fallback_targets=()))
        except Unavailable as error:
            errors.append(error)
        except identity.UnknownCA:
            # A wrong CA is the operator's concern only at an address in the command, not at a discovered one.
            if target in named_targets:
                raise
    if len(errors) == 1:
        raise errors[0]
    distinct_messages = dict.fromkeys(error.message for error in errors)
    raise NoLeader("; ".join(distinct_messages), errors[0].hint)


async def _other_coordinators(options: JoinOptions) -> list[JoinTarget]:
    """Return the coordinators to try after `options.target`.

    The control-plane hosts are looked up, because more may have joined since the command was printed.
    """
    named_hosts = [target.host for target in (options.target, *options.fallback_targets)]
    discovered = [replace(options.target, host=host) for host in await enrolment.control_planes(named_hosts)]
    distinct_targets = dict.fromkeys((*discovered, *options.fallback_targets))
    return [target for target in distinct_targets if target != options.target]


async def when_available[T](attempt: Callable[[], Awaitable[T]], wait_s: float, note: Callable[[str], None]) -> T:
    """Repeat `attempt` for up to `wait_s` seconds while it raises Unavailable, and return its result.

    During an election, wait for at least ELECTION_WAIT_S. Call `note` with the cause every NOTE_INTERVAL_S.
    """
    began = time.monotonic()
    pauses = backoff(1.0, 15.0)
    next_note_at = 0.0
    while True:
        try:
            return await attempt()
        except Unavailable as error:
            if isinstance(error, NoLeader):
                wait_s = max(wait_s, ELECTION_WAIT_S)
            if wait_s == 0:
                raise
            now = time.monotonic()
            deadline = began + wait_s
            if now >= deadline:
                message = f"timed out after {duration(wait_s)} waiting for the coordinator: {error.message}"
                raise Unavailable(message, error.hint) from error
            if now >= next_note_at:
                note(f"waiting up to {duration(deadline - now)} for the coordinator: {error.message}")
                next_note_at = now + NOTE_INTERVAL_S
        await asyncio.sleep(min(next(pauses), deadline - now))


async def _advertise_address(options: JoinOptions) -> str:
    if options.address:
        return await this_host.check_address(options.address)
    return await this_host.advertise_address(options.target.host)


async def join(options: JoinOptions, timeout: float, output: Output) -> None:
    """Enrol this host, start the agent, and follow the host's operation until it finishes."""
    this_host.require_root("join")
    disks.require_data("config", "state")
    name = this_host.hostname()
    report = reporter(output)

    async def enrol_and_start_agent(chosen: JoinOptions) -> tuple[EnrolledHost, OperationState | None]:
        async with this_host.wait_for_lock("join", "re-run the command in a moment to follow the same join"):
            member, last_operation = await ensure_enrolled(chosen, name, report)
            await start_agent(member)
        return member, last_operation

    try:
        member, last_operation = await when_available(
            lambda: at_leader(options, enrol_and_start_agent), options.wait_s, report.note
        )
        if member.node:  # it is an existing node, so no operation follows
            report.result(f"{name} was readmitted to the cluster.", host=name, status="readmitted")
        elif last_operation is not None and _has_joined(last_operation):
            await kubectl.set_up(report)
            report.result(f"{name} is already a member of the cluster.", host=name, status="unchanged")
        else:
            operation = await follow_own_operation(member, options.ignored, timeout, report)
            await _finish(operation, name, report)
    finally:
        report.close()


def _has_joined(last_operation: OperationState) -> bool:
    """Return whether a host's newest operation shows that its join is complete."""
    return last_operation.status == "succeeded" or last_operation.kind not in _JOINING_KINDS


async def _finish(operation: OperationState, name: str, report: Reporter) -> None:
    """Set up kubectl, except in an adoption, and print the result of the operation that has just succeeded."""
    if operation.kind == "adopt":
        text = f"{name} is enrolled. See the output of `kfctl adopt` for the next step."
        report.result(text, host=name, status="enrolled")
        return
    await kubectl.set_up(report)
    if needs_plugin(operation):
        text = f"{name} joined the cluster. It is Ready once your network plugin runs on it."
    else:
        text = f"{name} joined the cluster and is Ready."
    report.result(text, host=name, status="joined")


def needs_plugin(operation: OperationState) -> bool:
    """Return whether the operation leaves the network plugin to the operator, and so does not wait for Ready."""
    return any(phase.name == PLUGIN_PHASE for phase in operation.phases)


async def ensure_enrolled(
    options: JoinOptions, name: str, report: Reporter
) -> tuple[EnrolledHost, OperationState | None]:
    """Enrol this host unless its stored enrolment is still valid.

    Return the member and its newest operation, which is None after a new enrolment.
    """
    member = enrolled()
    if member is not None and await can_verify(member, options.target):
        member = await enrolment.follow(member, options.target)
        try:
            last_operation = await own_operation(member)
        except Refused as error:
            report.note(f"the enrolment stored on this host is no longer valid: {error.message}")
            await enrolment.wait_for_cleanup(report.note)
        except Unavailable:
            is_rotating_fleet_ca = len(fleet_ca.certificates(member.identity.ca)) > 1
            if not is_rotating_fleet_ca:
                raise
            # A coordinator that was restored from before the rotation responds, but rejects the handshake.
            # Enrol again in that case. If the coordinator is really down, this call raises.
            await asyncio.to_thread(identity.fetch_ca, options.target.address, options.target.ca_cert_hash)
        else:
            report.note(f"{name} is already enrolled")
            return member, last_operation
    member = await enrol(options.target, await _advertise_address(options), options.ignored)
    report.note(f"{name} is enrolled with {member.fleet_address}")
    return member, None


async def follow_own_operation(
    member: EnrolledHost, ignored: tuple[str, ...], timeout: float, report: Reporter
) -> OperationState:
    """Follow this host's operation, resuming it if it failed earlier. Raises KubefortError unless it succeeds."""
    may_resume = member.earlier  # only a host that was enrolled before this command can have a failed join
    printed_warnings: set[str] = set()

    async def states() -> AsyncIterator[OperationState]:
        # `follow` calls this again after a lost connection. Only the first call may resume the operation.
        nonlocal may_resume
        resume = may_resume
        may_resume = False
        async for state in watch_own_operation(member, resume=resume, ignored=ignored):
            for warning in state.warnings:
                if state.kind == "join" and warning not in printed_warnings:
                    report.note(f"warning: {warning}")
            printed_warnings.update(state.warnings)
            yield state

    waiting_for = "the coordinator to start this host's operation (`kfctl init` or another operation may be running)"
    operation = await follow(states, report, timeout, waiting_for)
    raise_unless_succeeded(operation)
    return operation


async def dry_join(options: JoinOptions, output: Output) -> None:
    """Run the checks that change nothing, and print what `join` would do."""
    await at_leader(options, lambda chosen: _dry_join_at(chosen, output))


async def _dry_join_at(options: JoinOptions, output: Output) -> None:
    address = await _advertise_address(options)
    name = this_host.hostname()
    member = enrolled()
    if member is not None and await can_verify(member, options.target):
        text = f"{name} is already enrolled; would start the agent and follow the host's operation"
        print_result(output, text, "dry-run", host=name, enrolled=True)
        return
    await asyncio.to_thread(identity.fetch_ca, options.target.address, options.target.ca_cert_hash)
    token_id = options.target.token.partition(".")[0]
    text = (
        f"the coordinator at {options.target.address} is reachable and its CA certificate hash matches\n"
        f"would enrol {name} ({address}) with token {token_id}\n"
        "would start kubefort-agent and run preflight checks before changing anything else"
    )
    print_result(output, text, "dry-run", host=name, enrolled=False)
