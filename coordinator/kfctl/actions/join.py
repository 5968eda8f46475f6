"""`kfctl join` step by step."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass

from kubefort.errors import Refused
from kubefort.model.operation import OperationState
from kubefort.pki import identity

from kfctl.cli.options import Output
from kfctl.local import enrolment, this_host
from kfctl.local.enrolment import JoinTarget, Member, enrol, enrolled, own_state, own_states, same_cluster, start_agent
from kfctl.output.formatting import print_result
from kfctl.output.progress import Reporter, follow, raise_unless_succeeded, reporter

_JOINING = ("bootstrap", "adopt", "join")


@dataclass(frozen=True)
class JoinOptions:
    """What the operator typed; an empty address: find it out."""

    ticket: JoinTarget
    address: str
    ignored: tuple[str, ...]


async def _own_address(options: JoinOptions) -> str:
    if options.address:
        return await this_host.check_address(options.address)
    return this_host.source_address(options.ticket.host) or await this_host.advertise_address()


async def join(options: JoinOptions, timeout: float, output: Output) -> None:
    """Enrol, start the agent, follow this host's operation to its end."""
    this_host.require_root("join")
    name = this_host.hostname()
    report = reporter(output)
    try:
        async with this_host.wait_for_lock("join", "type it again in a moment: it then follows the same join"):
            member, state = await ensure_enrolled(options, name, report)
            await start_agent(member)
        if member.node:
            report.result(f"{name} is admitted again, with its place in the cluster.", host=name, status="readmitted")
            return
        if state is not None and (state.status == "succeeded" or state.kind not in _JOINING):
            report.result(f"{name} is a member of the cluster already.", host=name, status="unchanged")
            return
        if (await watch_own(member, options.ignored, timeout, report)).kind == "adopt":
            report.result(f"{name} is enrolled; `kfctl adopt` says how it goes on.", host=name, status="enrolled")
            return
        report.result(f"{name} is a member of the cluster and Ready.", host=name, status="joined")
    finally:
        report.close()


async def ensure_enrolled(options: JoinOptions, name: str, report: Reporter) -> tuple[Member, OperationState | None]:
    """This host's membership, the one on its disk where that still counts; with the operation that changed it last."""
    member = enrolled()
    if member is not None:
        same_cluster(member, options.ticket.ca_cert_hash)
        member = await enrolment.follow(member, options.ticket)
        try:
            state = await own_state(member)
        except Refused as error:
            report.note(f"the membership on this host's disk does not count any more: {error.message}")
        else:
            report.note(f"{name} is enrolled already")
            return member, state
    member = await enrol(options.ticket, await _own_address(options), options.ignored)
    report.note(f"{name} is enrolled with {member.fleet_address}")
    return member, None


async def watch_own(member: Member, ignored: tuple[str, ...], timeout: float, report: Reporter) -> OperationState:
    """Follow the operation that changes this host, taken up again where it failed; raises what stopped it."""
    resume = member.earlier

    def states() -> AsyncIterator[OperationState]:
        nonlocal resume
        once, resume = resume, False
        return own_states(member, once, ignored)

    beginning = "the coordinator to begin this host's operation (`kfctl init` runs, or another operation is first)"
    last = await follow(states, report, timeout, beginning)
    raise_unless_succeeded(last)
    return last


async def dry_join(options: JoinOptions, output: Output) -> None:
    """Check what can be checked without changing anything, and say what would be done."""
    address = await _own_address(options)
    name = this_host.hostname()
    member = enrolled()
    if member is not None:
        same_cluster(member, options.ticket.ca_cert_hash)
        text = f"{name} is enrolled already; its agent would be started and its operation followed"
        print_result(output, text, "dry-run", host=name, enrolled=True)
        return
    await asyncio.to_thread(identity.fetch_ca, options.ticket.address, options.ticket.ca_cert_hash)
    text = (
        f"the coordinator at {options.ticket.address} answers and has the expected pin\n"
        f"{name} ({address}) would be enrolled with the token {options.ticket.token.split('.')[0]}\n"
        "kubefort-agent would be started, and preflight checks run before anything else is changed"
    )
    print_result(output, text, "dry-run", host=name, enrolled=False)
