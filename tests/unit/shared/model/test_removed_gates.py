"""Feature gates that Kubernetes 1.38 has removed."""

import pytest
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.removed_flags import REMOVED_VALUES, in_version


@pytest.mark.parametrize("gate", ["NodeSwap", "InPlacePodVerticalScaling", "NFTablesProxyMode", "WinDSR"])
def test_a_gate_is_dropped_with_the_version_that_removes_it(gate: str) -> None:
    cluster = Cluster("v1.37.4", kubelet={"featureGates": {gate: True, "MemoryQoS": True}})
    assert in_version(cluster).kubelet == cluster.kubelet
    assert in_version(cluster, "v1.38.0").kubelet == {"featureGates": {"MemoryQoS": True}}


def test_the_table_has_as_many_gates_as_the_release_removed() -> None:
    """The number is the difference between the lists of gates in the source code of v1.37.4 and v1.38.0."""
    assert list(REMOVED_VALUES["feature-gates"].values()).count(38) == 30
