"""BMCs from cluster.yaml to a real emulator, through kfctl's `apply` and a real coordinator. Hosts are simulated."""

import asyncio
import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import psutil
import pytest
from kfctl.actions.settings import apply as kfctl_apply
from kfctl.api.client import Client
from kfctl.api.credentials import Operator
from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.operations.operation import Plan, ResetArguments
from kubefort.model.settings.cluster import HostEntry
from kubefort.model.settings.host_files import secret_name
from kubefort.model.settings.power import Bmc, Fencing
from kubefort.v1 import fleet_pb2
from kubefort_coordinator.core.operations import reset
from kubefort_coordinator.features.apply import view
from kubefort_coordinator.features.power import switch as power
from kubefort_coordinator.features.power.bmc.call import PowerError
from msgspec.structs import replace

from tests.lab.bmc import Emulator
from tests.support import planted
from tests.support.bmc import UUID, running_bmc
from tests.support.coordinator.operators import audit, status_of
from tests.support.coordinator.restores import back_up, confirm, lose_and_restore
from tests.support.coordinator.running import ENTRIES, Running, arguments, events


@pytest.fixture
def bmc(tmp_path: Path) -> Iterator[Emulator]:
    with running_bmc(tmp_path / "bmc", "ipmi") as emulator:
        yield emulator


def entry(name: str, address: str, password: str = "bmc/password") -> dict[str, Any]:
    settings = {"address": address, "username": "admin", "passwordFile": password}
    return {"name": name, "role": "worker" if name == "w-1" else "control-plane", "bmc": settings if address else None}


async def apply(running: Running, *entries: dict[str, Any], **settings: Any) -> Plan:
    world = running.world
    file = world.directory / "cluster.yaml"
    file.write_text(json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "hosts": entries, **settings}))
    async with Client(Operator(world.fleet_address, world.operator)) as client:
        plan = await kfctl_apply.send(client, file, dry_run=False, flags=replace(kfctl_apply.NO_FLAGS, yes=True))
    assert [(await running.end(each.id)).status for each in plan.operations] == ["succeeded"] * len(plan.operations)
    return plan


async def bootstrap(running: Running, entries: tuple[HostEntry, ...] = ENTRIES, twin: str = "") -> None:
    state = await running.start("bootstrap", arguments(entries))
    for each in entries:
        await running.join(each.name, each.role, product_uuid=UUID if each.name in ("w-1", twin) else "")
    assert (await running.end(state.id)).error == ""


async def failure(running: Running) -> str:
    coordinator = running.world.coordinator
    return (await power.read(coordinator, coordinator.records.require_host("w-1"))).failure


async def test_apply_adds_changes_and_removes_a_bmc_without_any_host(running: Running, bmc: Emulator) -> None:
    await bootstrap(running)
    world, coordinator = running.world, running.world.coordinator
    await world.host_named("w-1").stop()
    specs = [coordinator.publisher.spec(each.name) for each in ENTRIES]
    (world.directory / "old").write_text("outdated\n")
    await apply(running, entry("w-1", bmc.address, "old"), fencing={"enabled": True})
    assert (await failure(running), coordinator.records.require_cluster().cluster.fencing) == ("login", Fencing(True))

    await apply(running, entry("w-1", bmc.address))
    host = coordinator.records.require_host("w-1")
    assert power.last_reading(coordinator, host) is None
    assert (await power.read(coordinator, host)).host_state == "on"
    await power.switch(coordinator, host, on=False)
    assert (bmc.on, power.last_reading(coordinator, host), len(coordinator.pki.stored_files())) == (False, None, 1)

    assert (await apply(running, {"name": "w-1", "role": "worker"})).operations == ()
    assert (await apply(running, **view.of_cluster(coordinator))).operations == ()
    await apply(running, entry("w-1", ""))
    assert (await failure(running), coordinator.pki.stored_files()) == ("no-bmc", set())
    assert [coordinator.publisher.spec(each.name) for each in ENTRIES] == specs


@pytest.mark.slow
async def test_hosts_can_swap_but_not_share_a_bmc(running: Running, bmc: Emulator) -> None:
    await bootstrap(running)
    await apply(running, entry("w-1", bmc.address), entry("cp-1", "ipmi://127.0.0.2"))
    with pytest.raises(InvalidInput):
        await apply(running, entry("cp-2", "ipmi://127.0.0.2:623"))
    await apply(running, entry("cp-1", bmc.address), entry("w-1", "ipmi://127.0.0.2"))


async def test_a_uuid_that_two_hosts_share_switches_nothing_off(running: Running, bmc: Emulator) -> None:
    await bootstrap(running, twin="cp-2")
    await apply(running, entry("w-1", bmc.address))
    coordinator = running.world.coordinator
    with pytest.raises(PowerError) as refusal:
        await power.switch(coordinator, coordinator.records.require_host("w-1"), on=False)
    assert (refusal.value.failure, bmc.requests()) == ("identity", [])


@pytest.mark.slow
async def test_a_host_without_a_uuid_cannot_switch_another_host(running: Running, bmc: Emulator) -> None:
    await bootstrap(running)
    swapped = entry("cp-2", bmc.address)
    swapped["bmc"]["requireUUID"] = False
    await apply(running, swapped)
    coordinator = running.world.coordinator
    with pytest.raises(PowerError) as refusal:
        await power.switch(coordinator, coordinator.records.require_host("cp-2"), on=False)
    assert (refusal.value.failure, bmc.requests()) == ("identity", [])


@pytest.mark.parametrize("bmc_first", [True, pytest.param(False, marks=pytest.mark.slow)])
async def test_the_machine_that_a_host_has_left_is_not_switched(
    running: Running, bmc: Emulator, bmc_first: bool
) -> None:
    await bootstrap(running)
    coordinator, moved = running.world.coordinator, running.world.host_named("w-1")
    if bmc_first:
        await apply(running, entry("w-1", bmc.address))
    await moved.stop()
    moved.product_uuid = "9b2f6c1e-77aa-4d03-a1c5-0e84d2b6f319"
    moved.start()
    session = coordinator.sessions.session("w-1")
    await running.world.until(lambda: bool(session.status and session.status.facts.product_uuid != UUID))
    await apply(running, entry("w-1", bmc.address))
    with pytest.raises(PowerError) as refusal:
        await power.switch(coordinator, coordinator.records.require_host("w-1"), on=False)
    assert (refusal.value.failure, bmc.requests()) == ("identity", [])


@pytest.mark.slow
async def test_a_new_bmc_does_not_prune_the_files_of_later_steps(running: Running, bmc: Emulator) -> None:
    await bootstrap(running)
    (running.world.directory / "token").write_text("for the registry")
    registries = {"registry.example": {"username": "me", "passwordFile": "token"}}
    assert len((await apply(running, entry("w-1", bmc.address), registries=registries)).operations) == 2
    assert len(running.world.coordinator.pki.stored_files()) == 2


@pytest.mark.slow
async def test_a_bmc_from_init_survives_a_restore_but_not_its_host(running: Running, bmc: Emulator) -> None:
    source = running.world.coordinator.pki.store_file(bmc.password_file.read_bytes())
    await bootstrap(running, (*ENTRIES[:3], replace(ENTRIES[3], bmc=Bmc(bmc.address, bmc.username, source))))
    await back_up(running)
    await lose_and_restore(running)
    assert await failure(running) == ""

    await confirm(running)
    await running.world.host_named("w-1").stop()
    assert len(reset.warnings(ResetArguments("w-1", successor="w-2"), running.world.coordinator)) == 1
    assert (await running.end((await running.start("reset", ResetArguments("w-1", force=True))).id)).error == ""
    await running.join("w-1", "worker")
    assert (await failure(running), running.world.coordinator.pki.stored_files()) == ("no-bmc", set())


async def test_the_password_is_only_in_its_stored_file(
    running: Running, bmc: Emulator, capfd: pytest.CaptureFixture[str]
) -> None:
    await bootstrap(running)
    world, coordinator = running.world, running.world.coordinator
    plan = await apply(running, entry("w-1", bmc.address))
    host = coordinator.records.require_host("w-1")
    assert host.bmc is not None
    name = secret_name(host.bmc.password_file)
    for each in ("cp-1", "w-1"):
        async with world.host_named(each).stub() as stub:
            assert await status_of(stub.FetchSecret(fleet_pb2.FetchSecretRequest(name=name))) != grpc.StatusCode.OK

    processes, switching = set[str](), asyncio.create_task(power.switch(coordinator, host, on=False))
    while not switching.done():
        for child in psutil.Process().children():
            with contextlib.suppress(psutil.Error):
                processes.add(f"{child.cmdline()} {child.environ()}")
        await asyncio.sleep(0.01)
    assert any("power.bmc.child" in each for each in processes)
    shown = (plan, view.of_cluster(coordinator), await events(running), await audit(world), await switching)
    found = {"processes": str(processes), "shown": document.encode(shown).decode(), "log": str(capfd.readouterr())}
    found |= {each.name: document.encode(each.specs).decode() for each in world.hosts}
    found |= {each.name: each.read_text("latin-1") for each in coordinator.directory.rglob("*") if each.is_file()}
    assert {where for where, _ in planted.leaks(found, [bmc.password.encode()])} == {name}
