"""The stock kubeadm of the same version on a cluster that we made: certificates, tokens, a worker that it joins."""

from __future__ import annotations

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator
from tests.support.kubeadm.cluster import Peer
from tests.support.kubeadm.preload import give

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 0, with_vip=False)
    operator.build()
    return operator


def test_it_finds_every_certificate(operator: Operator) -> None:
    said = operator.first.run("kubeadm", "certs", "check-expiration")
    ours = {"admin.conf", "apiserver", "etcd-server", "front-proxy-client", "scheduler.conf", "etcd-ca"}
    assert ours <= {line.split()[0] for line in said.splitlines() if line}
    assert "!MISSING!" not in said


def test_it_joins_a_worker(operator: Operator, lab: Lab) -> None:
    """The worker has a runtime, kubelet and kubeadm, but nothing of ours."""
    worker = lab.create("stock")
    give(worker, "/usr/local/bin", CURRENT)
    peer = Peer([operator.first], [worker], CURRENT)
    peer.prepare_host(worker)
    operator.first.run("ip", "route", "replace", peer.subnet(worker), "via", worker.address)

    join = operator.first.run("kubeadm", "token", "create", "--print-join-command").split()
    worker.run(*join, "--ignore-preflight-errors=SystemVerification", timeout=300)

    operator.workers.append(worker)
    checks.deploy_echo(operator)
    checks.whole(operator)
    checks.nothing_to_change(operator)
