"""Kill the coordinator at each of its journal writes."""

import asyncio
from typing import Any

from kubefort.model.operations.operation import OperationState
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.features.reboot.records import state_of
from kubefort_coordinator.lifecycle.rollout.cordon_record import CORDON
from msgspec import Struct
from msgspec.structs import replace

from tests.explore.cluster import SimulatedCluster


class Killer:
    """Kills the leader once before and once after each distinct journal write, and starts it again.

    With `hosts`, it does the same for each distinct change of a host's attempt, cordon or reboot.

    Attributes:
        seen: The places at which the leader has died.
    """

    def __init__(self, cluster: SimulatedCluster, *, hosts: bool = False) -> None:
        self.seen: set[tuple[str, ...]] = set()
        self._cluster, self._simulation = cluster, cluster.simulation
        self._is_armed = True
        for install in (self._at_journal, self._at_hosts) if hosts else (self._at_journal,):
            install(cluster.coordinator)
            self._simulation.on_start.append(install)

    def run(self, kind: str, arguments: Struct) -> OperationState:
        """Begin an operation, and finish it through all crashes. A crash during the request would only fail that."""

        def begin() -> OperationState:
            self._is_armed = False
            state = self._cluster.runner.begin(kind, arguments)
            self._is_armed = True
            return state

        return self._cluster.finish(self._cluster.do(begin).id)

    def _at_journal(self, coordinator: Coordinator) -> None:
        write = coordinator.records.put_operation

        def put(record: OperationRecord) -> None:
            entry = (record.state.status, *(phase.status for phase in record.state.phases))
            has_begun = {*entry} != {"running", "pending"}  # until then, the operator has no ID and asks again
            if has_begun:
                self._die_once("before", *entry)
            write(record)
            if has_begun:
                self._die_once("after", *entry)

        coordinator.records.put_operation = put

    def _at_hosts(self, coordinator: Coordinator) -> None:
        update = coordinator.publisher.update_host

        def update_host(name: str, **changes: Any) -> None:
            before = coordinator.records.require_host(name)
            after = replace(before, **changes)
            entry = [repr(changes["attempt"])] if "attempt" in changes else []
            if CORDON.of(after) != CORDON.of(before):
                entry.append(repr(CORDON.of(after)))
            if changes.keys() >= {"parts", "reboot_request"}:
                reboot = state_of(after)
                entry.append(f"reboot {reboot.step} {reboot.request is not None}")
            if entry:
                self._die_once("before", name, *entry)
            update(name, **changes)
            if entry:
                self._die_once("after", name, *entry)

        coordinator.publisher.update_host = update_host

    def _die_once(self, *place: str) -> None:
        simulation = self._simulation
        if self._is_armed and place not in self.seen:
            self.seen.add(place)
            simulation.kill_coordinator(simulation.leader)
            simulation.start_coordinator(simulation.leader)
            raise asyncio.CancelledError  # as with SIGKILL, no `except Exception` runs
