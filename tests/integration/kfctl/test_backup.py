"""`kfctl backup` and the keys for S3, from another machine."""

import json
import shutil

import pytest
from kfctl.cli import contexts
from kubefort.errors import Refused
from kubefort.model.operations.etcd_operation import SnapshotArguments
from kubefort.system import backup_archive
from kubefort.v1 import control_pb2 as wire
from kubefort_coordinator.lifecycle.backups import backup, backup_coverage, backup_file, remote_backup, snapshots

from tests.explore.restores import KEY, PUBLIC
from tests.support.servers import s3


class Laptop:
    """A machine with a context for the cluster. `file` is where it saves backups."""

    def __init__(self, cluster, file):
        self.cluster, self.coordinator, self.file = cluster, cluster.coordinator, file
        self.context = contexts.directory() / "prod.json"
        self.context.parent.mkdir(parents=True)

    def log_in(self, name, role):
        shutil.copy(self.cluster.add_operator(name, role), self.context)

    def kfctl(self, *words):
        return self.cluster.kfctl(*words, config=self.context)

    def back_up(self, *flags):
        return self.kfctl("backup", self.file, f"--recipient={PUBLIC}", *flags)

    def is_recorded(self):
        return backup_coverage.last_backup(self.coordinator.directory, self.coordinator.records) is not None


@pytest.fixture
def laptop(cluster, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setattr(remote_backup, "CHUNK_BYTES", 4096)
    machine = Laptop(cluster, tmp_path / "backups/backup.tar")
    machine.log_in("alice", "admin")
    return machine


def test_an_admin_saves_a_complete_backup(cluster, laptop, monkeypatch):
    assert laptop.back_up("--dry-run").exit_code == 0
    assert (laptop.file.exists(), laptop.is_recorded()) == (False, False)
    result = laptop.back_up("-o", "json")
    assert json.loads(result.stdout)["caCertHash"] == laptop.coordinator.pki.ca_cert_hash
    assert backup_file.SNAPSHOT_RECORD in backup_file.read_state(laptop.file, KEY)
    assert (laptop.file.stat().st_mode & 0o777, laptop.is_recorded()) == (0o600, True)
    assert cluster.do(snapshots.add(laptop.coordinator, laptop.file)).verified

    monkeypatch.setenv("KUBEFORT_PASSPHRASE", " grüne Äpfel ")
    assert laptop.kfctl("backup", str(laptop.file)).exit_code == 0
    assert backup_file.DATABASE in backup_file.read_state(laptop.file, " grüne Äpfel ")
    assert not list((snapshots.directory(laptop.coordinator) / snapshots.WORK).iterdir())

    laptop.log_in("bob", "operator")
    laptop.file.unlink()
    assert (laptop.back_up().exit_code, list(laptop.file.parent.iterdir())) == (1, [])


def test_no_other_file_is_replaced(laptop):
    for cluster_id in ("0123456789ab", None):
        backup_file.write(laptop.file, None, b"state", cluster_id)
        content = laptop.file.read_bytes()
        assert [laptop.back_up(*flags).exit_code for flags in ((), ("--dry-run",))] == [1, 1]
        assert laptop.file.read_bytes() == content
    laptop.file.write_text(KEY)
    assert (laptop.back_up().exit_code, laptop.file.read_text()) == (1, KEY)


@pytest.mark.parametrize("fault", ["damaged", "cut-off", "failed"])
def test_a_faulty_download_leaves_the_earlier_backup(laptop, monkeypatch, fault):
    async def faulty(coordinator, request):
        for answer in [answer async for answer in send(coordinator, request)]:
            if answer.HasField("summary") and not request.dry_run:
                if fault == "cut-off":
                    return
                if fault == "failed":
                    raise Refused("the coordinator stops")
                yield wire.SaveBackupResponse(data=b"more")
            yield answer

    backup_file.write(laptop.file, None, b"state", snapshots.cluster_id(laptop.coordinator))
    content = laptop.file.read_bytes()
    send = remote_backup.send
    monkeypatch.setattr(remote_backup, "send", faulty)
    assert laptop.back_up().exit_code == 1
    assert (list(laptop.file.parent.iterdir()), laptop.file.read_bytes()) == ([laptop.file], content)
    assert not laptop.is_recorded()


def test_a_backup_without_etcd_data_takes_a_flag(cluster, laptop):
    cluster.power_off("cp1")
    assert laptop.back_up().exit_code == 1
    with pytest.raises(Refused):
        cluster.do(backup.save(laptop.coordinator.directory, laptop.file, PUBLIC))
    assert (laptop.file.exists(), laptop.is_recorded()) == (False, False)

    result = laptop.back_up("--allow-missing-etcd-data")
    assert (result.exit_code, bool(result.stderr)) == (0, True)
    assert backup_file.SNAPSHOT_RECORD not in backup_file.read_state(laptop.file, KEY)
    assert backup_archive.cluster_id(laptop.file) == laptop.coordinator.records.require_cluster().id


def test_an_earlier_snapshot_replaces_no_backup(cluster, laptop):
    cluster.run("etcd-snapshot", SnapshotArguments("earlier"))
    cluster.power_off("cp1")
    result = laptop.back_up()
    assert (result.exit_code, "earlier" in result.stderr) == (0, True)
    content = laptop.file.read_bytes()
    assert (laptop.back_up("--allow-missing-etcd-data").exit_code, laptop.file.read_bytes()) == (1, content)


def test_the_keys_for_s3_are_applied_and_never_shown(laptop, tmp_path):
    def apply(text):
        (tmp_path / "cluster.yaml").write_text(text)
        result = laptop.kfctl("apply", "-f", str(tmp_path / "cluster.yaml"), "-o", "json")
        assert (result.exit_code, "very-secret" in result.output) == (0, False), result.output
        return json.loads(result.stdout.splitlines()[-1])["changed"]

    (tmp_path / "keys").write_text(s3.CREDENTIALS, encoding="utf-8-sig", newline="\r\n")
    with s3.serving() as store:
        bucket = {"bucket": store.bucket, "endpoint": store.endpoint, "credentialsFile": "keys"}
        settings = {"etcdSnapshots": {"recipients": [PUBLIC], "s3": bucket}}
        text = json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings})
        assert [apply(text), apply(text)] == [True, False]
        assert laptop.kfctl("etcd", "snapshot", "save").exit_code == 0
        assert snapshots.usable(laptop.coordinator)[-1].uploaded
    export = laptop.kfctl("config", "view").stdout
    assert ("credentialsFile: stored:" in export, "very-secret" in export, apply(export)) == (True, False, False)

    (tmp_path / "keys").write_text(s3.CREDENTIALS.replace("very-secret", "very-secret-2"))
    assert apply(text)
    assert len(laptop.coordinator.pki.stored_files()) == 1
