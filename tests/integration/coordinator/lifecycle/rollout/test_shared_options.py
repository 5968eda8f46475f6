"""The operations that can be repairs obey the same rollout options. For the others, see operations/upgrade."""

import json
from typing import Any

import pytest
from kubefort.errors import Refused
from kubefort.model.operations.operation import (
    ApplyArguments,
    ConfigureArguments,
    ConvertArguments,
    LoadBalancerArguments,
    RenewArguments,
    RestartArguments,
    RolloutOptions,
    RotateArguments,
)
from kubefort_coordinator.core.engine import planner
from kubefort_coordinator.lifecycle.apply.planner import PLANNER
from msgspec.structs import replace

from tests.explore.rollouts import (
    QUICK_GATE,
    closed_window,
    wait_for,
)

REQUESTS: dict[str, Any] = {
    "restart": RestartArguments("kubelet"),
    "convert": ConvertArguments(("kube-scheduler",), "systemd"),
    "configure": ConfigureArguments(fields={"kubelet": {"maxPods": 50}}),
    "load-balancer": LoadBalancerArguments("haproxy", "none", run_mode="systemd"),
    "renew": RenewArguments(),
    "rotate": RotateArguments(("kubernetes",)),
}
FILE = json.dumps(
    {
        "apiVersion": "kubefort.dev/v1",
        "kind": "Cluster",
        "loadBalancer": "haproxy",
        "kubelet": {"maxPods": 50},
        "components": {name: {"runMode": "systemd"} for name in ("kube-scheduler", "haproxy")},
    }
).encode()


@pytest.mark.parametrize("kind", REQUESTS)
def test_a_closed_window_holds_back_the_first_host_also_after_a_pause(cluster, kind):
    id = cluster.start(kind, replace(REQUESTS[kind], gate=closed_window())).id
    wait_for(cluster, "maintenance window")
    cluster.call("AbortOperation", id=id, pause=True)
    state = cluster.finish()
    assert (state.status, state.error) == ("paused", "")
    assert {each.status for each in state.phases if each.host or each.batch} == {"pending"}
    cluster.call("ResumeOperation", id=id)
    wait_for(cluster, "maintenance window")


def test_apply_gives_its_options_to_each_rollout_and_does_not_ignore_new_ones(simulate):
    cluster = simulate(1, 1)
    coordinator, runner = cluster.coordinator, cluster.runner
    options = RolloutOptions(max_unavailable="50%", groups=(("w1",),), gate=closed_window())
    request = options.applied_to(ApplyArguments("f", FILE))
    steps: dict[str, Any] = dict(PLANNER.plan(request, coordinator).operations)
    assert {kind: each.applied_to(RolloutOptions()) for kind, each in steps.items()} == dict.fromkeys(
        ("convert", "configure", "load-balancer"), options
    )
    first, again = (planner.start(PLANNER, request, runner, coordinator).operations[0].id for _ in range(2))
    assert first == again
    with pytest.raises(Refused, match="different request"):
        planner.start(PLANNER, ApplyArguments("f", FILE), runner, coordinator)


def test_a_key_of_the_control_plane_is_rotated_without_the_workers(simulate):
    cluster = simulate(1, 1)
    request = RotateArguments(("front-proxy",), "accept", skipped=("w1",), gate=QUICK_GATE)
    id = cluster.start("rotate", request).id
    assert cluster.finish(id).status == "succeeded"
    assert "w1" not in str(cluster.coordinator.records.require_operation(id).arguments["hosts"])
