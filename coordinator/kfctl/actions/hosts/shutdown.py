"""Request a shutdown of the cluster and follow it, through a change of leader or without one."""

import asyncio
import contextlib
import time
from pathlib import Path

import click
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.operations.operation import OperationState
from kubefort.system import files, paths

from kfctl.actions.operation import print_dry_run
from kfctl.actions.recovery import leaderless
from kfctl.api import credentials
from kfctl.api.client import Client, connect
from kfctl.cli.options import Output
from kfctl.output.progress import Reporter, reporter

ANSWER_S = 10.0
RETRY_S = 0.5
VERSION_CHECK_S = 1.0
"""How long a warning about the coordinator's version may delay a shutdown, which may run on a battery."""


async def preview(config: Path, deadline_s: float, output: Output) -> None:
    """Print the phases of a shutdown, and change nothing."""
    async with connect(config) as client:
        async for state in client.shut_down(deadline_s, deadline_s, dry_run=True):
            print_dry_run(state, output)
    if output == "text":
        click.echo("If no pod has the priority of a step, the other steps that stop pods share its time.")


async def shut_down(config: Path, deadline_s: float, output: Output) -> None:
    """Shut the cluster down within `deadline_s` seconds from now. Raises KubefortError if that cannot be confirmed."""
    report = reporter(output)
    try:
        state = await _ShutdownRequest(config, deadline_s, report).follow()
        for warning in state.warnings:
            report.note(f"warning: {warning}")
        text = "The hosts are powering off. Power them on to start the cluster again."
        report.result(text, status="succeeded", warnings=state.warnings)
    finally:
        report.close()


class _ShutdownRequest:
    """One request, which is repeated with the time that is left until a coordinator has carried it out."""

    def __init__(self, config: Path, deadline_s: float, report: Reporter) -> None:
        self._config = config
        self._total_s = deadline_s
        self._report = report
        self._began_at = time.monotonic()
        self._last_answer_at = self._began_at
        self._last_state: OperationState | None = None
        self._asked_replica = False

    async def follow(self) -> OperationState:
        """Send the request until the shutdown reaches its last phase, and return that state. Raises Unavailable."""
        async with Client(credentials.load(self._config)) as client:
            await client.check_version(VERSION_CHECK_S)
        reported_reason = None
        try:
            while True:
                try:
                    await self._attempt()
                    reason = "the coordinator closed the stream"
                except Unavailable as error:
                    reason = error.message
                except TimeoutError:
                    reason = "no coordinator answers"
                if self._last_state is not None and self._last_state.phases[-1].status != "pending":
                    return self._last_state  # the coordinator itself stops in the last phase
                if self._is_out_of_time():
                    raise self._failure(reason)
                if reason != reported_reason:
                    self._report.note(f"{reason}; retrying")
                    reported_reason = reason
                self._ask_replica_if_due()
                await asyncio.sleep(RETRY_S)
        finally:
            if self._asked_replica:
                files.remove(paths.SHUTDOWN_REQUEST)

    def _is_out_of_time(self) -> bool:
        # Without any answer, give up early enough for the caller to stop its own host.
        limit_s = self._total_s / 2 if self._last_state is None else self._total_s
        return time.monotonic() - self._began_at >= limit_s

    async def _attempt(self) -> None:
        """Send the request. Unlike `connect`, this renews no certificate, because that needs a leader and time."""
        deadline = self._began_at + self._total_s
        left_s = max(0.0, deadline - time.monotonic())
        first_answer_s = min(ANSWER_S, self._total_s / 10)
        async with (
            Client(credentials.load(self._config)) as client,
            asyncio.timeout(first_answer_s) as limit,
            contextlib.aclosing(client.shut_down(self._total_s, left_s)) as states,
        ):
            async for state in states:
                limit.reschedule(deadline)  # the short timeout is only for the first answer
                is_first_state = self._last_state is None
                if is_first_state and state.status == "running":
                    for warning in state.warnings:
                        self._report.note(f"warning: {warning}")
                self._last_state = state
                self._last_answer_at = time.monotonic()
                self._report.state(state)

    def _ask_replica_if_due(self) -> None:
        """Ask this host's coordinator to serve without a leader, if none has answered for as long as an election."""
        silent_s = time.monotonic() - self._last_answer_at
        election_s = min(leaderless.ELECTION_S, self._total_s / 10)
        if not leaderless.is_replica() or silent_s < election_s:
            return
        if not self._asked_replica:
            self._report.note("no coordinator is the leader; asking the one on this host to stop the cluster")
        self._asked_replica = True
        files.write(paths.SHUTDOWN_REQUEST, "", 0o600)

    def _failure(self, reason: str) -> KubefortError:
        if self._last_state is not None:
            hint = "check that the hosts are off: each one that has heard of the shutdown stops by the deadline"
            return Unavailable(f"cannot follow the shutdown to its end: {reason}", hint)
        hint = (
            "run the command as root on a control-plane host, or run `systemctl poweroff` on each host, workers first"
        )
        return Unavailable(f"cannot shut the cluster down: {reason}", hint)
