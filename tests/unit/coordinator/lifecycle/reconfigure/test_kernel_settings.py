"""Settings that a host cannot put in force are refused, or fail the host at once."""

import contextlib
from pathlib import Path

import pytest
from kubefort import __version__
from kubefort.errors import Refused
from kubefort.migrations import last_release
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import Stage
from kubefort.model.hosts.status import Facts, NodeStatus, Pending
from kubefort.model.settings.cluster import Cluster, NodePool
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord
from kubefort_coordinator.lifecycle.reconfigure.validation import require_agents_that_read
from kubefort_coordinator.lifecycle.rollout.startup import StartupWatch

FACTS = Facts("w1", "w1", "192.0.2.1")


@pytest.mark.parametrize("stage", ["enrolled", "node"])
@pytest.mark.parametrize(
    "new",
    [
        Cluster("v1.36.2", sysctls={"vm.swappiness": "1"}),
        Cluster("v1.36.2", kernel_modules=("nvme_tcp",)),
        Cluster("v1.36.2", node_pools=(NodePool("a"), NodePool("b", sysctls={"vm.swappiness": "1"}))),
    ],
)
async def test_a_host_of_the_last_release_blocks_what_it_cannot_read(
    tmp_path: Path, new: Cluster, stage: Stage
) -> None:
    with contextlib.closing(Coordinator(tmp_path)) as coordinator:
        coordinator.records.put_cluster(ClusterRecord(Cluster("v1.36.2"), "cp1", bootstrapped=True))
        coordinator.records.put_host(HostRecord("w1", "worker", FACTS.address, FACTS, 0, stage=stage))
        coordinator.sessions.status("w1", NodeStatus(0, converged=True, facts=FACTS, version=last_release.VERSION))
        with pytest.raises(Refused, match="w1") as refusal:
            require_agents_that_read(new, coordinator)
        assert "kfctl self-upgrade" in refusal.value.hint
        require_agents_that_read(Cluster("v1.36.2", sysctls={"vm.swappiness": None}), coordinator)

        coordinator.sessions.status("w1", NodeStatus(0, converged=True, facts=FACTS, version=__version__))
        require_agents_that_read(new, coordinator)


def test_a_setting_that_the_kernel_lacks_fails_the_host_at_once() -> None:
    error = Pending("kernel parameter vm.a", reasons.KERNEL_SETTING_FAILED, "cannot set vm.a")
    status = NodeStatus(1, converged=False, facts=FACTS, pending=(error,))
    assert StartupWatch().observe(status, "w1", now=0.0) == error.message
