"""The operations that can be repairs obey the same rollout options. For the others, see operations/upgrade."""

import json
import time
from typing import Any

import pytest
from kubefort.errors import Refused
from kubefort.model.operations.operation import (
    ApplyArguments,
    ConfigureArguments,
    ConvertArguments,
    GateSettings,
    LoadBalancerArguments,
    RenewArguments,
    RestartArguments,
    RolloutOptions,
    RotateArguments,
)
from kubefort_coordinator.core.engine import planner
from kubefort_coordinator.features.apply.planner import PLANNER

from tests.support.coordinator.running import QUICK_GATE, Running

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


def closed_window() -> RolloutOptions:
    hour = time.localtime().tm_hour
    return RolloutOptions(gate=GateSettings(windows=(f"{(hour + 6) % 24:02}:00-{(hour + 7) % 24:02}:00",)))


@pytest.mark.parametrize("kind", REQUESTS)
async def test_a_closed_window_holds_back_the_first_host_also_after_a_pause(running: Running, kind: str) -> None:
    await running.bootstrap()
    runner = running.world.server.runner
    id = (await running.start(kind, closed_window().applied_to(REQUESTS[kind]))).id

    def waits() -> bool:
        return any("maintenance window" in each.waiting_for for each in runner.state(id).phases)

    await running.world.until(waits)
    runner.pause(id)
    state = await running.end(id)
    assert (state.status, state.error) == ("paused", "")
    assert {each.status for each in state.phases if each.host or each.batch} == {"pending"}
    runner.resume(id)
    await running.world.until(waits)


async def test_apply_gives_its_options_to_each_rollout_and_does_not_ignore_new_ones(running: Running) -> None:
    await running.bootstrap()
    coordinator, runner = running.world.coordinator, running.world.server.runner
    options = RolloutOptions(max_unavailable="50%", groups=(("w-1",),), gate=closed_window().gate)
    request = options.applied_to(ApplyArguments("f", FILE))
    steps: dict[str, Any] = dict(PLANNER.plan(request, coordinator).operations)
    assert {kind: each.applied_to(RolloutOptions()) for kind, each in steps.items()} == dict.fromkeys(
        ("convert", "configure", "load-balancer"), options
    )
    first, again = (planner.start(PLANNER, request, runner, coordinator).operations[0].id for _ in range(2))
    assert first == again
    with pytest.raises(Refused, match="different request"):
        planner.start(PLANNER, ApplyArguments("f", FILE), runner, coordinator)


async def test_a_key_of_the_control_plane_is_rotated_without_the_workers(running: Running) -> None:
    await running.bootstrap()
    request = RotateArguments(("front-proxy",), "accept", skipped=("w-1",), gate=QUICK_GATE)
    id = (await running.start("rotate", request)).id
    assert (await running.end(id)).status == "succeeded"
    assert "w-1" not in str(running.world.coordinator.records.require_operation(id).arguments["hosts"])
