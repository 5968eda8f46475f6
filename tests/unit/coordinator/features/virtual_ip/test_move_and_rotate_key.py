"""Virtual IP moves and key rotation, with fake hosts that apply their specs immediately."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from kubefort.errors import Refused
from kubefort.model.hosts.spec import VipKeyReference
from kubefort.model.operations.operation import ResetArguments, VipMoveArguments, VipRotateKeyArguments
from kubefort.system.supervisor import Supervisor
from kubefort_coordinator.core.checks import vip as virtualip
from kubefort_coordinator.core.daemon import scheduler
from kubefort_coordinator.features.virtual_ip import rotate_key

from tests.support.coordinator.simulated_hosts import HOSTS, Fleet


@pytest.fixture
async def without_keys(tmp_path: Path) -> AsyncIterator[Fleet]:
    result = Fleet(tmp_path, keys=False)
    await result.until_reported()
    yield result
    await result.close()


async def test_move_clears_the_preference_once_the_host_holds_the_address(fleet: Fleet) -> None:
    state = await fleet.end(fleet.runner.begin("vip-move", VipMoveArguments("cp3")).id)
    assert (state.status, state.title) == ("succeeded", "Move the virtual IP to cp3")
    assert fleet.holder == "cp3"
    assert [fleet.coordinator.publisher.spec(name).vip_holder for name in HOSTS] == ["", "", ""]
    assert fleet.coordinator.publisher.spec("w1").generation == 1


async def test_move_defaults_to_the_next_eligible_host(fleet: Fleet) -> None:
    fleet.sick.add("cp2")
    fleet.report("cp2")
    await fleet.end(fleet.runner.begin("vip-move", VipMoveArguments()).id)
    assert fleet.holder == "cp3"
    await fleet.end(fleet.runner.begin("vip-move", VipMoveArguments()).id)
    assert fleet.holder == "cp1"


async def test_a_move_to_the_holder_changes_nothing(fleet: Fleet) -> None:
    assert (await fleet.end(fleet.runner.begin("vip-move", VipMoveArguments("cp1")).id)).status == "succeeded"
    assert [fleet.coordinator.publisher.spec(name).generation for name in HOSTS] == [1, 1, 1]


async def test_aborted_move_clears_the_preference(fleet: Fleet) -> None:
    fleet.deaf.add("cp2")
    id = fleet.runner.begin("vip-move", VipMoveArguments("cp2")).id
    await fleet.waits(id, "cp2 to take the virtual IP")
    assert fleet.coordinator.publisher.spec("cp2").vip_holder == "cp2"
    fleet.runner.abort(id)
    assert fleet.coordinator.publisher.spec("cp2").vip_holder == ""
    assert fleet.holder == "cp1"


async def test_move_waits_for_the_old_holder_to_release_the_address(fleet: Fleet) -> None:
    fleet.deaf.add("cp2")
    id = fleet.runner.begin("vip-move", VipMoveArguments("cp2")).id
    await fleet.waits(id)
    fleet.report("cp2", holder=True)
    await fleet.waits(id, "cp1 to release the virtual IP")
    fleet.report("cp1", holder=False)
    assert (await fleet.end(id)).status == "succeeded"


async def test_move_to_an_ineligible_host_is_refused(fleet: Fleet) -> None:
    fleet.sick.add("cp2")
    fleet.report("cp2")
    fleet.coordinator.sessions.disconnected("cp3")
    for host, why in (
        ("cp2", "cp2 is unhealthy"),
        ("cp3", "cp3 is not connected"),
        ("w1", "w1 is not a control-plane host"),
        ("", "eligible"),
        ("cp9", "there is no host cp9"),
    ):
        with pytest.raises(Refused, match=why):
            fleet.runner.begin("vip-move", VipMoveArguments(host))
    assert fleet.coordinator.records.operations() == []


async def test_operations_are_refused_without_a_virtual_ip(tmp_path: Path) -> None:
    fleet = Fleet(tmp_path, vip=False)
    for kind, arguments in (("vip-move", VipMoveArguments()), ("vip-rotate-key", VipRotateKeyArguments())):
        with pytest.raises(Refused, match="no virtual IP"):
            fleet.runner.begin(kind, arguments)
    assert not rotate_key.rotation_due(fleet.coordinator)
    await fleet.close()


async def test_rotation_accepts_then_uses_then_drops_keys(fleet: Fleet, tmp_path: Path) -> None:
    fleet.history.clear()
    fleet.now += 5
    state = await fleet.end(fleet.runner.begin("vip-rotate-key", VipRotateKeyArguments()).id)
    assert state.status == "succeeded", state
    assert [(ids, sent, mode) for _, ids, sent, mode in fleet.history] == [
        ((1, 2), 1, "enforce"),
        ((1, 2), 2, "enforce"),
        ((2,), 2, "enforce"),
    ]
    assert fleet.record.vip_rotated == fleet.now
    assert sorted(path.name for path in (tmp_path / "secrets").iterdir()) == ["vip-key-2"]
    assert "VipKeyRotated" in [event.reason for _, event in fleet.coordinator.records.events()]


async def test_new_key_is_not_used_until_every_host_has_it(fleet: Fleet) -> None:
    fleet.deaf.add("cp2")
    id = fleet.runner.begin("vip-rotate-key", VipRotateKeyArguments()).id
    await fleet.waits(id, "cp2 to apply generation 2")
    assert (fleet.record.vip_send_key, len(fleet.record.vip_keys)) == (1, 2)
    fleet.runner.abort(id)
    fleet.deaf.clear()
    assert fleet.runner.begin("vip-rotate-key", VipRotateKeyArguments()).id == id
    assert (await fleet.end(id)).status == "succeeded"
    assert [key.id for key in fleet.record.vip_keys] == [2]


async def test_rotation_waits_for_kubefort_vip_to_report_the_key(fleet: Fleet) -> None:
    fleet.deaf.add("cp2")
    id = fleet.runner.begin("vip-rotate-key", VipRotateKeyArguments()).id
    await fleet.waits(id)
    fleet.report("cp2", auth_key_ids=(1,))
    await fleet.waits(id, "kubefort-vip on cp2 to accept key 2")
    fleet.deaf.clear()
    fleet.coordinator.changed.notify()
    assert (await fleet.end(id)).status == "succeeded"


async def test_first_key_enables_authentication_in_compatible_steps(without_keys: Fleet) -> None:
    fleet = without_keys
    fleet.history.clear()
    state = await fleet.end(fleet.runner.begin("vip-rotate-key", VipRotateKeyArguments()).id)
    assert state.status == "succeeded", state
    assert [(ids, sent, mode) for _, ids, sent, mode in fleet.history] == [
        ((1,), None, "receive-only"),
        ((1,), 1, "permissive"),
        ((1,), 1, "enforce"),
    ]


async def test_reset_aborts_a_key_rotation(fleet: Fleet) -> None:
    fleet.deaf.add("cp3")
    id = fleet.runner.begin("vip-rotate-key", VipRotateKeyArguments()).id
    await fleet.waits(id)
    reset = fleet.runner.begin("reset", ResetArguments("cp3")).id
    assert fleet.runner.state(id).status == "aborted"
    fleet.runner.abort(reset)


async def test_rotation_is_due_after_a_month_if_all_hosts_are_connected(fleet: Fleet) -> None:
    assert not rotate_key.rotation_due(fleet.coordinator)
    fleet.now += rotate_key.ROTATE_AFTER_S + 1
    assert rotate_key.rotation_due(fleet.coordinator)
    fleet.coordinator.sessions.disconnected("cp2")
    assert not rotate_key.rotation_due(fleet.coordinator)
    fleet.coordinator.sessions.connected("cp2")
    fleet.deaf.add("cp3")
    id = fleet.runner.begin("vip-rotate-key", VipRotateKeyArguments()).id
    assert not rotate_key.rotation_due(fleet.coordinator)
    fleet.runner.abort(id)


async def test_scheduler_starts_a_due_rotation(fleet: Fleet) -> None:
    fleet.now += rotate_key.ROTATE_AFTER_S + 1
    fleet.coordinator.memory(Supervisor).time_scale = 0.001
    task = asyncio.create_task(scheduler.Scheduler(fleet.coordinator, fleet.runner).run())
    while fleet.record.vip_send_key != 2 or fleet.runner.states()[-1].status != "succeeded":
        await fleet.coordinator.changed.wait(fleet.coordinator.changed.count, 0.1)
    task.cancel()
    assert [state.kind for state in fleet.runner.states()] == ["vip-rotate-key"]


def test_key_ids_wrap_around_and_skip_ids_in_use() -> None:
    assert virtualip.free_key_id(()) == 1
    assert virtualip.free_key_id((VipKeyReference(7, "a"),)) == 8
    assert virtualip.free_key_id((VipKeyReference(1, "b"), VipKeyReference(255, "a"))) == 2
