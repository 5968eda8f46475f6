"""The Nodes that health gates read in a rollout of one host at a time."""

import pytest
from kubefort_coordinator.lifecycle.rollout.node_sample import LIST_INTERVAL_S, NodeSample


@pytest.mark.parametrize("nodes", [50, 500, 5000])
def test_reads_for_each_host_do_not_grow_and_include_the_last_host(nodes: int) -> None:
    sample, reads = NodeSample(), 0
    for number in range(nodes):
        sample.changing(f"w{number}")
        names = sample.to_read({"cp1"}, 0.0)
        if names is None:
            sample.listed(nodes, 0.0)
        assert names is None or (nodes > 100 and names == {"cp1", f"w{number}"})
        reads += nodes if names is None else len(names)
        sample.found(())
    assert reads <= 105 * nodes


def test_a_node_is_read_until_it_is_ready_and_all_are_listed_from_time_to_time() -> None:
    sample = NodeSample()
    sample.listed(5000, 0.0)
    sample.found({"w7"})
    assert sample.to_read((), 1.0) == {"w7"}
    sample.found(())
    assert (sample.to_read((), 2.0), sample.to_read((), LIST_INTERVAL_S + 1)) == (set(), None)
