"""A single-node cluster in a trixie virtual machine: the control plane and a pod on a real kernel."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab import Lab, artifacts, bundle
from tests.support.cluster import checks, kernel
from tests.support.cluster.operator import BUNDLE, CLUSTER_FILE, Operator

pytestmark = [pytest.mark.vm, pytest.mark.slow, pytest.mark.timeout(3600)]

# On an emulated CPU, a short lease expires while the control plane starts, and a long one delays a restarted
# controller manager by its whole duration. A single control-plane host needs no leader election.
NO_ELECTION = {"extraArgs": {"leader-elect": "false"}}


def slow_probes(component: str) -> dict[str, object]:
    """Return settings with which kubelet does not kill a component that an emulated CPU makes slow."""
    probe = {"failureThreshold": 100, "timeoutSeconds": 60, "periodSeconds": 30}
    return {"patch": {"spec": {"containers": [{"name": component, "livenessProbe": probe, "startupProbe": probe}]}}}


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Iterator[Operator]:
    bundle.ensure(artifacts.CURRENT)
    vm = lab.create("cp1", "trixie", wait=False, vm=True)
    operator = Operator(lab, vm.suite, artifacts.CURRENT, [vm], [], vip=f"{vm.address.rpartition('.')[0]}.250")
    operator.settings["components"] = {
        "etcd": slow_probes("etcd"),
        "kube-apiserver": slow_probes("kube-apiserver"),
        "kube-controller-manager": NO_ELECTION | slow_probes("kube-controller-manager"),
        "kube-scheduler": NO_ELECTION | slow_probes("kube-scheduler"),
    }
    with operator.steps.step("first boot of cp1"):
        assert vm.wait_boot() == "running"
    yield operator
    print(f"\n{operator.steps.table()}")


def test_init_makes_a_cluster_that_runs_a_confined_pod(operator: Operator) -> None:
    vm = operator.first
    kernel.prepare(vm)
    assert kernel.swap_areas(vm) == kernel.SWAP_AREAS
    operator.install()
    with operator.steps.step("copy the bundle to cp1"):
        vm.put(bundle.ensure(operator.version), BUNDLE)
    vm.write(CLUSTER_FILE, operator.cluster_file())
    with operator.steps.step("kfctl init"):
        operator.kfctl("init", f"--config={CLUSTER_FILE}", f"--bundle={BUNDLE}")
    with operator.steps.step("deploy a pod, until it answers through the Service"):
        kernel.deploy(operator, vm)
        kernel.wait_for_service(operator, vm)
    with operator.steps.step("check the node"):
        kernel.check_node(operator, vm, "1.7.")
        checks.etcd_healthy(operator)
        assert checks.one_holder(operator) == vm.name
