"""Which bundles the leader and a follower keep as a cluster is upgraded again and again."""

import shutil

import pytest
from kubefort.model import document
from kubefort.model.operations.operation import ComponentUpgradeArguments, UpgradeArguments
from kubefort.model.releases.bundle import MANIFEST, BundleArtifact
from kubefort.model.settings.addons import HELM
from kubefort.system import files
from kubefort_coordinator.core.api import bundle_admission
from kubefort_coordinator.lifecycle.addons.records import ADDON_TABLE, AddonRecord, HelmRelease
from kubefort_coordinator.lifecycle.backups import backup_coverage, snapshots
from kubefort_coordinator.lifecycle.backups.records import SNAPSHOT_TABLE
from kubefort_coordinator.lifecycle.bundle_retention.pruning import BundlePruner, prune_follower
from kubefort_coordinator.lifecycle.restore.etcd import check_snapshot
from msgspec.structs import replace

from tests.explore.templates import NEW, OLD

HOSTS = ("cp1", "w1")
UNUSED = "v1.35.1"
"""A bundle that nothing needs, as an earlier upgrade would have left it."""


@pytest.fixture
def cluster(simulate):
    return simulate(1, 1)


def add(cluster, version):
    """Add a bundle as an operator does, which the coordinator remembers for a day."""
    cluster.call("AddBundle", directory=str(cluster.add_bundle(version)))


def upgrade_to(cluster, version, **options):
    add(cluster, version)
    state = cluster.run("upgrade", UpgradeArguments(version, hosts=HOSTS, **options))
    assert state.status == "succeeded", state.error


def prune(cluster):
    """Run the controller once, and return what `kfctl bundle list` then says: version → why it is kept."""
    cluster.do(BundlePruner(cluster.coordinator, cluster.runner).check)
    listed = cluster.call("ListBundles").bundles
    assert {entry.architecture for entry in listed} == {"amd64"}
    kept = {entry.kubernetes_version: list(entry.kept_for) for entry in listed}
    assert {path.name for path in (cluster.coordinator.directory / "bundles").iterdir()} == set(kept)
    return kept


def save_backup_receipt(coordinator):
    receipt = backup_coverage.receipt({}, coordinator.records, coordinator.clock())
    backup_coverage.record(coordinator.directory, document.encode(receipt))


def test_upgrades_leave_the_bundles_of_the_cluster_a_rollback_and_the_backup(cluster):
    coordinator = cluster.coordinator
    save_backup_receipt(coordinator)
    for version in ("v1.35.7", "v1.35.8", "v1.35.9"):
        upgrade_to(cluster, version)
    assert prune(cluster) == {OLD: ["backup"], "v1.35.8": ["rollback"], "v1.35.9": ["running"], NEW: ["newer"]}
    assert ["v1.35.7" in event.message for event in cluster.events() if event.reason == "BundlesDeleted"] == [True]

    save_backup_receipt(coordinator)
    assert set(prune(cluster)) == {"v1.35.8", "v1.35.9", NEW}
    saved = SNAPSHOT_TABLE.all(coordinator.records)
    assert [snapshot.kubernetes_version for snapshot in saved] == [OLD, "v1.35.7", "v1.35.8"]
    cluster.use_real("kubefort_coordinator.lifecycle.backups.snapshots.check")  # it needs a bundle's etcdutl
    for snapshot in saved:
        check_snapshot(snapshot, coordinator)
        cluster.do(snapshots.verify(coordinator, snapshot))

    rollback = cluster.run("upgrade", UpgradeArguments("v1.35.8", hosts=HOSTS, rollback=True))
    assert rollback.status == "succeeded", rollback.error
    assert set(prune(cluster)) == {"v1.35.8", "v1.35.9", NEW}


def test_a_skipped_host_keeps_its_bundle_until_it_has_caught_up(cluster):
    for version in ("v1.35.7", "v1.35.8"):
        upgrade_to(cluster, version, skipped=("w1",))
    assert prune(cluster)[OLD] == ["host"]
    upgrade_to(cluster, "v1.35.8")
    assert OLD not in prune(cluster)


def test_an_override_keeps_its_bundle_until_no_rollback_returns_to_it(cluster):
    add(cluster, "v1.35.7")
    request = ComponentUpgradeArguments("v1.35.7", hosts=HOSTS, component="kubelet")
    assert cluster.run("upgrade-component", request).status == "succeeded"
    upgrade_to(cluster, "v1.35.8")
    assert prune(cluster)["v1.35.7"] == ["component"]
    upgrade_to(cluster, "v1.35.9")
    assert set(prune(cluster)) == {"v1.35.8", "v1.35.9", NEW}
    assert cluster.coordinator.publisher.artifacts(host=cluster.coordinator.records.require_host("w1"))


def test_a_stopped_operation_keeps_its_bundle(cluster):
    cluster.add_bundle(UNUSED)
    records = cluster.coordinator.records
    bootstrap = records.operations()[0]
    state = replace(bootstrap.state, id="upgrade-component-90", kind="upgrade-component", status="failed")
    records.put_operation(replace(bootstrap, state=state, arguments={"version": UNUSED}))
    assert prune(cluster)[UNUSED] == ["operation"]
    records.put_operation(replace(bootstrap, state=replace(state, id="upgrade-component-91", status="succeeded")))
    assert UNUSED not in prune(cluster)


def test_helm_stays_until_the_last_release_is_uninstalled(cluster):
    cluster.add_bundle(UNUSED)
    coordinator = cluster.coordinator
    for manifest in coordinator.bundles.all():
        artifacts = [artifact for artifact in manifest.artifacts if artifact.name != HELM]
        if manifest.kubernetes_version == UNUSED:
            artifacts.append(BundleArtifact("binary", HELM, HELM, "", 1))
        coordinator.bundles = coordinator.bundles.with_manifest(replace(manifest, artifacts=tuple(artifacts)))
    # The operator has taken the add-on out of cluster.yaml, and its removal has failed.
    release = AddonRecord("web", "shop", release=HelmRelease())
    ADDON_TABLE.put(coordinator.records, release)
    assert prune(cluster).get(UNUSED) == ["helm"]
    ADDON_TABLE.delete(coordinator.records, release.key)
    assert UNUSED not in prune(cluster)


def test_an_old_bundle_that_was_just_added_stays_for_a_day(cluster):
    add(cluster, UNUSED)
    cluster.wait(bundle_admission.RECENT_S - 60)
    assert prune(cluster)[UNUSED] == ["added"]
    cluster.wait(60)
    assert UNUSED not in prune(cluster)


DOUBTS = {
    "unconfirmed": lambda coordinator: coordinator.publisher.update_cluster(unconfirmed=True),
    "other etcd data": lambda coordinator: coordinator.publisher.update_cluster(data_problem="older"),
    "damaged receipt": lambda coordinator: files.write(coordinator.directory / backup_coverage.RECEIPT, "{"),
    "lost bundle": lambda coordinator: shutil.rmtree(coordinator.directory / "bundles" / OLD),
}


@pytest.mark.parametrize("doubt", DOUBTS)
def test_nothing_is_deleted_in_doubt(cluster, doubt):
    cluster.add_bundle(UNUSED)
    DOUBTS[doubt](cluster.coordinator)
    assert prune(cluster)[UNUSED] == ["unknown"]


def test_nothing_is_deleted_while_a_bundle_is_added(cluster):
    kept_meanwhile = {}
    source = cluster.add_bundle(UNUSED)
    cluster.coordinator.bundles.add(source, (), lambda added, store: kept_meanwhile.update(prune(cluster)))
    assert kept_meanwhile[UNUSED] == []
    assert UNUSED not in prune(cluster)


def test_a_follower_deletes_only_what_the_leader_lacks_and_nothing_needs(cluster, tmp_path):
    coordinator = cluster.coordinator
    cluster.add_bundle(UNUSED)
    upgrade_to(cluster, "v1.35.7")
    copies = tmp_path / "follower/bundles"
    shutil.copytree(coordinator.directory / "bundles", copies)
    (copies / "v1.35.2").mkdir()  # a copy that was never completed
    (copies / "lost+found").mkdir()

    def remaining(leader_has):
        spec = coordinator.publisher.spec("cp1")
        coordinator.records.put_spec(replace(spec, bundles=dict.fromkeys(leader_has, ())))
        prune_follower(copies.parent, coordinator.records, "cp1")
        return {path.name for path in copies.iterdir()} - {"lost+found"}

    assert remaining(leader_has=(UNUSED, OLD, "v1.35.7", NEW)) == {UNUSED, OLD, "v1.35.7", NEW}
    assert remaining(leader_has=("v1.35.7",)) == {OLD, "v1.35.7", NEW}
    assert (copies / OLD / MANIFEST).exists()
    assert (copies / "lost+found").exists()
