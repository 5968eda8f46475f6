"""The overview summarizes a large operation, and a client can fetch all of it."""

from kfctl.api import credentials
from kfctl.api.client import Client
from kubefort.model.operations.operation import OperationState, PhaseState
from kubefort_coordinator.core.state.records.documents import OperationRecord


def test_a_summarized_operation_can_be_fetched_with_all_phases(simulate):
    async def fetch():
        async with Client(credentials.read(cluster.admin_config)) as client:
            (summary,) = (await client.overview()).operations
            return summary, await client.with_all_phases(summary)

    cluster = simulate(0, 0)
    phases = tuple(PhaseState("step", f"Do {number}", "done", number, number + 1) for number in range(10_000))
    state = OperationState("upgrade-1", "upgrade", "Upgrade", "succeeded", phases)
    cluster.coordinator.records.put_operation(OperationRecord(state, {}))
    summary, whole = cluster.do(fetch)
    assert (summary.earlier_phases, summary.phases, whole) == (9995, phases[-5:], state)
