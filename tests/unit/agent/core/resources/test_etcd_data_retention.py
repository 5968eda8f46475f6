"""The agent renames etcd data, lists the old copies, and deletes nothing that it did not create."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest
from kubefort import findings
from kubefort.errors import KubefortError
from kubefort.system import files
from kubefort.system.paths import ETCD_DATA
from kubefort_agent.core.reconcile.ledger import Ledger
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.resources.directory import Directory
from kubefort_agent.core.resources.etcd_data import EtcdData
from kubefort_agent.core.resources.etcd_origin import EtcdOrigin
from kubefort_agent.core.resources.undo import RemoveCoordinator
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.health.disks import EtcdDataWatcher
from kubefort_agent.features.health.kept_data import ABANDONED_AFTER_S, KeptDataWatcher
from kubefort_agent.features.preflight import disks
from kubefort_agent.system import Host
from kubefort_agent.system.etcd_wal import FIRST

from tests.support.agent.reconciler import SPEC, Life, Wanted, file, stage
from tests.support.agent.specs import MASTER

Place = Callable[[str, str], Path]
DB = "/var/lib/etcd/member/snap/db"
CONTROL_PLANE = (Directory(ETCD_DATA, 0o700), EtcdData())


def databases(host: Host) -> list[str]:
    return sorted(path.read_text() for path in host.path(ETCD_DATA).glob("*/snap/db"))


async def test_a_missing_marker_does_not_delete_the_live_member(host: Host, place: Place) -> None:
    origin = EtcdOrigin("abc", "cp1", "https://192.0.2.1:2380")
    place(DB, "old")
    await origin.apply(host)
    live = place(DB, "live")
    host.path(ETCD_DATA / "kubefort-membership").unlink()
    await origin.apply(host)
    assert databases(host) == ["live", "old"]
    assert (live.exists(), await origin.diff(host)) == (True, ())


async def test_a_member_with_an_unreadable_log_can_be_rebuilt(host: Host, place: Place) -> None:
    damaged, log = place(DB, "damaged"), place(f"/var/lib/etcd/member/wal/{FIRST}", "")
    log.unlink()
    log.symlink_to("/proc/self/mem")  # Reading at offset 0 fails with EIO, like a bad sector.
    await EtcdOrigin("abc", "cp1", "").apply(host)
    assert (damaged.exists(), databases(host)) == (False, ["damaged"])


async def test_old_copies_are_all_kept_and_listed(host: Host, place: Place) -> None:
    report, warnings = StatusReporter("n1", host.root), []
    for number in range(5):
        place(DB, str(number))
        await EtcdOrigin(f"token{number}", "cp1", "").apply(host)
        await EtcdDataWatcher(Scope(host, report, lambda: None)).check_and_report()
        warnings += [*report.status().warnings]
    assert databases(host) == [*"01234"]
    assert [each.name for each in warnings] == ["EtcdOldData"] * 2 + ["EtcdOldDataLimit"] * 3
    assert all(f"member.before-token{number}" in warnings[-1].message for number in range(5))


async def test_other_kept_data_is_reported_once_it_is_large(host: Host, place: Place) -> None:
    watcher = KeptDataWatcher(Scope(host, StatusReporter("n1", host.root), lambda: None))
    os.truncate(place("/var/lib/kubefort/coordinator/retired-1/snapshots/a.tar", ""), findings.LARGE_BYTES - 1)
    os.truncate(place("/var/lib/kubefort/snapshots/current.tar", ""), findings.LARGE_BYTES)
    assert not await watcher.check()
    place("/etc/kubernetes.reset-1/admin.conf", "x")
    (warning,) = await watcher.check() or ()
    assert warning.name == "KeptDataLarge"
    assert "/var/lib/kubefort/coordinator/retired-1 " in warning.message
    assert "/etc/kubernetes.reset-1 " in warning.message


async def test_earlier_kubelet_certificates_count_but_not_the_current_one(host: Host, place: Place) -> None:
    watcher = KeptDataWatcher(Scope(host, StatusReporter("n1", host.root), lambda: None))
    earlier = "/var/lib/kubelet/pki/kubelet-client-2026-01-01-00-00-00.pem"
    current = "/var/lib/kubelet/pki/kubelet-client-2027-01-01-00-00-00.pem"
    os.truncate(place(earlier, ""), findings.LARGE_BYTES)
    place(current, "in use")
    assert not await watcher.check()  # without the link, any of them may be the one to repair it with

    files.link(host.path("/var/lib/kubelet/pki/kubelet-client-current.pem"), current)
    (warning,) = await watcher.check() or ()
    assert earlier in warning.message
    assert "current" not in warning.message
    assert current not in warning.message


async def test_only_abandoned_temporary_files_are_deleted(
    host: Host, place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0.0
    watcher = KeptDataWatcher(Scope(host, StatusReporter("n1", host.root), lambda: None, clock=lambda: now))
    with monkeypatch.context() as killed_before_rename:
        killed_before_rename.setattr(os, "replace", lambda *_: None)
        files.write(host.path("/var/lib/kubefort/secrets/pki/ca.key"), "key")
    (abandoned_file,) = host.path("/var/lib/kubefort/secrets/pki").iterdir()
    abandoned = [abandoned_file, place("/var/lib/kubefort/coordinator/.backup-1/kubefort.db", "")]
    kept = [place("/var/lib/kubefort/secrets/.ca.key.sha256", ""), place("/etc/kubernetes/.a.12345678.tmp", "")]
    await watcher.check()
    assert all(path.exists() for path in abandoned)

    now += ABANDONED_AFTER_S
    kept.append(place("/var/lib/kubefort/.spec.json.12345678.tmp", "still being written"))
    await watcher.check()
    assert [path for path in abandoned + kept if path.exists()] == kept


async def test_copies_with_a_torn_log_are_kept_up_to_the_limit(host: Host, place: Place) -> None:
    for number in range(3):
        place(DB, str(number))
        place(f"/var/lib/etcd/member/wal/{FIRST}", "")
        await EtcdData().apply(host)
    assert databases(host) == [*"012"]
    last = place(f"/var/lib/etcd/member/wal/{FIRST}", "")
    with pytest.raises(KubefortError):
        await EtcdData().apply(host)
    assert (last.exists(), databases(host)) == (True, [*"012"])


async def test_reset_of_a_worker_keeps_etcd_data_created_after_the_join(host: Host, place: Place) -> None:
    life = Life(host, Wanted(file("a")))
    await life.cycle(SPEC)
    theirs = place(DB, "theirs")
    assert await life.cycle(stage(generation=2, stage="absent"))
    assert theirs.read_text() == "theirs"


async def test_reset_of_a_control_plane_renames_its_member_each_time(host: Host, place: Place) -> None:
    for number in range(2):
        life = Life(host, Wanted(*CONTROL_PLANE))
        assert await life.cycle(stage(generation=2 * number + 1))
        place(DB, str(number))
        place("/var/lib/etcd/kubefort-membership", "abc")
        assert await life.cycle(stage(generation=2 * number + 2, stage="absent"))
        assert await disks.empty_directories(host, MASTER) == [], "the host can join again"
    assert databases(host) == ["0", "1"]


@pytest.mark.parametrize("entry", ["directory /var/lib/etcd", "etcd-data", "cluster"])
async def test_an_interrupted_reset_renames_the_member_and_leaves_other_files(
    host: Host, place: Place, monkeypatch: pytest.MonkeyPatch, entry: str
) -> None:
    life, drop = Life(host, Wanted(*CONTROL_PLANE)), Ledger.drop
    await life.cycle(SPEC)
    ours, theirs = place(DB, "ours"), place("/var/lib/etcd/backup.db", "theirs")

    def failing(ledger: Ledger, key: str) -> None:
        if key == entry:
            raise OSError("power cut")
        drop(ledger, key)

    with monkeypatch.context() as patch:
        patch.setattr(Ledger, "drop", failing)
        assert not await life.cycle(stage(generation=2, stage="absent"))
    life.start()
    assert await life.cycle()
    assert (ours.exists(), theirs.exists(), databases(host)) == (False, True, ["ours"])


@pytest.mark.parametrize("directory", ["/etc/kubernetes", "/etc/cni/net.d", "/usr/libexec/kubernetes"])
async def test_reset_moves_foreign_files_out_of_shared_directories(host: Host, place: Place, directory: str) -> None:
    life = Life(host, Wanted(file("kubernetes/ours")))
    await life.cycle(SPEC)
    theirs = place(f"{directory}/policy/audit.yaml", "theirs")
    assert await life.cycle(stage(generation=2, stage="absent"))
    kept = [path for path in host.root.glob("**/*.reset-*/**/*") if path.is_file()]
    assert (theirs.exists(), [path.read_text() for path in kept]) == (False, ["theirs"])


async def test_reset_of_an_adopted_host_keeps_its_data_but_not_kubeadm_credentials(host: Host, place: Place) -> None:
    for name in ("admin.conf", "pki/ca.key", "pki/etcd/peer.key", "tmp/kubeadm-backup-etcd/db"):
        place(f"/etc/kubernetes/{name}", name)
    place(DB, "kubeadm's")
    life = Life(host, Wanted(*CONTROL_PLANE))
    await life.cycle(stage(adopted=True))
    assert await life.cycle(stage(generation=2, stage="absent", adopted=True))
    assert [path.name for path in host.path("/etc").rglob("*") if path.is_file()] == ["db"]
    assert (host.path(DB).exists(), databases(host)) == (False, ["kubeadm's"])


async def test_removed_coordinator_keeps_the_keys_of_earlier_clusters(host: Host, place: Place) -> None:
    current, retired = (place(f"/var/lib/kubefort/coordinator/{name}/ca.key", "") for name in ("pki", "retired-1"))
    await RemoveCoordinator("kubefort-coordinator.service").run(host)
    assert (current.exists(), retired.exists()) == (False, True)


async def test_a_restored_coordinator_does_not_destroy_the_newer_state_of_a_replica(host: Host, place: Place) -> None:
    names = ["pki/snapshots.key", "replica.db", "replica.db-wal", "secrets/version-2/encryption-config"]
    for name in (*names, "bundles/v1.36.2/manifest.json"):
        place(f"/var/lib/kubefort/coordinator/{name}", name)
    life, kept = Life(host, Wanted()), host.path("/var/lib/kubefort/secrets/replaced/coordinator-0")
    for generation in (1, 2):
        await life.cycle(stage(generation=generation))
    assert not kept.exists()
    await life.cycle(stage(generation=3, term=7))
    await RemoveCoordinator("kubefort-coordinator.service").run(host)
    assert sorted(path.read_text() for path in kept.rglob("*") if path.is_file()) == names
