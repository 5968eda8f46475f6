"""One backup brings back the whole cluster on a new host, from a file or from an S3 server on loopback (moto)."""

import contextlib
import datetime
import gzip
import shutil
import tarfile

import pytest
from kubefort.config.validation import validate
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model import document
from kubefort.model.hosts.spec import RebootSpec
from kubefort.model.network.bgp import Bgp, BgpPeer
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.operations.etcd_operation import SnapshotArguments
from kubefort.model.operations.operation import ConfigureArguments, StoreArguments
from kubefort.model.operations.restore import RestoreClusterArguments, RestoreRequest
from kubefort.model.reports.overview import Overview
from kubefort.model.settings.cluster import Cluster, EtcdSnapshots, VirtualIP
from kubefort.model.settings.host_files import secret_name, sources
from kubefort.pki import identity
from kubefort_coordinator.core import coordinators as replication
from kubefort_coordinator.core.api.authorization import Caller, awaits_confirmation
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.pki import operators
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings
from kubefort_coordinator.core.util import disk_space, encryption
from kubefort_coordinator.lifecycle.backups import (
    backup,
    backup_coverage,
    backup_file,
    s3_keys,
    schedule,
    snapshots,
    snapshots_s3,
)
from kubefort_coordinator.lifecycle.backups.records import SNAPSHOT_TABLE
from kubefort_coordinator.lifecycle.backups.s3 import Bucket
from kubefort_coordinator.lifecycle.restore import prepare as restore_cluster
from kubefort_coordinator.main import setup
from kubefort_coordinator.registry import with_features
from msgspec.structs import replace

from tests.explore import rpc
from tests.explore.bundles import bundle
from tests.explore.host import Host
from tests.explore.objects import pod
from tests.explore.restores import (
    KEY,
    PUBLIC,
    admit_root,
    confirm,
    coordinator_stopped,
    enrol_with_empty_disk,
    forge,
    lose_hosts,
)
from tests.explore.simulation import VIP
from tests.explore.templates import NEW, OLD
from tests.support.coordinator.kinds import OPERATION_TYPES
from tests.support.kfctl.fixes import sent
from tests.support.servers import s3

CONTROL_PLANES = ("cp1", "cp2", "cp3")
LEASE = b"/registry/masterleases/192.0.2.1"


@pytest.fixture
def cluster(simulate):
    """Return three control-plane hosts at 192.0.2.1 to .3, and a worker."""
    return simulate(3, 1, vip=None)


@pytest.fixture(scope="module")
def server():
    with s3.serving() as settings:
        yield settings


@pytest.fixture
def store(server, monkeypatch):
    """Yield an empty store, for which the user has keys."""
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "kubefort")
    yield server
    s3.empty(server)


def change(cluster, **settings):
    coordinator = cluster.coordinator
    coordinator.publisher.update_cluster(cluster=replace(coordinator.records.require_cluster().cluster, **settings))


def join_w2(cluster):
    cluster.join("w2")
    assert cluster.finish().error == ""


def back_up(cluster, name="backup.tar"):
    return cluster.do(backup.save(cluster.coordinator.directory, cluster.directory / name, PUBLIC))


def prepare(cluster, name="new1", address="192.0.2.9", **changes):
    directory = cluster.directory
    if not (directory / "bundle").exists():
        bundle(directory / "bundle", OLD)
    facts, network = new_machine(name, address).facts, f"{address.rpartition('.')[0]}.0/24"
    request = RestoreRequest(str(directory / "backup.tar"), facts, (network,), (str(directory / "bundle"),))
    shutil.rmtree(directory / "prepared", ignore_errors=True)
    return cluster.do(restore_cluster.prepare(directory / "prepared", replace(request, **changes), KEY))


def new_machine(name, address):
    return Host(name, address, other_facts={"machine_id": "new-machine"})


def lose_control_plane(cluster):
    """The workers are away until the restore has ended."""
    cluster.stop_agent(*(host.name for host in cluster.hosts))
    lose_hosts(cluster, *(host.name for host in cluster.hosts if host.spec.is_control_plane))


def start_restore(cluster, plan):
    """Do what kfctl does with a plan, and return the new host."""
    with coordinator_stopped(cluster) as state:
        shutil.rmtree(state)
        (cluster.directory / "prepared").rename(state)
    admit_root(cluster)
    host = new_machine(plan.request.facts.hostname, plan.request.facts.address)
    assert enrol_with_empty_disk(cluster, host) == "", "no join may start"
    return host


def restore(cluster, plan):
    lose_control_plane(cluster)
    start_restore(cluster, plan)
    assert cluster.finish(plan.operation).error == ""


@pytest.mark.parametrize(("name", "address"), [("new1", "192.0.2.9"), ("cp2", "192.0.2.9"), ("new1", "192.0.2.1")])
def test_the_new_host_replaces_the_control_plane(cluster, name, address):
    cluster.api.add(pod("a", "cp3"))
    cluster.etcd.data.keys[LEASE] = b"", 1
    assert back_up(cluster) is None
    cidrs = cluster.host("cp2").spec.node.pod_cidrs
    plan = prepare(cluster, name, address)
    restore(cluster, plan)
    coordinator, host = cluster.coordinator, cluster.host(name)
    assert ([member.name for member in coordinator.hosts.members()], plan.workers) == (["w1", name], ("w1",))
    assert {write.name for write in cluster.writes if str(write).startswith("DELETE nodes")} == {*CONTROL_PLANES} - {
        name
    }
    assert (cluster.api.get("pods", "a", "default"), LEASE in cluster.etcd.data.keys) == (None, False)
    (snapshot,) = snapshots.usable(coordinator)
    sources = {spec.etcd.restore.snapshot for spec in host.specs if spec.etcd and spec.etcd.restore}
    assert (sources, host.spec.cluster.endpoint) == ({snapshot.data}, f"{address}:6443")
    assert (host.spec.node.pod_cidrs == cidrs) == (name == "cp2"), "the pod CIDR of a Node is immutable"
    assert not coordinator.records.is_unconfirmed()
    with pytest.raises(Refused):
        OPERATION_TYPES["restore"].admission.check(RestoreClusterArguments(name), coordinator)


def test_the_operators_of_a_restored_cluster_wait_for_root(cluster):
    def may_act(who):
        try:
            return bool(cluster.call("CreateToken", who, role="control-plane").token)
        except Refused:
            return False

    def advice():
        overview = document.decode(cluster.call("GetOverview", alice).overview, Overview, "")
        return [(one.reason, one.severity) for one in sent(overview) if one.reason.endswith("NotConfirmed")]

    alice, mallory = (cluster.add_operator(name, "admin") for name in ("alice", "mallory"))
    back_up(cluster)
    restore(cluster, prepare(cluster))
    records = cluster.coordinator.records
    assert not records.is_unconfirmed(), "snapshots and repairs do not wait"
    assert [may_act(who) for who in (alice, mallory, cluster.admin_config)] == [False, False, True]
    assert advice() == [("OperatorsNotConfirmed", "warning")]
    callers = (Caller(identity.AGENTS, name, "192.0.2.77") for name in ("new1", "w1"))
    assert [awaits_confirmation(caller, records) for caller in callers] == [False, True]
    with pytest.raises(Refused):
        cluster.call("StartOperation", mallory, kind="confirm-restore", arguments=b"{}")
    operators.set_role(records, "mallory", None, force=False, dry_run=False)
    assert confirm(cluster).error == ""
    assert (may_act(alice), may_act(mallory), advice()) == (True, False, [])


def test_one_coordinator_runs_until_the_operators_are_confirmed(cluster):
    """The key that root shares on several coordinators is in the backup too, so root could not confirm there."""
    coordinator = cluster.coordinator
    coordinator.records.put_settings(CoordinatorSettings("192.0.2.1"))
    before = replication.blocker(coordinator)
    OPERATION_TYPES["store"].admission.check(StoreArguments("etcd"), coordinator)
    coordinator.publisher.update_cluster(operators_unconfirmed=True)
    assert replication.blocker(coordinator) not in (None, before)
    with pytest.raises(Refused):
        OPERATION_TYPES["store"].admission.check(StoreArguments("etcd"), coordinator)


@pytest.mark.parametrize("removed", [False, True])
def test_a_taint_removed_with_kubectl_stays_removed_on_a_new_host(cluster, removed):
    if removed:
        cluster.api.patch("nodes", cluster.node("cp2"), {"spec": {"taints": []}})
    back_up(cluster)
    restore(cluster, prepare(cluster))
    assert bool(cluster.node("new1")["spec"].get("taints")) != removed


@pytest.mark.parametrize("rotated", [False, True])
def test_a_worker_that_changed_later_is_reverted_unless_it_has_newer_keys(cluster, rotated):
    back_up(cluster)
    join_w2(cluster)
    change(cluster, kubelet={"maxPods": 42})
    cluster.wait(10)
    cluster.stop_agent("w1")
    worker = cluster.host("w1")
    worker.spec = replace(worker.spec, key_versions={"kubernetes": (2,)} if rotated else {})
    restore(cluster, prepare(cluster))
    cluster.start_agent("w1")
    coordinator = cluster.coordinator
    assert ("maxPods" in worker.spec.cluster.kubelet) == rotated
    assert coordinator.terms.may_send_spec("w1") != rotated
    assert ("key_versions" in coordinator.terms.diverged_fields("w1")) == rotated


def test_a_host_with_a_lost_name_gets_its_bgp_peer_and_password(cluster):
    source = cluster.coordinator.pki.store_file(b"password")
    peer = BgpPeer("192.0.2.254", 65001, hosts=(*CONTROL_PLANES, "w1"), password_file=source)
    change(cluster, bgp=Bgp(65010, (peer,), announce_pod_ranges=True))
    back_up(cluster)
    with pytest.raises(Refused) as refusal:
        prepare(cluster)
    assert "cp2" in refusal.value.hint
    restore(cluster, prepare(cluster, "cp2"))
    (name,) = map(secret_name, sources(cluster.coordinator.publisher.spec("cp2").cluster))
    assert cluster.coordinator.credentials.secret(name, "cp2") == b"password"


def test_another_network_needs_new_addresses(simulate):
    cluster = simulate(3, 1)
    cluster.coordinator.pki.ensure_service_key(1)
    pool = ServiceLoadBalancer(("192.0.2.200-192.0.2.210",))
    change(cluster, service_load_balancer=pool)
    back_up(cluster)
    with pytest.raises(Refused) as refusal:
        prepare(cluster, address="198.51.100.9")
    assert "--vip and --service-addresses" in refusal.value.hint
    new = {"address": "198.51.100.9", "service_addresses": ("198.51.100.200",)}
    with pytest.raises(InvalidInput):
        prepare(cluster, vip="nonsense", **new)
    plan = prepare(cluster, vip="198.51.100.100", **new)
    assert (plan.spec.cluster.endpoint, plan.workers) == ("198.51.100.100:6443", ("w1",))
    setup(cluster.directory / "prepared", "198.51.100.9", None, None)
    records = with_features(Coordinator(cluster.directory / "prepared")).records
    assert (records.require_host("w1").left_behind, records.settings().moved) == (True, True)
    with pytest.raises(Refused, match="virtual IP"):
        prepare(cluster, address=VIP)


def test_a_host_with_a_lost_address_on_lo_is_on_the_same_network(simulate):
    cluster = simulate(3, 1)
    change(cluster, vip=VirtualIP(VIP, "eth0", transport="multicast"))
    back_up(cluster)
    plan = prepare(cluster, address="192.0.2.1", networks=("172.21.11.0/31",))
    assert plan.spec.cluster.vip == VirtualIP(VIP, "eth0", transport="multicast")
    with contextlib.closing(with_features(Coordinator(cluster.directory / "prepared"))) as restored:
        assert not restored.records.require_host("w1").left_behind


def test_an_external_etcd_keeps_its_data_and_three_coordinators_become_one(simulate):
    cluster = simulate(1, 2)
    member = cluster.host("cp1").member
    cluster.etcd.data.keys[LEASE] = b"", 1
    lose_control_plane(cluster)
    member.peer_url = "https://192.0.2.50:2380"
    member.start("external", "3.6.13")
    cluster.hosts.append(Host("external", "192.0.2.50", member=member))
    change(cluster, external_etcd=("https://192.0.2.50:2379",), store="etcd")
    back_up(cluster)
    plan = prepare(cluster)
    host = start_restore(cluster, plan)
    host.member = member  # the one that its API server uses
    assert cluster.finish(plan.operation).error == ""
    assert ({spec.etcd for spec in host.specs}, plan.spec.store_epoch) == ({None}, 0)
    assert LEASE in member.raft.data.keys


def test_the_bundle_must_have_the_version_and_another_build_pauses_the_workers(cluster, tmp_path):
    back_up(cluster)
    plan = prepare(cluster, bundles=(str(bundle(tmp_path / "newer", NEW)),))
    assert (plan.missing_bundles, plan.operation) == ((OLD,), "")
    manifest = bundle(tmp_path / "rebuilt", OLD) / "manifest.json"
    manifest.write_text(manifest.read_text().replace(f"pause:{OLD}", "pause:other"))
    prepare(cluster, bundles=(str(manifest.parent),))
    assert with_features(Coordinator(cluster.directory / "prepared")).hosts.is_paused("w1")


@pytest.mark.parametrize("damage", ["cut", "flipped", "swapped"])
def test_a_damaged_backup_is_refused(cluster, tmp_path, damage):
    back_up(cluster)
    file = cluster.directory / "backup.tar"
    content = bytearray(file.read_bytes())
    start = content.rindex(b"age-encryption.org/v1")
    if damage == "swapped":
        state = encryption.encrypt(backup_file.archive(backup_file.read_state(file, KEY)), PUBLIC)
        (tmp_path / "plain").write_text("other etcd data")
        encryption.encrypt_file(tmp_path / "plain", tmp_path / "other", cluster.coordinator.pki.snapshot_key)
        backup_file.write(file, tmp_path / "other", state)
    else:
        content[start + 20] ^= 1
        file.write_bytes(content[: start + 20] if damage == "cut" else content)
    with pytest.raises(InvalidInput, match=f"{file} is damaged"):
        prepare(cluster, bundles=())  # a dry run has no bundle, and a real one should not download it first


def test_a_full_disk_is_reported_before_the_backup_is_unpacked(cluster, monkeypatch):
    back_up(cluster)
    monkeypatch.setattr(disk_space, "RESERVE_BYTES", 1 << 60)
    with pytest.raises(KubefortError, match="MiB free"):
        prepare(cluster)
    assert not [*(cluster.directory / "prepared").iterdir()]


def test_workers_get_no_request_of_an_operation_that_ran_during_the_backup(cluster):
    publisher = cluster.coordinator.publisher
    join_w2(cluster)
    publisher.update_host("w2", leaving=True)
    cluster.stop_agent("w1")
    publisher.update_host("w1", reboot_request=RebootSpec(1, "update"), containerd="2.2.0")
    back_up(cluster)
    assert prepare(cluster).workers == ("w1",)
    spec = with_features(Coordinator(cluster.directory / "prepared")).publisher.spec("w1")
    assert (spec.reboot, spec.containerd) == (None, "")


def test_without_etcd_a_backup_warns_and_replaces_no_file(cluster):
    def down(*_):
        raise rpc.failure("Connection refused")

    coordinator, etcd = cluster.coordinator, cluster.etcd
    etcd.intercept = down
    with pytest.raises(Refused):
        back_up(cluster)
    file = cluster.directory / "backup.tar"
    assert cluster.do(backup.save(coordinator.directory, file, PUBLIC, allow_missing_etcd_data=True))
    with pytest.raises(Refused, match="no etcd snapshot"):
        prepare(cluster)
    with pytest.raises(Refused):
        back_up(cluster)
    file.unlink()
    etcd.intercept = None
    cluster.do(snapshots.create(coordinator, "earlier"))
    etcd.intercept = down
    assert "earlier" in str(back_up(cluster))
    assert any("earlier" in step for step in prepare(cluster).steps)


def test_a_backup_is_also_a_snapshot_for_the_running_cluster(cluster):
    back_up(cluster)
    assert cluster.do(snapshots.add(cluster.coordinator, cluster.directory / "backup.tar")).verified


def test_with_recipients_snapshots_are_backups_that_stay_current_and_restore_from_s3(cluster, store):
    def save():
        assert cluster.run("etcd-snapshot", SnapshotArguments()).error == ""
        return SNAPSHOT_TABLE.all(coordinator.records)[-1].artifact.name

    coordinator = cluster.coordinator
    (coordinator.directory / "s3-credentials").write_text(s3.CREDENTIALS)
    where = {"source": "s3://backups/prod", "s3_endpoint": store.endpoint}
    change(cluster, etcd_snapshots=EtcdSnapshots(s3=store))
    save()
    assert not schedule.backup_due(coordinator)
    with pytest.raises(InvalidInput, match=r"s3://backups/prod/.* contains no coordinator state"):
        prepare(cluster, **where)

    recipients = (encryption.public_key(encryption.new_key()), PUBLIC)
    settings = EtcdSnapshots(retention=2, s3=store, recipients=recipients)
    assert cluster.run("configure", ConfigureArguments(fields={"etcd_snapshots": settings})).error == ""
    assert schedule.backup_due(coordinator)
    older = save()
    assert (schedule.backup_due(coordinator), SNAPSHOT_TABLE.all(coordinator.records)[-1].backup) == (False, True)
    join_w2(cluster)
    assert schedule.backup_due(coordinator)
    newest = save()
    last = backup_coverage.last_backup(coordinator.directory, coordinator.records)
    assert last is not None
    assert (last.changed, last.missing_keys) == ((), ())

    plan = prepare(cluster, **where)
    url = plan.consequences[0].rpartition(" ")[2]
    assert (url.endswith(newest), plan.workers) == (True, ("w1", "w2"))
    assert prepare(cluster, **where | {"source": url.replace(newest, older)}).workers == ("w1",)
    with pytest.raises(Refused, match="no backup"):
        prepare(cluster, **where | {"source": "s3://backups/pro"})
    other = Bucket(store, "other-cluster", s3_keys.of_user())
    cluster.do(other.put(snapshots.directory(coordinator) / newest))
    with pytest.raises(Refused, match="several clusters"):
        prepare(cluster, **where)


def test_a_restored_copy_has_its_own_place_in_s3(cluster, store, monkeypatch, tmp_path):
    def save():
        assert cluster.run("etcd-snapshot", SnapshotArguments()).error == ""
        return SNAPSHOT_TABLE.all(cluster.coordinator.records)[-1].name

    def find(url, directory):
        return cluster.do(snapshots_s3.download_backup(str(url), store.endpoint, tmp_path / directory, KEY, ()))

    (cluster.coordinator.directory / "s3-credentials").write_text(s3.CREDENTIALS)
    change(cluster, etcd_snapshots=EtcdSnapshots(retention=2, s3=store, recipients=(PUBLIC,)))
    older, _ = save(), save()
    original = Bucket(store, snapshots_s3.bucket(cluster.coordinator).directory, s3_keys.of_user())
    before = cluster.do(original.contents())
    find("s3://backups/prod", "once")
    with monkeypatch.context() as patched:
        patched.delattr(Bucket, "get")
        plan = prepare(cluster, source="s3://backups/prod", downloads=str(tmp_path / "once"))
    assert "cp1 (192.0.2.1)" in plan.consequences[1]

    restore(cluster, plan)
    coordinator = cluster.coordinator
    cluster.wait(60)
    own = [save() for _ in range(3)]
    assert cluster.do(snapshots_s3.fetch(coordinator, older)).uploaded is False
    assert not cluster.do(snapshots_s3.delete(coordinator, older))
    assert (cluster.do(original.contents()), {*cluster.do(snapshots_s3.stored(coordinator))}) == (before, {*own[1:]})

    copy = snapshots_s3.bucket(coordinator)
    with pytest.raises(Refused) as refusal:
        find("s3://backups/prod", "both")
    assert all(f"{str(each).rstrip('/')} " in refusal.value.hint for each in (original, copy))
    assert find(original, "original").name.startswith(str(original))
    for each in before:
        cluster.do(original.remove(each.name))
    with pytest.raises(Refused):
        find("s3://backups/prod", "only the copy")
    plan = prepare(cluster, "new2", "192.0.2.10", source=str(copy), s3_endpoint=store.endpoint)
    assert (str(copy) in plan.consequences[0], "new1 (192.0.2.9)" in plan.consequences[1]) == (True, True)


def test_a_forged_backup_is_told_from_the_clusters_own(cluster, tmp_path):
    def unverified(secret, *trusted):
        shutil.rmtree(tmp_path / "described", ignore_errors=True)
        source = restore_cluster.BackupSource(str(file))
        found = cluster.do(restore_cluster.describe_backup(tmp_path / "described", source, secret, trusted))
        return bool(found.unverified)

    coordinator, file = cluster.coordinator, cluster.directory / "backup.tar"
    first = coordinator.pki.ca_cert_hash
    coordinator.pki.ensure_next_fleet_ca()
    second = coordinator.pki.all_ca_cert_hashes()[-1]
    back_up(cluster)
    assert [unverified(KEY, *each) for each in ((), (first,), (second,))] == [True, False, False]
    forge(file, file)
    assert unverified(KEY), "it may be the only backup"
    for each in (first, second):
        with pytest.raises(Refused):
            prepare(cluster, ca_cert_hashes=(each,))
    file.unlink()  # a backup does not replace a file that lacks the ID of its cluster
    cluster.do(backup.save(coordinator.directory, file, "passphrase"))
    assert not unverified("passphrase")


def test_the_newest_backup_in_s3_is_the_one_that_the_cluster_saved_last(cluster, store, monkeypatch, tmp_path):
    def chosen(*trusted):
        shutil.rmtree(tmp_path / "found", ignore_errors=True)
        found = cluster.do(
            snapshots_s3.download_backup("s3://backups", store.endpoint, tmp_path / "found", KEY, trusted)
        )
        return found.name.rpartition("/")[2]

    def utcnow():
        return datetime.datetime.fromtimestamp(cluster.now, datetime.UTC).replace(tzinfo=None)

    monkeypatch.setattr("moto.s3.models.utcnow", utcnow)  # no backup counts as newer than its upload
    directory, own = cluster.directory, cluster.coordinator.pki.ca_cert_hash
    for name in ("y-renamed.tar", "newest.tar"):
        back_up(cluster, name)
        cluster.wait(60)
    forge(directory / "newest.tar", directory / "z-forged.tar")
    (directory / "z-empty.tar").touch()
    (directory / "z-junk.tar").write_bytes(b"junk" * 1000)
    bucket = Bucket(store, "cluster", s3_keys.of_user())
    for name in ("newest", "y-renamed", "z-empty", "z-junk"):
        cluster.do(bucket.put(directory / f"{name}.tar"))
        cluster.wait(60)
    assert chosen() == "newest.tar"
    cluster.do(bucket.put(directory / "z-forged.tar"))
    assert chosen(own) == "newest.tar"
    with pytest.raises(Refused) as refusal:
        chosen()
    assert own in refusal.value.hint


def test_a_clock_that_is_ahead_still_orders_the_uploads_of_one_second(cluster, store, monkeypatch, tmp_path):
    yesterday = datetime.datetime.fromtimestamp(cluster.now - 86400, datetime.UTC).replace(tzinfo=None)
    monkeypatch.setattr("moto.s3.models.utcnow", lambda: yesterday)
    bucket = Bucket(store, "cluster", s3_keys.of_user())
    for name in ("a.tar", "b.tar"):
        back_up(cluster, name)
        cluster.do(bucket.put(cluster.directory / name))
        cluster.wait(60)
    found = cluster.do(snapshots_s3.download_backup("s3://backups", store.endpoint, tmp_path / "found", KEY, ()))
    assert found.name.endswith("/b.tar")


@pytest.mark.parametrize(
    "name", ["prod", "prod/z-cut.tar", "prod/z-nested.tar", "prod/z-locked.tar", "prod/a-locked.tar"]
)
def test_another_object_in_s3_does_not_displace_the_newest_backup(cluster, store, monkeypatch, tmp_path, name):
    """The objects have the name of the prefix, only the state of the backup, endless tar headers, or deny reading."""

    async def read(bucket, stored, size):
        if "locked" in stored.name:
            raise KubefortError("InvalidObjectState")
        return await really_read(bucket, stored, size)

    really_read, genuine = Bucket.read, cluster.directory / "backup.tar"
    monkeypatch.setattr(Bucket, "read", read)
    back_up(cluster)
    content, other, header = genuine.read_bytes(), tmp_path / name.rpartition("/")[2], tarfile.TarInfo("name")
    other.write_bytes(content[: backup_file.state_end(content[: tarfile.BLOCKSIZE], "")])
    if "nested" in name:
        header.type = tarfile.GNUTYPE_LONGNAME
        backup_file.write(other, None, encryption.encrypt(gzip.compress(header.tobuf() * 3000), PUBLIC))
    uploads = [(genuine, "prod"), (other, name.rpartition("/")[0])]
    for file, directory in reversed(uploads) if "a-locked" in name else uploads:
        cluster.do(Bucket(replace(store, prefix=""), directory, s3_keys.of_user()).put(file))
    found = snapshots_s3.download_backup("s3://backups/prod", store.endpoint, tmp_path / "found", KEY, ())
    if "z-locked" in name:  # it may be the newest
        with pytest.raises(Refused) as refusal:
            cluster.do(found)
        assert "s3://backups/prod/backup.tar" in refusal.value.hint
    else:
        assert cluster.do(found).name == "s3://backups/prod/backup.tar"


def test_a_recipient_with_a_typo_is_invalid():
    def problems(key):
        cluster = Cluster("v1.36.2", etcd_snapshots=EtcdSnapshots(recipients=(key,)))
        return [str(each) for each in validate(cluster) if each.path.startswith("etcdSnapshots")]

    typo = PUBLIC[:-1] + ("q" if PUBLIC[-1] != "q" else "p")
    assert [len(problems(key)) for key in (PUBLIC, typo, KEY)] == [0, 1, 1]
    assert KEY not in problems(KEY)[0]
