"""The overview summarizes a large operation, and a client can fetch all of it."""

from kfctl.api.client import Client
from kfctl.api.credentials import Operator
from kubefort.model.operations.operation import OperationState, PhaseState
from kubefort_coordinator.core.state.records.documents import OperationRecord

from tests.support.coordinator.world import World


async def test_a_summarized_operation_can_be_fetched_with_all_phases(world: World) -> None:
    phases = tuple(PhaseState("step", f"Do {number}", "done", number, number + 1) for number in range(10_000))
    state = OperationState("upgrade-1", "upgrade", "Upgrade", "succeeded", phases)
    world.coordinator.records.put_operation(OperationRecord(state, {}))
    async with Client(Operator(world.fleet_address, world.operator)) as client:
        (summary,) = (await client.overview()).operations
        assert (summary.earlier_phases, summary.phases) == (9995, phases[-5:])
        assert await client.with_all_phases(summary) == state
