"""`kfctl apply` of a kubelet setting: batches, gates, the automatic revert, and the correction of a bad value."""

import json
from typing import Any

import pytest
from kubefort.model.operations.operation import ApplyArguments, GateSettings, OperationState
from kubefort_coordinator.core.checks import startup
from kubefort_coordinator.features.apply import planner

from tests.support.coordinator.faults import LAST_LINE, crashing, reporting
from tests.support.coordinator.running import Running
from tests.support.coordinator.running import arguments as bootstrap_arguments
from tests.support.coordinator.upgrade import ENTRIES

HOSTS = (ENTRIES[0], *ENTRIES[3:])
IMPATIENT = GateSettings(settle_s=0.0, timeout_s=0.0)


async def cluster(running: Running) -> None:
    state = await running.start("bootstrap", bootstrap_arguments(HOSTS))
    for entry in HOSTS:
        await running.join(entry.name, entry.role)
    assert (await running.end(state.id)).status == "succeeded"


def plan(running: Running, kubelet: dict[str, int], **options: Any) -> tuple[tuple[str, Any], ...]:
    content = json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "kubelet": kubelet}).encode()
    return planner.plan(ApplyArguments("f", content, gate=IMPATIENT, **options), running.world.coordinator).operations


async def apply(running: Running, kubelet: dict[str, int], **options: Any) -> OperationState:
    ((kind, arguments),) = plan(running, kubelet, **options)
    return await running.end((await running.start(kind, arguments)).id)


def max_pods(running: Running) -> list[object]:
    return [running.world.coordinator.publisher.spec(each.name).cluster.kubelet.get("maxPods") for each in HOSTS]


def break_nodes_when_changed(running: Running, name: str) -> None:
    """Make the nodes NotReady when the host next restarts a component, although its agent reports no problem."""
    publisher = running.world.coordinator.publisher
    update = publisher.update_host

    def spy(host: str, **changes: Any) -> None:
        update(host, **changes)
        if host == name and "restarts" in changes:
            running.fakes.kubernetes.not_ready = "too few pods"

    publisher.update_host = spy  # type: ignore[method-assign,assignment]


async def test_workers_change_in_a_batch_that_is_reverted_as_a_whole(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(startup, "CRASH_LOOP_S", 0.0)
    await cluster(running)
    running.world.host_named("w-1").fault = crashing("kubelet", lambda spec: "maxPods" in spec.cluster.kubelet)
    async with reporting(running.world):
        state = await apply(running, {"maxPods": 50}, max_unavailable="100%")
    names = [each.name for each in state.phases]
    batch = ["record-connectivity", "reconfigure", "gate"]
    assert names[:9] == ["try-writes", "record-health", *batch, *batch, "record-settings"]
    assert (state.status, LAST_LINE in state.error, max_pods(running)) == ("paused", True, [50, None, None])
    assert state.error.startswith("w-1"), "the host with the cause is first"


@pytest.mark.parametrize("corrected", [{}, {"maxPods": 50}])
async def test_the_pod_check_stops_a_bad_setting_but_not_its_correction(
    running: Running, corrected: dict[str, int]
) -> None:
    await cluster(running)
    break_nodes_when_changed(running, "w-1")
    assert ((await apply(running, {"maxPods": 1})).status, max_pods(running)) == ("paused", [1, None, None])
    assert (await apply(running, corrected)).status == "succeeded"
    assert max_pods(running) == [corrected.get("maxPods")] * 3


async def test_damage_that_shows_late_does_not_block_the_return_to_the_recorded_settings(running: Running) -> None:
    await cluster(running)
    for each in HOSTS:
        running.world.coordinator.publisher.update_host(each.name, fields={"kubelet": {"maxPods": 1}})
    break_nodes_when_changed(running, "cp-1")
    assert ((await apply(running, {})).status, max_pods(running)) == ("succeeded", [None] * 3)


async def test_a_skipped_worker_keeps_its_settings_until_the_next_apply(running: Running) -> None:
    await cluster(running)
    assert (await apply(running, {"maxPods": 50}, skipped=("w-2",))).status == "succeeded"
    assert max_pods(running) == [50, 50, None]
    assert (await apply(running, {"maxPods": 50})).status == "succeeded"
    assert (max_pods(running), plan(running, {"maxPods": 50})) == ([50] * 3, ())
    assert "kubelet" in running.world.coordinator.publisher.spec("w-2").restarts


async def test_a_setting_that_restarts_nothing_needs_no_rollout(running: Running) -> None:
    await cluster(running)
    content = (
        b"{apiVersion: kubefort.dev/v1, kind: Cluster, etcdSnapshots: {retention: 2}, rebootSchedule: {update: true}}"
    )
    ((kind, arguments),) = planner.plan(ApplyArguments("f", content), running.world.coordinator).operations
    state = await running.end((await running.start(kind, arguments)).id)
    recorded = running.world.coordinator.records.require_cluster().cluster
    assert [each.name for each in state.phases] == ["apply-objects", "prune-files"]
    assert (recorded.etcd_snapshots.retention, recorded.reboot_schedule.update) == (2, True)
    assert not running.world.coordinator.publisher.spec("cp-1").cluster.reboot_schedule.update
