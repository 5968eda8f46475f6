"""One backup brings back the whole cluster on a new host, from a file or from an S3 server on loopback (moto)."""

import contextlib
import gzip
import shutil
import tarfile
import time
from pathlib import Path
from typing import Any

import grpc
import pytest
from kubefort.config.validation import validate
from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable
from kubefort.model import document
from kubefort.model.hosts.spec import RebootSpec
from kubefort.model.hosts.status import Facts
from kubefort.model.network.bgp import Bgp, BgpPeer
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.operations.etcd_operation import SnapshotArguments
from kubefort.model.operations.operation import ConfigureArguments, StoreArguments
from kubefort.model.operations.restore import RestoreClusterArguments, RestorePlan, RestoreRequest
from kubefort.model.reports.overview import Overview
from kubefort.model.settings.cluster import Cluster, EtcdSnapshots, VirtualIP
from kubefort.model.settings.host_files import secret_name, sources
from kubefort.pki import identity
from kubefort.v1 import control_pb2
from kubefort_coordinator.core.api.authorization import Caller, awaits_confirmation
from kubefort_coordinator.core.checks import replication
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.pki import operators
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings, RebootState
from kubefort_coordinator.core.util import disk_space, encryption
from kubefort_coordinator.features.backups import (
    backup,
    backup_coverage,
    backup_file,
    s3_keys,
    schedule,
    snapshots,
    snapshots_s3,
)
from kubefort_coordinator.features.backups.records import SNAPSHOT_TABLE
from kubefort_coordinator.features.backups.s3 import Bucket, S3Object
from kubefort_coordinator.features.registry import with_features
from kubefort_coordinator.features.restore import prepare as restore_cluster
from kubefort_coordinator.main import setup
from msgspec.structs import replace

from tests.explore.bundles import bundle
from tests.support.coordinator.kinds import OPERATION_TYPES
from tests.support.coordinator.operators import add_operator, status_of
from tests.support.coordinator.restores import admit_root, confirm, forge
from tests.support.coordinator.running import CONTROL_PLANES, Running
from tests.support.kfctl.fixes import findings
from tests.support.servers import s3

KEY = encryption.new_key()
PUBLIC = encryption.public_key(KEY)


@pytest.fixture
async def cluster(running: Running, monkeypatch: pytest.MonkeyPatch) -> Running:
    """Three control-plane hosts at 192.0.2.1 to .3, and a worker. A backup gets its snapshot from the fake etcd."""
    await running.bootstrap()
    monkeypatch.setattr(Coordinator, "etcd", lambda *_: running.fakes.etcd)
    for host in running.world.hosts:
        host.remembers = True
    return running


def change(cluster: Running, **settings: Any) -> None:
    coordinator = cluster.world.coordinator
    coordinator.publisher.update_cluster(cluster=replace(coordinator.records.require_cluster().cluster, **settings))


async def back_up(cluster: Running, name: str = "backup.tar") -> str | None:
    return await backup.save(cluster.world.coordinator.directory, cluster.world.directory / name, PUBLIC)


async def prepare(cluster: Running, name: str = "new1", address: str = "192.0.2.9", **changes: Any) -> RestorePlan:
    directory = cluster.world.directory
    facts, network = Facts(name, "new-machine", address), f"{address.rpartition('.')[0]}.0/24"
    request = RestoreRequest(str(directory / "backup.tar"), facts, (network,), (str(directory / "bundle"),))
    shutil.rmtree(directory / "prepared", ignore_errors=True)
    return await restore_cluster.prepare(directory / "prepared", replace(request, **changes), KEY)


async def restore(cluster: Running, plan: RestorePlan) -> None:
    """Lose the control plane, and do what kfctl does with a plan. The worker is away until the restore has ended."""
    world, facts = cluster.world, plan.request.facts
    for host in world.hosts:
        await host.stop()
    await world.stop()
    (world.directory / "state").rename(world.directory / "lost")
    (world.directory / "prepared").rename(world.directory / "state")
    await world.start()
    admit_root(world)
    world.hosts[:] = [world.host_named("w-1")]
    new = world.host(facts.hostname, address=facts.address, machine_id=facts.machine_id)
    assert (await new.enrol(await world.token(host=new.name), bare=True)).operation_id == "", "no join may start"
    new.start()
    assert (await cluster.end(plan.operation)).error == ""


@pytest.mark.parametrize(("name", "address"), [("new1", "192.0.2.9"), ("cp-2", "192.0.2.9"), ("new1", "192.0.2.1")])
async def test_the_new_host_replaces_the_control_plane(cluster: Running, name: str, address: str) -> None:
    assert await back_up(cluster) is None
    cidrs = cluster.world.coordinator.publisher.spec("cp-2").node.pod_cidrs
    cluster.fakes.kubernetes.pods.append({"metadata": {"name": "a", "namespace": "b"}, "spec": {"nodeName": "cp-3"}})
    plan = await prepare(cluster, name, address)
    await restore(cluster, plan)
    coordinator = cluster.world.coordinator
    assert ([each.name for each in coordinator.hosts.members()], plan.workers) == (["w-1", name], ("w-1",))
    assert ({*cluster.fakes.kubernetes.deleted}, cluster.fakes.kubernetes.pods) == ({*CONTROL_PLANES} - {name}, [])
    spec, (snapshot,) = coordinator.publisher.spec(name), snapshots.usable(coordinator)
    sources = {each.etcd.restore.snapshot for each in cluster.world.hosts[-1].specs if each.etcd and each.etcd.restore}
    assert (sources, spec.cluster.endpoint) == ({snapshot.data}, f"{address}:6443")
    assert (spec.node.pod_cidrs == cidrs) == (name == "cp-2"), "the pod CIDR of a Node is immutable"
    assert not coordinator.records.is_unconfirmed()
    with pytest.raises(Refused):
        OPERATION_TYPES["restore"].admission.check(RestoreClusterArguments(name), coordinator)


async def test_the_operators_of_a_restored_cluster_wait_for_root(cluster: Running) -> None:
    async def may_act(who: Any) -> bool:
        async with world.control(who) as stub:
            status = await status_of(stub.CreateToken(control_pb2.CreateTokenRequest(role="control-plane")))
        return status is grpc.StatusCode.OK

    async def advice() -> list[Any]:
        async with world.control(alice) as stub:
            overview = document.decode(
                (await stub.GetOverview(control_pb2.GetOverviewRequest())).overview, Overview, ""
            )
        return [(each.reason, each.severity) for each in findings(overview) if each.reason.endswith("NotConfirmed")]

    world = cluster.world
    alice, mallory = (add_operator(world, name, "admin") for name in ("alice", "mallory"))
    await back_up(cluster)
    await restore(cluster, await prepare(cluster))
    assert not world.coordinator.records.is_unconfirmed(), "snapshots and repairs do not wait"
    assert [await may_act(each) for each in (alice, mallory, world.operator)] == [False, False, True]
    assert await advice() == [("OperatorsNotConfirmed", "warning")]
    callers = (Caller(identity.AGENTS, name, "192.0.2.77") for name in ("new1", "w-1"))
    assert [awaits_confirmation(each, world.coordinator.records) for each in callers] == [False, True]
    async with world.control(mallory) as stub:
        confirmation = control_pb2.StartOperationRequest(kind="confirm-restore", arguments=b"{}")
        assert await status_of(stub.StartOperation(confirmation)) is grpc.StatusCode.PERMISSION_DENIED
    operators.set_role(world.coordinator.records, "mallory", None, force=False, dry_run=False)
    assert (await confirm(cluster)).error == ""
    assert (await may_act(alice), await may_act(mallory), await advice()) == (True, False, [])


async def test_one_coordinator_runs_until_the_operators_are_confirmed(cluster: Running) -> None:
    """The key that root shares on several coordinators is in the backup too, so root could not confirm there."""
    coordinator = cluster.world.coordinator
    coordinator.records.put_settings(CoordinatorSettings("192.0.2.1"))
    before = replication.blocker(coordinator)
    OPERATION_TYPES["store"].admission.check(StoreArguments("etcd"), coordinator)
    coordinator.publisher.update_cluster(operators_unconfirmed=True)
    assert replication.blocker(coordinator) not in (None, before)
    with pytest.raises(Refused):
        OPERATION_TYPES["store"].admission.check(StoreArguments("etcd"), coordinator)


@pytest.mark.parametrize("removed", [False, True])
async def test_a_taint_removed_with_kubectl_stays_removed_on_a_new_host(cluster: Running, removed: bool) -> None:
    nodes = cluster.fakes.kubernetes.nodes
    if removed:
        nodes["cp-2"]["spec"]["taints"].clear()
    await back_up(cluster)
    await restore(cluster, await prepare(cluster))
    assert bool(nodes["new1"]["spec"].get("taints")) != removed


@pytest.mark.parametrize("rotated", [False, True])
async def test_a_worker_that_changed_later_is_reverted_unless_it_has_newer_keys(
    cluster: Running, rotated: bool
) -> None:
    await back_up(cluster)
    await cluster.end((await cluster.join("w-2", "worker"))[1])
    change(cluster, kubelet={"maxPods": 42})
    await cluster.world.delivered()
    worker = cluster.world.host_named("w-1")
    worker.specs[-1] = replace(worker.specs[-1], key_versions={"kubernetes": (2,)} if rotated else {})
    await restore(cluster, await prepare(cluster))
    worker.start()
    coordinator = cluster.world.coordinator
    await cluster.world.until(lambda: coordinator.sessions.session("w-1").connections > 0)
    assert coordinator.terms.may_send_spec("w-1") != rotated
    assert ("key_versions" in coordinator.terms.diverged_fields("w-1")) == rotated


async def test_a_host_with_a_lost_name_gets_its_bgp_peer_and_password(cluster: Running) -> None:
    source = cluster.world.coordinator.pki.store_file(b"password")
    peer = BgpPeer("192.0.2.254", 65001, hosts=(*CONTROL_PLANES, "w-1"), password_file=source)
    change(cluster, bgp=Bgp(65010, (peer,), announce_pod_ranges=True))
    await back_up(cluster)
    with pytest.raises(Refused) as refusal:
        await prepare(cluster)
    assert "cp-2" in refusal.value.hint
    await restore(cluster, await prepare(cluster, "cp-2"))
    (name,) = map(secret_name, sources(cluster.world.coordinator.publisher.spec("cp-2").cluster))
    assert cluster.world.coordinator.credentials.secret(name, "cp-2") == b"password"


async def test_another_network_needs_new_addresses(cluster: Running) -> None:
    cluster.world.coordinator.pki.ensure_service_key(1)
    pool = ServiceLoadBalancer(("192.0.2.200-192.0.2.210",))
    change(cluster, vip=VirtualIP("192.0.2.100"), endpoint="192.0.2.100:6443", service_load_balancer=pool)
    await back_up(cluster)
    with pytest.raises(Refused) as refusal:
        await prepare(cluster, address="198.51.100.9")
    assert "--vip and --service-addresses" in refusal.value.hint
    new: dict[str, Any] = {"address": "198.51.100.9", "service_addresses": ("198.51.100.200",)}
    with pytest.raises(InvalidInput):
        await prepare(cluster, vip="nonsense", **new)
    plan = await prepare(cluster, vip="198.51.100.100", **new)
    assert (plan.spec.cluster.endpoint, plan.workers) == ("198.51.100.100:6443", ("w-1",))
    setup(cluster.world.directory / "prepared", "198.51.100.9", None, None)
    records = with_features(Coordinator(cluster.world.directory / "prepared")).records
    assert (records.require_host("w-1").left_behind, records.settings().moved) == (True, True)
    with pytest.raises(Refused, match="virtual IP"):
        await prepare(cluster, address="192.0.2.100")


async def test_a_host_with_a_lost_address_on_lo_is_on_the_same_network(cluster: Running) -> None:
    change(cluster, vip=VirtualIP("192.0.2.100", "eth0", transport="multicast"))
    await back_up(cluster)
    plan = await prepare(cluster, address="192.0.2.1", networks=("172.21.11.0/31",))
    assert plan.spec.cluster.vip == VirtualIP("192.0.2.100", "eth0", transport="multicast")
    with contextlib.closing(with_features(Coordinator(cluster.world.directory / "prepared"))) as restored:
        assert not restored.records.require_host("w-1").left_behind


async def test_an_external_etcd_keeps_its_data_and_three_coordinators_become_one(cluster: Running) -> None:
    change(cluster, external_etcd=("https://192.0.2.50:2379",), store="etcd")
    await back_up(cluster)
    plan = await prepare(cluster)
    await restore(cluster, plan)
    assert ({each.etcd for each in cluster.world.hosts[-1].specs}, plan.spec.store_epoch) == ({None}, 0)
    assert not [each for each in cluster.fakes.etcd.log if each.startswith("delete")]


async def test_the_bundle_must_have_the_version_and_another_build_pauses_the_workers(
    cluster: Running, tmp_path: Path
) -> None:
    await back_up(cluster)
    plan = await prepare(cluster, bundles=(str(bundle(tmp_path / "newer", "v1.37.0")),))
    assert (plan.missing_bundles, plan.operation) == (("v1.36.2",), "")
    manifest = bundle(tmp_path / "rebuilt") / "manifest.json"
    manifest.write_text(manifest.read_text().replace("pause:v1.36.2", "pause:other"))
    await prepare(cluster, bundles=(str(manifest.parent),))
    assert with_features(Coordinator(cluster.world.directory / "prepared")).hosts.is_paused("w-1")


@pytest.mark.parametrize("damage", ["cut", "flipped", "swapped"])
async def test_a_damaged_backup_is_refused(cluster: Running, tmp_path: Path, damage: str) -> None:
    await back_up(cluster)
    file = cluster.world.directory / "backup.tar"
    content = bytearray(file.read_bytes())
    start = content.rindex(b"age-encryption.org/v1")
    if damage == "swapped":
        state = encryption.encrypt(backup_file.archive(backup_file.read_state(file, KEY)), PUBLIC)
        (tmp_path / "plain").write_text("other etcd data")
        encryption.encrypt_file(tmp_path / "plain", tmp_path / "other", cluster.world.coordinator.pki.snapshot_key)
        backup_file.write(file, tmp_path / "other", state)
    else:
        content[start + 20] ^= 1
        file.write_bytes(content[: start + 20] if damage == "cut" else content)
    with pytest.raises(InvalidInput, match=f"{file} is damaged"):
        await prepare(cluster, bundles=())  # a dry run has no bundle, and a real one should not download it first


async def test_a_full_disk_is_reported_before_the_backup_is_unpacked(
    cluster: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    await back_up(cluster)
    monkeypatch.setattr(disk_space, "RESERVE_BYTES", 1 << 60)
    with pytest.raises(KubefortError, match="MiB free"):
        await prepare(cluster)
    assert not [*(cluster.world.directory / "prepared").iterdir()]


async def test_workers_get_no_request_of_an_operation_that_ran_during_the_backup(cluster: Running) -> None:
    publisher = cluster.world.coordinator.publisher
    await cluster.end((await cluster.join("w-2", "worker"))[1])
    publisher.update_host("w-2", leaving=True)
    reboot = RebootState("updating", RebootSpec(1, "update"))
    publisher.update_host("w-1", reboot=reboot, containerd="2.2.0")
    await back_up(cluster)
    assert (await prepare(cluster)).workers == ("w-1",)
    spec = with_features(Coordinator(cluster.world.directory / "prepared")).publisher.spec("w-1")
    assert (spec.reboot, spec.containerd) == (None, "")


async def test_without_etcd_a_backup_warns_and_replaces_no_file(
    cluster: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def down() -> None:
        raise Unavailable("etcd does not respond")

    coordinator, members = cluster.world.coordinator, cluster.fakes.etcd.members
    monkeypatch.setattr(cluster.fakes.etcd, "members", down)
    with pytest.raises(Refused):
        await back_up(cluster)
    file = cluster.world.directory / "backup.tar"
    assert await backup.save(coordinator.directory, file, PUBLIC, allow_missing_etcd_data=True)
    with pytest.raises(Refused, match="no etcd snapshot"):
        await prepare(cluster)
    with pytest.raises(Refused):
        await back_up(cluster)
    file.unlink()
    monkeypatch.setattr(cluster.fakes.etcd, "members", members)
    await snapshots.create(coordinator, "earlier")
    monkeypatch.setattr(cluster.fakes.etcd, "members", down)
    assert "earlier" in str(await back_up(cluster))
    assert any("earlier" in step for step in (await prepare(cluster)).steps)


async def test_a_backup_is_also_a_snapshot_for_the_running_cluster(cluster: Running) -> None:
    await back_up(cluster)
    assert (await snapshots.add(cluster.world.coordinator, cluster.world.directory / "backup.tar")).verified


async def test_with_recipients_snapshots_are_backups_that_stay_current_and_restore_from_s3(
    cluster: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def save() -> str:
        assert (await cluster.end((await cluster.start("etcd-snapshot", SnapshotArguments())).id)).error == ""
        return SNAPSHOT_TABLE.all(coordinator.records)[-1].artifact.name

    coordinator = cluster.world.coordinator
    (coordinator.directory / "s3-credentials").write_text(s3.CREDENTIALS)
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "kubefort")
    with s3.serving() as store:
        where = {"source": "s3://backups/prod", "s3_endpoint": store.endpoint}
        change(cluster, etcd_snapshots=EtcdSnapshots(s3=store))
        await save()
        assert not schedule.backup_due(coordinator)
        with pytest.raises(InvalidInput, match=r"s3://backups/prod/.* contains no coordinator state"):
            await prepare(cluster, **where)

        recipients = (encryption.public_key(encryption.new_key()), PUBLIC)
        settings = EtcdSnapshots(retention=2, s3=store, recipients=recipients)
        await cluster.end(
            (await cluster.start("configure", ConfigureArguments(fields={"etcd_snapshots": settings}))).id
        )
        assert schedule.backup_due(coordinator)
        older = await save()
        assert (schedule.backup_due(coordinator), SNAPSHOT_TABLE.all(coordinator.records)[-1].backup) == (False, True)
        await cluster.end((await cluster.join("w-2", "worker"))[1])
        assert schedule.backup_due(coordinator)
        newest = await save()
        last = backup_coverage.last_backup(coordinator.directory, coordinator.records)
        assert last is not None
        assert (last.changed, last.missing_keys) == ((), ())

        plan = await prepare(cluster, **where)
        url = plan.consequences[0].rpartition(" ")[2]
        assert (url.endswith(newest), plan.workers) == (True, ("w-1", "w-2"))
        assert (await prepare(cluster, **where | {"source": url.replace(newest, older)})).workers == ("w-1",)
        with pytest.raises(Refused, match="no backup"):
            await prepare(cluster, **where | {"source": "s3://backups/pro"})
        other = Bucket(store, "other-cluster", s3_keys.of_user())
        await other.put(snapshots.directory(coordinator) / newest)
        with pytest.raises(Refused, match="several clusters"):
            await prepare(cluster, **where)


async def test_a_restored_copy_has_its_own_place_in_s3(
    cluster: Running, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async def save() -> str:
        assert (await cluster.end((await cluster.start("etcd-snapshot", SnapshotArguments())).id)).error == ""
        return SNAPSHOT_TABLE.all(cluster.world.coordinator.records)[-1].name

    async def find(url: object, directory: str) -> snapshots_s3.LocalBackup:
        return await snapshots_s3.download_backup(str(url), store.endpoint, tmp_path / directory, KEY, ())

    (cluster.world.coordinator.directory / "s3-credentials").write_text(s3.CREDENTIALS)
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "kubefort")
    with s3.serving() as store:
        change(cluster, etcd_snapshots=EtcdSnapshots(retention=2, s3=store, recipients=(PUBLIC,)))
        older, _ = await save(), await save()
        original = Bucket(store, snapshots_s3.bucket(cluster.world.coordinator).directory, s3_keys.of_user())
        before = await original.contents()
        await find("s3://backups/prod", "once")
        with monkeypatch.context() as patched:
            patched.delattr(Bucket, "get")
            plan = await prepare(cluster, source="s3://backups/prod", downloads=str(tmp_path / "once"))
        assert "cp-1 (192.0.2.1)" in plan.consequences[1]

        await restore(cluster, plan)
        coordinator = cluster.world.coordinator
        monkeypatch.setattr(coordinator, "clock", lambda: time.time() + 60)
        own = [await save() for _ in range(3)]
        assert (await snapshots_s3.fetch(coordinator, older)).uploaded is False
        assert not await snapshots_s3.delete(coordinator, older)
        assert (await original.contents(), {*await snapshots_s3.stored(coordinator)}) == (before, {*own[1:]})

        copy = snapshots_s3.bucket(coordinator)
        with pytest.raises(Refused) as refusal:
            await find("s3://backups/prod", "both")
        assert all(f"{str(each).rstrip('/')} " in refusal.value.hint for each in (original, copy))
        assert (await find(original, "original")).name.startswith(str(original))
        for each in before:
            await original.remove(each.name)
        with pytest.raises(Refused):
            await find("s3://backups/prod", "only the copy")
        plan = await prepare(cluster, "new2", "192.0.2.10", source=str(copy), s3_endpoint=store.endpoint)
        assert (str(copy) in plan.consequences[0], "new1 (192.0.2.9)" in plan.consequences[1]) == (True, True)


async def test_a_forged_backup_is_told_from_the_clusters_own(cluster: Running, tmp_path: Path) -> None:
    async def unverified(secret: str, *trusted: str) -> bool:
        shutil.rmtree(tmp_path / "described", ignore_errors=True)
        source = restore_cluster.BackupSource(str(file))
        found = await restore_cluster.describe_backup(tmp_path / "described", source, secret, trusted)
        return bool(found.unverified)

    coordinator, file = cluster.world.coordinator, cluster.world.directory / "backup.tar"
    first = coordinator.pki.ca_cert_hash
    coordinator.pki.ensure_next_fleet_ca()
    second = coordinator.pki.all_ca_cert_hashes()[-1]
    await back_up(cluster)
    assert [await unverified(KEY, *each) for each in ((), (first,), (second,))] == [True, False, False]
    forge(file, file, KEY)
    assert await unverified(KEY), "it may be the only backup"
    for each in (first, second):
        with pytest.raises(Refused):
            await prepare(cluster, ca_cert_hashes=(each,))
    file.unlink()  # a backup does not replace a file that lacks the ID of its cluster
    await backup.save(coordinator.directory, file, "passphrase")
    assert not await unverified("passphrase")


async def test_the_newest_backup_in_s3_is_the_one_that_the_cluster_saved_last(
    cluster: Running, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async def chosen(*trusted: str) -> str:
        shutil.rmtree(tmp_path / "found", ignore_errors=True)
        found = await snapshots_s3.download_backup("s3://backups", store.endpoint, tmp_path / "found", KEY, trusted)
        return found.name.rpartition("/")[2]

    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "kubefort")
    directory, own = cluster.world.directory, cluster.world.coordinator.pki.ca_cert_hash
    for name in ("y-renamed.tar", "newest.tar"):
        await back_up(cluster, name)
    forge(directory / "newest.tar", directory / "z-forged.tar", KEY)
    (directory / "z-empty.tar").touch()
    (directory / "z-junk.tar").write_bytes(b"junk" * 1000)
    with s3.serving() as store:
        bucket = Bucket(store, "cluster", s3_keys.of_user())
        for name in ("newest", "y-renamed", "z-empty", "z-junk"):
            await bucket.put(directory / f"{name}.tar")
        assert await chosen() == "newest.tar"
        await bucket.put(directory / "z-forged.tar")
        assert await chosen(own) == "newest.tar"
        with pytest.raises(Refused) as refusal:
            await chosen()
        assert own in refusal.value.hint


@pytest.mark.parametrize(
    "name", ["prod", "prod/z-cut.tar", "prod/z-nested.tar", "prod/z-locked.tar", "prod/a-locked.tar"]
)
async def test_another_object_in_s3_does_not_displace_the_newest_backup(
    cluster: Running, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, name: str
) -> None:
    """The objects have the name of the prefix, only the state of the backup, endless tar headers, or deny reading."""

    async def read(bucket: Bucket, stored: S3Object, size: int) -> bytes:
        if "locked" in stored.name:
            raise KubefortError("InvalidObjectState")
        return await really_read(bucket, stored, size)

    really_read, genuine = Bucket.read, cluster.world.directory / "backup.tar"
    monkeypatch.setattr(Bucket, "read", read)
    for variable in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(variable, "kubefort")
    await back_up(cluster)
    content, other, header = genuine.read_bytes(), tmp_path / name.rpartition("/")[2], tarfile.TarInfo("name")
    other.write_bytes(content[: backup_file.state_end(content[: tarfile.BLOCKSIZE], "")])
    if "nested" in name:
        header.type = tarfile.GNUTYPE_LONGNAME
        backup_file.write(other, None, encryption.encrypt(gzip.compress(header.tobuf() * 3000), PUBLIC))
    with s3.serving() as store:
        uploads = [(genuine, "prod"), (other, name.rpartition("/")[0])]
        for file, directory in reversed(uploads) if "a-locked" in name else uploads:
            await Bucket(replace(store, prefix=""), directory, s3_keys.of_user()).put(file)
        found = snapshots_s3.download_backup("s3://backups/prod", store.endpoint, tmp_path / "found", KEY, ())
        if "z-locked" in name:  # it may be the newest
            with pytest.raises(Refused) as refusal:
                await found
            assert "s3://backups/prod/backup.tar" in refusal.value.hint
        else:
            assert (await found).name == "s3://backups/prod/backup.tar"


def test_a_recipient_with_a_typo_is_invalid() -> None:
    def problems(key: str) -> list[str]:
        cluster = Cluster("v1.36.2", etcd_snapshots=EtcdSnapshots(recipients=(key,)))
        return [str(each) for each in validate(cluster) if each.path.startswith("etcdSnapshots")]

    typo = PUBLIC[:-1] + ("q" if PUBLIC[-1] != "q" else "p")
    assert [len(problems(key)) for key in (PUBLIC, typo, KEY)] == [0, 1, 1]
    assert KEY not in problems(KEY)[0]
