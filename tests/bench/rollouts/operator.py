"""The operator, who reads each plan with the real kfctl, runs the command, and tries other flags after a stop."""

import asyncio
import json
import os
import re
import sys
import time
from asyncio.subprocess import PIPE, Process
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from tests.bench.rollouts.history import History, Run, RunKind
from tests.bench.rollouts.owners import Owners
from tests.bench.rollouts.scenario import (
    CONTROL_PLANE,
    DRAIN_TIMEOUT_S,
    GATE_TIMEOUT_S,
    MIN_HEALTHY_S,
    MIN_POD_UPTIME_S,
    NEW_VERSION,
    Attempt,
    Scenario,
    worker_names,
)
from tests.bench.rollouts.settings import partial_file
from tests.support.pdeathsig import MORTAL

HUNG_S = 120.0
"""An operation hangs if no phase starts or ends for this long, which is more than all timeouts of a phase together."""
APPLY_HUNG_S = 240.0
"""The same for an apply. No flag shortens the 200 s that a connectivity check may wait for a pod to start."""
REST_S = 3.0
"""The time after a stop in which nodes are uncordoned, and their pods return."""
PROMPT = "[y/N]"
DOWNTIME_LIST = re.compile(r"^These workloads will have no ready pod.*\n((?:  .*\n)+)", re.MULTILINE)


class Operator:
    """Adds a Run to the history for each attempt, and writes what kfctl says to `transcript`."""

    def __init__(self, config: Path, scenario: Scenario, owners: Owners, history: History, transcript: Path) -> None:
        self._environment = {**os.environ, "KUBEFORT_CONFIG": str(config)}
        self._scenario = scenario
        self._owners = owners
        self._history = history
        self._transcript = transcript
        self._new_file = transcript.with_name("new.yaml")
        self._old_file = transcript.with_name("old.yaml")
        self._operation = ""
        """The ID of the operation that the last command has started, if it has."""
        self._timeouts = [
            f"--drain-timeout={DRAIN_TIMEOUT_S:.0f}s",
            f"--gate-timeout={GATE_TIMEOUT_S:.0f}s",
            f"--min-healthy-time={MIN_HEALTHY_S:.0f}s",
        ]

    async def work(self) -> None:
        """Run the scenario's rollout, and then its rollback."""
        scenario = self._scenario
        usage, _ = await self._call("node", "reboot", "--help")
        if "--min-pod-uptime" in usage:  # earlier releases can be measured too
            self._timeouts.append(f"--min-pod-uptime={MIN_POD_UPTIME_S:.0f}s")
        if scenario.settings:
            await self._apply_and_return()
            return
        await self._try("reboot" if scenario.reboots else "upgrade", scenario.attempts)
        if self._history.changes:
            await self._try("rollback", scenario.rollbacks)

    async def _apply_and_return(self) -> None:
        """Save the cluster's file, apply the scenario's settings, and then apply the saved file."""
        old, errors = await self._call("config", "view")
        assert old, f"cannot save the cluster's file: {errors}"
        self._old_file.write_text(old)
        self._new_file.write_text(json.dumps(partial_file(self._scenario.settings)))
        await self._try("apply", self._scenario.attempts)
        await self._try("apply-old", (Attempt(),))

    async def _try(self, kind: RunKind, attempts: tuple[Attempt, ...]) -> None:
        for attempt in attempts:
            if self._history.runs:
                await asyncio.sleep(REST_S)
            if attempt.resumes and self._operation:
                run = await self._resume(attempt)
            else:
                run = await self._attempt(kind, attempt)
            if run.status == "succeeded":
                return

    async def _attempt(self, kind: RunKind, attempt: Attempt) -> Run:
        hosts = self._scenario.reboots or (CONTROL_PLANE, *worker_names(self._scenario.workers))
        commands = {
            "upgrade": ("upgrade", "apply", NEW_VERSION),
            "rollback": ("upgrade", "rollback"),
            "reboot": ("node", "reboot", *hosts),
            "apply": ("apply", f"--file={self._new_file}"),
            "apply-old": ("apply", f"--file={self._old_file}"),
        }
        run = Run(kind, hosts, (*self._timeouts, *attempt.flags))
        arguments = [*commands[kind], *run.flags, "--output=json"]
        # kfctl plans again when it starts. The owners wait meanwhile, so that both plans see the same cluster.
        async with self._owners.turn:
            await self._plan(run, arguments)
            if not attempt.types_answer:
                arguments.append("--yes")
            self._note(f"$ kfctl {' '.join(arguments)}")
            process = await self._start(*arguments)
            assert process.stdout is not None
            errors = asyncio.create_task(_answer(process))
            first_line = await process.stdout.readline()
            run.started = time.time()
        if not self._history.runs:
            self._owners.start_actions()
        self._history.runs.append(run)
        await self._follow(run, process, first_line)
        said = await errors
        self._note(said)
        if listed := DOWNTIME_LIST.search(said):
            run.own_downtime = tuple(listed[1].splitlines())
        if PROMPT in said:
            run.question = said.partition(PROMPT)[0]
        if run.status == "refused":
            run.error = said
        self._note(f"=> {run.status}")
        return run

    async def _resume(self, attempt: Attempt) -> Run:
        stopped = self._history.runs[-1]
        run = replace(stopped, flags=(*stopped.flags, *attempt.flags), planned=time.time(), is_resumed=True)
        arguments = ["operation", "resume", self._operation, *attempt.flags, "--output=json"]
        self._history.runs.append(run)
        self._note(f"$ kfctl {' '.join(arguments)}")
        process = await self._start(*arguments)
        assert process.stdout is not None
        errors = asyncio.create_task(_answer(process))
        await self._follow(run, process, await process.stdout.readline())
        said = await errors
        self._note(said)
        if run.status == "refused":
            run.error = said
        self._note(f"=> {run.status}")
        return run

    async def _plan(self, run: Run, arguments: list[str]) -> None:
        run.planned = time.time()
        output, errors = await self._call(*arguments, "--dry-run")
        plan: dict[str, Any] = json.loads(output or "{}")
        if "operations" in plan:  # the plan of an apply
            run.warnings = tuple(line for operation in plan["operations"] for line in operation.get("warnings", ()))
        elif "phases" in plan:
            run.warnings = tuple(plan.get("warnings", ()))
            run.downtime = tuple(loss["message"] for loss in plan.get("losses", ()) if loss["kind"] == "downtime")
        else:
            run.warnings = (f"the plan was refused, so the command will stop: {output} {errors}",)
        for warning in run.warnings:
            self._note(f"plan: warning: {warning}")
        for loss in plan.get("losses", ()):
            self._note(f"plan: loss: {json.dumps(loss)}")

    async def _follow(self, run: Run, process: Process, line: bytes) -> None:
        """Read kfctl's output until it exits, and set the run's result. Abort an operation that hangs."""
        assert process.stdout is not None
        progress = Progress()
        hung_s = APPLY_HUNG_S if self._scenario.settings else HUNG_S
        try:
            while line:
                for note in progress.read(json.loads(line)):
                    self._note(note)
                line = await asyncio.wait_for(process.stdout.readline(), progress.moved + hung_s - time.time())
        except TimeoutError:
            run.status = "hung"
            run.error = progress.last_note
            run.ended = time.time()
            process.kill()
            await self._call("operation", "abort", progress.operation["id"], "--yes")
            return
        code = await process.wait()
        self._operation = progress.operation.get("id", "")
        run.ended = progress.operation.get("ended") or time.time()
        run.status = progress.operation.get("status", "refused") if code else "succeeded"
        run.error = progress.operation.get("error", "")

    async def _start(self, *arguments: str) -> Process:
        kfctl = str(Path(sys.executable).with_name("kfctl"))
        return await asyncio.create_subprocess_exec(
            *MORTAL, kfctl, *arguments, stdin=PIPE, stdout=PIPE, stderr=PIPE, env=self._environment, limit=1 << 24
        )

    async def _call(self, *arguments: str) -> tuple[str, str]:
        process = await self._start(*arguments)
        output, errors = await process.communicate(b"")
        return output.decode(), errors.decode()

    def _note(self, text: str) -> None:
        with self._transcript.open("a") as file:
            for line in text.splitlines():
                print(f"{time.time():.2f} {line}", file=file)


async def _answer(process: Process) -> str:
    """Type "y" in case kfctl asks, and return its standard error."""
    assert process.stdin is not None
    assert process.stderr is not None
    process.stdin.write(b"y\n")
    return (await process.stderr.read()).decode()


class Progress:
    """An operation as kfctl reports it. `moved` is when a phase last started or ended."""

    def __init__(self) -> None:
        self.operation: dict[str, Any] = {}
        self.moved = time.time()
        self.last_note = ""
        self._statuses: dict[int, str] = {}

    def read(self, message: dict[str, Any]) -> list[str]:
        """Take one line of kfctl's output, and return what is new in words."""
        phases = {}
        if message.get("type") == "note":
            return [message["message"]]
        if message.get("type") == "operation":
            self.operation = message["operation"]
            phases = dict(enumerate(self.operation["phases"]))
        if message.get("type") == "phase":
            phases = {message["position"]: message["phase"]}
        notes = []
        for position, phase in phases.items():
            if self._statuses.get(position) != phase["status"]:
                self._statuses[position] = phase["status"]
                self.moved = time.time()
                notes += [f"warning: {line}" for line in phase.get("warnings", "").splitlines()]
            note = phase["title"]
            if phase.get("waitingFor"):
                note += f": waiting for {phase['waitingFor']}"
            if phase["status"] == "running" and note != self.last_note:
                self.last_note = note
                notes.append(note)
        return notes
