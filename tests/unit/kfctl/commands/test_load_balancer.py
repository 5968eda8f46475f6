from __future__ import annotations

import msgspec
import pytest
from kubefort.model.cluster import Cluster
from kubefort.model.operation import LoadBalancerArguments
from kubefort.model.overview import Overview

from tests.support.kfctl.cli import Kfctl
from tests.support.kfctl.fake_coordinator import FakeCoordinator, operation

CLUSTER = Cluster("v1.36.2", endpoint="10.0.0.100:8443", load_balancer="nginx")


def test_request_includes_current_load_balancer(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.overview = Overview("9", 100.0, CLUSTER)
    fake.states = [operation("running"), operation("succeeded")]
    result = kfctl("load-balancer", "set", "haproxy", "--run-mode=systemd")
    assert result.exit_code == 0, result.output
    (request,) = fake.requests("StartOperation")
    assert request.kind == "load-balancer"
    arguments = msgspec.json.decode(request.arguments, type=LoadBalancerArguments)
    assert arguments == LoadBalancerArguments("haproxy", "nginx", "", "systemd")


@pytest.mark.parametrize("status", ["succeeded", "failed"])
def test_unchanged_setting_starts_operation_only_after_failed_change(
    kfctl: Kfctl, fake: FakeCoordinator, status: str
) -> None:
    last = msgspec.structs.replace(operation(), kind="load-balancer", status=status)
    fake.overview = Overview("9", 100.0, CLUSTER, operations=(last,))
    fake.states = [operation()]
    assert kfctl("load-balancer", "set", "nginx", "--dry-run").exit_code == 0
    assert len(fake.requests("StartOperation")) == (0 if status == "succeeded" else 1)
