"""Kill a coordinator at each of its journal writes."""

import asyncio
from collections.abc import Callable
from typing import Any

from kubefort.model.operations.operation import OperationState
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import OperationRecord

from tests.support.coordinator.fakes import Fakes
from tests.support.coordinator.world import World


class Killed(BaseException):
    """Stands in for SIGKILL: a phase cannot catch it."""


class Killer:
    """Kills a coordinator once before and once after each distinct journal write, once the first phase has ended."""

    def __init__(self) -> None:
        self.seen: set[tuple[str, ...]] = set()

    def install(self, coordinator: Coordinator) -> None:
        write = coordinator.records.put_operation

        def put(record: OperationRecord) -> None:
            entry = (record.state.status, *(phase.status for phase in record.state.phases))
            begun = {*entry} != {"running", "pending"}
            if begun:
                self._die_once("before", *entry)
            write(record)
            if begun:
                self._die_once("after", *entry)

        coordinator.records.put_operation = put  # type: ignore[method-assign]

    def install_for_hosts(self, coordinator: Coordinator) -> None:
        """Also kill it before and after each distinct change to a host's attempt, cordon or reboot."""
        update = coordinator.publisher.update_host

        def update_host(name: str, **changes: Any) -> None:
            entry = [repr(changes[key]) for key in ("attempt", "cordon") if key in changes]
            if reboot := changes.get("reboot"):
                entry.append(f"reboot {reboot.step} {reboot.request is not None}")
            if entry:
                self._die_once("before", name, *entry)
            update(name, **changes)
            if entry:
                self._die_once("after", name, *entry)

        coordinator.publisher.update_host = update_host  # type: ignore[method-assign]

    def patch(self, fakes: Fakes, *, hosts: bool = False) -> Callable[[Coordinator], None]:
        def both(coordinator: Coordinator) -> None:
            fakes.install(coordinator)
            self.install(coordinator)
            if hosts:
                self.install_for_hosts(coordinator)

        return both

    def _die_once(self, *where: str) -> None:
        if where not in self.seen:
            self.seen.add(where)
            raise Killed


async def live_until_dead(world: World) -> None:
    """Restart the coordinator after each crash, until it stays up."""
    while True:
        loop = world.server._loops[0]
        done, _ = await asyncio.wait({loop}, timeout=0.5)
        if not done:
            return
        await world.stop()
        await world.start()


async def live_through(world: World, id: str) -> OperationState:
    """Restart the coordinator after each crash, until the operation has ended."""
    for _ in range(200):
        loop = world.server._loops[0]
        await asyncio.wait({loop, asyncio.ensure_future(running_end(world, id))}, return_when=asyncio.FIRST_COMPLETED)
        if not loop.done():
            break
        await world.stop()
        await world.start()
    return world.server.runner.state(id)


async def running_end(world: World, id: str) -> None:
    await world.until(lambda: world.server.runner.state(id).status != "running")
