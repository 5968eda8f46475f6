"""Which bundles the leader and a follower keep as a cluster is upgraded again and again."""

import asyncio
import shutil
import threading
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
from kubefort.model import document
from kubefort.model.operations.operation import ComponentUpgradeArguments, GateSettings
from kubefort.model.releases.bundle import MANIFEST, Bundle, BundleArtifact
from kubefort.model.settings.addons import HELM
from kubefort.model.settings.cluster import HostEntry
from kubefort.system import files
from kubefort.v1 import control_pb2
from kubefort_coordinator.core.api import bundle_admission
from kubefort_coordinator.features.addons.records import ADDON_TABLE, AddonRecord, HelmRelease
from kubefort_coordinator.features.backups import backup_coverage, snapshots
from kubefort_coordinator.features.backups.records import SNAPSHOT_TABLE
from kubefort_coordinator.features.bundle_retention.pruning import BundlePruner, prune_follower
from kubefort_coordinator.features.restore.etcd import check_snapshot
from msgspec.structs import replace

from tests.explore.bundles import bundle
from tests.support.coordinator.running import Running
from tests.support.coordinator.upgrade import NEW, OLD, cluster, options, upgrade, with_both_bundles
from tests.support.coordinator.world import LONG

HOSTS = ("cp-1", "w-1")
UNUSED = "v1.35.1"


@pytest.fixture
async def running(directory: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Running]:
    async with with_both_bundles(directory, monkeypatch) as served:
        await cluster(served, (HostEntry("cp-1", "control-plane"), HostEntry("w-1", "worker")))
        yield served


async def add(running: Running, version: str, etcd: str = "3.6.13") -> None:
    await bundle_admission.add(running.world.coordinator, bundle(running.world.directory / version, version, etcd=etcd))


def store_unused(running: Running) -> None:
    """Store a bundle that nothing needs, as an earlier upgrade would have left it."""
    running.world.coordinator.bundles.add(bundle(running.world.directory / UNUSED, UNUSED))


async def upgrade_to(running: Running, version: str, skipped: tuple[str, ...] = ()) -> None:
    await add(running, version)
    state = await upgrade(running, options(HOSTS, version=version, skipped=skipped))
    assert state.status == "succeeded", state.error


async def prune(running: Running) -> dict[str, list[str]]:
    """Run the controller once, and return what `kfctl bundle list` then says: version → why it is kept."""
    world = running.world
    await BundlePruner(world.coordinator, world.server.runner).check()
    async with world.control() as stub:
        listed = await stub.ListBundles(control_pb2.ListBundlesRequest(), timeout=LONG)
    assert {entry.architecture for entry in listed.bundles} == {"amd64"}
    kept = {entry.kubernetes_version: list(entry.kept_for) for entry in listed.bundles}
    assert {path.name for path in (world.coordinator.directory / "bundles").iterdir()} == set(kept)
    return kept


def save_backup_receipt(running: Running) -> None:
    coordinator = running.world.coordinator
    receipt = backup_coverage.receipt({}, coordinator.records, coordinator.clock())
    backup_coverage.record(coordinator.directory, document.encode(receipt))


async def test_upgrades_leave_the_bundles_of_the_cluster_a_rollback_and_the_backup(running: Running) -> None:
    coordinator = running.world.coordinator
    save_backup_receipt(running)
    for version in ("v1.35.7", "v1.35.8", "v1.35.9"):
        await upgrade_to(running, version)
    assert await prune(running) == {OLD: ["backup"], "v1.35.8": ["rollback"], "v1.35.9": ["running"], NEW: ["newer"]}
    events = [event for _, event in coordinator.records.events() if event.reason == "BundlesDeleted"]
    assert ["v1.35.7" in event.message for event in events] == [True]

    save_backup_receipt(running)
    assert set(await prune(running)) == {"v1.35.8", "v1.35.9", NEW}
    saved = SNAPSHOT_TABLE.all(coordinator.records)
    assert [snapshot.kubernetes_version for snapshot in saved] == [OLD, "v1.35.7", "v1.35.8"]
    for snapshot in saved:
        check_snapshot(snapshot, coordinator)
        await snapshots.verify(coordinator, snapshot)

    rollback = await upgrade(running, options(HOSTS, version="v1.35.8", rollback=True))
    assert rollback.status == "succeeded", rollback.error
    assert set(await prune(running)) == {"v1.35.8", "v1.35.9", NEW}


async def test_a_skipped_host_keeps_its_bundle_until_it_has_caught_up(running: Running) -> None:
    for version in ("v1.35.7", "v1.35.8"):
        await upgrade_to(running, version, skipped=("w-1",))
    assert (await prune(running))[OLD] == ["host"]
    await upgrade_to(running, "v1.35.8")
    assert OLD not in await prune(running)


async def test_an_override_keeps_its_bundle_until_no_rollback_returns_to_it(running: Running) -> None:
    await add(running, "v1.35.7")
    request = ComponentUpgradeArguments("v1.35.7", hosts=HOSTS, gate=GateSettings(0.0), component="kubelet")
    assert (await running.end((await running.start("upgrade-component", request)).id)).status == "succeeded"
    await upgrade_to(running, "v1.35.8")
    assert (await prune(running))["v1.35.7"] == ["component"]
    await upgrade_to(running, "v1.35.9")
    assert set(await prune(running)) == {"v1.35.8", "v1.35.9", NEW}
    assert running.world.coordinator.publisher.artifacts(host=running.world.coordinator.records.require_host("w-1"))


async def test_a_stopped_operation_keeps_its_bundle(running: Running) -> None:
    store_unused(running)
    records = running.world.coordinator.records
    bootstrap = records.operations()[0]
    state = replace(bootstrap.state, id="upgrade-component-90", kind="upgrade-component", status="failed")
    records.put_operation(replace(bootstrap, state=state, arguments={"version": UNUSED}))
    assert (await prune(running))[UNUSED] == ["operation"]
    records.put_operation(replace(bootstrap, state=replace(state, id="upgrade-component-91", status="succeeded")))
    assert UNUSED not in await prune(running)


async def test_helm_stays_until_the_last_release_is_uninstalled(running: Running) -> None:
    store_unused(running)
    coordinator = running.world.coordinator
    for manifest in coordinator.bundles.all():
        artifacts = [artifact for artifact in manifest.artifacts if artifact.name != HELM]
        if manifest.kubernetes_version == UNUSED:
            artifacts.append(BundleArtifact("binary", HELM, HELM, "", 1))
        coordinator.bundles = coordinator.bundles.with_manifest(replace(manifest, artifacts=tuple(artifacts)))
    # The operator has taken the add-on out of cluster.yaml, and its removal has failed.
    release = AddonRecord("web", "shop", release=HelmRelease())
    ADDON_TABLE.put(coordinator.records, release)
    assert (await prune(running)).get(UNUSED) == ["helm"]
    ADDON_TABLE.delete(coordinator.records, release.key)
    assert UNUSED not in await prune(running)


async def test_an_old_bundle_that_was_just_added_stays_for_a_day(running: Running) -> None:
    await add(running, UNUSED)
    assert (await prune(running))[UNUSED] == ["added"]
    coordinator = running.world.coordinator
    monotonic = coordinator.monotonic
    coordinator.monotonic = lambda: monotonic() + bundle_admission.RECENT_S
    assert UNUSED not in await prune(running)


DOUBTS: dict[str, Callable[[Running], object]] = {
    "unconfirmed": lambda running: running.world.coordinator.publisher.update_cluster(unconfirmed=True),
    "other etcd data": lambda running: running.world.coordinator.publisher.update_cluster(data_problem="older"),
    "damaged receipt": lambda running: files.write(running.world.coordinator.directory / backup_coverage.RECEIPT, "{"),
    "lost bundle": lambda running: shutil.rmtree(running.world.coordinator.directory / "bundles" / OLD),
}


@pytest.mark.parametrize("doubt", DOUBTS)
async def test_nothing_is_deleted_in_doubt(running: Running, doubt: str) -> None:
    store_unused(running)
    DOUBTS[doubt](running)
    assert (await prune(running))[UNUSED] == ["unknown"]


async def test_nothing_is_deleted_while_a_bundle_is_added(running: Running) -> None:
    store_unused(running)
    is_adding = threading.Event()
    may_finish = threading.Event()

    def gate(added: Bundle, store: Callable[[], None] | None) -> None:
        is_adding.set()
        may_finish.wait(LONG)

    bundles = running.world.coordinator.bundles
    adding = asyncio.create_task(asyncio.to_thread(bundles.add, running.world.directory / UNUSED, (), gate))
    await asyncio.to_thread(is_adding.wait, LONG)
    kept = await prune(running)
    may_finish.set()
    await adding
    assert kept[UNUSED] == []
    assert UNUSED not in await prune(running)


async def test_a_follower_deletes_only_what_the_leader_lacks_and_nothing_needs(
    running: Running, tmp_path: Path
) -> None:
    coordinator = running.world.coordinator
    store_unused(running)
    await upgrade_to(running, "v1.35.7")
    copies = tmp_path / "follower/bundles"
    shutil.copytree(coordinator.directory / "bundles", copies)
    (copies / "v1.35.2").mkdir()  # a copy that was never completed
    (copies / "lost+found").mkdir()

    def remaining(leader_has: tuple[str, ...]) -> set[str]:
        spec = coordinator.publisher.spec("cp-1")
        coordinator.records.put_spec(replace(spec, bundles=dict.fromkeys(leader_has, ())))
        prune_follower(copies.parent, coordinator.records, "cp-1")
        return {path.name for path in copies.iterdir()} - {"lost+found"}

    assert remaining(leader_has=(UNUSED, OLD, "v1.35.7", NEW)) == {UNUSED, OLD, "v1.35.7", NEW}
    assert remaining(leader_has=("v1.35.7",)) == {OLD, "v1.35.7", NEW}
    assert (copies / OLD / MANIFEST).exists()
    assert (copies / "lost+found").exists()
