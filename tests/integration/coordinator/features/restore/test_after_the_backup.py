"""Test that a restored coordinator keeps the keys, versions and etcd data that the hosts got after its backup."""

from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from kubefort.model.hosts.spec import EtcdMembership, NodeSpec, VipKeyReference
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.operations.operation import (
    ConfirmRestoreArguments,
    ForceSyncArguments,
    RotateArguments,
    ServicePoolArguments,
)
from kubefort.model.settings.cluster import VirtualIP
from kubefort.model.settings.keys import SECRETS, Key, KeyStep
from kubefort.system import files
from kubefort_coordinator.core.desired.render import changed_since
from msgspec.structs import replace

from tests.explore.bundles import bundle
from tests.support.coordinator.restores import back_up, confirm, lose_and_restore
from tests.support.coordinator.running import ENTRIES, QUICK_GATE, Running, arguments
from tests.support.coordinator.services import POOL, set_pool
from tests.support.coordinator.world import LONG, World

ALL: tuple[Key, ...] = tuple(SECRETS)
NAMES = ("cp-1", "cp-2", "w-1")


@pytest.fixture
async def backed_up(running: Running) -> Running:
    entries = tuple(each for each in ENTRIES if each.name in NAMES)
    state = await running.start("bootstrap", arguments(entries, encryption_at_rest=True, key_algorithm="ECDSA-P256"))
    for entry in entries:
        await running.join(entry.name, entry.role, secrets={})
    assert (await running.end(state.id)).error == ""
    await back_up(running)
    return running


async def run(running: Running, kind: str, arguments: Any) -> None:
    assert (await running.end((await running.start(kind, arguments)).id)).error == ""


async def rotate(running: Running, keys: tuple[Key, ...], until: KeyStep = "drop") -> None:
    await run(running, "rotate", RotateArguments(keys, until, token_refresh_s=0.0, gate=QUICK_GATE))


def secrets(running: Running) -> dict[str, bytes]:
    names = (name for each in SECRETS.values() for name in each)
    return {name: running.world.coordinator.credentials.secret(name, "cp-1") for name in names}


async def specs(running: Running) -> dict[str, NodeSpec]:
    await running.world.delivered()
    return {host.name: host.specs[-1] for host in running.world.hosts}


async def assert_hosts_follow_unchanged(running: Running, before: dict[str, NodeSpec]) -> None:
    await running.world.until(lambda: all(host.specs[-1].term for host in running.world.hosts))
    for host in running.world.hosts:
        assert [changed_since(before[host.name], each, 0.0) for each in host.specs if each.term][-1] == []


@pytest.mark.parametrize("last", ["use", "drop"])
async def test_keys_of_two_rotations_are_learned_and_can_be_rotated_again(backed_up: Running, last: KeyStep) -> None:
    await rotate(backed_up, ALL)
    await rotate(backed_up, ALL, last)
    before, held = secrets(backed_up), await specs(backed_up)
    await lose_and_restore(backed_up)
    with pytest.raises(grpc.aio.AioRpcError, match="kfctl restore"):
        await rotate(backed_up, ("encryption",))
    assert (await confirm(backed_up)).error == ""
    assert secrets(backed_up) == before
    await assert_hosts_follow_unchanged(backed_up, held)
    await rotate(backed_up, ALL)
    assert backed_up.world.coordinator.records.require_cluster().key_versions == dict.fromkeys(
        ALL, 3 + (last == "drop")
    )


async def test_a_rotation_that_finished_after_the_backup_is_not_resumed_in_place_of_a_new_one(
    backed_up: Running,
) -> None:
    world = backed_up.world
    await world.host_named("cp-2").stop()
    state = await backed_up.start("rotate", RotateArguments(("encryption",), token_refresh_s=0.0))
    await back_up(backed_up)
    world.host_named("cp-2").start()
    assert (await backed_up.end(state.id)).error == ""
    await lose_and_restore(backed_up)
    assert (await confirm(backed_up)).error == ""
    await rotate(backed_up, ("encryption",))
    assert world.coordinator.records.require_cluster().key_versions == {"encryption": 3}


async def test_a_ca_that_only_the_lost_coordinator_could_sign_with_is_dropped(backed_up: Running) -> None:
    await rotate(backed_up, ("etcd", "encryption"), "accept")
    before = secrets(backed_up)
    await lose_and_restore(backed_up)
    assert (await confirm(backed_up)).error == ""
    await run(backed_up, "force-sync", ForceSyncArguments("cp-1"))
    after, rotation = secrets(backed_up), backed_up.world.coordinator.records.require_cluster().rotation
    assert [name for name in before if after[name] != before[name]] == ["pki/etcd/ca.crt"]
    assert rotation is not None
    assert rotation.keys == ("encryption",)


async def test_force_sync_learns_the_key_of_a_host_that_connects_after_the_confirmation(backed_up: Running) -> None:
    await rotate(backed_up, ("encryption",))
    world, before, held = backed_up.world, secrets(backed_up), await specs(backed_up)
    for host in world.hosts:
        await host.stop()
    await lose_and_restore(backed_up)
    await confirm(backed_up)
    world.coordinator.pki.ensure_key("encryption", 2, "ECDSA-P256")  # a different key with the same version
    other = world.coordinator.pki.secret("version-2/encryption-config")
    for host in world.hosts:
        host.start()
    await world.until(lambda: all(world.coordinator.terms.diverged_fields(name) for name in NAMES))
    with pytest.raises(grpc.aio.AioRpcError, match="--sync cp-1"):
        await rotate(backed_up, ("encryption",))
    await run(backed_up, "force-sync", ForceSyncArguments("cp-1"))
    assert secrets(backed_up) == before
    assert world.coordinator.pki.secret("version-2/encryption-config.replaced") == other
    await assert_hosts_follow_unchanged(backed_up, held)


async def test_keys_that_only_one_host_claims_are_not_learned_until_the_other_is_revoked(backed_up: Running) -> None:
    world, stale = backed_up.world, (await specs(backed_up))["cp-2"]
    await rotate(backed_up, ("kubernetes",))
    before = secrets(backed_up)
    await world.delivered()
    await world.host_named("cp-2").stop()
    world.host_named("cp-2").specs[:] = [stale]
    await lose_and_restore(backed_up)
    world.host_named("cp-2").start()
    await world.until(lambda: bool(world.host_named("cp-2").specs[-1].term))
    assert "cp-2" in (await confirm(backed_up)).error
    assert world.coordinator.records.is_unconfirmed()
    assert secrets(backed_up) != before
    world.coordinator.publisher.update_host("cp-2", key_hashes=())
    assert (await confirm(backed_up)).error == ""
    assert secrets(backed_up) == before


async def test_vrrp_keys_etcd_memberships_and_run_modes_are_learned(backed_up: Running) -> None:
    coordinator = backed_up.world.coordinator
    cluster = replace(coordinator.records.require_cluster().cluster, vip=VirtualIP("192.0.2.100"))
    coordinator.publisher.update_cluster(
        cluster=cluster, vip_keys=(VipKeyReference(1, coordinator.pki.ensure_vip_key(1)),)
    )
    await back_up(backed_up)
    coordinator.publisher.update_cluster(
        vip_keys=(VipKeyReference(2, coordinator.pki.ensure_vip_key(2)),), vip_send_key=2
    )
    rebuilt = EtcdMembership((("cp-1", "https://192.0.2.1:2380"),), "existing", "8e9e05c52164694d")
    coordinator.publisher.update_host("cp-2", etcd=rebuilt, run_modes={"etcd": "systemd"})
    key, held = coordinator.pki.secret("vip-key-2"), await specs(backed_up)
    await lose_and_restore(backed_up)
    assert (await confirm(backed_up)).error == ""
    assert backed_up.world.coordinator.pki.secret("vip-key-2") == key
    await assert_hosts_follow_unchanged(backed_up, held)


async def test_an_outdated_pool_is_named_and_can_be_replaced_before_the_confirmation(backed_up: Running) -> None:
    set_pool(backed_up.world.coordinator, POOL)
    await back_up(backed_up)
    set_pool(backed_up.world.coordinator, newer := ServiceLoadBalancer(("192.0.2.220",)))
    held = await specs(backed_up)
    await lose_and_restore(backed_up)
    plan = await backed_up.start("confirm-restore", ConfirmRestoreArguments(), dry_run=True)
    assert any(POOL.addresses[0] in each for each in plan.warnings)
    await run(backed_up, "service-pool", ServicePoolArguments(newer))
    await assert_hosts_follow_unchanged(backed_up, held)


@pytest.mark.parametrize("etcd_only", [False, True])
async def test_an_upgrade_is_learned_once_its_bundle_is_added(backed_up: Running, etcd_only: bool) -> None:
    world, new = backed_up.world, bundle(backed_up.world.directory / "new", "v1.37.0", etcd="3.6.14")
    publisher, cluster = world.coordinator.publisher, world.coordinator.records.require_cluster().cluster
    world.coordinator.bundles.add(new)
    with publisher.transaction():
        publisher.update_host("w-1", version=cluster.kubernetes_version)  # the upgrade skipped it
        for name in NAMES[:2] if etcd_only else ():
            publisher.update_host(name, overrides={"etcd": "v1.37.0"})
        if not etcd_only:
            publisher.update_cluster(cluster=replace(cluster, kubernetes_version="v1.37.0"))
    held = await specs(backed_up)
    (world.directory / "state/bundles/v1.37.0").rename(world.directory / "gone")
    await lose_and_restore(backed_up)
    assert "kfctl bundle add" in (await confirm(backed_up)).hint
    world.coordinator.bundles.add(new)
    assert (await confirm(backed_up)).error == ""
    await assert_hosts_follow_unchanged(backed_up, held)
    version = world.coordinator.records.require_cluster().cluster.kubernetes_version
    assert version == held["cp-1"].cluster.kubernetes_version


async def test_hosts_that_joined_after_the_backup_are_added_again_without_being_set_up(backed_up: Running) -> None:
    world, later = backed_up.world, {"cp-3": "control-plane", "w-2": "worker"}
    for name, role in later.items():
        assert (await backed_up.end((await backed_up.join(name, role, remembers=True))[1])).error == ""
    await world.until(lambda: len({host.routes and host.routes.digest for host in world.hosts}) == 1)
    held = await specs(backed_up)
    for name in later:
        await world.host_named(name).stop()
        world.host_named(name).task = None  # so that enrolling does not start it
    await lose_and_restore(backed_up)
    assert (await confirm(backed_up)).error == ""
    joins = []
    for name, role in reversed(later.items()):  # so that each is first given the pod addresses of the other
        joins.append((await world.host_named(name).enrol(await world.token(role, host=name))).operation_id)
    for name in later:
        world.host_named(name).start()
    assert [(await backed_up.end(id)).error for id in joins] == ["", ""]
    await assert_hosts_follow_unchanged(backed_up, held)
    assert {each.stage for host in world.hosts for each in host.specs if each.term} == {"node"}


async def test_a_real_agent_sends_only_the_secrets_that_it_is_asked_for(world: World, agent: Path) -> None:
    for name in ("pki/sa.key", "pki/ca.key"):
        files.write(agent / "var/lib/kubefort/secrets" / name, f"content of {name}")
    answer = await world.coordinator.questions.keys.ask("cp-1", ("pki/sa.key", "../identity/tls.key"), LONG)
    assert answer == [("pki/sa.key", b"content of pki/sa.key")]
