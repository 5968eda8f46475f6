"""Run operations whose phases return the outcomes that a test chooses."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from kubefort.model.document import Document
from kubefort.model.operations.operation import DrainSettings, OperationState
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.operation import OperationType
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.registry import with_features

from tests.support.coordinator.kinds import OPERATION_TYPES


class Arguments(Document, frozen=True):
    hosts: tuple[str, ...] = ("a",)
    drain: DrainSettings | None = None


Step = Callable[[], Outcome]


class Bench:
    """A runner whose phases call the functions that a test puts in `steps`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.log: list[str] = []
        self.steps: dict[str, Step] = {}
        self.deadline = 900.0
        self.now = 0.0
        self.task: asyncio.Task[None] | None = None
        self.open()

    def open(self) -> None:
        self.coordinator = with_features(Coordinator(self.directory, monotonic=lambda: self.now))
        bench = self

        @dataclass(frozen=True)
        class Fake(Phase):
            name: ClassVar[str] = "fake"

            @property
            def title(self) -> str:
                return f"Do {self.host}"

            async def run(self, coordinator: Coordinator) -> Outcome:
                bench.log.append(self.host)
                return bench.steps.get(self.host, lambda: DONE)()

        Fake.deadline = self.deadline
        table = {
            name: OperationType(
                name,
                Arguments,
                lambda arguments: f"Try {', '.join(arguments.hosts)}",
                lambda arguments, _: tuple(Fake(host) for host in arguments.hosts),
                lambda arguments: arguments.hosts,
                real.needs,
            )
            for name, real in OPERATION_TYPES.items()
        }
        self.runner = Runner(self.coordinator, table)
        self.task = asyncio.create_task(self.runner.run())

    async def close(self) -> None:
        assert self.task is not None
        self.task.cancel()
        await asyncio.wait({self.task})
        self.coordinator.close()

    async def end(self, id: str) -> OperationState:
        return [state async for state in self.runner.watch(id)][-1]

    async def until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            seen = self.coordinator.changed.count
            await self.coordinator.changed.wait(seen, 0.05)
