"""Fixtures with kubeadm's output, generated once per version."""

import os

import pytest
from kubefort.config.loader import ClusterFile
from kubefort.model.hosts.spec import EtcdMembership, Node, NodeSpec
from kubefort_agent.system.facts import HostFacts

from tests.lab.artifacts import CURRENT, prefetch
from tests.support.parity import sample
from tests.support.parity.kubeadm_output import ADDRESS, ENDPOINT, NODE, VERSIONS, Stock, stock

IN_CI = (VERSIONS[0], CURRENT, VERSIONS[-1])


@pytest.fixture(scope="session", autouse=True)
def _binaries(request: pytest.FixtureRequest) -> None:
    has_slow = any(each.get_closest_marker("slow") for each in request.session.items)
    prefetch(VERSIONS if has_slow else {*IN_CI})


@pytest.fixture(
    scope="session", params=[pytest.param(each, marks=() if each in IN_CI else pytest.mark.slow) for each in VERSIONS]
)
def theirs(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Stock:
    if os.geteuid() != 0:
        pytest.fail("kubeadm --rootfs requires root; run `make parity` as root")
    return stock(request.param, tmp_path_factory.mktemp(request.param))


@pytest.fixture
def spec(theirs: Stock) -> NodeSpec:
    """Return the spec that the coordinator would send to the first host of the same cluster."""
    return NodeSpec(
        generation=1,
        cluster=ClusterFile(
            api_version="kubefort.dev/v1", kind="Cluster", endpoint=ENDPOINT, network_policies="unmanaged"
        ).cluster(theirs.version),
        node=Node(NODE, ADDRESS, "control-plane", ("10.244.0.0/24",)),
        stage="node",
        etcd=EtcdMembership(((NODE, f"https://{ADDRESS}:2380"),), "new"),
        artifacts=sample.artifacts(theirs.version),
    )


@pytest.fixture
def facts() -> HostFacts:
    return HostFacts(containerd_version="1.7.24")
