"""Data is recognized by its content, wherever it is. A disk that is not there is never taken for a first start."""

import shutil
from pathlib import Path

import pytest
from kubefort.disks import MARKER, DataDirectory, Disks, etcd_would_found
from kubefort.system import files
from kubefort.system.paths import DISK_RECORDS, ETCD_DATA, KUBELET, MANIFESTS
from kubefort_agent.core.resources.starts import RECORDS

from tests.support.agent.disks import FakeDisks

ETCD = DataDirectory("etcd", ETCD_DATA, ("kubelet",))
DATA = str(ETCD_DATA)


@pytest.fixture
def disks(tmp_path: Path) -> FakeDisks:
    return FakeDisks(tmp_path / "root")


def use(disks: FakeDisks, directory: DataDirectory = ETCD) -> None:
    disks.path(directory.path / "member/wal").mkdir(parents=True, exist_ok=True)
    Disks(disks.root).remember("cp1", directory)


def missing(disks: FakeDisks) -> list[tuple[str, str]]:
    return [(each.cause, each.mount) for each in Disks(disks.root).missing().values()]


@pytest.mark.parametrize("point", [DATA, "/var/lib", "/var"])
@pytest.mark.parametrize("listed", [True, False], ids=["fstab", "script"])
def test_data_is_missing_until_its_disk_is_mounted(disks: FakeDisks, point: str, listed: bool) -> None:
    disks.fstab(f"LABEL=a {point}/ ext4 nofail 0 2" if listed else "")
    disks.mount("a", point)
    use(disks)
    disks.unmount(point)
    Disks(disks.root).remember("cp1", ETCD)
    assert missing(disks) == [("Configured" if listed else "Unmounted", point)]
    assert [*disks.path(point).iterdir()] == []
    disks.mount("a", point)
    assert missing(disks) == []


def test_link_into_a_missing_disk_names_the_mount(disks: FakeDisks) -> None:
    disks.mount("a", "/my data")
    disks.path("/my data/etcd").mkdir()
    disks.path("/var/lib").mkdir(parents=True)
    disks.path(DATA).symlink_to("../../my data/etcd")
    use(disks)
    disks.unmount("/my data")
    assert missing(disks) == [("Link", "/my data")]
    disks.fstab(r"LABEL=a /my\040data ext4 nofail")
    assert missing(disks) == [("Configured", "/my data")]


@pytest.mark.parametrize("how", ["fstab", "unit"])
def test_disk_that_was_never_seen_is_waited_for_even_over_the_old_copy(disks: FakeDisks, how: str) -> None:
    use(disks)
    if how == "fstab":
        disks.fstab(f"/var/etcd-disk {DATA} none bind,nofail")
    else:
        (wants := disks.path("/etc/systemd/system/local-fs.target.wants")).mkdir(parents=True)
        (wants / "var-lib-etcd.mount").symlink_to("../var-lib-etcd.mount")
    assert missing(disks) == [("Configured", DATA)]


@pytest.mark.parametrize("line", [f"# a {DATA} ext4", f"a {DATA} ext4 noauto", f"a {DATA}2 ext4", "a / ext4", "junk"])
def test_other_fstab_entries_do_not_matter(disks: FakeDisks, line: str) -> None:
    use(disks)
    disks.fstab(line)
    assert missing(disks) == []


def test_data_can_move_to_a_disk_and_back_but_the_copy_left_behind_is_not_the_data(disks: FakeDisks) -> None:
    use(disks)
    shutil.copytree(disks.path(DATA), disks.disk("a"))
    disks.mount("a", DATA)
    assert missing(disks) == []
    use(disks)
    disks.unmount(DATA)
    assert missing(disks) == [("Unmounted", DATA)]
    shutil.copytree(disks.disk("a"), disks.path(DATA), dirs_exist_ok=True)
    assert missing(disks) == []


def test_data_is_recognized_without_its_marker_but_a_new_log_is_not(disks: FakeDisks) -> None:
    disks.mount("a", DATA)
    use(disks)
    disks.unmount(DATA)
    disks.path(f"{DATA}/member/wal").mkdir(parents=True)
    assert missing(disks) == [("Unmounted", DATA)]
    shutil.copytree(disks.disk("a") / "member", disks.path(f"{DATA}/member"), dirs_exist_ok=True)
    assert missing(disks) == []


def test_files_from_before_the_disk_are_not_the_data(disks: FakeDisks) -> None:
    disks.path(KUBELET).mkdir(parents=True)
    disks.path(KUBELET / "config.yaml").touch()
    disks.mount("a", str(KUBELET))
    use(disks, DataDirectory("kubelet", KUBELET))
    disks.unmount(str(KUBELET))
    assert missing(disks) == [("Unmounted", str(KUBELET))]


def test_adopted_founder_is_held_back_after_its_new_disk_is_accepted(disks: FakeDisks) -> None:
    files.write(disks.path(MANIFESTS / "etcd.yaml"), "--initial-cluster=cp1=https://192.0.2.1:2380")
    assert not etcd_would_found(disks.root), "this etcd is not Kubefort's"
    files.write(disks.path(RECORDS / "etcd.yaml"), "digest")
    use(disks)
    Disks(disks.root).forget("etcd")
    assert etcd_would_found(disks.root)


def test_replaced_disk_is_missing_until_accepted_and_then_the_old_one_is(disks: FakeDisks) -> None:
    disks.mount("a", DATA)
    use(disks)
    disks.unmount(DATA)
    disks.mount("b", DATA)
    assert missing(disks) == [("Empty", DATA)]
    Disks(disks.root).forget("etcd")
    use(disks)
    assert missing(disks) == []
    disks.unmount(DATA)
    disks.mount("a", DATA)
    assert missing(disks) == [("Other", DATA)]


@pytest.mark.parametrize("point", ["", "/var"])
def test_directory_deleted_from_a_disk_that_is_there_is_not_waited_for(disks: FakeDisks, point: str) -> None:
    if point:
        disks.mount("a", point)
    use(disks)
    use(disks, DataDirectory("kubelet", KUBELET))
    shutil.rmtree(disks.path(DATA))
    assert missing(disks) == []


def test_directory_mounted_on_itself_is_no_disk(disks: FakeDisks) -> None:
    disks.path("/proc/self/mountinfo").write_text(f"1 0 8:1 / / rw\n2 1 8:1 {DATA} {DATA} rw\n")
    use(disks)
    assert Disks(disks.root).records["etcd"].mount == "/"


@pytest.mark.parametrize("file", [ETCD_DATA / MARKER, DISK_RECORDS / "etcd"], ids=["marker", "record"])
@pytest.mark.parametrize("content", [b"", b"\0" * 40, b"\xff"], ids=["empty", "zeros", "binary"])
def test_damaged_marker_or_record_is_written_again(disks: FakeDisks, file: Path, content: bytes) -> None:
    disks.mount("a", DATA)
    use(disks)
    disks.path(file).write_bytes(content)
    assert missing(disks) == []
    use(disks)
    assert disks.path(file).read_bytes() != content


def test_power_cut_between_marker_and_record_loses_nothing(disks: FakeDisks) -> None:
    use(disks)
    record = disks.path(DISK_RECORDS / "etcd").read_bytes()
    shutil.copytree(disks.path(DATA), disks.disk("a"))
    disks.mount("a", DATA)
    use(disks)
    disks.path(DISK_RECORDS / "etcd").write_bytes(record)
    assert missing(disks) == []
