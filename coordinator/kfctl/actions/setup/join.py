"""The steps of `kfctl join`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, replace
from typing import TypeVar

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
    own_state,
    own_states,
    start_agent,
)
from kfctl.output.formatting import duration, print_result
from kfctl.output.progress import Reporter, follow, raise_unless_succeeded, reporter

T = TypeVar("T")

_JOINING = ("bootstrap", "adopt", "join")
PROGRESS_S = 60.0
ELECTION_WAIT_S = 30.0


@dataclass(frozen=True)
class JoinOptions:
    """The arguments of `kfctl join`. An empty `address` is autodetected. `wait_s` bounds the wait for a coordinator.

    `others` are further coordinators, for the case that `target` is no longer the leader.
    """

    target: JoinTarget
    address: str
    ignored: tuple[str, ...]
    wait_s: float = 0.0
    others: tuple[JoinTarget, ...] = ()


class NoLeader(Unavailable):
    """None of several coordinators answers, as during an election."""


async def at_leader(options: JoinOptions, attempt: Callable[[JoinOptions], Awaitable[T]]) -> T:
    """Try each coordinator in turn, because only the leader listens. Raises Unavailable with all causes.

    If the first does not answer, also try the control-plane hosts that have joined since the command was printed.
    """
    errors = list[Unavailable]()
    targets = [options.target, *options.others]
    for target in targets:
        try:
            return await attempt(replace(options, target=target, others=()))
        except Unavailable as error:
            errors.append(error)
        except identity.UnknownCA:
            if target in (options.target, *options.others):
                raise
        if target is options.target:
            found = await enrolment.control_planes([each.host for each in targets])
            known = (*(replace(target, host=each) for each in found), *targets)
            targets[1:] = (fromkey for fromkey in dict.fromkeys(known) if fromkey != target)
    if len(errors) == 1:
        raise errors[0]
    raise NoLeader("; ".join(dict.fromkeys(each.message for each in errors)), errors[0].hint)


async def when_available(attempt: Callable[[], Awaitable[T]], wait_s: float, note: Callable[[str], None]) -> T:
    """Repeat an attempt for up to `wait_s` seconds while it raises Unavailable. Notes the cause every PROGRESS_S.

    An election is always waited for.
    """
    began = time.monotonic()
    pauses = backoff(1.0, 15.0)
    next_note = 0.0
    while True:
        try:
            return await attempt()
        except Unavailable as error:
            wait_s = max(wait_s, ELECTION_WAIT_S) if isinstance(error, NoLeader) else wait_s
            now = time.monotonic()
            end = began + wait_s
            if not wait_s:
                raise
            if now >= end:
                message = f"timed out after {duration(wait_s)} waiting for the coordinator: {error.message}"
                raise Unavailable(message, error.hint) from error
            if now >= next_note:
                note(f"waiting up to {duration(end - now)} for the coordinator: {error.message}")
                next_note = now + PROGRESS_S
        await asyncio.sleep(min(next(pauses), end - now))


async def _own_address(options: JoinOptions) -> str:
    if options.address:
        return await this_host.check_address(options.address)
    return await this_host.advertise_address(options.target.host)


async def join(options: JoinOptions, timeout: float, output: Output) -> None:
    """Enrol this host, start the agent, and follow the host's operation until it finishes."""
    this_host.require_root("join")
    disks.require_data("config", "state")
    name = this_host.hostname()
    report = reporter(output)

    async def start(chosen: JoinOptions) -> tuple[EnrolledHost, OperationState | None]:
        async with this_host.wait_for_lock("join", "re-run the command in a moment to follow the same join"):
            member, state = await ensure_enrolled(chosen, name, report)
            await start_agent(member)
        return member, state

    try:
        member, state = await when_available(lambda: at_leader(options, start), options.wait_s, report.note)
        if member.node:
            report.result(f"{name} was readmitted to the cluster.", host=name, status="readmitted")
            return
        if state is not None and (state.status == "succeeded" or state.kind not in _JOINING):
            await kubectl.set_up(report)
            report.result(f"{name} is already a member of the cluster.", host=name, status="unchanged")
            return
        last = await watch_own(member, options.ignored, timeout, report)
        if last.kind == "adopt":
            report.result(
                f"{name} is enrolled. See the output of `kfctl adopt` for the next step.", host=name, status="enrolled"
            )
            return
        await kubectl.set_up(report)
        ready = ". It is Ready once your network plugin runs on it." if needs_plugin(last) else " and is Ready."
        report.result(f"{name} joined the cluster{ready}", host=name, status="joined")
    finally:
        report.close()


def needs_plugin(operation: OperationState) -> bool:
    """Return whether the operation leaves the network plugin to the operator, and so does not wait for Ready."""
    return any(phase.name == PLUGIN_PHASE for phase in operation.phases)


async def ensure_enrolled(
    options: JoinOptions, name: str, report: Reporter
) -> tuple[EnrolledHost, OperationState | None]:
    """Enrol this host unless its stored enrolment is still valid. Return the member and its newest operation."""
    member = enrolled()
    if member is not None and await can_verify(member, options.target):
        member = await enrolment.follow(member, options.target)
        try:
            state = await own_state(member)
        except Refused as error:
            report.note(f"the enrolment stored on this host is no longer valid: {error.message}")
            await enrolment.wait_for_cleanup(report.note)
        except Unavailable:
            if len(fleet_ca.certificates(member.identity.ca)) == 1:
                raise
            # A coordinator restored from before this rotation of the fleet CA responds, but rejects the handshake.
            await asyncio.to_thread(identity.fetch_ca, options.target.address, options.target.ca_cert_hash)
        else:
            report.note(f"{name} is already enrolled")
            return member, state
    member = await enrol(options.target, await _own_address(options), options.ignored)
    report.note(f"{name} is enrolled with {member.fleet_address}")
    return member, None


async def watch_own(member: EnrolledHost, ignored: tuple[str, ...], timeout: float, report: Reporter) -> OperationState:
    """Follow this host's operation, resuming it if it failed earlier. Raises KubefortError unless it succeeds."""
    resume = member.earlier
    shown = set[str]()

    async def states() -> AsyncIterator[OperationState]:
        nonlocal resume
        once = resume
        resume = False
        async for state in own_states(member, once, ignored):
            for warning in (each for each in state.warnings if each not in shown and state.kind == "join"):
                report.note(f"warning: {warning}")
            shown.update(state.warnings)
            yield state

    beginning = "the coordinator to start this host's operation (`kfctl init` or another operation may be running)"
    last = await follow(states, report, timeout, beginning)
    raise_unless_succeeded(last)
    return last


async def dry_join(options: JoinOptions, output: Output) -> None:
    """Run the checks that change nothing, and print what `join` would do."""
    await at_leader(options, lambda chosen: _dry_join(chosen, output))


async def _dry_join(options: JoinOptions, output: Output) -> None:
    address = await _own_address(options)
    name = this_host.hostname()
    member = enrolled()
    if member is not None and await can_verify(member, options.target):
        text = f"{name} is already enrolled; would start the agent and follow the host's operation"
        print_result(output, text, "dry-run", host=name, enrolled=True)
        return
    await asyncio.to_thread(identity.fetch_ca, options.target.address, options.target.ca_cert_hash)
    text = (
        f"the coordinator at {options.target.address} is reachable and its CA certificate hash matches\n"
        f"would enrol {name} ({address}) with token {options.target.token.split('.')[0]}\n"
        "would start kubefort-agent and run preflight checks before changing anything else"
    )
    print_result(output, text, "dry-run", host=name, enrolled=False)
