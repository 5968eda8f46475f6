"""Stock kubeadm of the same version works with a Kubefort cluster: tokens and joining a worker."""

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator
from tests.support.kubeadm.cluster import KubeadmCluster
from tests.support.kubeadm.preload import preload

pytestmark = pytest.mark.timeout(1200)


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 0, with_vip=False)
    operator.build()
    return operator


def test_kubeadm_joins_a_worker(operator: Operator, lab: Lab) -> None:
    """The worker has a container runtime, kubelet and kubeadm, but no Kubefort packages."""
    worker = lab.create("stock")
    preload(worker, "/usr/local/bin", CURRENT)
    peer = KubeadmCluster([operator.first], [worker], CURRENT)
    peer.prepare_host(worker)
    operator.first.run("ip", "route", "replace", peer.subnet(worker), "via", worker.address)

    join = operator.first.run("kubeadm", "token", "create", "--print-join-command").split()
    worker.run(*join, "--ignore-preflight-errors=SystemVerification", timeout=300)

    def approve() -> bool:
        requests = operator.get("csr", "--field-selector=spec.signerName=kubernetes.io/kubelet-serving")["items"]
        return bool([operator.kubectl("certificate", "approve", each["metadata"]["name"]) for each in requests])

    operator.retry("the worker to request its serving certificate", approve, 60)
    operator.workers.append(worker)
    checks.deploy_echo(operator)
    checks.cluster_works(operator)
    checks.nothing_to_change(operator)
